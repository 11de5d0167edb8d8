//! Decides when to compact automatically, and to which revision (semantics 5.7 to 5.9).

use std::collections::VecDeque;
use std::time::Duration;

use crate::options::CompactionRetention;

/// Maximum interval between periodic compactions (etcd, `getCompactInterval`).
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_hours(1);
/// Number of revision samples per compaction interval (etcd, `retryDivisor`).
const SAMPLES_PER_INTERVAL: u32 = 10;
/// Time between two compactions in revision mode (etcd, `revInterval`).
const REVISION_INTERVAL: Duration = Duration::from_mins(5);

/// Schedules automatic compactions. All times come from the member's monotonic clock.
pub(crate) struct AutoCompactor {
    mode: CompactionRetention,
    /// When the next sample is due; `None` before the first.
    next_sample_at: Option<Duration>,
    /// No periodic compaction happens before this time.
    next_compaction_at: Duration,
    /// Sampled revisions, oldest first. They span one retention period.
    samples: VecDeque<i64>,
    last_compacted_revision: i64,
}

impl AutoCompactor {
    pub(crate) fn new(mode: CompactionRetention) -> AutoCompactor {
        AutoCompactor {
            mode,
            next_sample_at: None,
            next_compaction_at: Duration::ZERO,
            samples: VecDeque::new(),
            last_compacted_revision: 0,
        }
    }

    /// Returns the name that etcd's log messages use for the mode.
    pub(crate) fn mode_name(&self) -> &'static str {
        match self.mode {
            CompactionRetention::Periodic(_) => "periodic",
            CompactionRetention::Revision(_) => "revision",
        }
    }

    /// Returns the revision to compact to, if a compaction is due and this member is the leader.
    pub(crate) fn run(&mut self, now: Duration, revision: i64, is_leader: bool) -> Option<i64> {
        if self.next_sample_at.is_some_and(|next_sample_at| now < next_sample_at) {
            return None;
        }

        let target_revision = match self.mode {
            CompactionRetention::Periodic(retention) => {
                self.sample_revision(now, revision, retention)
            }
            CompactionRetention::Revision(retained_revisions) => {
                let is_first_run = self.next_sample_at.replace(now + REVISION_INTERVAL).is_none();
                (!is_first_run).then_some(revision - retained_revisions)
            }
        };
        let target_revision = target_revision.filter(|target_revision| {
            is_leader && *target_revision > self.last_compacted_revision && *target_revision > 0
        })?;

        self.last_compacted_revision = target_revision;
        self.next_compaction_at = now + self.periodic_interval();
        Some(target_revision)
    }

    /// Records a sample. If a compaction is due, returns the revision that was current one
    /// retention period ago.
    fn sample_revision(
        &mut self,
        now: Duration,
        revision: i64,
        retention: Duration,
    ) -> Option<i64> {
        let sample_interval = self.periodic_interval() / SAMPLES_PER_INTERVAL;
        if self.next_sample_at.replace(now + sample_interval).is_none() {
            self.next_compaction_at = now + retention;
        }

        let target_revision =
            self.samples.front().copied().filter(|_| now >= self.next_compaction_at);

        let max_samples =
            (retention.as_nanos() / sample_interval.as_nanos().max(1)).max(1) as usize;
        while self.samples.len() >= max_samples {
            self.samples.pop_front();
        }
        self.samples.push_back(revision);
        target_revision
    }

    fn periodic_interval(&self) -> Duration {
        match self.mode {
            CompactionRetention::Periodic(period) => period.min(PERIODIC_INTERVAL_MAX),
            CompactionRetention::Revision(_) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs a compactor for `minutes`, adding one revision per minute. Returns the minute and
    /// the target revision of each compaction.
    fn simulate_compactions(
        mode: CompactionRetention,
        minutes: u32,
        is_leader: impl Fn(u32) -> bool,
    ) -> Vec<(u32, i64)> {
        let mut compactor = AutoCompactor::new(mode);
        let mut compactions = Vec::new();
        for minute in 0..=minutes {
            let revision = i64::from(minute) + 1;
            if let Some(target) = compactor.run(MINUTE * minute, revision, is_leader(minute)) {
                compactions.push((minute, target));
            }
        }
        compactions
    }

    #[test]
    fn periodic_compaction_with_short_retention_runs_once_per_retention_period() {
        let mode = CompactionRetention::Periodic(10 * MINUTE);
        assert_eq!(simulate_compactions(mode, 35, |_| true), [(10, 1), (20, 11), (30, 21)]);
    }

    #[test]
    fn periodic_compaction_with_long_retention_runs_hourly() {
        let mode = CompactionRetention::Periodic(180 * MINUTE);
        let compactions = simulate_compactions(mode, 320, |_| true);
        assert_eq!(compactions, [(180, 1), (240, 61), (300, 121)]);
    }

    #[test]
    fn new_leader_compacts_without_waiting_for_retention_period() {
        let mode = CompactionRetention::Periodic(10 * MINUTE);
        assert_eq!(simulate_compactions(mode, 20, |minute| minute >= 15), [(15, 6)]);
    }

    #[test]
    fn revision_based_compaction_retains_newest_revisions() {
        let mode = CompactionRetention::Revision(4);
        assert_eq!(simulate_compactions(mode, 16, |_| true), [(5, 2), (10, 7), (15, 12)]);
    }
}
