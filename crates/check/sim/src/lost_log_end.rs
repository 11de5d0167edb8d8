//! Damage at the end of a member's log, which destroys acknowledged entries, terms and votes.
//!
//! The member must detect the damage, learn from all peers what it may have promised, and take no
//! part in elections before it has caught up. Only one member at a time is damaged: if two of three
//! members lose one entry, the entry is gone.

use std::collections::BTreeMap;

use mainstay_env::Rng as _;
use mainstay_member_runtime::TermReport;
use mainstay_membership::{Change, Membership};
use mainstay_raft::Role;
use mainstay_types::{Index, MemberId, Term};

use crate::bug::Bug;
use crate::node::{Node, RunningNode};
use crate::ops::Operation;
use crate::plan::SECOND;
use crate::world::World;

/// Probability that a log loses its end, when a bit would flip otherwise: one in this number. The
/// value is low because no other member may fail until this one has caught up. The bug that this
/// fault reveals needs a higher probability.
const LOG_DAMAGE_ONE_IN: u64 = 20;
const OFTEN: u64 = 2;
/// Maximum number of overwritten bytes.
const GARBAGE_BYTES_MAX: u64 = 200;
/// Length of the part that is never damaged: the ids of member and cluster, and the initial
/// members. Without known members, a real member would need `--initial-cluster`, which the
/// simulator lacks.
const HEAD_BYTES: u64 = 2_000;

impl World {
    /// Returns the member that has lost the end of its log and has not caught up yet.
    pub(crate) fn member_without_log_end(&self) -> Option<MemberId> {
        let mut nodes = self.nodes.iter().filter(|(id, _)| !self.removed_members.contains(id));
        nodes.find(|(_, node)| node.faults.lost_log_end).map(|(id, _)| *id)
    }

    pub(crate) fn loses_log(&mut self) -> bool {
        let often = self.ctx.has(Bug::PromisesForgotten);
        // The other members must stay a quorum until the damaged one has caught up.
        self.ctx.plan.voters_min >= 3
            && self.ctx.rng.one_in(if often { OFTEN } else { LOG_DAMAGE_ONE_IN })
    }

    /// Overwrites the last bytes of a member's log while it is down.
    pub(crate) fn damage_log_end(&mut self, id: MemberId) {
        if !self.may_damage_member() {
            return;
        }
        // A member that has applied nothing can only be repaired with the db of another member,
        // which the simulated network does not carry.
        let has_data = |running: &RunningNode| running.applied > Index(0);
        let node = self.nodes.get_mut(&id);
        let Some(node) = node.filter(|node| node.running.as_ref().is_some_and(has_data)) else {
            return;
        };
        node.power_off(&mut self.ctx);
        let mut segments = node.disk.paths();
        segments.retain(|path| path.ends_with(".wal"));
        let newest = segments.pop().expect("a member that ran has a log");
        let was = node.disk.contents(&newest).unwrap_or_default();
        let end = was.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1);
        let mut bytes = was.clone();
        let rng = &mut self.ctx.rng;
        let len = 8 + rng.below(GARBAGE_BYTES_MAX - 7);
        let from = end.saturating_sub(len).max(HEAD_BYTES);
        for byte in bytes.iter_mut().take(end as usize).skip(from as usize) {
            // Write no zeros: a power failure leaves zeros where a write was not synced.
            *byte = (*byte ^ (1 + rng.below(255) as u8)).max(1);
        }
        node.disk.install(&newest, &bytes);
        if mainstay_wal::valid_snapshots(&node.disk, "/m/member/wal".as_ref()).is_ok() {
            // If the log still seems valid, undo the damage. For instance, a record length far
            // beyond the end looks like an interrupted write.
            node.disk.install(&newest, &was);
        } else {
            self.ctx.stats.count("fault: end of a log lost");
            self.ctx.log(|| format!("{id}: {newest} is rubbish from {from} to {end}"));
            node.faults.lost_log_end = true;
        }
        self.boot_later(id, 5 * SECOND);
    }

    /// Checks whether the damaged member has caught up with all that it may have promised.
    pub(crate) fn check_lost_log_end(&mut self) {
        let Some(id) = self.member_without_log_end() else { return };
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        let Some(incarnation) = &node.running else { return };
        let status = incarnation.status;
        // A received snapshot must also be installed, because a power failure would lose it.
        let applied = incarnation.applied;
        let settled = [status.commit, status.durable, applied].iter().all(|at| *at == status.last);
        if settled && !incarnation.member.core().has_lost_promises() {
            node.faults.lost_log_end = false;
            self.ctx.stats.count("members that caught up after losing the end of their log");
        }
    }

    /// Removes a damaged member if none of those that it has `asked` is in the cluster. No file names
    /// an address at which it could find its cluster, so the operator replaces it (docs/repair.md).
    pub(crate) fn remove_if_stranded(&mut self, id: MemberId, asked: &[MemberId]) {
        let are_gone = |all: &Membership| asked.iter().all(|one| all.member(*one).is_none());
        if self.faults_ended
            && !asked.is_empty()
            && self.newest_membership().is_some_and(are_gone)
            && let Some(leader) = self.leader()
        {
            self.ctx.stats.count("removals asked for a member that knows no other one");
            self.send_request(leader, None, Operation::Change(Change::Remove(id)));
        }
    }

    /// Returns whether the remaining members have no quorum without the damaged one. Such a loss is
    /// possible if a removed member stops before the others learn of its removal. Only an
    /// operator's `recover` would help, so the run ends.
    pub(crate) fn is_beyond_repair(&mut self) -> bool {
        let Some(wrecked) = self.member_without_log_end() else { return false };
        let staying = self.nodes.iter().filter(|(id, _)| !self.removed_members.contains(id));
        let incarnations = staying.filter_map(|(_, node)| node.running.as_ref());
        let Some(newest) = incarnations.max_by_key(|incarnation| incarnation.applied) else {
            return false;
        };
        let voters = newest.membership.voters();
        let stays = |id: &&MemberId| **id != wrecked && !self.removed_members.contains(*id);
        let is_over = voters.iter().filter(stays).count() <= voters.len() / 2
            || self.survivors(wrecked).is_some_and(|survivors| !can_elect(&survivors));
        if is_over {
            self.ctx.stats.count("quorums lost with a log and a member that was removed");
        }
        is_over
    }

    /// Returns all members but `wrecked` and the removed ones. Returns `None` while one of them is
    /// down or has committed entries to apply, because its voters may still change.
    fn survivors(&self, wrecked: MemberId) -> Option<Vec<Survivor>> {
        let stays = |node: &&Node| node.id != wrecked && !self.removed_members.contains(&node.id);
        let survivor = |node: &Node| {
            let running = node.running.as_ref()?;
            let status = running.status;
            let term = running.member.core().entry_term(status.last)?;
            let voters = running.membership.voters();
            let survivor = Survivor { id: node.id, voters, last: (term, status.last) };
            (running.applied == status.commit).then_some(survivor)
        };
        self.nodes.values().filter(stays).map(survivor).collect()
    }

    /// Returns the replies of all peers to a starting member that asks for their terms. There are
    /// replies only if all peers run, one of them leads, and all have applied every entry. In
    /// reality a linearizable read ensures this.
    pub(crate) fn term_reports_for(&self, id: MemberId) -> BTreeMap<MemberId, TermReport> {
        let nothing = BTreeMap::new();
        if !self.nodes.get(&id).is_some_and(|node| node.faults.lost_log_end) {
            return nothing;
        }
        let incarnations = || self.nodes.values().filter_map(|node| node.running.as_ref());
        let term = incarnations().map(|incarnation| incarnation.status.term).max();
        let leads = |incarnation: &&RunningNode| {
            let status = incarnation.status;
            status.role == Role::Leader && Some(status.term) == term
        };
        let Some(leader) = incarnations().find(leads) else {
            return nothing;
        };
        let status = leader.status;
        let members: Vec<_> = leader.membership.members().cloned().collect();
        let others = members.iter().filter(|member| member.id != id);
        let answer = |other: MemberId| {
            let incarnation =
                self.nodes.get(&other).filter(|node| node.is_up())?.running.as_ref()?;
            let sure = (status.commit, incarnation.applied) == (status.last, status.last);
            let answer = TermReport { term: incarnation.status.term, members: members.clone() };
            sure.then_some((other, answer))
        };
        others.map(|other| answer(other.id)).collect::<Option<_>>().unwrap_or(nothing)
    }
}

/// A member that has its whole log.
struct Survivor {
    id: MemberId,
    /// Voters of the last membership that this member has applied.
    voters: Vec<MemberId>,
    /// Term and index of the last entry of the log.
    last: (Term, Index),
}

/// Returns whether the survivors can elect a leader. A candidate counts the voters that it knows,
/// perhaps with a removed one. A voter with a newer log refuses (raft paper, 5.4.1).
fn can_elect(survivors: &[Survivor]) -> bool {
    survivors.iter().any(|candidate| {
        let grants = |voter: &&Survivor| {
            candidate.voters.contains(&voter.id) && voter.last <= candidate.last
        };
        candidate.voters.contains(&candidate.id)
            && survivors.iter().filter(grants).count() > candidate.voters.len() / 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(id: u64, voters: &[u64], last: u64) -> Survivor {
        let voters = voters.iter().copied().map(MemberId).collect();
        Survivor { id: MemberId(id), voters, last: (Term(1), Index(last)) }
    }

    #[test]
    fn a_removal_counts_only_for_a_candidate_that_has_applied_it() {
        // Member 1 was removed, member 2 has lost its log, and member 5 is a learner.
        let old = [1, 2, 3, 4];
        let new = [2, 3, 4];
        let beside = |fourth| [survivor(3, &old, 87), fourth, survivor(5, &new, 117)];
        assert!(!can_elect(&beside(survivor(4, &old, 113))));
        assert!(can_elect(&beside(survivor(4, &new, 113))));
    }

    #[test]
    fn a_candidate_with_an_older_log_gets_no_vote() {
        let beside = |last| [survivor(1, &[1, 2, 3], last), survivor(2, &[1, 2, 3, 4], 9)];
        assert!(!can_elect(&beside(8)));
        assert!(can_elect(&beside(9)));
    }
}
