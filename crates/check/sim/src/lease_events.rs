//! The events that the scenarios of lease seeds schedule.

use mainstay_member_runtime::simulation::PartName;
use mainstay_types::MemberId;

/// A scheduled step of the scenarios.
#[derive(Debug)]
pub(crate) enum LeaseEvent {
    /// Requests a new lease, unless there are enough.
    Grant,
    /// The holder of `lease` renews it through `member`.
    Renew { lease: i64, member: MemberId },
    /// The holder of `lease` decides when to renew it next.
    PlanRenewal { lease: i64, member: MemberId },
    /// Starts a disturbance, unless the cluster is still recovering from the previous one.
    Disturb(Disturbance),
}

/// A fault that is timed to coincide with a grant or a renewal.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Disturbance {
    /// A thread of the leader stalls, but too briefly for it to be replaced.
    LeaderLags(PartName),
    /// A thread of the leader stalls, perhaps for longer than a lease lasts. If that is the
    /// consensus thread, the member does not notice that it has been deposed.
    LeaderStalls(PartName),
    /// The same thread stalls on all members, so no other member takes over, and writes pile up.
    AllStall(PartName),
    /// The leader cannot reach its followers, usually for less than an election timeout.
    QuorumDelayed,
    LeaderPaused,
    LeadershipTransferred,
    /// All members restart, so the next leader may not accept clients yet.
    AllRestart,
    /// The leader's wall clock jumps forward by up to a minute.
    WallClockJumps,
}
