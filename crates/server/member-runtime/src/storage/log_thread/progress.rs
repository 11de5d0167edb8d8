//! Progress of the log: which writes are pending, and how long the current one has taken.
//!
//! A single voter serves reads without touching its disk, so a successful read does not prove that
//! the log works. Health checks therefore consult this tracker.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::to_millis;

/// A write that takes longer than this triggers a warning (etcd, `warnSyncDuration`).
pub(crate) const SLOW_SYNC_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum time between warnings. The final warning about an already reported write is exempt.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// How often [`SyncProgress::wait_until_synced`] checks its conditions if it is not notified.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Write progress, shared between the log thread and its observers.
///
/// Timestamps are milliseconds on the member's clock plus one, so that 0 can mean "none".
#[derive(Default)]
pub(crate) struct SyncProgress {
    /// Number of writes submitted to the log thread.
    submitted_count: AtomicU64,
    /// Number of writes that are durable.
    durable_count: AtomicU64,
    /// Start of the current write.
    write_start: AtomicU64,
    /// Time of the last warning.
    last_warning_time: AtomicU64,
    /// Start of the last write that triggered a warning while it was still running.
    warned_write_start: AtomicU64,
    durable_notify: Notify,
}

impl SyncProgress {
    pub(super) fn record_submitted(&self) {
        self.submitted_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that the `count` oldest pending writes are durable, and wakes all waiters.
    pub(super) fn record_durable(&self, count: usize) {
        self.durable_count.fetch_add(count as u64, Ordering::AcqRel);
        self.durable_notify.notify_waiters();
    }

    pub(super) fn begin_write(&self, now: Duration) {
        self.write_start.store(to_millis(now) + 1, Ordering::Release);
    }

    /// Records the end of a write. Returns whether the caller should warn that it was slow.
    pub(super) fn end_write(&self, now: Duration, elapsed: Duration) -> bool {
        let write_start = self.write_start.swap(0, Ordering::AcqRel);
        if elapsed <= SLOW_SYNC_THRESHOLD {
            return false;
        }
        let was_reported_as_slow = self.warned_write_start.load(Ordering::Relaxed) == write_start;
        self.try_claim_warning(now, was_reported_as_slow)
    }

    /// Returns the duration of the current write so far, if the caller should warn about it now.
    pub(crate) fn check_slow_write(&self, now: Duration) -> Option<Duration> {
        let (write_start, elapsed) = self.current_write(now)?;
        if elapsed <= SLOW_SYNC_THRESHOLD || !self.try_claim_warning(now, false) {
            return None;
        }
        self.warned_write_start.store(write_start, Ordering::Relaxed);
        Some(elapsed)
    }

    /// Returns whether a warning may be logged now, and if so restarts the rate limit interval.
    fn try_claim_warning(&self, now: Duration, skips_rate_limit: bool) -> bool {
        let timestamp = to_millis(now) + 1;
        let interval_ms = to_millis(WARN_INTERVAL);
        let last_warning_time = self.last_warning_time.load(Ordering::Relaxed);

        let may_warn = skips_rate_limit
            || last_warning_time == 0
            || timestamp >= last_warning_time.saturating_add(interval_ms);
        if may_warn {
            self.last_warning_time.store(timestamp, Ordering::Relaxed);
        }
        may_warn
    }

    /// Returns the start of the current write, and its duration so far.
    fn current_write(&self, now: Duration) -> Option<(u64, Duration)> {
        let write_start = self.write_start.load(Ordering::Acquire);
        let elapsed_ms = to_millis(now).checked_sub(write_start.checked_sub(1)?)?;
        Some((write_start, Duration::from_millis(elapsed_ms)))
    }

    /// Waits until all writes submitted so far are durable, or until `should_give_up` returns true.
    pub(crate) async fn wait_until_synced(&self, should_give_up: impl Fn() -> bool) {
        let target_count = self.submitted_count.load(Ordering::Acquire);
        loop {
            let mut notification = std::pin::pin!(self.durable_notify.notified());
            // Register before checking the count, so that no notification is missed.
            notification.as_mut().enable();
            if self.durable_count.load(Ordering::Acquire) >= target_count || should_give_up() {
                return;
            }
            // `should_give_up` may change without a notification.
            let _ = tokio::time::timeout(RECHECK_INTERVAL, notification).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn slow_write_warnings_are_rate_limited_except_final_one() {
        let progress = SyncProgress::default();
        assert_eq!(progress.check_slow_write(millis(5000)), None, "no write is running");

        progress.begin_write(millis(0));
        assert_eq!(progress.check_slow_write(millis(1000)), None, "not slow yet");
        assert_eq!(progress.check_slow_write(millis(1200)), Some(millis(1200)));
        assert_eq!(progress.check_slow_write(millis(1700)), None, "rate-limited");
        assert_eq!(progress.check_slow_write(millis(11_200)), Some(millis(11_200)));
        assert!(
            progress.end_write(millis(12_000), millis(12_000)),
            "the total duration is reported"
        );
        assert_eq!(progress.check_slow_write(millis(30_000)), None);

        // Consecutive slow writes share the rate limit.
        let mut warning_count = 0;
        for write_number in 0..20 {
            let start = millis(40_000 + write_number * 1500);
            progress.begin_write(start);
            if progress.end_write(start + millis(1400), millis(1400)) {
                warning_count += 1;
            }
        }
        assert_eq!(warning_count, 3);

        progress.begin_write(millis(90_000));
        assert!(!progress.end_write(millis(90_900), millis(900)), "the write was not slow");
    }
}
