//! Workload and faults of the *lease seeds*, which concentrate on the moments at which a lease can
//! go wrong.
//!
//! Random faults seldom hit those moments. Here, leases are short, and their holders renew them
//! right after the grant, during a checkpoint, at the last moment, or too late. Just before such a
//! request, the leader may lag, lose its quorum, be paused or be replaced.
//!
//! The scenarios have no checks of their own, and expect no particular outcome. They only choose
//! when to send ordinary requests and inject ordinary faults.

use mainstay_env::Rng as _;
use mainstay_member_runtime::simulation::PartName;
use mainstay_types::MemberId;

use crate::lease_events::{Disturbance, LeaseEvent};
use crate::node::NodeEvent;
use crate::ops::Operation;
use crate::plan::{LEASE_CHECKPOINT_INTERVAL, MS, SECOND, Time, pick};
use crate::schedule::{ANY_INCARNATION, Event};
use crate::world::World;

/// No lease is granted while this many exist. With more, the renewals of one lease would keep the
/// leader confirmed for all the others.
const LEASES_MAX: usize = 4;
/// Maximum time between two grants.
const GRANT_INTERVAL_MAX: Time = 3 * SECOND;
/// Maximum time that a holder waits for a response before it plans its next renewal.
const RESPONSE_WAIT_MAX: Time = 300 * MS;
/// How long before a request its disturbance begins.
const DISTURBANCE_LEAD: Time = 50 * MS;

/// What may precede a renewal that is sent in time. An entry that is repeated is more likely.
const BEFORE_TIMELY_RENEWAL: [Disturbance; 15] = [
    Disturbance::LeaderLags(PartName::Apply),
    Disturbance::LeaderLags(PartName::Consensus),
    Disturbance::LeaderStalls(PartName::Apply),
    Disturbance::LeaderStalls(PartName::Consensus),
    Disturbance::LeaderStalls(PartName::Consensus),
    Disturbance::AllStall(PartName::Apply),
    Disturbance::AllStall(PartName::Apply),
    Disturbance::AllStall(PartName::Log),
    Disturbance::AllStall(PartName::Log),
    Disturbance::QuorumDelayed,
    Disturbance::QuorumDelayed,
    Disturbance::QuorumDelayed,
    Disturbance::LeaderPaused,
    Disturbance::AllRestart,
    Disturbance::WallClockJumps,
];

/// What may precede a late renewal. The leader is then about to revoke the lease, whereas its
/// successor would count it down afresh.
const BEFORE_LATE_RENEWAL: [Disturbance; 5] = [
    Disturbance::LeadershipTransferred,
    Disturbance::LeadershipTransferred,
    Disturbance::LeadershipTransferred,
    Disturbance::LeaderStalls(PartName::Background),
    Disturbance::LeaderPaused,
];

impl World {
    pub(crate) fn handle_lease_event(&mut self, event: LeaseEvent) {
        if self.is_recovering {
            return;
        }

        match event {
            LeaseEvent::Grant => self.request_lease(),
            LeaseEvent::Renew { lease, member } => self.renew_lease(lease, member),
            LeaseEvent::PlanRenewal { lease, member } => self.plan_renewal(lease, member),
            LeaseEvent::Disturb(disturbance) => self.disturb(disturbance),
        }
    }

    /// Gives a holder to a lease whose grant was just acknowledged. It renews the lease at once.
    pub(crate) fn start_holding_lease(&mut self, lease: i64) {
        let member = self.pick_member_for_renewals();
        self.schedule_lease_event(0, LeaseEvent::Renew { lease, member });
    }

    fn schedule_lease_event(&mut self, delay: Time, event: LeaseEvent) {
        self.ctx.schedule.push_after(delay, Event::Lease(event));
    }

    fn request_lease(&mut self) {
        let delay = self.ctx.random_delay(GRANT_INTERVAL_MAX);
        self.schedule_lease_event(delay, LeaseEvent::Grant);
        if self.ctx.checkers.kv.leases().count() >= LEASES_MAX {
            return;
        }

        // A follower may then acknowledge a lease that the leader does not know yet.
        if self.ctx.rng.one_in(4) {
            self.disturb(Disturbance::LeaderLags(PartName::Apply));
        }
        let grant = self.random_lease_grant();
        let member = self.pick_random_node();
        self.send_request(member, None, grant);
    }

    /// Prefers the leader, because only its own clients stay with it after it is deposed.
    fn pick_member_for_renewals(&mut self) -> MemberId {
        match self.leader() {
            Some(leader) if !self.ctx.rng.one_in(4) => leader,
            _ => self.pick_random_node(),
        }
    }

    fn renew_lease(&mut self, lease: i64, member: MemberId) {
        self.send_request(member, None, Operation::KeepAlive(lease));
        let delay = self.ctx.random_delay(RESPONSE_WAIT_MAX);
        self.schedule_lease_event(delay, LeaseEvent::PlanRenewal { lease, member });
    }

    /// Schedules the next renewal of a lease and a disturbance for it, or abandons the lease.
    fn plan_renewal(&mut self, lease: i64, mut member: MemberId) {
        let Some(deadline) = self.ctx.checkers.leases.renewal_deadline(lease) else { return };
        let lease_exists = self.ctx.checkers.kv.leases().any(|id| id == lease);
        if !lease_exists || self.ctx.rng.one_in(20) {
            return;
        }

        let time_left = deadline.saturating_sub(self.ctx.now());
        let has_renewal_failed = time_left < RESPONSE_WAIT_MAX;
        if has_renewal_failed || self.ctx.rng.one_in(4) {
            member = self.pick_member_for_renewals();
        }
        if has_renewal_failed {
            return self.renew_lease(lease, member);
        }

        let can_meet_checkpoint =
            self.ctx.plan.has_lease_checkpoints && time_left > LEASE_CHECKPOINT_INTERVAL;
        if can_meet_checkpoint && self.ctx.rng.one_in(2) {
            return self.plan_renewal_during_checkpoint(lease, member);
        }

        let (delay, disturbances) = match self.ctx.rng.below(6) {
            0 => (self.ctx.rng.below(time_left), &BEFORE_TIMELY_RENEWAL[..]),
            1 => {
                self.ctx.stats.increment("late renewals");
                (time_left + self.ctx.rng.below(3 * SECOND), &BEFORE_LATE_RENEWAL[..])
            }
            _ => {
                self.ctx.stats.increment("renewals at the last moment");
                (time_left - self.ctx.rng.below(100 * MS), &BEFORE_TIMELY_RENEWAL[..])
            }
        };
        let disturbance = LeaseEvent::Disturb(pick(&mut self.ctx.rng, disturbances));
        self.schedule_lease_event(delay.saturating_sub(DISTURBANCE_LEAD), disturbance);
        self.schedule_lease_event(delay, LeaseEvent::Renew { lease, member });
    }

    /// Renews a lease at about the time of its next checkpoint, which the leader is slow to apply.
    fn plan_renewal_during_checkpoint(&mut self, lease: i64, member: MemberId) {
        let lag_start = LEASE_CHECKPOINT_INTERVAL - self.ctx.rng.below(RESPONSE_WAIT_MAX);
        let lag = Disturbance::LeaderLags(PartName::Apply);
        self.schedule_lease_event(lag_start, LeaseEvent::Disturb(lag));

        let delay = lag_start + self.ctx.plan.election_timeout() / 2;
        self.schedule_lease_event(delay, LeaseEvent::Renew { lease, member });
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        let now = self.ctx.now();
        let Some(leader) = self.leader().filter(|_| now >= self.next_disturbance_time) else {
            return;
        };
        self.ctx.stats.increment("disturbances of leases");
        self.ctx.log(|| format!("{disturbance:?} under the leader {leader}"));

        // A successor needs over two election timeouts more than the TTL to expire a lease.
        let election_timeout = self.ctx.plan.election_timeout();
        let long_time = self.ctx.plan.lease_ttl_max * SECOND + 5 * election_timeout;
        let duration = match disturbance {
            Disturbance::LeaderLags(part) => self.stall_members(&[leader], part, election_timeout),
            Disturbance::LeaderStalls(part) => self.stall_members(&[leader], part, long_time),
            Disturbance::AllStall(part) => {
                let members: Vec<MemberId> = self.nodes.keys().copied().collect();
                let duration = self.stall_members(&members, part, long_time / 2);
                self.send_put_burst(leader);
                duration
            }
            Disturbance::QuorumDelayed => {
                self.isolate(leader, election_timeout * 3 / 4);
                election_timeout
            }
            Disturbance::LeaderPaused => {
                self.pause(leader, &[long_time / 2]);
                long_time / 2
            }
            Disturbance::LeadershipTransferred => {
                let followers = self.other_nodes(leader);
                let transfer = NodeEvent::Transfer(pick(&mut self.ctx.rng, &followers));
                self.ctx.schedule_on_node(0, leader, ANY_INCARNATION, transfer);
                election_timeout
            }
            Disturbance::AllRestart => {
                self.restart_all_members();
                long_time / 2
            }
            Disturbance::WallClockJumps => {
                let jump_micros = self.ctx.rng.below(60 * SECOND) as i64;
                let node = self.nodes.get_mut(&leader).expect("the leader is a node");
                node.set_clocks(node.clocks().with_wall_jump(jump_micros));
                0
            }
        };
        self.next_disturbance_time = now + duration + election_timeout;
    }

    /// Stalls a thread of each of these members for the same random duration, and returns that.
    fn stall_members(&mut self, members: &[MemberId], part: PartName, max_duration: Time) -> Time {
        let duration = self.ctx.random_delay(max_duration);
        for &member in members {
            let stall = NodeEvent::Stall { part, duration, is_slow: false };
            self.ctx.schedule_on_node(0, member, ANY_INCARNATION, stall);
        }

        // A stall matters only if the thread has work.
        let put = self.random_put(true);
        self.send_request(members[0], None, put);
        duration
    }

    /// Restarts all members so quickly that their leases are still valid afterward.
    fn restart_all_members(&mut self) {
        for member in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.kill(member, false);
            let delay = self.ctx.random_delay(100 * MS);
            self.ctx.schedule.push_after(delay, Event::Boot(member));
        }
    }
}
