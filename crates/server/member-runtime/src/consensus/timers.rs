//! The timers for Raft's ticks, and for syncing the commit index when writes pause.

use std::time::Duration;

use mainstay_types::Index;

use crate::options::RuntimeOptions;

/// Minimum time between warnings about late heartbeats. An overloaded machine would otherwise log
/// ten per second.
const LATE_HEARTBEAT_WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Extra time, beyond its batch interval, that the committer gets to commit the last rows when
/// writes pause. It avoids an unnecessary WAL sync, which would delay the next write.
const DB_COMMIT_MARGIN: Duration = Duration::from_millis(100);

/// Schedules Raft's ticks.
pub(super) struct TickTimer {
    interval: Duration,
    next_tick: Duration,
    /// Earliest time of the next warning about late heartbeats.
    next_warning: Duration,
    is_initial_advance_due: bool,
}

impl TickTimer {
    pub(super) fn new(options: &RuntimeOptions, now: Duration) -> TickTimer {
        TickTimer {
            interval: options.tick,
            next_tick: now + options.tick,
            next_warning: Duration::ZERO,
            is_initial_advance_due: options.initial_election_tick_advance,
        }
    }

    pub(super) fn next_tick(&self) -> Duration {
        self.next_tick
    }

    /// Schedules the next tick. Ticks missed during a pause (SIGSTOP, a stalled machine) are
    /// skipped, because replaying them would only trigger elections.
    pub(super) fn record_tick(&mut self, now: Duration) {
        self.next_tick = now + self.interval;
    }

    /// Returns whether a warning about late heartbeats may be logged, and if so counts it.
    pub(super) fn try_acquire_warning(&mut self, now: Duration) -> bool {
        if now < self.next_warning {
            return false;
        }
        self.next_warning = now + LATE_HEARTBEAT_WARN_INTERVAL;
        true
    }

    /// Returns `true` once, if `--initial-election-tick-advance` is set.
    pub(super) fn take_initial_advance(&mut self) -> bool {
        std::mem::take(&mut self.is_initial_advance_due)
    }
}

/// Detects that the commit index has stood still for longer than a database commit should take.
pub(super) struct WritePauseTimer {
    delay: Duration,
    last_commit_index: Index,
    deadline: Option<Duration>,
}

impl WritePauseTimer {
    pub(super) fn new(options: &RuntimeOptions, commit_index: Index) -> WritePauseTimer {
        WritePauseTimer {
            delay: options.backend_batch_interval.saturating_add(DB_COMMIT_MARGIN),
            last_commit_index: commit_index,
            deadline: None,
        }
    }

    /// Records the current commit index. Returns `true` once per pause.
    pub(super) fn poll(&mut self, now: Duration, commit_index: Index) -> bool {
        if commit_index != self.last_commit_index {
            self.last_commit_index = commit_index;
            self.deadline = Some(now.saturating_add(self.delay));
        }
        self.deadline.take_if(|deadline| *deadline <= now).is_some()
    }
}
