//! Sampling of repeated lines, as in etcd's logger (zap). Many refused clients must not fill the
//! disk with log lines.
//!
//! zap counts lines with the same level and text. Here, lines from the same source location count
//! together, because the location is known before the line is formatted.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tracing::Metadata;

/// Number of lines per location that are written in each second.
const FIRST: u64 = 100;
/// After those, one of this many lines is written.
const THEREAFTER: u64 = 100;
const SECOND_MICROS: i64 = 1_000_000;
/// Number of counters, about as many as there are log calls in the code. Some locations share a
/// counter.
const COUNTERS: usize = 1024;

/// Counts lines per location.
pub(crate) struct Sampler(Box<[Counter]>);

#[derive(Default)]
struct Counter {
    /// End of the current second, in microseconds since 1970.
    until: AtomicI64,
    lines: AtomicU64,
}

impl Sampler {
    pub(crate) fn new() -> Sampler {
        Sampler((0..COUNTERS).map(|_| Counter::default()).collect())
    }

    /// Returns whether the next line of this location is written.
    pub(crate) fn admits(&self, callsite: &Metadata<'_>, now_micros: i64) -> bool {
        let mut hasher = DefaultHasher::new();
        (callsite.file(), callsite.line(), callsite.level()).hash(&mut hasher);
        let at = usize::try_from(hasher.finish() % COUNTERS as u64).unwrap_or_default();
        self.0[at].next(now_micros)
    }
}

impl Counter {
    /// At the end of a second, the count may be off by one line between threads, as in zap.
    fn next(&self, now_micros: i64) -> bool {
        let until = self.until.load(Ordering::Relaxed);
        // A clock that was set back also begins a new second.
        let over = now_micros >= until || until.saturating_sub(now_micros) > SECOND_MICROS;
        let count = if over {
            self.until.store(now_micros.saturating_add(SECOND_MICROS), Ordering::Relaxed);
            self.lines.store(1, Ordering::Relaxed);
            1
        } else {
            self.lines.fetch_add(1, Ordering::Relaxed) + 1
        };
        count <= FIRST || (count - FIRST).is_multiple_of(THEREAFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_lines_a_second_and_every_hundredth_of_more() {
        let counter = Counter::default();
        let written = |from: i64, lines: usize| (0..lines).filter(|_| counter.next(from)).count();
        assert_eq!(written(10, 100), 100);
        assert_eq!(written(11, 99), 0);
        assert_eq!(written(12, 1), 1, "the two hundredth");
        assert_eq!(written(999_999, 1000), 10);
        assert_eq!(written(1_000_010, 150), 100, "a new second");
        assert_eq!(written(5, 150), 100, "a clock that was set back");
    }
}
