//! Automatic compaction: the revision and the time of the next one (semantics 5.7 to 5.9).

use std::collections::VecDeque;
use std::time::Duration;

use crate::options::AutoCompaction;

/// Longest time between two periodic compactions (etcd, `getCompactInterval`).
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Samples in the time between two periodic compactions (etcd, `retryDivisor`).
const SAMPLES_PER_INTERVAL: u32 = 10;
/// Time between two compactions in revision mode (etcd, `revInterval`).
const REVISION_INTERVAL: Duration = Duration::from_secs(300);

/// Chooses the revisions of automatic compactions. Times are those of the member's clock.
pub(crate) struct AutoCompactor {
    mode: AutoCompaction,
    /// When the next sample is due; `None` before the first.
    due: Option<Duration>,
    /// No periodic compaction happens before this time.
    earliest: Duration,
    /// Sampled revisions, the oldest first. They cover one retention period.
    samples: VecDeque<i64>,
    /// The revision of the last compaction.
    last: i64,
}

impl AutoCompactor {
    pub(crate) fn new(mode: AutoCompaction) -> AutoCompactor {
        let due = None;
        let earliest = Duration::ZERO;
        AutoCompactor { mode, due, earliest, samples: VecDeque::new(), last: 0 }
    }

    /// Returns the mode as etcd's log names it.
    pub(crate) fn mode_name(&self) -> &'static str {
        match self.mode {
            AutoCompaction::Periodic(_) => "periodic",
            AutoCompaction::Revision(_) => "revision",
        }
    }

    /// Returns the revision to compact to, if a compaction is due and this member `leads`.
    pub(crate) fn run(&mut self, now: Duration, revision: i64, leads: bool) -> Option<i64> {
        if self.due.is_some_and(|due| now < due) {
            return None;
        }
        let target = match self.mode {
            AutoCompaction::Periodic(period) => self.periodic(now, revision, period),
            AutoCompaction::Revision(keep) => {
                let first = self.due.replace(now + REVISION_INTERVAL).is_none();
                (!first).then_some(revision - keep)
            }
        };
        let target = target.filter(|target| leads && *target > self.last && *target > 0)?;
        self.last = target;
        self.earliest = now + self.periodic_interval();
        Some(target)
    }

    /// Takes a sample. Returns the revision of one retention period ago, if a compaction is due.
    fn periodic(&mut self, now: Duration, revision: i64, period: Duration) -> Option<i64> {
        let every = self.periodic_interval() / SAMPLES_PER_INTERVAL;
        if self.due.replace(now + every).is_none() {
            self.earliest = now + period;
        }
        let target = self.samples.front().copied().filter(|_| now >= self.earliest);
        let most = (period.as_nanos() / every.as_nanos().max(1)).max(1) as usize;
        while self.samples.len() >= most {
            self.samples.pop_front();
        }
        self.samples.push_back(revision);
        target
    }

    fn periodic_interval(&self) -> Duration {
        match self.mode {
            AutoCompaction::Periodic(period) => period.min(PERIODIC_INTERVAL_MAX),
            AutoCompaction::Revision(_) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs for `minutes`, with one new revision a minute. Returns the minute and the revision of
    /// each compaction.
    fn compactions(
        mode: AutoCompaction,
        minutes: u32,
        leads: impl Fn(u32) -> bool,
    ) -> Vec<(u32, i64)> {
        let mut compactor = AutoCompactor::new(mode);
        let run = |minute: u32| {
            let revision = i64::from(minute) + 1;
            Some((minute, compactor.run(MINUTE * minute, revision, leads(minute))?))
        };
        (0..=minutes).filter_map(run).collect()
    }

    #[test]
    fn short_periods_compact_once_in_a_period() {
        let mode = AutoCompaction::Periodic(10 * MINUTE);
        assert_eq!(compactions(mode, 35, |_| true), [(10, 1), (20, 11), (30, 21)]);
    }

    #[test]
    fn long_periods_compact_once_an_hour() {
        let mode = AutoCompaction::Periodic(180 * MINUTE);
        let found = compactions(mode, 320, |_| true);
        assert_eq!(found, [(180, 1), (240, 61), (300, 121)]);
    }

    #[test]
    fn a_new_leader_compacts_without_waiting_for_a_period() {
        let mode = AutoCompaction::Periodic(10 * MINUTE);
        assert_eq!(compactions(mode, 20, |minute| minute >= 15), [(15, 6)]);
    }

    #[test]
    fn revision_mode_keeps_the_newest_revisions() {
        let mode = AutoCompaction::Revision(4);
        assert_eq!(compactions(mode, 16, |_| true), [(5, 2), (10, 7), (15, 12)]);
    }
}
