//! Records the time spans during which a thread was busy with a single slow operation.
//!
//! A slow request is matched against these spans afterwards to find its cause, so fast requests do
//! not need to carry timestamps.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

/// Minimum duration for an operation to count as a delay.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// Maximum number of past delays to remember.
const DELAYS_MAX: usize = 1_024;

/// The time that a member has recently spent in slow operations.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentDelays {
    /// Time spent in slow WAL writes.
    pub disk: Duration,
    /// Time spent on entries that were slow to apply.
    pub apply: Duration,
}

/// The recent delays of one thread, measured on the member's clock. None of the methods block.
#[derive(Debug, Default)]
pub struct DelayHistory {
    /// Start time of the current operation in microseconds plus one, or 0 when idle.
    current_start: AtomicU64,
    /// Start and end times of past delays, newest first.
    past_delays: Mutex<VecDeque<Range<Duration>>>,
}

impl DelayHistory {
    pub(crate) fn begin(&self, now: Duration) {
        self.current_start.store(now.as_micros() as u64 + 1, Ordering::Relaxed);
    }

    pub(crate) fn end(&self, start: Duration, elapsed: Duration) {
        self.current_start.store(0, Ordering::Relaxed);
        if elapsed >= DELAY_MIN
            && let Some(mut past_delays) = self.past_delays.try_lock()
        {
            past_delays.truncate(DELAYS_MAX - 1);
            past_delays.push_front(start..start + elapsed);
        }
    }

    /// Returns how much of the time from `window_start` to `now` overlaps with delays.
    pub(crate) fn total_since(&self, window_start: Duration, now: Duration) -> Duration {
        let current_start =
            self.current_start.load(Ordering::Relaxed).checked_sub(1).map(Duration::from_micros);
        let current_delay =
            current_start.filter(|start| *start + DELAY_MIN <= now).map(|start| start..now);
        let past_delays = self.past_delays.try_lock();

        current_delay
            .iter()
            .chain(past_delays.iter().flat_map(|delays| delays.iter()))
            .take_while(|delay| delay.end > window_start)
            .map(|delay| delay.end.saturating_sub(window_start.max(delay.start)))
            .sum()
    }
}

/// Measures how long the whole process did not run, for example in a frozen virtual machine.
///
/// The watchdog announces each of its wake-ups in advance. It waits for neither the disk nor other
/// threads, so it is late only if the process did not run. The part of a pause before the announced
/// wake-up goes unnoticed.
#[derive(Debug, Default)]
pub(crate) struct ProcessPauses(ArcSwap<PauseState>);

#[derive(Debug, Default)]
struct PauseState {
    /// The sum of the delays of all previous wake-ups.
    past_pauses: Duration,
    /// When the next wake-up is due, or `None` if the watchdog has not started.
    next_wakeup: Option<Duration>,
}

impl ProcessPauses {
    /// Records a wake-up at `now`, and announces the next one after `interval`.
    pub(crate) fn record_wakeup(&self, now: Duration, interval: Duration) {
        let state = PauseState { past_pauses: self.total(now), next_wakeup: Some(now + interval) };
        self.0.store(state.into());
    }

    /// Returns the total length of all pauses until `now`. An overdue wake-up counts too, because
    /// the caller may resume before the watchdog does.
    pub(crate) fn total(&self, now: Duration) -> Duration {
        let state = self.0.load();
        let current_pause = now.saturating_sub(state.next_wakeup.unwrap_or(now));
        state.past_pauses + current_pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_pause_is_counted_once_whichever_thread_resumes_first() {
        let secs = Duration::from_secs;
        let pauses = ProcessPauses::default();
        pauses.record_wakeup(secs(10), secs(1));
        assert_eq!(pauses.total(secs(11)), Duration::ZERO);

        assert_eq!(pauses.total(secs(14)), secs(3));
        pauses.record_wakeup(secs(14), secs(1));
        assert_eq!(pauses.total(secs(15)), secs(3));
    }

    #[test]
    fn total_delay_counts_only_overlap_with_slow_operations() {
        let delays = DelayHistory::default();
        let ms = Duration::from_millis;
        delays.end(ms(0), ms(100));
        delays.end(ms(100), ms(9));
        delays.begin(ms(200));

        assert_eq!(delays.total_since(ms(60), ms(205)), ms(40));
        assert_eq!(delays.total_since(ms(60), ms(230)), ms(70));
    }
}
