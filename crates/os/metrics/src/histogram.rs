//! A lock-free histogram.
//!
//! The histogram in `prometheus-client` uses a mutex. A thread that stalled while holding it would
//! block all other recording threads, as well as the scrape that should reveal the stall.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A Prometheus histogram: counts per bucket, and the sum of all values.
///
/// Each bucket has an inclusive upper bound. As in etcd, the bounds usually grow by a constant
/// factor: `start * factor^i`.
#[derive(Debug)]
pub struct Histogram {
    /// Upper bounds in ascending order. Larger values are counted in an overflow bucket.
    bounds: Vec<f64>,
    /// The number of values in each bucket (not cumulative).
    counts: Vec<AtomicU64>,
    /// The sum of all values, stored as the bits of an `f64`.
    sum: AtomicU64,
}

impl Histogram {
    /// Creates a histogram with `count` upper bounds of the form `start * factor^i`.
    ///
    /// # Panics
    /// Panics if the resulting bounds are not in ascending order.
    pub fn exponential(start: f64, factor: f64, count: usize) -> Histogram {
        let mut bounds = Vec::with_capacity(count);
        let mut bound = start;
        for _ in 0..count {
            bounds.push(bound);
            bound *= factor;
        }
        Histogram::with_bounds(bounds)
    }

    /// Creates a histogram with the given inclusive upper bounds.
    ///
    /// # Panics
    /// Panics if `bounds` is not in ascending order.
    pub fn with_bounds(bounds: Vec<f64>) -> Histogram {
        assert!(bounds.is_sorted(), "bucket bounds must be in ascending order");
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

        let add_value = |bits| (f64::from_bits(bits) + value).to_bits();
        self.sum.update(Ordering::Relaxed, Ordering::Relaxed, add_value);
    }

    /// Returns the inclusive upper bounds of the buckets, in ascending order.
    pub fn bounds(&self) -> &[f64] {
        &self.bounds
    }

    /// Returns the non-cumulative count of each bucket, ending with the overflow bucket.
    pub fn counts(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Returns the lower bound of the bucket that contains the median, or 0 for the first bucket.
    pub fn median_lower_bound(&self) -> f64 {
        let counts = self.counts();
        let mut rank = counts.iter().sum::<u64>().div_ceil(2);
        let mut lower_bound = 0.0;
        for (count, bound) in counts.into_iter().zip(self.bounds()) {
            if rank <= count {
                break;
            }
            rank -= count;
            lower_bound = *bound;
        }
        lower_bound
    }

    /// Returns the sum of all recorded values.
    pub fn sum(&self) -> f64 {
        f64::from_bits(self.sum.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_upper_bounds_are_inclusive() {
        let histogram = Histogram::exponential(1.0, 2.0, 3);
        for value in [0.5, 1.0, 1.5, 4.0, 4.1] {
            histogram.observe_value(value);
        }
        assert_eq!(histogram.counts(), [2, 1, 1, 1]);
        assert!((histogram.sum() - 11.1).abs() < 1e-9);
    }
}
