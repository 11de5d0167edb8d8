//! The members of a group, their quorums, and the rules for changing them (Raft thesis, 4).
//!
//! Voters belong to one or both of two *sides*. Usually only the incoming side has any. A *joint*
//! configuration also keeps the previous voters as the outgoing side, and every decision then needs
//! a majority of each side (Raft thesis, 4.3).

use std::collections::BTreeMap;

use mainstay_types::{Index, MemberId};

use crate::replica::Replica;
use crate::{ConfChangeKind, ConfChangeSingle, ConfChangeV2, ConfState};

/// A member's place in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Standing {
    /// Votes only on the incoming side, as all voters do unless the configuration is joint.
    Incoming,
    /// Votes on both sides.
    BothSides,
    /// Votes on the outgoing side, and is removed when the joint configuration is left.
    Departing,
    /// Votes on the outgoing side, and becomes a learner when the joint configuration is left.
    BeingDemoted,
    /// Receives the log, but does not vote.
    Learner,
}

impl Standing {
    /// Returns the standing of `id`, or `None` if the lists that contain it describe none.
    fn find_in(conf: &ConfState, id: MemberId) -> Option<Standing> {
        let lists = [&conf.voters, &conf.voters_outgoing, &conf.learners_next, &conf.learners];
        let occurrences = lists.map(|list| list.iter().filter(|other| **other == id).count());
        match occurrences {
            [1, 0, 0, 0] => Some(Standing::Incoming),
            [1, 1, 0, 0] => Some(Standing::BothSides),
            [0, 1, 0, 0] => Some(Standing::Departing),
            [0, 1, 1, 0] => Some(Standing::BeingDemoted),
            [0, 0, 0, 1] => Some(Standing::Learner),
            _ => None,
        }
    }

    fn is_incoming(self) -> bool {
        matches!(self, Standing::Incoming | Standing::BothSides)
    }

    fn is_outgoing(self) -> bool {
        matches!(self, Standing::BothSides | Standing::Departing | Standing::BeingDemoted)
    }

    fn is_voter(self) -> bool {
        self != Standing::Learner
    }
}

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteOutcome {
    /// A quorum has granted its votes.
    Won,
    /// The missing votes cannot complete a quorum.
    Lost,
    /// The outcome depends on the missing votes.
    Pending,
}

#[derive(Clone, Debug, Hash)]
struct Member {
    standing: Standing,
    replica: Replica,
}

/// The applied configuration, with a [`Replica`] for each member. All iterators yield the members
/// in ascending order of their IDs.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Membership {
    members: BTreeMap<MemberId, Member>,
    /// Whether the leader leaves the joint configuration by itself. Never set unless joint.
    auto_leave: bool,
}

impl Membership {
    /// Validates and loads a stored configuration, for a log that ends at `last_index`.
    pub(crate) fn load(conf: &ConfState, last_index: Index) -> Result<Membership, &'static str> {
        const CONFLICTING_ROLES: &str = "a member has two roles";

        let lists = [&conf.voters, &conf.voters_outgoing, &conf.learners_next, &conf.learners];
        let ids: Vec<MemberId> = lists.into_iter().flatten().copied().collect();
        let is_learner = |id| conf.learners.contains(id) || conf.learners_next.contains(id);
        if !ids.is_empty() && conf.voters.iter().all(is_learner) {
            return Err("the configuration has no voters");
        }
        if ids.contains(&MemberId::NONE) {
            return Err("a member has no id");
        }
        if conf.auto_leave && conf.voters_outgoing.is_empty() {
            return Err(CONFLICTING_ROLES);
        }

        let mut membership = Membership { members: BTreeMap::new(), auto_leave: conf.auto_leave };
        for id in ids {
            let standing = Standing::find_in(conf, id).ok_or(CONFLICTING_ROLES)?;
            membership.set_standing(id, standing, last_index);
        }
        Ok(membership)
    }

    pub(crate) fn to_conf_state(&self) -> ConfState {
        ConfState {
            voters: self.ids_with(Standing::is_incoming).collect(),
            voters_outgoing: self.ids_with(Standing::is_outgoing).collect(),
            learners: self.ids_with(|standing| standing == Standing::Learner).collect(),
            learners_next: self.ids_with(|standing| standing == Standing::BeingDemoted).collect(),
            auto_leave: self.auto_leave,
        }
    }

    pub(crate) fn contains(&self, id: MemberId) -> bool {
        self.members.contains_key(&id)
    }

    /// Whether `id` votes on either side.
    pub(crate) fn is_voter(&self, id: MemberId) -> bool {
        self.standing(id).is_some_and(Standing::is_voter)
    }

    pub(crate) fn is_learner(&self, id: MemberId) -> bool {
        self.standing(id) == Some(Standing::Learner)
    }

    /// Whether `id` is the only voter of a configuration that is not joint.
    pub(crate) fn is_sole_voter(&self, id: MemberId) -> bool {
        self.voters().eq([id]) && !self.is_joint()
    }

    pub(crate) fn is_joint(&self) -> bool {
        self.ids_with(Standing::is_outgoing).next().is_some()
    }

    pub(crate) fn leaves_joint_automatically(&self) -> bool {
        self.auto_leave
    }

    /// Returns all members, learners included.
    pub(crate) fn ids(&self) -> impl Iterator<Item = MemberId> {
        self.members.keys().copied()
    }

    /// Returns the voters of both sides, each once.
    pub(crate) fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.ids_with(Standing::is_voter)
    }

    pub(crate) fn replica(&self, id: MemberId) -> Option<&Replica> {
        self.members.get(&id).map(|member| &member.replica)
    }

    pub(crate) fn replica_mut(&mut self, id: MemberId) -> Option<&mut Replica> {
        self.members.get_mut(&id).map(|member| &mut member.replica)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = (MemberId, &Replica)> {
        self.members.iter().map(|(id, member)| (*id, &member.replica))
    }

    pub(crate) fn replicas_mut(&mut self) -> impl Iterator<Item = (MemberId, &mut Replica)> {
        self.members.iter_mut().map(|(id, member)| (*id, &mut member.replica))
    }

    fn standing(&self, id: MemberId) -> Option<Standing> {
        self.members.get(&id).map(|member| member.standing)
    }

    fn ids_with(&self, is_included: impl Fn(Standing) -> bool) -> impl Iterator<Item = MemberId> {
        self.replicas_with(is_included).map(|(id, _)| id)
    }

    fn replicas_with(
        &self,
        is_included: impl Fn(Standing) -> bool,
    ) -> impl Iterator<Item = (MemberId, &Replica)> {
        self.members
            .iter()
            .filter(move |(_, member)| is_included(member.standing))
            .map(|(id, member)| (*id, &member.replica))
    }
}

/// Quorums.
impl Membership {
    /// Whether `agrees` is true for a majority of each side that has voters.
    pub(crate) fn has_quorum(&self, agrees: impl Fn(MemberId, &Replica) -> bool) -> bool {
        let vote = |(id, replica)| agrees(id, replica);
        side_agrees(self.replicas_with(Standing::is_incoming).map(vote))
            && side_agrees(self.replicas_with(Standing::is_outgoing).map(vote))
    }

    /// Returns the greatest number that a quorum has reached, or `u64::MAX` without any voters.
    pub(crate) fn agreed_number(&self, number_of: impl Fn(MemberId, &Replica) -> u64) -> u64 {
        // The result is some voter's number. Groups are small enough to try each one.
        self.replicas_with(Standing::is_voter)
            .map(|(id, replica)| number_of(id, replica))
            .filter(|number| self.has_quorum(|id, replica| number_of(id, replica) >= *number))
            .max()
            .unwrap_or(u64::MAX)
    }

    /// Evaluates the votes received so far, where `true` means granted.
    pub(crate) fn vote_outcome(&self, votes: &BTreeMap<MemberId, bool>) -> VoteOutcome {
        if self.has_quorum(|id, _| votes.get(&id) == Some(&true)) {
            VoteOutcome::Won
        } else if self.has_quorum(|id, _| votes.get(&id) != Some(&false)) {
            VoteOutcome::Pending
        } else {
            VoteOutcome::Lost
        }
    }
}

/// Whether more than half of a side's votes are in favor. An empty side agrees to everything.
fn side_agrees(votes: impl Iterator<Item = bool>) -> bool {
    let mut voter_count = 0;
    let mut yes_count = 0;
    for is_in_favor in votes {
        voter_count += 1;
        yes_count += usize::from(is_in_favor);
    }
    voter_count == 0 || 2 * yes_count > voter_count
}

/// Configuration changes.
impl Membership {
    /// Applies `change`, for a log that ends at `last_index`. A refused change has no effect.
    pub(crate) fn apply(
        &mut self,
        change: &ConfChangeV2,
        last_index: Index,
    ) -> Result<(), &'static str> {
        if change.leaves_joint() {
            return self.drop_outgoing_side();
        }

        let mut draft = self.clone();
        if let Some(auto_leave) = change.enters_joint() {
            draft.create_outgoing_side()?;
            draft.auto_leave = auto_leave;
        } else if self.is_joint() {
            return Err("the joint configuration must be left first");
        }

        for step in change.changes.iter().filter(|step| step.node != MemberId::NONE) {
            draft.apply_step(*step, last_index);
        }
        if draft.ids_with(Standing::is_incoming).next().is_none() {
            return Err("no voter would be left");
        }

        assert!(!draft.auto_leave || draft.is_joint(), "only a joint configuration can be left");
        *self = draft;
        Ok(())
    }

    fn create_outgoing_side(&mut self) -> Result<(), &'static str> {
        if self.is_joint() {
            return Err("the configuration is already joint");
        }
        if self.voters().next().is_none() {
            return Err("a configuration without voters cannot be made joint");
        }

        for member in self.members.values_mut().filter(|member| member.standing.is_voter()) {
            member.standing = Standing::BothSides;
        }
        Ok(())
    }

    fn drop_outgoing_side(&mut self) -> Result<(), &'static str> {
        if !self.is_joint() {
            return Err("the configuration is not joint");
        }

        self.members.retain(|_, member| member.standing != Standing::Departing);
        for member in self.members.values_mut() {
            member.standing =
                if member.standing.is_incoming() { Standing::Incoming } else { Standing::Learner };
        }
        self.auto_leave = false;
        Ok(())
    }

    /// Applies one step. No step changes who votes on the outgoing side.
    fn apply_step(&mut self, step: ConfChangeSingle, last_index: Index) {
        let is_outgoing = self.standing(step.node).is_some_and(Standing::is_outgoing);
        let standing = match step.kind {
            ConfChangeKind::AddNode if is_outgoing => Standing::BothSides,
            ConfChangeKind::AddNode => Standing::Incoming,
            ConfChangeKind::AddLearnerNode if is_outgoing => Standing::BeingDemoted,
            ConfChangeKind::AddLearnerNode => Standing::Learner,
            ConfChangeKind::RemoveNode if is_outgoing => Standing::Departing,
            ConfChangeKind::RemoveNode => {
                self.members.remove(&step.node);
                return;
            }
            ConfChangeKind::UpdateNode => return,
        };
        self.set_standing(step.node, standing, last_index);
    }

    /// Changes the standing of `id`, and adds it if it is not a member yet.
    fn set_standing(&mut self, id: MemberId, standing: Standing, last_index: Index) {
        self.members
            .entry(id)
            .and_modify(|member| member.standing = standing)
            .or_insert_with(|| Member { standing, replica: Replica::for_newcomer(last_index) });
    }
}

#[cfg(test)]
mod tests;
