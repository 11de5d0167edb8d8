//! The replicated state machine.

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstay_auth::{Auth, AuthInfo};
use mainstay_backend::{Backend, Batch, Bucket, meta};
use mainstay_lease::LeaseTable;
use mainstay_membership::{Change, Membership, ValidateError};
use mainstay_mvcc::{Counts, Event, Slice, Store, TxnEnd, View};
use mainstay_raft::{ConfChange, ConfState, Entry};
use mainstay_types::gojson;
use mainstay_types::{Index, MemberId, Term, Version};
use serde::Serialize;

use crate::alarms::Alarms;
use crate::auth::permission;
use crate::committed::conf_state_of;
use crate::entry::{Command, Request, decode};
use crate::guard::{self, Failure};
use crate::quota::Quota;
use crate::reply::{Applied, ConfEffect, Effects, LeaseChange, MemberChange, Reply};
use crate::{ApplyError, Op, StopError};

/// The first version that writes a storage version.
const STORAGE_VERSION_SINCE: Version = Version::major_minor(3, 6);

/// The local configuration of a member. All options except `quota` must be equal on all members, as
/// in etcd. Otherwise the states of the members diverge.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The minimum time to live of a lease in seconds: `ceil(1.5 * election timeout)`.
    pub lease_ttl_min: i64,
    /// `--max-learners`.
    pub learners_max: usize,
    /// `--quota-backend-bytes`.
    pub quota: Quota,
    /// Whether lease checkpoints are persisted below cluster version 3.6 (feature gate
    /// `LeaseCheckpointPersist`).
    pub persist_checkpoints: bool,
    /// Whether a data directory with enabled authentication may be opened. Only a caller that
    /// authenticates every client may set this option.
    pub allow_auth: bool,
}

/// All replicated state of a member. One thread owns the state and applies the entries in order.
/// [`Machine::view`] returns an immutable view for readers.
///
/// After each [`Machine::apply`] the caller must append the batch to [`Machine::backend`] before
/// any other use of the machine. Later operations read the rows of the entry from there.
pub struct Machine {
    pub(crate) options: Options,
    pub(crate) backend: Backend,
    pub(crate) store: Store,
    pub(crate) leases: LeaseTable,
    pub(crate) auth: Arc<Auth>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) alarms: Arc<Alarms>,
    applied: (Index, Term),
    /// The value of row `storageVersion` in bucket `meta`.
    storage_version: Option<Version>,
    /// Members whose rows etcd 3.5 did not update. The next batch corrects these rows.
    pub(crate) members_to_repair: BTreeSet<MemberId>,
}

/// The state that [`Machine::load`] has loaded from the rows.
pub(crate) struct Parts {
    pub(crate) backend: Backend,
    pub(crate) store: Store,
    pub(crate) leases: LeaseTable,
    pub(crate) auth: Auth,
    pub(crate) membership: Membership,
    pub(crate) alarms: Alarms,
    pub(crate) applied: (Index, Term),
    pub(crate) storage_version: Option<Version>,
}

/// The results of the present entry so far.
pub(crate) struct EntryContext {
    pub(crate) batch: Batch,
    pub(crate) events: Vec<Event>,
    pub(crate) leases: Vec<LeaseChange>,
    pub(crate) effects: Effects,
    pub(crate) op: Option<Op>,
    pub(crate) counts: Counts,
    /// Whether a client of this member waits for the outcome.
    pub(crate) local: bool,
}

impl EntryContext {
    /// Adds the rows, events and counts of a finished transaction.
    pub(crate) fn add_txn(&mut self, end: TxnEnd) {
        end.rows.into_iter().for_each(|row| self.batch.put_revision(row));
        self.events = end.events;
        self.counts = end.counts;
    }
}

impl Machine {
    pub(crate) fn from_parts(options: Options, parts: Parts) -> Machine {
        Machine {
            options,
            backend: parts.backend,
            store: parts.store,
            leases: parts.leases,
            auth: Arc::new(parts.auth),
            membership: Arc::new(parts.membership),
            alarms: Arc::new(parts.alarms),
            applied: parts.applied,
            storage_version: parts.storage_version,
            members_to_repair: BTreeSet::new(),
        }
    }

    /// Applies the next entry. `is_local` returns whether the proposer of the request with the
    /// given ID waits on this member. The result affects only which responses are built, never the
    /// state. For an entry that the store had applied before the start, the function only decodes
    /// the entry.
    ///
    /// # Errors
    /// When the entry cannot be applied like on the other members. The member must then stop, and
    /// must neither publish nor persist anything more.
    ///
    /// # Panics
    /// When an entry is skipped, or applied twice after the start.
    pub fn apply(
        &mut self,
        entry: &Entry,
        is_local: impl FnOnce(u64) -> bool,
    ) -> Result<Applied, StopError> {
        let decoded = decode(entry)?;
        let request_id = decoded.request_id;
        if decoded.index <= self.applied.0 {
            return Ok(Applied::before_start(request_id));
        }
        assert!(decoded.index == self.applied.0.next(), "entries are applied one by one");
        let applied = (decoded.index, decoded.term);
        let mut turn = EntryContext {
            batch: Batch::new(applied),
            events: Vec::new(),
            leases: Vec::new(),
            effects: Effects::default(),
            op: None,
            counts: Counts::default(),
            local: request_id != 0 && is_local(request_id),
        };
        self.repair_member_rows(&mut turn);
        if !self.auth.is_stored() {
            Arc::make_mut(&mut self.auth).store_first_revision(&mut turn.batch);
        }
        let result = match decoded.command {
            Command::FirstOfTerm => {
                turn.effects.first_of_term = true;
                self.update_storage_version(&mut turn);
                Ok(Reply::Done)
            }
            Command::ConfChange { kind, change, context } => {
                let raft = ConfChange { id: request_id, kind, node: change.member(), context };
                self.change_membership(&mut turn, change, raft).map_err(Failure::from)
            }
            Command::Request(request) => {
                turn.op = Some(Op::of(&request));
                self.check_and_execute(&mut turn, &decoded.auth_info, request)
            }
        };
        let outcome = match result {
            Ok(reply) => Ok(reply),
            Err(Failure::Refused(error)) => Err(error),
            Err(Failure::Stop(why)) => return Err(StopError { index: decoded.index, why }),
        };
        self.applied = applied;
        let EntryContext { batch, events, leases, effects, op, counts, local: _ } = turn;
        let batch = Some(batch);
        Ok(Applied { request_id, batch, outcome, events, leases, op, counts, effects })
    }

    /// Runs the guards, the permission check, the request, and the quota check. The order is that
    /// of etcd's nested appliers.
    fn check_and_execute(
        &mut self,
        turn: &mut EntryContext,
        auth_info: &AuthInfo,
        request: Request,
    ) -> Result<Reply, Failure> {
        let cost = guard::cost(&request);
        let fits = cost == 0 || self.options.quota.allows(self.backend.size(), cost);
        guard::check(&self.alarms, &request)?;
        permission::check(&self.auth, &self.leases, auth_info, &request)
            .map_err(ApplyError::from)?;
        let reply = self.execute(turn, request)?;
        if !fits {
            // The NOSPACE alarm is not active, because the guard would have refused the request.
            turn.effects.raise_nospace = true;
            return Err(ApplyError::NoSpace.into());
        }
        Ok(reply)
    }

    fn change_membership(
        &mut self,
        turn: &mut EntryContext,
        change: Change,
        raft: ConfChange,
    ) -> Result<Reply, ApplyError> {
        if let Err(error) = self.membership.validate(&change, self.options.learners_max) {
            turn.effects.conf_change = Some(Box::new(refused_change(raft, error)));
            return Err(error.into());
        }
        let id = change.member();
        let membership = Arc::make_mut(&mut self.membership);
        membership.apply(change.clone());
        let outcome = match change {
            Change::Add(member) => MemberChange::Added(member),
            Change::Promote(id) => MemberChange::Promoted(id),
            Change::Remove(id) => MemberChange::Removed(id),
            Change::UpdatePeerUrls(id, urls) => MemberChange::PeerUrls(id, urls),
        };
        self.write_member(&mut turn.batch, id);
        let conf_state = self.conf_state();
        turn.batch.put(Bucket::Meta, meta::CONF_STATE, conf_state_json(&conf_state));
        turn.effects.membership_changed = true;
        turn.effects.conf_change =
            Some(Box::new(ConfEffect { raft, conf_state: Some(conf_state), outcome: Ok(outcome) }));
        Ok(Reply::Members(self.membership.members().cloned().collect()))
    }

    /// Sets the storage version to the cluster version (etcd 3.6+, `UpdateStorageVersionIfNeeded`).
    /// Below 3.6 the row is deleted, because etcd 3.5 does not know it. The schemas have no other
    /// difference.
    pub(crate) fn update_storage_version(&mut self, turn: &mut EntryContext) {
        let version = self.membership.version().map(Version::without_patch);
        let version = version.filter(|version| *version >= STORAGE_VERSION_SINCE);
        if version == self.storage_version {
            return;
        }
        match version {
            Some(version) => {
                turn.batch.put(Bucket::Meta, meta::STORAGE_VERSION, version.to_string());
            }
            None => turn.batch.delete(Bucket::Meta, meta::STORAGE_VERSION),
        }
        self.storage_version = version;
    }

    /// Writes the rows of member `id` according to the present membership.
    pub(crate) fn write_member(&self, batch: &mut Batch, id: MemberId) {
        let key = id.to_string();
        match self.membership.member(id) {
            Some(member) => batch.put(Bucket::Members, key, member.to_json()),
            None => {
                batch.delete(Bucket::Members, key.clone());
                if self.membership.is_removed(id) {
                    batch.put(Bucket::MembersRemoved, key, &b"removed"[..]);
                }
            }
        }
    }

    /// Returns an immutable view of the key space after the last applied entry. The caller must
    /// have appended the batch of this entry.
    pub fn view(&self) -> Arc<View> {
        Arc::new(self.store.view())
    }

    /// Returns the storage version, which data of etcd 3.5 does not have.
    pub fn storage_version(&self) -> Option<Version> {
        self.storage_version
    }

    /// Returns the index and the term of the last applied entry.
    pub fn applied(&self) -> (Index, Term) {
        self.applied
    }

    /// Sets the term of the last applied entry. The caller must append the batch, if there is one.
    pub fn correct_term(&mut self, term: Term) -> Option<Batch> {
        (std::mem::replace(&mut self.applied.1, term) != term).then(|| Batch::new(self.applied))
    }

    /// Returns the raft configuration for the present membership. A member uses this configuration
    /// at its start and ignores those in files, as etcd 3.7 does.
    pub fn conf_state(&self) -> ConfState {
        conf_state_of(&self.membership)
    }

    /// Returns the members, the removed members, the cluster version and the downgrade job. The
    /// caller must publish them after [`Effects::membership_changed`].
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// Returns the active alarms. The caller must publish them after [`Effects::alarms_changed`].
    pub fn alarms(&self) -> &Arc<Alarms> {
        &self.alarms
    }

    /// Returns the users, roles and permissions, and whether authentication is enabled. The caller
    /// must publish them after [`Effects::auth_changed`].
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// Returns the leases with their keys.
    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Returns the backend, which stores the rows.
    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    /// Replaces the options, for a replay of entries that members with other flags have applied.
    pub fn set_options(&mut self, options: Options) {
        self.options = options;
    }

    /// Returns the data of a `.snap` file at the last applied entry: the membership in the format
    /// from which etcd 3.5 boots.
    pub fn snapshot_v2_json(&self) -> Vec<u8> {
        self.membership.to_v2_json()
    }

    /// Returns whether a compaction still has rows to delete.
    pub fn is_compacting(&self) -> bool {
        self.store.is_compacting()
    }

    /// Deletes the next rows of a compaction, up to about `limit`. The caller must append the batch
    /// immediately. Without a compaction in progress the result is `None`.
    pub fn compaction_slice(&mut self, limit: usize) -> Option<(Batch, Slice)> {
        let mut batch = Batch::new(self.applied);
        let slice = self.store.compaction_slice(limit, &mut batch)?;
        Some((batch, slice))
    }
}

/// Returns the effect of a refused change. Raft still receives a change, but for no member, and can
/// then accept the next proposal.
fn refused_change(raft: ConfChange, error: ValidateError) -> ConfEffect {
    let raft = ConfChange { node: MemberId::NONE, ..raft };
    ConfEffect { raft, conf_state: None, outcome: Err(error) }
}

/// A `ConfState` in the format of Go's JSON (disk.md 5).
#[derive(Serialize)]
struct ConfStateJson {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    auto_leave: bool,
}

pub(crate) fn conf_state_json(conf_state: &ConfState) -> Vec<u8> {
    let ids = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
    gojson::to_vec(&ConfStateJson {
        voters: ids(&conf_state.voters),
        learners: ids(&conf_state.learners),
        auto_leave: false,
    })
}

#[cfg(test)]
mod tests;
