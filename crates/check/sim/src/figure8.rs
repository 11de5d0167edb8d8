//! The scenario in figure 8 of the Raft paper: a former leader is re-elected, replicates entries
//! from its first term, and fails before any entry of its new term reaches another member.
//!
//! A leader must not consider an entry of an older term committed merely because a quorum has it.
//! If it does, this scenario overwrites the entry, and the checkers notice. Only the network is
//! manipulated. The scenario ends after its last phase, or when another fault interferes.

use mainstay_env::Rng as _;
use mainstay_raft::Role;
use mainstay_types::MemberId;

use crate::plan::{MS, SECOND, Time};
use crate::schedule::Event;
use crate::world::World;

/// Timeout of one phase, long enough for elections.
const PHASE_TIMEOUT: Time = 20 * SECOND;

/// The phases of the scenario, in order. Member IDs identify the second leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Figure8Phase {
    /// The first leader is isolated with entries that no other member has.
    Isolated,
    /// A second leader was elected and is now isolated with the first entry of its term. The first
    /// leader can be re-elected.
    Deposed(MemberId),
    /// The first leader has been re-elected. Entries from its first term are replicated, while
    /// entries from its new term are dropped.
    Returned(MemberId),
    /// The first leader is isolated. The second one can lead again and overwrite entries.
    Overwritten,
}

/// State of the running scenario.
#[derive(Debug)]
pub(crate) struct Figure8 {
    first_leader: MemberId,
    phase: Figure8Phase,
    /// ID of the timeout event that ends this phase. Timeouts with other IDs are stale.
    timeout_id: u64,
}

impl World {
    /// Starts the scenario if there is a leader and at least three voters.
    pub(crate) fn start_figure8(&mut self) {
        let Some(first_leader) = self.leader() else { return };
        let Some(membership) = self.newest_membership() else { return };
        if membership.voters().len() < 3 || !membership.voters().contains(&first_leader) {
            return;
        }

        self.ctx.stats.increment("fault: figure 8");
        self.ctx.log(|| format!("figure 8 begins with {first_leader}"));
        self.restrict_network_to(&self.other_nodes(first_leader));
        for _ in 0..2 {
            let put = self.random_put(false);
            self.send_request(first_leader, None, put);
        }
        self.enter_figure8_phase(first_leader, Figure8Phase::Isolated, PHASE_TIMEOUT);
    }

    fn enter_figure8_phase(&mut self, first_leader: MemberId, phase: Figure8Phase, timeout: Time) {
        let timeout_id = self.ctx.next_id();
        self.ctx.log(|| format!("figure 8: {phase:?}"));
        self.figure8 = Some(Figure8 { first_leader, phase, timeout_id });
        self.ctx.schedule.push_after(timeout, Event::Figure8Timeout(timeout_id));
    }

    /// Restricts the network to links within `group`.
    fn restrict_network_to(&mut self, group: &[MemberId]) {
        self.ctx.net.heal();
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from) {
                if !group.contains(from) || !group.contains(to) {
                    self.ctx.net.cut_link(*from, *to);
                }
            }
        }
    }

    /// Returns a bare majority of the voters that contains `included_id` but not `excluded_id`.
    fn minimal_quorum(
        &mut self,
        included_id: MemberId,
        excluded_id: MemberId,
    ) -> Option<Vec<MemberId>> {
        let voters = self.newest_membership()?.voters();
        let other_voters =
            voters.iter().copied().filter(|id| *id != included_id && *id != excluded_id);
        let group: Vec<MemberId> = [included_id].into_iter().chain(other_voters).collect();
        let quorum_size = voters.len() / 2 + 1;
        (group.len() >= quorum_size).then(|| group[..quorum_size].to_vec())
    }

    /// Advances the scenario when a member has become leader.
    pub(crate) fn handle_figure8_election(&mut self, id: MemberId) {
        let Some(Figure8 { first_leader, phase, .. }) = self.figure8 else { return };
        match phase {
            Figure8Phase::Isolated if id != first_leader => {
                let Some(group) = self.minimal_quorum(first_leader, id) else {
                    return self.end_figure8();
                };
                self.restrict_network_to(&group);
                self.ctx.net.withheld_leader = Some(first_leader);
                self.enter_figure8_phase(first_leader, Figure8Phase::Deposed(id), PHASE_TIMEOUT);
            }
            Figure8Phase::Deposed(second_leader) if id == first_leader => {
                let replication_time =
                    self.ctx.plan.message_delay_max * 8 + self.ctx.plan.sync_time_max * 8;
                let timeout = 100 * MS + replication_time + self.ctx.rng.below(SECOND);
                self.enter_figure8_phase(
                    first_leader,
                    Figure8Phase::Returned(second_leader),
                    timeout,
                );
                self.ctx.stats.increment("figure 8: the first leader is back");
            }
            Figure8Phase::Deposed(_) | Figure8Phase::Overwritten => self.end_figure8(),
            Figure8Phase::Isolated | Figure8Phase::Returned(_) => {}
        }
    }

    /// Advances or ends the scenario when the current phase times out.
    pub(crate) fn handle_figure8_timeout(&mut self, timeout_id: u64) {
        let Some(Figure8 { first_leader, phase, timeout_id: expected_id }) = self.figure8 else {
            return;
        };
        if timeout_id != expected_id {
            return;
        }

        let Figure8Phase::Returned(second_leader) = phase else { return self.end_figure8() };
        let process = self.nodes.get(&first_leader).and_then(|node| node.process.as_ref());
        let is_still_leader = process.is_some_and(|process| process.status.role == Role::Leader);
        match self.minimal_quorum(second_leader, first_leader) {
            Some(group) if is_still_leader => {
                self.restrict_network_to(&group);
                self.enter_figure8_phase(first_leader, Figure8Phase::Overwritten, PHASE_TIMEOUT);
            }
            _ => self.end_figure8(),
        }
    }

    pub(crate) fn end_figure8(&mut self) {
        if self.figure8.take().is_some() {
            self.ctx.log(|| "figure 8 ends".to_owned());
            self.ctx.net.heal();
        }
    }
}
