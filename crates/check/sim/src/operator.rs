//! Simulated operator, who adds, promotes and removes members.

use mainstay_env::Rng as _;
use mainstay_member_runtime::Bootstrap;
use mainstay_member_runtime::simulation::PartName;
use mainstay_membership::{Change, Member, Membership};
use mainstay_raft::Role;
use mainstay_types::MemberId;

use crate::node::{Node, NodeEvent};
use crate::ops::Operation;
use crate::plan::{MS, SECOND, member, pick};
use crate::schedule::Event;
use crate::world::World;

/// Maximum number of members beyond the fewest voters of a run.
const EXTRA_MEMBERS_MAX: usize = 3;
/// Id of the first added member.
const FIRST_JOINER: u64 = 100;

impl World {
    /// Returns the membership of the member that has applied most entries.
    pub(crate) fn newest_membership(&self) -> Option<&Membership> {
        let incarnations = self.nodes.values().filter_map(|node| node.running.as_ref());
        let newest = incarnations.max_by_key(|incarnation| incarnation.applied)?;
        Some(&newest.membership)
    }

    pub(crate) fn run_operator(&mut self) {
        let Some(every) = self.ctx.plan.change_every.filter(|_| !self.faults_ended) else { return };
        let pause = self.ctx.jittered(every);
        self.ctx.schedule.after(pause, Event::Operator);
        let Some(membership) = self.newest_membership() else { return };
        let voters = membership.voters();
        let learners = membership.learners();
        let Some(change) = self.draw_change(&voters, &learners) else { return };
        self.ctx.stats.count("membership changes asked for");
        if let Change::Add(Member { id, is_learner: true, .. }) = change
            && self.ctx.rng.one_in(3)
        {
            self.stall_applier_before_adding(id);
        } else if self.ctx.rng.one_in(4) {
            self.stall_any_member();
        }
        let at =
            self.leader().filter(|_| self.ctx.rng.one_in(2)).unwrap_or_else(|| self.any_node());
        self.send_request(at, None, Operation::Change(change));
        if let Some(leader) = self.leader() {
            self.ctx.maybe_kill(6, leader, "fault: killed during a membership change");
        }
    }

    /// Stalls the applier of a member, so that the addition of `learner` waits in its queue.
    fn stall_applier_before_adding(&mut self, learner: MemberId) {
        if self.ctx.plan.stalling_parts.contains(&PartName::Apply) {
            let stalled = self.any_node();
            let time = self.ctx.jittered(90 * SECOND);
            let stall = NodeEvent::Stall { part: PartName::Apply, time, is_slow: false };
            self.ctx.at_node(0, stalled, 0, stall);
            self.ctx.schedule.after(2 * SECOND, Event::LeaveBehind { stalled, learner });
        }
    }

    /// Cuts a stalled member off, while the others change the learner again and write much. A
    /// snapshot with the second change may then overtake the first one.
    pub(crate) fn leave_behind(&mut self, stalled: MemberId, learner: MemberId) {
        let Some(leader) = self.leader().filter(|_| !self.faults_ended) else { return };
        self.isolate(stalled, 20 * SECOND);
        let promotes = self.is_ready(learner) && self.ctx.plan.voters_max > 2;
        let change = if promotes { Change::Promote(learner) } else { Change::Remove(learner) };
        self.send_request(leader, None, Operation::Change(change));
        self.send_puts(leader);
    }

    fn draw_change(&mut self, voters: &[MemberId], learners: &[MemberId]) -> Option<Change> {
        if voters.is_empty() {
            return None;
        }
        // No snapshot of a damaged db is sent, so the sound voters must stay until it is replaced.
        let may_shrink = self.possibly_damaged().is_none();
        let rng = &mut self.ctx.rng;
        if rng.one_in(8) {
            // An invalid change, which must be refused when it is applied.
            let at = rng.below(voters.len() as u64) as usize;
            return Some(match rng.below(4) {
                3 if voters.len() == 1 && self.ctx.plan.voters_min == 1 => {
                    Change::Remove(voters[0])
                }
                0 => Change::Promote(voters[at]),
                1 => Change::Remove(MemberId(FIRST_JOINER - 1)),
                _ => {
                    Change::Add(member(self.removed_members.first().copied().unwrap_or(voters[at])))
                }
            });
        }
        let may_grow = voters.len() < self.ctx.plan.voters_max;
        if !learners.is_empty() && rng.one_in(2) {
            let learner = pick(rng, learners);
            if rng.one_in(4) {
                return Some(Change::Remove(learner));
            }
            return (may_grow && self.is_ready(learner)).then_some(Change::Promote(learner));
        }
        // Small clusters stay small, so that they often have a lone voter.
        let least = self.ctx.plan.voters_min;
        if voters.len() > least && (rng.one_in(2) || voters.len() > least + 1 && rng.one_in(2)) {
            return may_shrink.then(|| Change::Remove(pick(rng, voters)));
        }
        let is_learner = !may_grow || !rng.one_in(3);
        let id = self.next_joiner();
        let few = voters.len() + learners.len() < least + EXTRA_MEMBERS_MAX;
        few.then(|| Change::Add(Member { is_learner, ..member(id) }))
    }

    /// Returns whether a leader has committed its own removal and stopped, while the only other
    /// voter has not learned of the commit. That voter waits for a vote for ever, as in etcd, and
    /// needs `--force-new-cluster` (docs/design/departures.md). So the run ends.
    pub(crate) fn has_last_voter_missed_removal(&self) -> bool {
        let Some((index, removed, voter)) = self.ctx.checkers.members.last_voter_left_by_leader()
        else {
            return false;
        };
        let running = self.nodes.get(&voter).and_then(|node| node.running.as_ref());
        self.removed_members.contains(&removed)
            && running.is_some_and(|running| running.status.commit < index)
    }

    /// Restarts the members with pre-vote if a voter knows none of the others. Such a voter raises
    /// its term unheard, and ignores the requests of lower terms, as in etcd. Only a request for a
    /// pre-vote is answered with the higher term (docs/design/elections.md).
    pub(crate) fn enable_pre_vote_if_needed(&mut self) {
        let staying =
            || self.nodes.values().filter(|node| !self.removed_members.contains(&node.id));
        let knows_nobody = |node: &Node| {
            let Some(running) = &node.running else { return false };
            let voters = running.membership.voters();
            // A member without the end of its log starts only once there is a leader.
            let can_hear = |other: &&Node| other.running.is_some() || !other.faults.lost_log_end;
            running.status.role == Role::Candidate
                && staying()
                    .filter(can_hear)
                    .all(|other| other.id == node.id || !voters.contains(&other.id))
        };
        if self.ctx.plan.pre_vote || !staying().any(knows_nobody) {
            return;
        }
        self.ctx.stats.count("restarts with pre-vote, for a voter that knows no other one");
        self.ctx.plan.pre_vote = true;
        for (id, node) in &mut self.nodes {
            node.stop(&mut self.ctx);
            node.options.pre_vote = true;
            self.ctx.schedule.after(SECOND, Event::Boot(*id));
        }
    }

    /// Returns an id that no member has had.
    pub(crate) fn next_joiner(&mut self) -> MemberId {
        self.joiners += 1;
        MemberId(FIRST_JOINER + self.joiners - 1)
    }

    /// Returns whether a learner has nine tenths of the leader's log.
    fn is_ready(&self, learner: MemberId) -> bool {
        let incarnations = self.nodes.values().filter_map(|node| node.running.as_ref());
        let peers: Vec<_> =
            incarnations.flat_map(|incarnation| incarnation.member.core().peers()).collect();
        let last = peers.iter().map(|peer| peer.matched).max().unwrap_or_default();
        let has = peers.iter().filter(|peer| peer.id == learner).map(|peer| peer.matched).max();
        has.is_some_and(|has| has.0 * 10 >= last.0 * 9)
    }

    /// Starts the machines of new members.
    pub(crate) fn start_new_members(&mut self) {
        for member in std::mem::take(&mut self.ctx.new_members) {
            let id = member.id;
            if self.nodes.contains_key(&id) {
                continue;
            }
            let known = self.newest_membership().map(|m| m.members().cloned().collect());
            let members = known.unwrap_or_default();
            let bootstrap = Bootstrap::Join { cluster: self.cluster, me: id, members };
            let node = Node::new(id, bootstrap, &mut self.ctx);
            self.nodes.insert(id, node);
            self.ctx.stats.count("members joined");
            let delay = MS + self.ctx.rng.below(10 * SECOND);
            self.ctx.schedule.after(delay, Event::Boot(id));
        }
    }
}
