//! Limits the rate of small commits, because each writes some 30 KB beside its rows.
//!
//! A member with few writes would otherwise wear its disk mostly with these pages. The log has the
//! rows that wait. Occasional writes are committed as soon as in etcd.

use std::time::Duration;

/// Pending bytes from which a commit is worth its other pages.
const LARGE_COMMIT_BYTES: u64 = 256 << 10;
/// Small commits that may follow each other without the long interval.
const BURST: u32 = 30;

/// A token bucket that gains one small commit in each interval.
pub(crate) struct SmallCommits {
    interval: Duration,
    /// The time at which the bucket is full again.
    full_at: Duration,
}

impl SmallCommits {
    pub(crate) fn new(interval: Duration) -> SmallCommits {
        SmallCommits { interval, full_at: Duration::ZERO }
    }

    /// Returns whether `bytes` of rows may be committed now, and counts the commit.
    pub(super) fn allow(&mut self, now: Duration, bytes: u64) -> bool {
        if bytes >= LARGE_COMMIT_BYTES {
            return true;
        }
        if self.full_at.saturating_sub(now) > self.interval.saturating_mul(BURST) {
            return false;
        }
        self.full_at = self.full_at.max(now).saturating_add(self.interval);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of the attempts in a minute are allowed, ten per second.
    fn commits(pace: &mut SmallCommits, minute: u64, bytes: u64) -> usize {
        let times = (0..600).map(|n| Duration::from_millis(60_000 * minute + 100 * n));
        times.filter(|now| pace.allow(*now, bytes)).count()
    }

    #[test]
    fn steady_small_writes_get_the_long_interval_and_others_do_not() {
        let mut pace = SmallCommits::new(Duration::from_secs(3));
        assert_eq!(commits(&mut pace, 0, 1_000), 50);
        assert_eq!(commits(&mut pace, 1, 1_000), 20);
        assert_eq!(commits(&mut pace, 2, LARGE_COMMIT_BYTES), 600);
        assert_eq!(commits(&mut pace, 9, 1_000), 50, "after a quiet time");
        assert_eq!(commits(&mut SmallCommits::new(Duration::from_millis(100)), 0, 1), 600);
    }
}
