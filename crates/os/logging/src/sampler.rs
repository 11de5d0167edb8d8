//! Samples repeated log lines like etcd's logger (zap), so that a flood of rejected clients cannot
//! fill the disk.
//!
//! zap groups lines by level and message. Mainstay groups them by call site, which is known before
//! the line is formatted.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tracing::Metadata;

/// Number of lines per call site and second that are written before sampling starts.
const BURST_LINES: u64 = 100;
/// While sampling, one in this many lines is written.
const SAMPLING_INTERVAL: u64 = 100;
const MICROS_PER_SECOND: i64 = 1_000_000;
/// Number of counters, roughly one per log call in the code. Call sites whose hashes collide share
/// a counter.
const COUNTER_SLOTS: usize = 1024;

/// Limits the rate of log lines per call site.
pub(crate) struct Sampler(Box<[CallSiteCounter]>);

#[derive(Default)]
struct CallSiteCounter {
    /// End of the current one-second window, in microseconds since the Unix epoch.
    window_end_micros: AtomicI64,
    line_count: AtomicU64,
}

impl Sampler {
    pub(crate) fn new() -> Sampler {
        Sampler((0..COUNTER_SLOTS).map(|_| CallSiteCounter::default()).collect())
    }

    /// Counts a line from `callsite`, and returns whether it should be written.
    pub(crate) fn should_log(&self, callsite: &Metadata<'_>, now_micros: i64) -> bool {
        let mut hasher = DefaultHasher::new();
        (callsite.file(), callsite.line(), callsite.level()).hash(&mut hasher);
        let slot = usize::try_from(hasher.finish() % COUNTER_SLOTS as u64).unwrap_or_default();
        self.0[slot].sample_line(now_micros)
    }
}

impl CallSiteCounter {
    /// Counts a line, and returns whether it should be written. As in zap, the count may be
    /// slightly off when threads race at the end of a window.
    fn sample_line(&self, now_micros: i64) -> bool {
        let window_end_micros = self.window_end_micros.load(Ordering::Relaxed);
        // Also start a new window if the clock was set back.
        let is_new_window = now_micros >= window_end_micros
            || window_end_micros.saturating_sub(now_micros) > MICROS_PER_SECOND;

        let count = if is_new_window {
            self.window_end_micros
                .store(now_micros.saturating_add(MICROS_PER_SECOND), Ordering::Relaxed);
            self.line_count.store(1, Ordering::Relaxed);
            1
        } else {
            self.line_count.fetch_add(1, Ordering::Relaxed) + 1
        };

        count <= BURST_LINES || (count - BURST_LINES).is_multiple_of(SAMPLING_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampler_logs_first_100_lines_per_second_then_every_100th() {
        let counter = CallSiteCounter::default();
        let count_logged = |now_micros: i64, line_count: usize| {
            (0..line_count).filter(|_| counter.sample_line(now_micros)).count()
        };
        assert_eq!(count_logged(10, 100), 100);
        assert_eq!(count_logged(11, 99), 0);
        assert_eq!(count_logged(12, 1), 1, "the 200th line is sampled");
        assert_eq!(count_logged(999_999, 1000), 10);
        assert_eq!(count_logged(1_000_010, 150), 100, "the count resets after one second");
        assert_eq!(count_logged(5, 150), 100, "the count resets if the clock goes back");
    }
}
