//! A histogram that takes no lock.
//!
//! The histogram of `prometheus-client` has a mutex. A thread that stalls within it would stop all
//! others that record, and the scrape that should show the stall.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A Prometheus histogram: counts per bucket, and the sum of all values.
///
/// Bounds are inclusive upper bounds that grow by a constant factor, as etcd's
/// are: `start * factor^i`.
#[derive(Debug)]
pub struct Histogram {
    /// Upper bounds, growing; values past the last land in one more bucket.
    bounds: Vec<f64>,
    /// Not cumulative; the reader adds up.
    counts: Vec<AtomicU64>,
    /// The bits of an f64.
    sum: AtomicU64,
}

impl Histogram {
    /// `count` buckets, the first at `start`, each `factor` times the one before.
    pub fn exponential(start: f64, factor: f64, count: usize) -> Histogram {
        let mut bounds = Vec::with_capacity(count);
        let mut bound = start;
        for _ in 0..count {
            bounds.push(bound);
            bound *= factor;
        }
        Histogram::with_bounds(bounds)
    }

    /// Buckets with these inclusive upper bounds, which must grow.
    pub fn with_bounds(bounds: Vec<f64>) -> Histogram {
        assert!(bounds.is_sorted(), "bucket bounds grow");
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Histogram { bounds, counts, sum: AtomicU64::new(0f64.to_bits()) }
    }

    /// Records a duration, in seconds.
    pub fn observe(&self, elapsed: Duration) {
        self.observe_value(elapsed.as_secs_f64());
    }

    /// Records a value in the histogram's own unit.
    pub fn observe_value(&self, value: f64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let add = |bits| Some((f64::from_bits(bits) + value).to_bits());
        // The closure always gives a value, so this cannot fail.
        let _ = self.sum.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// The bucket bounds.
    pub fn bounds(&self) -> &[f64] {
        &self.bounds
    }

    /// Counts per bucket, not cumulative; one more than there are bounds.
    pub fn counts(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// The sum of all values.
    pub fn sum(&self) -> f64 {
        f64::from_bits(self.sum.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_on_a_bound_lies_in_its_bucket() {
        let histogram = Histogram::exponential(1.0, 2.0, 3);
        for value in [0.5, 1.0, 1.5, 4.0, 4.1] {
            histogram.observe_value(value);
        }
        assert_eq!(histogram.counts(), [2, 1, 1, 1]);
        assert!((histogram.sum() - 11.1).abs() < 1e-9);
    }
}
