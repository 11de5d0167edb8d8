//! Damage at the end of a member's log, which destroys acknowledged entries, terms and votes.
//!
//! The member must detect the damage, ask all peers for their terms to learn in which terms it may
//! have voted, and stay out of elections until it has caught up. Only one member is damaged at a
//! time, because an entry may be gone for good if two of three members lose it.

use std::collections::BTreeMap;

use mainstay_env::Rng as _;
use mainstay_member_runtime::TermReport;
use mainstay_membership::{Membership, MembershipChange};
use mainstay_raft::Role;
use mainstay_types::{Index, MemberId, Term};

use crate::bug::Bug;
use crate::node::{Node, RunningNode};
use crate::ops::Operation;
use crate::plan::SECOND;
use crate::world::World;

/// One in this many `FlipBit` faults destroys the end of the log instead. This is rare because no
/// other member may be damaged until this one has caught up.
const LOG_DAMAGE_ONE_IN: u64 = 20;
/// The higher rate that is needed to catch [`Bug::PromisesForgotten`].
const FREQUENT_LOG_DAMAGE_ONE_IN: u64 = 2;
/// Maximum number of overwritten bytes.
const GARBAGE_BYTES_MAX: u64 = 200;
/// Length of the segment prefix that is never damaged. It holds the member ID, the cluster ID and
/// the initial members. Without them, a member would need `--initial-cluster`, which the simulator
/// does not model.
const PROTECTED_HEAD_BYTES: u64 = 2_000;

impl World {
    /// Returns the member that has lost the end of its log and has not caught up yet.
    pub(crate) fn member_with_lost_log_end(&self) -> Option<MemberId> {
        let mut nodes = self.nodes.iter().filter(|(id, _)| !self.removed_members.contains(id));
        nodes.find(|(_, node)| node.faults.has_lost_log_end).map(|(id, _)| *id)
    }

    pub(crate) fn should_damage_log_end(&mut self) -> bool {
        let one_in = if self.ctx.has_bug(Bug::PromisesForgotten) {
            FREQUENT_LOG_DAMAGE_ONE_IN
        } else {
            LOG_DAMAGE_ONE_IN
        };
        // The other members must form a quorum until the damaged one has caught up.
        self.ctx.plan.voters_min >= 3 && self.ctx.rng.one_in(one_in)
    }

    /// Powers a member off and overwrites the last bytes of its log with garbage.
    pub(crate) fn damage_log_end(&mut self, id: MemberId) {
        if !self.may_damage_member() {
            return;
        }

        // Skip a member that has applied nothing. It could only be repaired with another member's
        // database, and the simulator does not model that transfer.
        let has_applied_entries = |process: &RunningNode| process.applied_index > Index(0);
        let node = self.nodes.get_mut(&id);
        let Some(node) = node.filter(|node| node.process.as_ref().is_some_and(has_applied_entries))
        else {
            return;
        };
        node.power_off(&mut self.ctx);

        let mut segments = node.disk.paths();
        segments.retain(|path| path.ends_with(".wal"));
        let last_segment = segments.pop().expect("a member that ran has a log");
        let original_bytes = node.disk.contents(&last_segment).unwrap_or_default();
        let used_len = original_bytes
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |offset| offset as u64 + 1);

        let mut bytes = original_bytes.clone();
        let rng = &mut self.ctx.rng;
        let garbage_len = 8 + rng.below(GARBAGE_BYTES_MAX - 7);
        let garbage_start = used_len.saturating_sub(garbage_len).max(PROTECTED_HEAD_BYTES);
        for byte in bytes.iter_mut().take(used_len as usize).skip(garbage_start as usize) {
            // Avoid zeros, which would look like an unsynced write lost in a power failure.
            *byte = (*byte ^ (1 + rng.below(255) as u8)).max(1);
        }
        node.disk.install(&last_segment, &bytes);

        if mainstay_wal::valid_snapshots(&node.disk, "/m/member/wal".as_ref()).is_ok() {
            // If the log still seems valid, undo the damage. For instance, a record length far
            // beyond the end looks like an interrupted write.
            node.disk.install(&last_segment, &original_bytes);
        } else {
            self.ctx.stats.increment("fault: end of a log lost");
            self.ctx.log(|| {
                format!("{id}: {last_segment} is rubbish from {garbage_start} to {used_len}")
            });
            node.faults.has_lost_log_end = true;
        }
        self.boot_later(id, 5 * SECOND);
    }

    /// Clears the fault once the damaged member has recovered everything it may have acknowledged.
    pub(crate) fn clear_log_damage_if_caught_up(&mut self) {
        let Some(id) = self.member_with_lost_log_end() else { return };
        let node = self.nodes.get_mut(&id).expect("the damaged member has a node");
        let Some(process) = &node.process else { return };
        let status = process.status;

        // Check the applied index too, because a power failure would lose a snapshot that was
        // received but not installed.
        let applied_index = process.applied_index;
        let has_caught_up = [status.commit, status.durable, applied_index]
            .iter()
            .all(|index| *index == status.last);
        if has_caught_up && !process.member.raft_node().has_lost_promises() {
            node.faults.has_lost_log_end = false;
            self.ctx.stats.increment("members that caught up after losing the end of their log");
        }
    }

    /// Removes a damaged member if none of the peers it queried is still in the cluster. It then
    /// has no way to find its cluster, so the operator has to replace it (docs/guides/repair.md).
    pub(crate) fn remove_member_if_all_known_peers_left(
        &mut self,
        id: MemberId,
        queried_peers: &[MemberId],
    ) {
        let has_no_queried_peer = |membership: &Membership| {
            queried_peers.iter().all(|peer| membership.member(*peer).is_none())
        };
        if self.is_recovering
            && !queried_peers.is_empty()
            && self.newest_membership().is_some_and(has_no_queried_peer)
            && let Some(leader) = self.leader()
        {
            self.ctx.stats.increment("removals asked for a member that knows no other one");
            self.send_request(
                leader,
                None,
                Operation::ChangeMembership(MembershipChange::Remove(id)),
            );
        }
    }

    /// Returns whether the remaining members have no quorum without the damaged one. Such a loss is
    /// possible if a removed member stops before the others learn of its removal. Only an
    /// operator's `recover` would help, so the run ends.
    pub(crate) fn is_quorum_permanently_lost(&mut self) -> bool {
        let Some(damaged_id) = self.member_with_lost_log_end() else { return false };
        let remaining_nodes =
            self.nodes.iter().filter(|(id, _)| !self.removed_members.contains(id));
        let processes = remaining_nodes.filter_map(|(_, node)| node.process.as_ref());
        let Some(most_advanced_process) = processes.max_by_key(|process| process.applied_index)
        else {
            return false;
        };

        let voters = most_advanced_process.membership.voters();
        let is_intact = |id: &&MemberId| **id != damaged_id && !self.removed_members.contains(*id);
        let is_quorum_lost = voters.iter().filter(is_intact).count() <= voters.len() / 2
            || self
                .intact_members(damaged_id)
                .is_some_and(|intact_members| !can_elect_leader(&intact_members));
        if is_quorum_lost {
            self.ctx.stats.increment("quorums lost with a log and a member that was removed");
        }
        is_quorum_lost
    }

    /// Returns all members except the damaged one and the removed ones. Returns `None` while any of
    /// them is down or has committed entries to apply, because its voters may still change.
    fn intact_members(&self, damaged_id: MemberId) -> Option<Vec<IntactMember>> {
        let is_intact =
            |node: &&Node| node.id != damaged_id && !self.removed_members.contains(&node.id);
        let to_intact_member = |node: &Node| {
            let process = node.process.as_ref()?;
            let status = process.status;
            let term = process.member.raft_node().entry_term(status.last)?;
            let voters = process.membership.voters();
            let intact_member =
                IntactMember { id: node.id, voters, last_entry: (term, status.last) };
            (process.applied_index == status.commit).then_some(intact_member)
        };
        self.nodes.values().filter(is_intact).map(to_intact_member).collect()
    }

    /// Prepares the peers' replies to the term query of a member that lost the end of its log. The
    /// result is empty unless all peers are running, one is the leader, and all have applied every
    /// entry. In production, a linearizable read ensures this.
    pub(crate) fn term_reports_for(&self, id: MemberId) -> BTreeMap<MemberId, TermReport> {
        if !self.nodes.get(&id).is_some_and(|node| node.faults.has_lost_log_end) {
            return BTreeMap::new();
        }

        let processes = || self.nodes.values().filter_map(|node| node.process.as_ref());
        let highest_term = processes().map(|process| process.status.term).max();
        let is_newest_leader = |process: &&RunningNode| {
            let status = process.status;
            status.role == Role::Leader && Some(status.term) == highest_term
        };
        let Some(leader) = processes().find(is_newest_leader) else {
            return BTreeMap::new();
        };

        let status = leader.status;
        let members: Vec<_> = leader.membership.members().cloned().collect();
        let peers = members.iter().filter(|member| member.id != id);
        let report_from = |peer: MemberId| {
            let process = self.nodes.get(&peer).filter(|node| node.is_up())?.process.as_ref()?;
            let is_up_to_date =
                status.commit == status.last && process.applied_index == status.last;
            let report = TermReport { term: process.status.term, members: members.clone() };
            is_up_to_date.then_some((peer, report))
        };
        peers.map(|peer| report_from(peer.id)).collect::<Option<_>>().unwrap_or_default()
    }
}

/// A member whose log is intact.
struct IntactMember {
    id: MemberId,
    /// Voters of the last membership that this member has applied.
    voters: Vec<MemberId>,
    /// Term and index of the last entry of the log.
    last_entry: (Term, Index),
}

/// Returns whether these members can elect a leader. Each candidate uses its own list of voters,
/// which may include a removed one. A voter with a newer log denies its vote (Raft paper, 5.4.1).
fn can_elect_leader(intact_members: &[IntactMember]) -> bool {
    intact_members.iter().any(|candidate| {
        let grants_vote = |voter: &&IntactMember| {
            candidate.voters.contains(&voter.id) && voter.last_entry <= candidate.last_entry
        };
        candidate.voters.contains(&candidate.id)
            && intact_members.iter().filter(grants_vote).count() > candidate.voters.len() / 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intact_member(id: u64, voters: &[u64], last_index: u64) -> IntactMember {
        let voters = voters.iter().copied().map(MemberId).collect();
        IntactMember { id: MemberId(id), voters, last_entry: (Term(1), Index(last_index)) }
    }

    #[test]
    fn election_quorum_includes_removed_voter_until_removal_is_applied() {
        // Member 1 was removed, member 2 has lost its log, and member 5 is a learner.
        let old_voters = [1, 2, 3, 4];
        let new_voters = [2, 3, 4];
        let members_with = |member_4| {
            [intact_member(3, &old_voters, 87), member_4, intact_member(5, &new_voters, 117)]
        };
        assert!(!can_elect_leader(&members_with(intact_member(4, &old_voters, 113))));
        assert!(can_elect_leader(&members_with(intact_member(4, &new_voters, 113))));
    }

    #[test]
    fn candidate_with_older_log_than_voter_cannot_be_elected() {
        let members_with = |last_index| {
            [intact_member(1, &[1, 2, 3], last_index), intact_member(2, &[1, 2, 3, 4], 9)]
        };
        assert!(!can_elect_leader(&members_with(8)));
        assert!(can_elect_leader(&members_with(9)));
    }
}
