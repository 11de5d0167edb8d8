//! A simulated human operator who adds, promotes and removes members.

use mainstay_env::Rng as _;
use mainstay_member_runtime::Bootstrap;
use mainstay_member_runtime::simulation::PartName;
use mainstay_membership::{Member, Membership, MembershipChange};
use mainstay_raft::Role;
use mainstay_types::MemberId;

use crate::checkers::members::LeaderRemoval;
use crate::node::{Node, NodeEvent};
use crate::ops::Operation;
use crate::plan::{MS, SECOND, new_member, pick};
use crate::schedule::{ANY_INCARNATION, Event};
use crate::world::World;

/// Maximum number of members in excess of the plan's minimum number of voters.
const EXTRA_MEMBERS_MAX: usize = 3;
const FIRST_ADDED_MEMBER_ID: u64 = 100;

impl World {
    /// Returns the membership as seen by the running member with the highest applied index.
    pub(crate) fn newest_membership(&self) -> Option<&Membership> {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        let most_advanced_process = processes.max_by_key(|process| process.applied_index)?;
        Some(&most_advanced_process.membership)
    }

    /// Requests a random membership change, often with a fault, and schedules the next one.
    pub(crate) fn run_operator(&mut self) {
        let Some(interval) =
            self.ctx.plan.membership_change_interval.filter(|_| !self.is_recovering)
        else {
            return;
        };
        let delay = self.ctx.random_delay(interval);
        self.ctx.schedule.push_after(delay, Event::Operator);

        let Some(membership) = self.newest_membership() else { return };
        let voters = membership.voters();
        let learners = membership.learners();
        let Some(change) = self.random_membership_change(&voters, &learners) else { return };
        self.ctx.stats.increment("membership changes asked for");

        if let MembershipChange::Add(Member { id, is_learner: true, .. }) = change
            && self.ctx.rng.one_in(3)
        {
            self.stall_applier_before_adding(id);
        } else if self.ctx.rng.one_in(4) {
            self.stall_any_member();
        }

        let target = match self.leader() {
            Some(leader) if self.ctx.rng.one_in(2) => leader,
            _ => self.pick_random_node(),
        };
        self.send_request(target, None, Operation::ChangeMembership(change));
        if let Some(leader) = self.leader() {
            self.ctx.maybe_kill(6, leader, "fault: killed during a membership change");
        }
    }

    /// Stalls the applier of a member, so that the addition of `learner` waits in its queue.
    fn stall_applier_before_adding(&mut self, learner: MemberId) {
        if self.ctx.plan.stallable_threads.contains(&PartName::Apply) {
            let stalled_id = self.pick_random_node();
            let duration = self.ctx.random_delay(90 * SECOND);
            let stall = NodeEvent::Stall { part: PartName::Apply, duration, is_slow: false };
            self.ctx.schedule_on_node(0, stalled_id, ANY_INCARNATION, stall);
            self.ctx.schedule.push_after(2 * SECOND, Event::IsolateStalled { stalled_id, learner });
        }
    }

    /// Isolates a stalled member while the others promote or remove the learner and write many
    /// entries. The stalled member may then receive a snapshot that contains the promotion or
    /// removal before it has applied the learner's addition.
    pub(crate) fn isolate_stalled_member(&mut self, stalled_id: MemberId, learner: MemberId) {
        let Some(leader) = self.leader().filter(|_| !self.is_recovering) else { return };
        self.isolate(stalled_id, 20 * SECOND);

        let should_promote = self.is_learner_ready(learner) && self.ctx.plan.voters_max > 2;
        let change = if should_promote {
            MembershipChange::Promote(learner)
        } else {
            MembershipChange::Remove(learner)
        };
        self.send_request(leader, None, Operation::ChangeMembership(change));
        self.send_put_burst(leader);
    }

    fn random_membership_change(
        &mut self,
        voters: &[MemberId],
        learners: &[MemberId],
    ) -> Option<MembershipChange> {
        if voters.is_empty() {
            return None;
        }

        // A damaged member sends no snapshots, so the healthy voters must stay until it is
        // replaced.
        let may_shrink = self.possibly_damaged_member().is_none();
        let rng = &mut self.ctx.rng;
        if rng.one_in(8) {
            // Propose an invalid change, which must be rejected when it is applied.
            let voter_index = rng.below(voters.len() as u64) as usize;
            return Some(match rng.below(4) {
                3 if voters.len() == 1 && self.ctx.plan.voters_min == 1 => {
                    MembershipChange::Remove(voters[0])
                }
                0 => MembershipChange::Promote(voters[voter_index]),
                1 => MembershipChange::Remove(MemberId(FIRST_ADDED_MEMBER_ID - 1)),
                _ => MembershipChange::Add(new_member(
                    self.removed_members.first().copied().unwrap_or(voters[voter_index]),
                )),
            });
        }

        let may_grow = voters.len() < self.ctx.plan.voters_max;
        if !learners.is_empty() && rng.one_in(2) {
            let learner = pick(rng, learners);
            if rng.one_in(4) {
                return Some(MembershipChange::Remove(learner));
            }
            return (may_grow && self.is_learner_ready(learner))
                .then_some(MembershipChange::Promote(learner));
        }

        // Favor removals, so that small clusters often have a single voter.
        let voters_min = self.ctx.plan.voters_min;
        if voters.len() > voters_min
            && (rng.one_in(2) || voters.len() > voters_min + 1 && rng.one_in(2))
        {
            return if may_shrink {
                Some(MembershipChange::Remove(pick(rng, voters)))
            } else {
                None
            };
        }

        let is_learner = !may_grow || !rng.one_in(3);
        let id = self.next_member_id();
        let has_capacity = voters.len() + learners.len() < voters_min + EXTRA_MEMBERS_MAX;
        has_capacity.then(|| MembershipChange::Add(Member { is_learner, ..new_member(id) }))
    }

    /// Returns whether a leader committed its own removal and stopped before the only other voter
    /// learned of the commit. As in etcd, that voter waits for a vote forever and needs
    /// `--force-new-cluster` (docs/design/writes.md), so the run ends.
    pub(crate) fn has_last_voter_missed_removal(&self) -> bool {
        let Some(LeaderRemoval { index, leader, remaining_voter }) =
            self.ctx.checkers.members.find_leader_removal()
        else {
            return false;
        };
        let process = self.nodes.get(&remaining_voter).and_then(|node| node.process.as_ref());
        self.removed_members.contains(&leader)
            && process.is_some_and(|process| process.status.commit < index)
    }

    /// Restarts all members with pre-vote if a candidate's outdated membership contains none of the
    /// other members. As in etcd, such a candidate keeps raising its term without reaching anyone,
    /// and ignores requests with lower terms. The others learn its term only from its response to a
    /// pre-vote request (docs/design/elections.md).
    pub(crate) fn enable_pre_vote_if_needed(&mut self) {
        let remaining_nodes =
            || self.nodes.values().filter(|node| !self.removed_members.contains(&node.id));
        let is_stranded_candidate = |node: &Node| {
            let Some(process) = &node.process else { return false };
            let voters = process.membership.voters();
            // A member that lost the end of its log can start only once there is a leader.
            let can_respond =
                |other: &&Node| other.process.is_some() || !other.faults.has_lost_log_end;
            process.status.role == Role::Candidate
                && remaining_nodes()
                    .filter(can_respond)
                    .all(|other| other.id == node.id || !voters.contains(&other.id))
        };

        if self.ctx.plan.pre_vote || !remaining_nodes().any(is_stranded_candidate) {
            return;
        }

        self.ctx.stats.increment("restarts with pre-vote, for a voter that knows no other one");
        self.ctx.plan.pre_vote = true;
        for (id, node) in &mut self.nodes {
            node.stop(&mut self.ctx);
            node.options.pre_vote = true;
            self.ctx.schedule.push_after(SECOND, Event::Boot(*id));
        }
    }

    /// Returns a member ID that has never been used.
    pub(crate) fn next_member_id(&mut self) -> MemberId {
        self.allocated_member_ids += 1;
        MemberId(FIRST_ADDED_MEMBER_ID + self.allocated_member_ids - 1)
    }

    /// Returns whether a learner has replicated at least 90% of the leader's log.
    fn is_learner_ready(&self, learner: MemberId) -> bool {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        let peers: Vec<_> =
            processes.flat_map(|process| process.member.raft_node().peers()).collect();
        let leader_match_index = peers.iter().map(|peer| peer.matched).max().unwrap_or_default();
        let learner_match_index =
            peers.iter().filter(|peer| peer.id == learner).map(|peer| peer.matched).max();
        learner_match_index.is_some_and(|learner_match_index| {
            learner_match_index.0 * 10 >= leader_match_index.0 * 9
        })
    }

    /// Creates a node for each newly added member and schedules its first boot.
    pub(crate) fn start_new_members(&mut self) {
        for member in std::mem::take(&mut self.ctx.new_members) {
            let id = member.id;
            if self.nodes.contains_key(&id) {
                continue;
            }

            let members = self
                .newest_membership()
                .map(|membership| membership.members().cloned().collect())
                .unwrap_or_default();
            let bootstrap = Bootstrap::Join { cluster: self.cluster_id, local_id: id, members };
            let node = Node::new(id, bootstrap, &mut self.ctx);
            self.nodes.insert(id, node);
            self.ctx.stats.increment("members joined");

            let delay = MS + self.ctx.rng.below(10 * SECOND);
            self.ctx.schedule.push_after(delay, Event::Boot(id));
        }
    }
}
