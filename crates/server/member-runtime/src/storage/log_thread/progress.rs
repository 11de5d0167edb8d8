//! Progress of the log: which writes are pending, and how long the current one has taken.
//!
//! A lone voter reads without its disk, so a read does not show whether the log works. Health
//! checks therefore check the progress here.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::millis;

/// A write that takes longer is worth a warning (etcd, `warnSyncDuration`), and linearizable reads
/// wait for it.
pub(crate) const SLOW_SYNC: Duration = Duration::from_secs(1);
/// Least time between two warnings, except for the last warning about a write.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two checks without a notification.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Progress shared by the log thread and those that check it. Times are
/// milliseconds of the member's clock plus one, so that 0 means none.
#[derive(Default)]
pub(crate) struct SyncProgress {
    /// Number of writes that the log was given.
    given: AtomicU64,
    /// Number of writes that are on the disk.
    durable: AtomicU64,
    /// Start of the current write.
    since: AtomicU64,
    /// Time of the last warning.
    warned: AtomicU64,
    /// Start of the write that was warned about while it was running.
    warned_of: AtomicU64,
    changed: Notify,
}

impl SyncProgress {
    /// Counts a write that the log was given.
    pub(super) fn count_submitted(&self) {
        self.given.fetch_add(1, Ordering::AcqRel);
    }

    /// Counts `count` writes that are on the disk, in the order in which they were given.
    pub(super) fn complete(&self, count: usize) {
        self.durable.fetch_add(count as u64, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Records the start of a write.
    pub(super) fn begin(&self, now: Duration) {
        self.since.store(millis(now) + 1, Ordering::Release);
    }

    /// Records the end of a write. Returns whether the duration `took` is worth a warning.
    pub(super) fn end(&self, now: Duration, took: Duration) -> bool {
        let since = self.since.swap(0, Ordering::AcqRel);
        if took <= SLOW_SYNC {
            return false;
        }
        let is_last = self.warned_of.load(Ordering::Relaxed) == since;
        self.may_warn(now, is_last)
    }

    /// Returns how long the current write has taken, if that is worth a warning now.
    pub(crate) fn slow_for(&self, now: Duration) -> Option<Duration> {
        let (since, took) = self.current_write(now)?;
        if took <= SLOW_SYNC || !self.may_warn(now, false) {
            return None;
        }
        self.warned_of.store(since, Ordering::Relaxed);
        Some(took)
    }

    fn may_warn(&self, now: Duration, at_once: bool) -> bool {
        let now = millis(now) + 1;
        let again = millis(WARN_INTERVAL);
        let warned = self.warned.load(Ordering::Relaxed);
        let may = at_once || warned == 0 || now >= warned.saturating_add(again);
        if may {
            self.warned.store(now, Ordering::Relaxed);
        }
        may
    }

    /// Returns the start of the current write, and its duration so far.
    fn current_write(&self, now: Duration) -> Option<(u64, Duration)> {
        let since = self.since.load(Ordering::Acquire);
        let took = millis(now).checked_sub(since.checked_sub(1)?)?;
        Some((since, Duration::from_millis(took)))
    }

    /// Returns whether a write is running.
    pub(crate) fn is_writing(&self) -> bool {
        self.since.load(Ordering::Relaxed) != 0
    }

    /// Returns whether writes wait behind one that has taken too long.
    pub(crate) fn is_stuck(&self, now: impl FnOnce() -> Duration) -> bool {
        // Called for every read. Most calls find that no write is running.
        self.is_writing()
            && self.durable.load(Ordering::Acquire) < self.given.load(Ordering::Acquire)
            && self.current_write(now()).is_some_and(|(_, took)| took > SLOW_SYNC)
    }

    /// Resolves once everything that the log was given before the call is on the disk, or once
    /// `is_exempt` returns true.
    pub(crate) async fn synced(&self, is_exempt: impl Fn() -> bool) {
        let goal = self.given.load(Ordering::Acquire);
        loop {
            let mut moved = std::pin::pin!(self.changed.notified());
            // From here on no notification is missed.
            moved.as_mut().enable();
            if self.durable.load(Ordering::Acquire) >= goal || is_exempt() {
                return;
            }
            // `is_exempt` may change without a notification.
            let _ = tokio::time::timeout(RECHECK_INTERVAL, moved).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_write_that_hangs_is_warned_about_now_and_then_and_at_its_end() {
        let progress = SyncProgress::default();
        assert_eq!(progress.slow_for(at(5000)), None, "nothing is written");
        progress.begin(at(0));
        assert_eq!(progress.slow_for(at(1000)), None, "not slow yet");
        assert_eq!(progress.slow_for(at(1200)), Some(at(1200)));
        assert_eq!(progress.slow_for(at(1700)), None, "told");
        assert_eq!(progress.slow_for(at(11_200)), Some(at(11_200)));
        assert!(progress.end(at(12_000), at(12_000)), "how long it was in the end");
        assert_eq!(progress.slow_for(at(30_000)), None);
        // Several slow writes in a row.
        let warnings = (0..20).filter(|n| {
            let begun = at(40_000 + n * 1500);
            progress.begin(begun);
            progress.end(begun + at(1400), at(1400))
        });
        assert_eq!(warnings.count(), 3);
        progress.begin(at(90_000));
        assert!(!progress.end(at(90_900), at(900)), "quick enough");
    }

    #[test]
    fn only_what_waits_for_a_slow_write_is_stuck() {
        let progress = SyncProgress::default();
        progress.begin(at(0));
        assert!(!progress.is_stuck(|| at(9000)), "nothing waits for it");
        progress.count_submitted();
        assert!(!progress.is_stuck(|| at(1000)));
        assert!(progress.is_stuck(|| at(1001)));
        progress.end(at(2000), at(2000));
        progress.complete(1);
        assert!(!progress.is_stuck(|| at(9000)));
    }
}
