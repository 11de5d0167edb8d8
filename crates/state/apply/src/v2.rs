//! Recovers the membership of an etcd 3.5 data directory, whose member rows can be stale.
//!
//! etcd 3.5 writes the row of a member only once, when the member is added. At startup it relies on
//! the v2 store in the `.snap` file and the later log entries instead. The row therefore keeps the
//! original peer URLs, has no client URLs, and marks a promoted member as a learner. A member that
//! trusted these rows would disagree with its peers about who the voters are.

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstay_backend::{Batch, Bucket, meta};
use mainstay_membership::Membership;
use mainstay_raft::{ConfState, Entry, EntryKind};
use mainstay_types::MemberId;

use crate::entry::{EntryCommand, Request, decode};
use crate::state_machine::{EntryContext, StateMachine, conf_state_json};
use crate::{EntryFault, FatalApplyError, StateLoadError};

impl StateMachine {
    /// Replaces the membership loaded from the database with the one in the v2 store.
    ///
    /// `membership` comes from the newest `.snap` file, and is empty if there is none. `entries`
    /// are the log entries after that snapshot, and are replayed up to the applied index. If the
    /// result has no members, the rows are kept. Call this right after opening the database or
    /// installing a snapshot, before any other use of the state machine.
    ///
    /// Returns the members whose rows are stale, which [`StateMachine::take_repair_batch`]
    /// corrects.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded or refers to an unknown member.
    pub fn adopt_v2_membership(
        &mut self,
        mut membership: Membership,
        entries: &[Entry],
    ) -> Result<BTreeSet<MemberId>, FatalApplyError> {
        let applied_index = self.last_applied().0;
        for entry in entries.iter().take_while(|entry| entry.index <= applied_index) {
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

        // A restore by etcd 3.4 keeps the old cluster's rows, and the new cluster may reuse an ID
        // that they list as removed. A member's rows are therefore also stale if they disagree with
        // the v2 store about its removal.
        let stored_membership = &*self.membership;
        let member_ids =
            membership.members().chain(stored_membership.members()).map(|member| member.id);
        let stale_ids: BTreeSet<MemberId> = member_ids
            .filter(|id| {
                membership.member(*id) != stored_membership.member(*id)
                    || membership.is_removed(*id) != stored_membership.is_removed(*id)
            })
            .collect();

        self.membership = Arc::new(membership);
        self.members_to_repair.extend(&stale_ids);
        Ok(stale_ids)
    }

    /// Returns whether the `confState` row lists the same voters and learners as the membership.
    ///
    /// If not, either one may be wrong: a restore keeps the old cluster's `confState`, etcd 3.4
    /// does not write it, and etcd 3.5 leaves member rows stale.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn has_matching_conf_state(&self) -> Result<bool, StateLoadError> {
        let row = self.backend().snapshot().meta()?.conf_state;
        Ok(row.and_then(|json| parse_conf_state(&json)).unwrap_or_default() == self.conf_state())
    }

    /// Returns a batch that corrects the `confState` row, if it is wrong. The caller must have
    /// called [`StateMachine::adopt_v2_membership`], and must append the batch.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn conf_state_repair_batch(&self) -> Result<Option<Batch>, StateLoadError> {
        if self.membership.members().len() == 0 || self.has_matching_conf_state()? {
            return Ok(None);
        }

        let mut batch = Batch::new(self.last_applied());
        batch.put(Bucket::Meta, meta::CONF_STATE, conf_state_json(&self.conf_state()));
        Ok(Some(batch))
    }

    /// Returns the membership that will result from the unapplied configuration changes in
    /// `entries`. Changes that would be rejected are skipped.
    ///
    /// # Errors
    /// Fails if a configuration change cannot be decoded.
    pub fn membership_after(&self, entries: &[Entry]) -> Result<Membership, FatalApplyError> {
        let mut membership = Membership::clone(&self.membership);
        let applied_index = self.last_applied().0;
        for entry in entries
            .iter()
            .filter(|entry| entry.index > applied_index && entry.kind != EntryKind::Normal)
        {
            self.apply_to_membership(&mut membership, entry)?;
        }
        Ok(membership)
    }

    /// Applies an entry to `membership` alone, with the same result as a full apply.
    fn apply_to_membership(
        &self,
        membership: &mut Membership,
        entry: &Entry,
    ) -> Result<(), FatalApplyError> {
        match decode(entry)?.command {
            EntryCommand::ConfChange { change, .. } => {
                let learners_max = self.learner_limit_for_replay(entry, change.member_id());
                if membership.validate(&change, learners_max).is_ok() {
                    membership.apply(change);
                }
            }
            EntryCommand::Request(Request::MemberAttributesSet(id, attributes)) => {
                let to_fatal_error =
                    |error| FatalApplyError { index: entry.index, reason: EntryFault::from(error) };
                membership.update_attributes(id, attributes).map_err(to_fatal_error)?;
            }
            EntryCommand::Request(Request::ClusterVersionSet(version)) => {
                membership.set_version(version);
            }
            EntryCommand::Request(_) | EntryCommand::Empty => {}
        }
        Ok(())
    }

    /// Returns the learner limit to use when replaying `entry`, which changes member `id`. The
    /// replay must accept the change exactly if it was accepted when the entry was first applied.
    ///
    /// `--max-learners` may have changed since the entry was applied. If the database has a row
    /// for the member, the change was accepted, whatever the limit is now.
    fn learner_limit_for_replay(&self, entry: &Entry, id: MemberId) -> usize {
        if entry.index > self.last_applied().0 {
            self.options.learners_max
        } else if self.membership.member(id).is_some() || self.membership.is_removed(id) {
            usize::MAX
        } else {
            // The member has no row, so either the change was rejected or the row was lost. Accept
            // only the first learner, which any nonzero limit would have allowed.
            self.options.learners_max.min(1)
        }
    }

    /// Corrects the rows that [`StateMachine::adopt_v2_membership`] found to be wrong.
    pub(crate) fn repair_member_rows(&mut self, context: &mut EntryContext) {
        for id in std::mem::take(&mut self.members_to_repair) {
            self.repair_member(&mut context.batch, id);
        }
    }

    /// Returns a batch that corrects the rows that [`StateMachine::adopt_v2_membership`] found to
    /// be wrong, if any. The caller must append the batch immediately, so that no snapshot of the
    /// database file contains the wrong rows.
    pub fn take_repair_batch(&mut self) -> Option<Batch> {
        let stale_ids = std::mem::take(&mut self.members_to_repair);
        if stale_ids.is_empty() {
            return None;
        }

        let mut batch = Batch::new(self.last_applied());
        for id in stale_ids {
            self.repair_member(&mut batch, id);
        }
        Some(batch)
    }

    fn repair_member(&self, batch: &mut Batch, id: MemberId) {
        self.write_member_rows(batch, id);
        if !self.membership.is_removed(id) {
            batch.delete(Bucket::MembersRemoved, id.to_string());
        }
    }
}

/// Parses the `confState` row, which holds the Raft configuration as JSON. Returns `None` if it is
/// malformed.
pub fn parse_conf_state(json: &[u8]) -> Option<ConfState> {
    let value: serde_json::Value = serde_json::from_slice(json).ok()?;
    let parse_ids = |name: &str| -> Option<Vec<MemberId>> {
        let Some(list) = value.get(name).filter(|list| !list.is_null()) else {
            return Some(Vec::new());
        };
        list.as_array()?.iter().map(|id| id.as_u64().map(MemberId)).collect()
    };

    Some(ConfState {
        voters: parse_ids("voters")?,
        learners: parse_ids("learners")?,
        voters_outgoing: parse_ids("voters_outgoing")?,
        learners_next: parse_ids("learners_next")?,
        auto_leave: value.get("auto_leave").and_then(serde_json::Value::as_bool).unwrap_or(false),
    })
}

#[cfg(test)]
mod tests;
