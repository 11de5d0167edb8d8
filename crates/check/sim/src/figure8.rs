//! Scenario of figure 8 in the raft paper: a leader returns and spreads entries of its first term,
//! and fails before an entry of its new term reaches another member.
//!
//! An entry of an older term is not committed just because a quorum has it. A member that commits
//! such an entry loses it in this scenario. Only the network is manipulated. The scenario ends
//! after its last phase, or when another fault prevents it.

use mainstay_env::Rng as _;
use mainstay_raft::Role;
use mainstay_types::MemberId;

use crate::plan::{MS, SECOND, Time};
use crate::schedule::Event;
use crate::world::World;

/// Timeout of one phase, which includes elections.
const PHASE_TIMEOUT: Time = 20 * SECOND;

/// Phase of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The first leader is isolated with entries that no other member has.
    Isolated,
    /// Another member has led and is isolated with the first entry of its term. The first leader
    /// can lead again.
    Deposed(MemberId),
    /// The first leader leads again. Entries of its first term spread, and those of its new term
    /// are lost.
    Returned(MemberId),
    /// The first leader is isolated. The second one can lead again and overwrite entries.
    Overwritten,
}

/// State of the running scenario.
#[derive(Debug)]
pub(crate) struct Figure8 {
    first: MemberId,
    phase: Phase,
    /// Number of the event that ends the phase. Events with other numbers are outdated.
    number: u64,
}

impl World {
    /// Starts the scenario if there is a leader.
    pub(crate) fn figure_eight(&mut self) {
        let Some(first) = self.leader() else { return };
        let Some(membership) = self.newest_membership() else { return };
        if membership.voters().len() < 3 || !membership.voters().contains(&first) {
            return;
        }
        self.ctx.stats.count("fault: figure 8");
        self.ctx.log(|| format!("figure 8 begins with {first}"));
        self.connect(&self.other_nodes(first));
        for _ in 0..2 {
            let what = self.draw_put(false);
            self.send_request(first, None, what);
        }
        self.next_phase(first, Phase::Isolated, PHASE_TIMEOUT);
    }

    fn next_phase(&mut self, first: MemberId, part: Phase, timeout: Time) {
        let number = self.ctx.next_id();
        self.ctx.log(|| format!("figure 8: {part:?}"));
        self.figure8 = Some(Figure8 { first, phase: part, number });
        self.ctx.schedule.after(timeout, Event::Figure8(number));
    }

    /// Restricts the network to links within `group`.
    fn connect(&mut self, group: &[MemberId]) {
        self.ctx.net.heal();
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from) {
                if !group.contains(from) || !group.contains(to) {
                    self.ctx.net.cut(*from, *to);
                }
            }
        }
    }

    /// Returns `with` and as many other voters as make a quorum, without the member `without`.
    fn minimal_quorum(&mut self, with: MemberId, without: MemberId) -> Option<Vec<MemberId>> {
        let voters = self.newest_membership()?.voters();
        let others = voters.iter().copied().filter(|id| *id != with && *id != without);
        let group: Vec<MemberId> = [with].into_iter().chain(others).collect();
        let enough = voters.len() / 2 + 1;
        (group.len() >= enough).then(|| group[..enough].to_vec())
    }

    /// Advances the scenario when a member has become leader.
    pub(crate) fn figure8_new_leader(&mut self, id: MemberId) {
        let Some(Figure8 { first, phase: part, .. }) = self.figure8 else { return };
        match part {
            Phase::Isolated if id != first => {
                let Some(group) = self.minimal_quorum(first, id) else { return self.end_figure8() };
                self.connect(&group);
                self.ctx.net.withheld = Some(first);
                self.next_phase(first, Phase::Deposed(id), PHASE_TIMEOUT);
            }
            Phase::Deposed(second) if id == first => {
                let spread = self.ctx.plan.delay * 8 + self.ctx.plan.sync * 8;
                let timeout = 100 * MS + spread + self.ctx.rng.below(SECOND);
                self.next_phase(first, Phase::Returned(second), timeout);
                self.ctx.stats.count("figure 8: the first leader is back");
            }
            Phase::Deposed(_) | Phase::Overwritten => self.end_figure8(),
            Phase::Isolated | Phase::Returned(_) => {}
        }
    }

    /// Advances the scenario when the phase's time has passed.
    pub(crate) fn figure8_timeout(&mut self, number: u64) {
        let Some(Figure8 { first, phase: part, number: waited }) = self.figure8 else { return };
        if number != waited {
            return;
        }
        let Phase::Returned(second) = part else { return self.end_figure8() };
        let leads = self.nodes.get(&first).and_then(|node| node.running.as_ref());
        let leads = leads.is_some_and(|incarnation| incarnation.status.role == Role::Leader);
        match self.minimal_quorum(second, first) {
            Some(group) if leads => {
                self.connect(&group);
                self.next_phase(first, Phase::Overwritten, PHASE_TIMEOUT);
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
