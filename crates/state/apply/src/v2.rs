//! The membership of an etcd 3.5 data directory, whose database file does not contain it.
//!
//! etcd 3.5 writes the row of a member only once, when the member is added. At its start etcd 3.5
//! uses the v2 store in the `.snap` file and the later log entries. The row therefore keeps the
//! original peer URLs, has no client URLs, and marks a promoted member as a learner. With the
//! membership from these rows a member would count other voters than the rest of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstay_backend::{Batch, Bucket, meta};
use mainstay_membership::Membership;
use mainstay_raft::{ConfState, Entry, EntryKind};
use mainstay_types::MemberId;

use crate::entry::{Command, Request, decode};
use crate::machine::{EntryContext, Machine, conf_state_json};
use crate::{EntryFault, LoadError, StopError};

impl Machine {
    /// Replaces the membership from the rows with that of the v2 store, if etcd 3.5 wrote the rows.
    /// Since etcd 3.6 the rows are correct, and the function changes nothing.
    ///
    /// `membership` is the content of the newest `.snap` file, or empty without one. `entries` are
    /// the later log entries, of which only those are used that the database file contains. If
    /// neither names a member, the rows are used. The caller must call this function after opening
    /// or installing, before any other use of the machine.
    ///
    /// Returns the members whose rows were wrong. [`Machine::take_repair_batch`] corrects these
    /// rows.
    ///
    /// # Errors
    /// When an entry cannot be decoded, or names an unknown member.
    pub fn adopt_v2_membership(
        &mut self,
        mut membership: Membership,
        entries: &[Entry],
    ) -> Result<BTreeSet<MemberId>, StopError> {
        if self.storage_version().is_some() {
            return Ok(BTreeSet::new());
        }
        let applied = self.applied().0;
        for entry in entries.iter().take_while(|entry| entry.index <= applied) {
            self.apply_to_membership(&mut membership, entry)?;
        }
        if membership.members().len() == 0 {
            // Every cluster has a member, so an empty membership means that the caller had no v2
            // store.
            return Ok(BTreeSet::new());
        }
        membership.set_downgrade(self.membership.downgrade().clone());
        if membership.version().is_none()
            && let Some(version) = self.membership.version()
        {
            membership.set_version(version);
        }
        // A restore by etcd 3.4 also leaves the rows of the old cluster, whose ids may come again.
        let rows = &*self.membership;
        let known = membership.members().chain(rows.members()).map(|member| member.id);
        let wrong: BTreeSet<MemberId> = known
            .filter(|id| {
                membership.member(*id) != rows.member(*id)
                    || membership.is_removed(*id) != rows.is_removed(*id)
            })
            .collect();
        self.membership = Arc::new(membership);
        self.members_to_repair.extend(&wrong);
        Ok(wrong)
    }

    /// Returns whether the row `confState` names the same voters and learners as the membership.
    /// Either may be wrong otherwise: a restore keeps the row of the old cluster, etcd 3.4 does not
    /// write it, and etcd 3.5 leaves the rows of members outdated.
    ///
    /// # Errors
    /// When the db cannot be read.
    pub fn has_matching_conf_state(&self) -> Result<bool, LoadError> {
        let row = self.backend().snapshot().meta()?.conf_state;
        Ok(row.and_then(|json| parse_conf_state(&json)).unwrap_or_default() == self.conf_state())
    }

    /// Returns a batch that corrects the row `confState`, if it is wrong. The caller must have
    /// called [`Machine::adopt_v2_membership`], and must append the batch.
    ///
    /// # Errors
    /// When the db cannot be read.
    pub fn conf_state_repair(&self) -> Result<Option<Batch>, LoadError> {
        if self.membership.members().len() == 0 || self.has_matching_conf_state()? {
            return Ok(None);
        }
        let mut batch = Batch::new(self.applied());
        batch.put(Bucket::Meta, meta::CONF_STATE, conf_state_json(&self.conf_state()));
        Ok(Some(batch))
    }

    /// Returns the members once the unapplied ones of `entries` are applied. A change in the log
    /// may be refused.
    ///
    /// # Errors
    /// When a change cannot be decoded.
    pub fn membership_after(&self, entries: &[Entry]) -> Result<Membership, StopError> {
        let mut membership = Membership::clone(&self.membership);
        let applied = self.applied().0;
        for entry in entries.iter().filter(|it| it.index > applied && it.kind != EntryKind::Normal)
        {
            self.apply_to_membership(&mut membership, entry)?;
        }
        Ok(membership)
    }

    /// Applies the effect of an entry on a membership, as when the entry was first applied.
    fn apply_to_membership(
        &self,
        membership: &mut Membership,
        entry: &Entry,
    ) -> Result<(), StopError> {
        match decode(entry)?.command {
            Command::ConfChange { change, .. } => {
                if membership
                    .validate(&change, self.learners_max_at(entry, change.member()))
                    .is_ok()
                {
                    membership.apply(change);
                }
            }
            Command::Request(Request::MemberAttributesSet(id, attributes)) => {
                let stop = |why| StopError { index: entry.index, why: EntryFault::from(why) };
                membership.update_attributes(id, attributes).map_err(stop)?;
            }
            Command::Request(Request::ClusterVersionSet(version)) => {
                membership.set_version(version);
            }
            Command::Request(_) | Command::FirstOfTerm => {}
        }
        Ok(())
    }

    /// Returns a limit of learners with which an entry about member `id` has its original result.
    /// `--max-learners` may have changed since the entry was applied, so the rows decide.
    fn learners_max_at(&self, entry: &Entry, id: MemberId) -> usize {
        if entry.index > self.applied().0 {
            self.options.learners_max
        } else if self.membership.member(id).is_some() || self.membership.is_removed(id) {
            usize::MAX
        } else {
            // A row may be missing, and the first learner needs none as a proof.
            self.options.learners_max.min(1)
        }
    }

    /// Corrects the rows that [`Machine::adopt_v2_membership`] found to be wrong.
    pub(crate) fn repair_member_rows(&mut self, turn: &mut EntryContext) {
        for id in std::mem::take(&mut self.members_to_repair) {
            self.repair_member(&mut turn.batch, id);
        }
    }

    /// Returns a batch that corrects the rows that [`Machine::adopt_v2_membership`] found to be
    /// wrong, if any. The caller must append the batch immediately, so that no snapshot of the
    /// database file contains the wrong rows.
    pub fn take_repair_batch(&mut self) -> Option<Batch> {
        let wrong = std::mem::take(&mut self.members_to_repair);
        let mut batch = Batch::new(self.applied());
        wrong.iter().for_each(|id| self.repair_member(&mut batch, *id));
        (!wrong.is_empty()).then_some(batch)
    }

    fn repair_member(&self, batch: &mut Batch, id: MemberId) {
        self.write_member(batch, id);
        if !self.membership.is_removed(id) {
            batch.delete(Bucket::MembersRemoved, id.to_string());
        }
    }
}

/// Parses the row `confState`, which is Go's JSON of raft's configuration.
pub fn parse_conf_state(json: &[u8]) -> Option<ConfState> {
    let value: serde_json::Value = serde_json::from_slice(json).ok()?;
    let ids = |name: &str| -> Option<Vec<MemberId>> {
        let Some(list) = value.get(name).filter(|list| !list.is_null()) else {
            return Some(Vec::new());
        };
        list.as_array()?.iter().map(|id| id.as_u64().map(MemberId)).collect()
    };
    Some(ConfState {
        voters: ids("voters")?,
        learners: ids("learners")?,
        voters_outgoing: ids("voters_outgoing")?,
        learners_next: ids("learners_next")?,
        auto_leave: value.get("auto_leave").and_then(serde_json::Value::as_bool).unwrap_or(false),
    })
}

#[cfg(test)]
mod tests;
