//! The replicated state machine.
//!
//! # Invariants
//!
//! - Entries are applied one by one, without a gap.
//! - Only entries that the loaded database covers are skipped. No other entry is passed in twice,
//!   because the caller would mistake the empty second result for the entry's outcome.
//!
//! Callers that read entries from a disk or a peer must validate their indexes first.

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstay_auth::{AuthInfo, AuthStore};
use mainstay_backend::{Backend, Batch, Bucket, meta};
use mainstay_lease::LeaseTable;
use mainstay_membership::{Membership, MembershipChange, MembershipChangeError};
use mainstay_mvcc::{CompactionStep, FinishedTxn, MvccOpCounts, MvccStore, View};
use mainstay_raft::{ConfChange, ConfState, Entry};
use mainstay_types::gojson;
use mainstay_types::{Index, MemberId, Term, Version};
use serde::Serialize;

use crate::alarm_guard::{self, ExecutionError};
use crate::alarms::Alarms;
use crate::auth::permission;
use crate::committed::derive_conf_state;
use crate::entry::{EntryCommand, Request, decode};
use crate::quota::Quota;
use crate::reply::{
    AppliedEntry, ApplyReply, ConfChangeEffect, EntryEffects, LeaseChange, MemberChange,
};
use crate::{ApplyError, ApplyOp, FatalApplyError};

/// The first etcd version that records a storage version in the database.
const STORAGE_VERSION_SINCE: Version = Version::major_minor(3, 6);

/// The local configuration of a member. All options except `quota` must be equal on all members, as
/// in etcd. Otherwise the states of the members diverge.
#[derive(Clone, Copy, Debug)]
pub struct StateMachineOptions {
    /// The minimum time to live of a lease in seconds: `ceil(1.5 * election timeout)`.
    pub lease_ttl_min: i64,
    /// The maximum number of learners in the cluster (`--max-learners`).
    pub learners_max: usize,
    /// The maximum size of the database (`--quota-backend-bytes`).
    pub quota: Quota,
    /// Whether lease checkpoints are persisted below cluster version 3.6 (feature gate
    /// `LeaseCheckpointPersist`).
    pub persist_lease_checkpoints: bool,
    /// Whether a data directory with authentication enabled may be opened. Only a caller that
    /// authenticates every client may set this option.
    pub allow_auth: bool,
}

/// All replicated state of a member. One thread owns the state and applies the entries in order.
/// [`StateMachine::view`] returns an immutable view for readers.
///
/// After each [`StateMachine::apply`], the caller must append the resulting batch to
/// [`StateMachine::backend`] before it uses the state machine again. Later operations read the rows
/// of the entry from the backend.
pub struct StateMachine {
    pub(crate) options: StateMachineOptions,
    pub(crate) backend: Backend,
    pub(crate) store: MvccStore,
    pub(crate) leases: LeaseTable,
    pub(crate) auth: Arc<AuthStore>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) alarms: Arc<Alarms>,
    applied_index: Index,
    applied_term: Term,
    /// The applied index of the database when it was opened or installed.
    loaded_index: Index,
    /// The value of the `storageVersion` row in the `meta` bucket.
    storage_version: Option<Version>,
    /// Members whose rows etcd 3.5 did not update. The next batch corrects these rows.
    pub(crate) members_to_repair: BTreeSet<MemberId>,
}

/// The state that [`StateMachine::load`] has loaded from the rows.
pub(crate) struct LoadedState {
    pub(crate) backend: Backend,
    pub(crate) store: MvccStore,
    pub(crate) leases: LeaseTable,
    pub(crate) auth: AuthStore,
    pub(crate) membership: Membership,
    pub(crate) alarms: Alarms,
    pub(crate) applied_index: Index,
    pub(crate) applied_term: Term,
    pub(crate) storage_version: Option<Version>,
}

/// Accumulates the results of the entry that is being applied.
pub(crate) struct EntryContext {
    pub(crate) batch: Batch,
    pub(crate) lease_changes: Vec<LeaseChange>,
    pub(crate) effects: EntryEffects,
    pub(crate) op: Option<ApplyOp>,
    pub(crate) counts: MvccOpCounts,
    /// Whether a client of this member is waiting for the outcome.
    pub(crate) is_local: bool,
}

impl EntryContext {
    /// Adds the rows and counts of a finished transaction.
    pub(crate) fn add_txn(&mut self, txn_result: FinishedTxn) {
        self.batch.set_key_rows(txn_result.rows);
        self.counts = txn_result.counts;
    }
}

impl StateMachine {
    pub(crate) fn from_loaded_state(
        options: StateMachineOptions,
        state: LoadedState,
    ) -> StateMachine {
        StateMachine {
            options,
            backend: state.backend,
            store: state.store,
            leases: state.leases,
            auth: Arc::new(state.auth),
            membership: Arc::new(state.membership),
            alarms: Arc::new(state.alarms),
            applied_index: state.applied_index,
            applied_term: state.applied_term,
            loaded_index: state.applied_index,
            storage_version: state.storage_version,
            members_to_repair: BTreeSet::new(),
        }
    }

    /// Applies the next log entry. An entry that the loaded database covers, as replayed after a
    /// restart, is decoded but not executed again.
    ///
    /// `is_local` is called with the request ID and returns whether a client of this member is
    /// waiting for it. This affects only how much of the response is built, never the state.
    ///
    /// # Errors
    /// Fails if this member cannot apply the entry the way its peers do. The member must then stop
    /// without publishing or persisting anything further.
    ///
    /// # Panics
    /// Panics if any other entry does not directly follow the last applied one.
    pub fn apply(
        &mut self,
        entry: &Entry,
        is_local: impl FnOnce(u64) -> bool,
    ) -> Result<AppliedEntry, FatalApplyError> {
        let decoded_entry = decode(entry)?;
        let request_id = decoded_entry.request_id;
        if decoded_entry.index <= self.applied_index {
            assert!(
                decoded_entry.index <= self.loaded_index,
                "only entries in the loaded database may be skipped: it ended with entry {}, but \
                 entry {} is repeated",
                self.loaded_index,
                decoded_entry.index
            );
            return Ok(AppliedEntry::already_applied(request_id));
        }
        assert!(
            decoded_entry.index == self.applied_index.next(),
            "entries must be applied one by one: entry {} follows entry {}",
            decoded_entry.index,
            self.applied_index
        );

        let mut context = EntryContext {
            batch: Batch::new((decoded_entry.index, decoded_entry.term)),
            lease_changes: Vec::new(),
            effects: EntryEffects::default(),
            op: None,
            counts: MvccOpCounts::default(),
            is_local: request_id != 0 && is_local(request_id),
        };

        self.repair_member_rows(&mut context);
        if !self.auth.has_revision_row() {
            Arc::make_mut(&mut self.auth).store_first_revision(&mut context.batch);
        }

        let result = match decoded_entry.command {
            EntryCommand::Empty => {
                context.effects.is_empty_entry = true;
                self.update_storage_version(&mut context);
                Ok(ApplyReply::Done)
            }
            EntryCommand::ConfChange { kind, change, context: raft_context } => {
                let raft_change = ConfChange {
                    id: request_id,
                    kind,
                    node: change.member_id(),
                    context: raft_context,
                };
                self.change_membership(&mut context, change, raft_change)
                    .map_err(ExecutionError::from)
            }
            EntryCommand::Request(request) => {
                context.op = Some(ApplyOp::from_request(&request));
                self.check_and_execute(&mut context, &decoded_entry.auth_info, request)
            }
        };
        let outcome = match result {
            Ok(reply) => Ok(reply),
            Err(ExecutionError::Rejected(error)) => Err(error),
            Err(ExecutionError::Fatal(reason)) => {
                return Err(FatalApplyError { index: decoded_entry.index, reason });
            }
        };

        self.applied_index = decoded_entry.index;
        self.applied_term = decoded_entry.term;
        let EntryContext { batch, lease_changes, effects, op, counts, is_local: _ } = context;
        let batch = Some(batch);
        Ok(AppliedEntry { request_id, batch, outcome, lease_changes, op, counts, effects })
    }

    /// Checks alarms and permissions, executes the request, and then reports an exceeded quota.
    /// etcd performs these steps in the same order.
    fn check_and_execute(
        &mut self,
        context: &mut EntryContext,
        auth_info: &AuthInfo,
        request: Request,
    ) -> Result<ApplyReply, ExecutionError> {
        let cost_bytes = alarm_guard::request_cost_bytes(&request);
        let is_within_quota =
            cost_bytes == 0 || self.options.quota.allows(self.backend.size(), cost_bytes);

        alarm_guard::check_alarms(&self.alarms, &request)?;
        permission::check_request(&self.auth, &self.leases, auth_info, &request)
            .map_err(ApplyError::from)?;

        let reply = self.execute(context, request)?;
        if !is_within_quota {
            // The NOSPACE alarm still has to be raised. If it were active, `check_alarms` would
            // have rejected the request.
            context.effects.raise_nospace = true;
            return Err(ApplyError::NoSpace.into());
        }
        Ok(reply)
    }

    fn change_membership(
        &mut self,
        context: &mut EntryContext,
        change: MembershipChange,
        raft_change: ConfChange,
    ) -> Result<ApplyReply, ApplyError> {
        if let Err(error) = self.membership.validate(&change, self.options.learners_max) {
            context.effects.conf_change =
                Some(Box::new(rejected_change_effect(raft_change, error)));
            return Err(error.into());
        }

        let id = change.member_id();
        let membership = Arc::make_mut(&mut self.membership);
        membership.apply(change.clone());
        let member_change = match change {
            MembershipChange::Add(member) => MemberChange::Added(member),
            MembershipChange::Promote(id) => MemberChange::Promoted(id),
            MembershipChange::Remove(id) => MemberChange::Removed(id),
            MembershipChange::UpdatePeerUrls(id, urls) => MemberChange::PeerUrls(id, urls),
        };

        self.write_member_rows(&mut context.batch, id);
        let conf_state = self.conf_state();
        context.batch.put(Bucket::Meta, meta::CONF_STATE, conf_state_json(&conf_state));

        context.effects.membership_changed = true;
        context.effects.conf_change = Some(Box::new(ConfChangeEffect {
            raft_change,
            conf_state: Some(conf_state),
            outcome: Ok(member_change),
        }));
        Ok(ApplyReply::Members(self.membership.members().cloned().collect()))
    }

    /// Sets the storage version to the cluster version (etcd 3.6+, `UpdateStorageVersionIfNeeded`).
    /// Below 3.6 the row is deleted, because etcd 3.5 does not support it. This row is the only
    /// difference between the storage formats of these versions.
    pub(crate) fn update_storage_version(&mut self, context: &mut EntryContext) {
        let version = self
            .membership
            .version()
            .map(Version::without_patch)
            .filter(|version| *version >= STORAGE_VERSION_SINCE);
        if version == self.storage_version {
            return;
        }

        match version {
            Some(version) => {
                context.batch.put(Bucket::Meta, meta::STORAGE_VERSION, version.to_string());
            }
            None => context.batch.delete(Bucket::Meta, meta::STORAGE_VERSION),
        }
        self.storage_version = version;
    }

    /// Writes the rows of member `id` according to the current membership.
    pub(crate) fn write_member_rows(&self, batch: &mut Batch, id: MemberId) {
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

    /// Returns the storage version, or `None` for a database in the etcd 3.5 format.
    pub fn storage_version(&self) -> Option<Version> {
        self.storage_version
    }

    /// Returns the index and the term of the last applied entry.
    pub fn last_applied(&self) -> (Index, Term) {
        (self.applied_index, self.applied_term)
    }

    /// Sets the term of the last applied entry. If the term changes, returns a batch that the
    /// caller must append.
    pub fn correct_applied_term(&mut self, term: Term) -> Option<Batch> {
        if self.applied_term == term {
            return None;
        }
        self.applied_term = term;
        Some(Batch::new(self.last_applied()))
    }

    /// Returns the Raft configuration for the current membership. As in etcd 3.7, a member starts
    /// with this configuration and ignores those stored on disk.
    pub fn conf_state(&self) -> ConfState {
        derive_conf_state(&self.membership)
    }

    /// Returns the members, the removed members, the cluster version and the downgrade job. The
    /// caller must publish them after [`EntryEffects::membership_changed`].
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// Returns the active alarms. The caller must publish them after
    /// [`EntryEffects::alarms_changed`].
    pub fn alarms(&self) -> &Arc<Alarms> {
        &self.alarms
    }

    /// Returns the users, roles and permissions, and whether authentication is enabled. The caller
    /// must publish them after [`EntryEffects::auth_changed`].
    pub fn auth(&self) -> &Arc<AuthStore> {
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

    /// Replaces the options, to replay entries that were originally applied with different flags.
    pub fn set_options(&mut self, options: StateMachineOptions) {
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

    /// Advances the running compaction by up to about `limit` rows, or returns `None` if there is
    /// no compaction. The caller must append the batch immediately.
    pub fn run_compaction_step(&mut self, limit: usize) -> Option<(Batch, CompactionStep)> {
        let mut batch = Batch::new(self.last_applied());
        let step = self.store.run_compaction_step(limit, &mut batch)?;
        Some((batch, step))
    }
}

/// Returns the effect of a rejected membership change. The change is passed to Raft without a
/// member ID. Raft then keeps its configuration, but no longer considers a change to be pending.
fn rejected_change_effect(
    raft_change: ConfChange,
    error: MembershipChangeError,
) -> ConfChangeEffect {
    let raft_change = ConfChange { node: MemberId::NONE, ..raft_change };
    ConfChangeEffect { raft_change, conf_state: None, outcome: Err(error) }
}

/// A `ConfState` in the JSON format that etcd writes (disk.md 5).
#[derive(Serialize)]
struct ConfStateJson {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    auto_leave: bool,
}

pub(crate) fn conf_state_json(conf_state: &ConfState) -> Vec<u8> {
    let to_raw_ids = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
    gojson::to_vec(&ConfStateJson {
        voters: to_raw_ids(&conf_state.voters),
        learners: to_raw_ids(&conf_state.learners),
        auto_leave: false,
    })
}

#[cfg(test)]
mod tests;
