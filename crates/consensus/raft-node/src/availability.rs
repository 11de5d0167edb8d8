//! Decides whether a member is *unavailable*: alive, but unable to complete writes and linearizable
//! reads. Such a member turns away the clients that can use another one.

use mainstay_raft::{Raft, Role};
use mainstay_types::Index;

/// Why a member is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Unavailability {
    /// The member has had no leader for an election timeout.
    NoLeader,
    /// For an election timeout, the leader has not sent the next committed entry, or has not
    /// confirmed that there is none.
    Replication,
    /// The next committed entry has waited an election timeout, and is not in the local log yet.
    Disk,
    /// The next committed entry has waited an election timeout for the applier.
    Applier,
}

impl Unavailability {
    /// All reasons.
    pub const ALL: [Unavailability; 4] =
        [Self::NoLeader, Self::Replication, Self::Disk, Self::Applier];

    /// Returns the name that identifies the reason in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Unavailability::NoLeader => "no_leader",
            Unavailability::Replication => "replication",
            Unavailability::Disk => "disk",
            Unavailability::Applier => "applier",
        }
    }
}

/// Measures how long a member has been without a leader, and without progress. Times are in ticks.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct AvailabilityMonitor {
    election_ticks: u32,
    leaderless_ticks: u32,
    /// How long committed entries have been waiting without any of them being applied.
    ///
    /// A member that lags but progresses stays available. Otherwise, the load on other members
    /// could lock out the clients that know only this one.
    stalled_ticks: u32,
    /// What the entries were waiting for when `stalled_ticks` passed the election timeout. Only
    /// evidence of keeping up clears it.
    stall_reason: Option<Unavailability>,
    /// The latest read index, which is the leader's commit index. Raft's own commit index cannot
    /// show that entries are missing, because it never exceeds the local log.
    leader_commit: Index,
    /// Time since the last applied entry or read index, which show that this member keeps up.
    quiet_ticks: u32,
}

impl AvailabilityMonitor {
    pub(crate) fn new(election_ticks: u32) -> AvailabilityMonitor {
        AvailabilityMonitor { election_ticks, ..AvailabilityMonitor::default() }
    }

    pub(crate) fn tick(&mut self, raft: &Raft) {
        // A learner keeps naming a silent leader, and so does a voter whose disk hangs.
        let is_leaderless = !raft.has_recent_leader();
        let has_backlog = raft.status().applied < raft.commit_index().max(self.leader_commit);
        let count_while =
            |condition, ticks: u32| if condition { ticks.saturating_add(1) } else { 0 };
        self.leaderless_ticks = count_while(is_leaderless, self.leaderless_ticks);
        // Without a response to its probes, the member cannot rule out a backlog.
        let may_have_backlog = has_backlog || self.is_probe_due(raft);
        self.stalled_ticks = count_while(may_have_backlog, self.stalled_ticks);

        if self.stalled_ticks > self.election_ticks {
            self.stall_reason.get_or_insert_with(|| find_stall_reason(raft));
        } else if !has_backlog && self.quiet_ticks < self.election_ticks {
            self.stall_reason = None;
        }
        self.quiet_ticks = self.quiet_ticks.saturating_add(1);
    }

    /// Returns whether to request a read index now, to learn whether the cluster is idle or has left
    /// this member behind. This works with any leader, and without any client.
    pub(crate) fn is_probe_due(&self, raft: &Raft) -> bool {
        raft.role() == Role::Follower
            && raft.has_recent_leader()
            && self.quiet_ticks >= self.election_ticks
    }

    pub(crate) fn record_read_index(&mut self, index: Index) {
        self.leader_commit = index;
        self.quiet_ticks = 0;
    }

    /// Records that the applied index has advanced.
    pub(crate) fn record_progress(&mut self) {
        self.stalled_ticks = 0;
        self.stall_reason = None;
        self.quiet_ticks = 0;
    }

    /// Returns why the member is unavailable, if it is. A cluster's only member never is, because
    /// its clients have nowhere else to go.
    pub(crate) fn unavailability(&self, raft: &Raft) -> Option<Unavailability> {
        let is_leaderless =
            self.leaderless_ticks > self.election_ticks && !raft.has_recent_leader();
        // A stall keeps the reason that it began with. But an entry cannot arrive without a leader,
        // so a missing leader is the better explanation for a missing entry.
        let reason = match self.stall_reason {
            None | Some(Unavailability::Replication) if is_leaderless => Unavailability::NoLeader,
            stall_reason => stall_reason?,
        };
        raft.has_peers().then_some(reason)
    }
}

/// Returns what the next committed entry is waiting for.
fn find_stall_reason(raft: &Raft) -> Unavailability {
    let status = raft.status();
    if status.commit.min(status.durable) > status.applied {
        Unavailability::Applier
    } else if status.durable < status.last {
        Unavailability::Disk
    } else {
        Unavailability::Replication
    }
}
