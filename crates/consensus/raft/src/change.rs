//! Cluster configurations and the transitions between them. Each transition is a pure function from
//! one configuration, including the progress of its members, to the next.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_types::{Index, MemberId};

use crate::progress::{Inflights, Progress};
use crate::quorum::{VoteResult, joint_vote, majority_index, majority_vote};
use crate::{ConfChangeKind, ConfChangeSingle, ConfChangeV2, ConfState};

/// The voters and learners of a cluster. The configuration is joint while `outgoing` is not empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Configuration {
    pub(crate) voters: BTreeSet<MemberId>,
    pub(crate) outgoing: BTreeSet<MemberId>,
    pub(crate) learners: BTreeSet<MemberId>,
    /// Outgoing voters that cannot be learners before the joint configuration is left.
    pub(crate) learners_next: BTreeSet<MemberId>,
    pub(crate) auto_leave: bool,
}

impl Configuration {
    pub(crate) fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the incoming and outgoing voters in ascending order.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = MemberId> {
        self.voters.union(&self.outgoing).copied()
    }

    pub(crate) fn is_voter(&self, id: MemberId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether `id` forms a quorum alone.
    pub(crate) fn is_only_voter(&self, id: MemberId) -> bool {
        self.voters.len() == 1 && self.voters.contains(&id) && self.outgoing.is_empty()
    }

    /// Returns the highest index that a quorum has acknowledged.
    pub(crate) fn quorum_index(&self, acked_index: impl Fn(MemberId) -> u64) -> u64 {
        let incoming_index = majority_index(&self.voters, &acked_index);
        let outgoing_index = majority_index(&self.outgoing, &acked_index);
        incoming_index.min(outgoing_index)
    }

    pub(crate) fn vote_result(&self, votes: &BTreeMap<MemberId, bool>) -> VoteResult {
        joint_vote(majority_vote(&self.voters, votes), majority_vote(&self.outgoing, votes))
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        let to_vec = |ids: &BTreeSet<MemberId>| ids.iter().copied().collect();
        ConfState {
            voters: to_vec(&self.voters),
            learners: to_vec(&self.learners),
            voters_outgoing: to_vec(&self.outgoing),
            learners_next: to_vec(&self.learners_next),
            auto_leave: self.auto_leave,
        }
    }
}

/// A configuration with the replication progress of its members.
#[derive(Clone, Debug)]
pub(crate) struct ProgressTracker {
    pub(crate) conf: Configuration,
    pub(crate) progress: BTreeMap<MemberId, Progress>,
    /// An empty flow control window, which is cloned for each new member.
    pub(crate) window: Inflights,
}

/// The reason why a configuration change is invalid.
pub(crate) type ConfChangeError = &'static str;

impl ProgressTracker {
    pub(crate) fn new(window: Inflights) -> ProgressTracker {
        ProgressTracker { conf: Configuration::default(), progress: BTreeMap::new(), window }
    }

    /// Builds a tracker for the configuration in `state`, assuming nothing about the members' logs.
    pub(crate) fn restore(
        window: Inflights,
        state: &ConfState,
        last_index: Index,
    ) -> Result<ProgressTracker, ConfChangeError> {
        let mut tracker = ProgressTracker::new(window);

        // Add the outgoing voters first, then replay the changes that lead to the joint
        // configuration. Only this order fills `learners_next` correctly.
        for id in &state.voters_outgoing {
            tracker.make_voter(*id, last_index);
        }
        if !state.voters_outgoing.is_empty() {
            tracker.conf.outgoing = std::mem::take(&mut tracker.conf.voters);
            tracker.conf.auto_leave = state.auto_leave;
        }

        for id in &state.voters {
            tracker.make_voter(*id, last_index);
        }
        for id in state.learners.iter().chain(&state.learners_next) {
            tracker.make_learner(*id, last_index);
        }

        if tracker.conf.voters.is_empty() && !tracker.progress.is_empty() {
            return Err("the configuration has no voters");
        }
        if tracker.progress.contains_key(&MemberId::NONE) {
            return Err("a member has no id");
        }

        tracker.assert_invariants();
        if tracker.conf.conf_state().is_equivalent(state) {
            Ok(tracker)
        } else {
            Err("a member has two roles")
        }
    }

    /// Returns a copy of this tracker with `change` applied.
    pub(crate) fn with_change(
        &self,
        change: &ConfChangeV2,
        last_index: Index,
    ) -> Result<ProgressTracker, ConfChangeError> {
        let mut tracker = self.clone();
        if change.leaves_joint() {
            tracker.leave_joint()?;
        } else if let Some(auto_leave) = change.enters_joint() {
            tracker.enter_joint(auto_leave, &change.changes, last_index)?;
        } else {
            tracker.apply_simple_change(&change.changes, last_index)?;
        }

        tracker.assert_invariants();
        Ok(tracker)
    }

    fn enter_joint(
        &mut self,
        auto_leave: bool,
        changes: &[ConfChangeSingle],
        last_index: Index,
    ) -> Result<(), ConfChangeError> {
        if self.conf.is_joint() {
            return Err("the configuration is already joint");
        }
        if self.conf.voters.is_empty() {
            return Err("a configuration without voters cannot be made joint");
        }

        self.conf.outgoing = self.conf.voters.clone();
        self.apply_changes(changes, last_index)?;
        self.conf.auto_leave = auto_leave;
        Ok(())
    }

    fn leave_joint(&mut self) -> Result<(), ConfChangeError> {
        if !self.conf.is_joint() {
            return Err("the configuration is not joint");
        }

        for id in std::mem::take(&mut self.conf.learners_next) {
            self.conf.learners.insert(id);
            self.progress_mut(id).is_learner = true;
        }
        for id in std::mem::take(&mut self.conf.outgoing) {
            if !self.conf.voters.contains(&id) && !self.conf.learners.contains(&id) {
                self.progress.remove(&id);
            }
        }

        self.conf.auto_leave = false;
        Ok(())
    }

    fn apply_simple_change(
        &mut self,
        changes: &[ConfChangeSingle],
        last_index: Index,
    ) -> Result<(), ConfChangeError> {
        if self.conf.is_joint() {
            return Err("the joint configuration must be left first");
        }

        let old_voters = self.conf.voters.clone();
        self.apply_changes(changes, last_index)?;
        if old_voters.symmetric_difference(&self.conf.voters).count() > 1 {
            return Err("more than one voter changes outside a joint configuration");
        }
        Ok(())
    }

    fn apply_changes(
        &mut self,
        changes: &[ConfChangeSingle],
        last_index: Index,
    ) -> Result<(), ConfChangeError> {
        for change in changes {
            // The state machine cancels a change by clearing its member id.
            if change.node == MemberId::NONE {
                continue;
            }
            match change.kind {
                ConfChangeKind::AddNode => self.make_voter(change.node, last_index),
                ConfChangeKind::AddLearnerNode => self.make_learner(change.node, last_index),
                ConfChangeKind::RemoveNode => self.remove(change.node),
                ConfChangeKind::UpdateNode => {}
            }
        }

        if self.conf.voters.is_empty() { Err("no voter would be left") } else { Ok(()) }
    }

    fn make_voter(&mut self, id: MemberId, last_index: Index) {
        self.conf.voters.insert(id);
        self.conf.learners.remove(&id);
        self.conf.learners_next.remove(&id);
        self.set_progress_role(id, false, last_index);
    }

    fn make_learner(&mut self, id: MemberId, last_index: Index) {
        if self.progress.get(&id).is_some_and(|progress| progress.is_learner) {
            return;
        }

        self.conf.voters.remove(&id);
        self.conf.learners_next.remove(&id);
        if self.conf.outgoing.contains(&id) {
            self.conf.learners_next.insert(id);
        } else {
            self.conf.learners.insert(id);
            self.set_progress_role(id, true, last_index);
        }
    }

    fn remove(&mut self, id: MemberId) {
        self.conf.voters.remove(&id);
        self.conf.learners.remove(&id);
        self.conf.learners_next.remove(&id);
        if !self.conf.outgoing.contains(&id) {
            self.progress.remove(&id);
        }
    }

    /// Marks `id` as a learner or a voter, creating its progress record if necessary.
    fn set_progress_role(&mut self, id: MemberId, is_learner: bool, last_index: Index) {
        let window = &self.window;
        let progress = self.progress.entry(id).or_insert_with(|| {
            // Probing starts at the last entry. A new member counts as active, because otherwise
            // a quorum check right after the change could make the leader step down.
            let mut progress = Progress::new(last_index.max(Index(1)), window.clone(), is_learner);
            progress.recent_active = true;
            progress
        });
        progress.is_learner = is_learner;
    }

    fn progress_mut(&mut self, id: MemberId) -> &mut Progress {
        self.progress.get_mut(&id).expect("every member has a progress record")
    }

    /// Asserts the invariants of configurations (raft/confchange, `checkInvariants`).
    fn assert_invariants(&self) {
        let conf = &self.conf;
        let mut members = conf
            .all_voters()
            .chain(conf.learners.iter().copied())
            .chain(conf.learners_next.iter().copied());
        assert!(
            members.all(|id| self.progress.contains_key(&id)),
            "every member must have a progress record"
        );

        for id in &conf.learners_next {
            assert!(conf.outgoing.contains(id), "a future learner is an outgoing voter");
            assert!(!self.progress[id].is_learner, "a future learner still votes");
        }
        for id in &conf.learners {
            assert!(!conf.is_voter(*id), "a learner does not vote");
            assert!(self.progress[id].is_learner, "a learner is marked as one");
        }

        assert!(
            conf.is_joint() || (conf.learners_next.is_empty() && !conf.auto_leave),
            "learners_next and auto_leave require a joint configuration"
        );
    }
}

#[cfg(test)]
mod tests;
