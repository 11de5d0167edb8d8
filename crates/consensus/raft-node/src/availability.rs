//! Decides whether a member is *unavailable*: alive, but unable to complete writes and linearizable
//! reads. Such a member turns away the clients that can use another one.

use mainstay_raft::Raft;

/// Why a member is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Unavailability {
    /// The member has had no leader for an election timeout.
    NoLeader,
    /// The next committed entry has waited an election timeout, and is not in the local log yet.
    Disk,
    /// The next committed entry has waited an election timeout for the applier.
    Applier,
}

impl Unavailability {
    /// All reasons.
    pub const ALL: [Unavailability; 3] = [Self::NoLeader, Self::Disk, Self::Applier];

    /// Returns the name that identifies the reason in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Unavailability::NoLeader => "no_leader",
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
}

impl AvailabilityMonitor {
    pub(crate) fn new(election_ticks: u32) -> AvailabilityMonitor {
        AvailabilityMonitor { election_ticks, ..AvailabilityMonitor::default() }
    }

    pub(crate) fn tick(&mut self, raft: &Raft) {
        // A learner keeps naming a silent leader, and so does a voter whose disk hangs.
        let is_leaderless = !raft.has_recent_leader();
        let has_backlog = raft.status().applied < raft.commit_index();
        let count_while =
            |condition, ticks: u32| if condition { ticks.saturating_add(1) } else { 0 };
        self.leaderless_ticks = count_while(is_leaderless, self.leaderless_ticks);
        self.stalled_ticks = count_while(has_backlog, self.stalled_ticks);
    }

    /// Records that the applied index has advanced.
    pub(crate) fn record_progress(&mut self) {
        self.stalled_ticks = 0;
    }

    /// Returns why the member is unavailable, if it is. A cluster's only member never is, because
    /// its clients have nowhere else to go.
    pub(crate) fn unavailability(&self, raft: &Raft) -> Option<Unavailability> {
        let reason = if self.stalled_ticks > self.election_ticks {
            let status = raft.status();
            if status.durable > status.applied {
                Unavailability::Applier
            } else {
                Unavailability::Disk
            }
        } else if self.leaderless_ticks > self.election_ticks && !raft.has_recent_leader() {
            Unavailability::NoLeader
        } else {
            return None;
        };
        raft.has_peers().then_some(reason)
    }
}
