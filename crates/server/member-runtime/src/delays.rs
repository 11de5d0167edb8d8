//! The times in which a part was busy with one slow piece of work.
//!
//! A slow request is compared with them afterwards. So fast requests carry no timestamps.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Shorter work is no delay.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// Delays that are kept.
const DELAYS_MAX: usize = 1_024;

/// The delays of one part, on the member's clock. No method waits for another thread.
#[derive(Debug, Default)]
pub struct Delays {
    /// Start of the current work in microseconds, plus one; 0 without any.
    since: AtomicU64,
    ended: Mutex<VecDeque<(Duration, Duration)>>,
}

impl Delays {
    pub(crate) fn begin(&self, now: Duration) {
        self.since.store(now.as_micros() as u64 + 1, Ordering::Relaxed);
    }

    pub(crate) fn end(&self, begun: Duration, took: Duration) {
        self.since.store(0, Ordering::Relaxed);
        if took >= DELAY_MIN
            && let Some(mut ended) = self.ended.try_lock()
        {
            ended.truncate(DELAYS_MAX - 1);
            ended.push_front((begun, begun + took));
        }
    }

    /// Returns how much of the time from `from` to `now` lies in delays.
    pub(crate) fn since(&self, from: Duration, now: Duration) -> Duration {
        let current = self.since.load(Ordering::Relaxed).checked_sub(1).map(Duration::from_micros);
        let current = current.filter(|begun| *begun + DELAY_MIN <= now).map(|begun| (begun, now));
        let ended = self.ended.try_lock();
        let all = current
            .iter()
            .chain(ended.iter().flat_map(|it| it.iter()))
            .take_while(|(_, end)| *end > from);
        all.map(|(begun, end)| end.saturating_sub(from.max(*begun))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_overlap_with_slow_work_counts() {
        let delays = Delays::default();
        let ms = Duration::from_millis;
        delays.end(ms(0), ms(100));
        delays.end(ms(100), ms(9));
        delays.begin(ms(200));
        assert_eq!([205, 230].map(|now| delays.since(ms(60), ms(now))), [ms(40), ms(70)]);
    }
}
