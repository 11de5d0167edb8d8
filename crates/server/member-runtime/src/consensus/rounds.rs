//! Chooses the interval between the rounds of a leader (docs/design/rounds.md).
//!
//! A round replicates new entries: one message to each follower, and one sync on each member. Most
//! of its cost does not depend on the number of entries, so writes that share a round are cheaper.
//! Clients that wait for each response send less when answers come later. The pacer notices that,
//! and stops using an interval.

#[cfg(test)]
mod tests;

use std::time::Duration;

use mainstay_types::Index;

/// Time over which the rate of entries is measured, without an interval.
const WINDOW: Duration = Duration::from_millis(100);
/// Most windows between two attempts, while clients wait for their responses.
const BACKOFF_WINDOWS_MAX: u32 = 40;
/// Time with an interval, after which the rate is measured again.
const PACING_TIME: Duration = Duration::from_secs(5);
/// An attempt that lasted so long has ended because the load changed, and causes no backoff.
const SUCCESS_TIME: Duration = Duration::from_millis(500);
/// The interval, in durations of a round. On average, a write waits half of it.
const INTERVAL_ROUND_TIMES: u32 = 6;
/// Fewest entries in an interval that are worth the wait.
const SHARED_ENTRIES_MIN: f64 = 1.5;
/// Share of the measured rate that must still arrive with an interval.
const RATE_SHARE_MIN: f64 = 0.9;
/// Missing entries that are put down to chance, beside those of [`GAP_INTERVALS_MAX`] intervals.
const DEFICIT_MAX: f64 = 24.0;
/// Deficit at the start of an attempt, so that a harmful interval ends sooner (Lucas and Crosier,
/// "Fast initial response for CUSUM quality-control schemes", 1982).
const INITIAL_DEFICIT: f64 = 18.0;
/// Longest gap between two rounds that counts in full. A longer one is a pause of the machine.
const GAP_INTERVALS_MAX: u32 = 3;

/// Decides when a leader may begin its next round. Takes the time as an argument.
pub(super) struct RoundPacer {
    /// `--max-round-interval`.
    interval_max: Duration,
    /// Moving average of the time from the start of a round to its commit.
    round_time: Duration,
    /// Last index and start of the round that is being timed.
    timed: Option<(Index, Duration)>,
    phase: Phase,
    phase_began: Duration,
    last_round: Duration,
    /// Windows without an interval after the next attempt that fails.
    backoff_windows: u32,
    next_attempt: Duration,
}

enum Phase {
    /// Every round begins at once.
    Measuring { entries: f64 },
    /// Rounds keep `interval`. `rate` entries a second came without it, and `deficit` of them are
    /// missing now: a cumulative sum (Page, "Continuous inspection schemes", 1954).
    Pacing { interval: Duration, rate: f64, deficit: f64 },
}

impl RoundPacer {
    pub(super) fn new(interval_max: Duration) -> RoundPacer {
        RoundPacer {
            interval_max,
            round_time: Duration::ZERO,
            timed: None,
            phase: Phase::Measuring { entries: 0.0 },
            phase_began: Duration::ZERO,
            last_round: Duration::ZERO,
            backoff_windows: 1,
            next_attempt: Duration::ZERO,
        }
    }

    /// Records a round of `count` entries up to `last`. Returns the time until the next round may
    /// begin.
    pub(super) fn round_began(&mut self, now: Duration, count: usize, last: Index) -> Duration {
        self.timed.get_or_insert((last, now));
        let gap = now.saturating_sub(std::mem::replace(&mut self.last_round, now));
        let lasted = now.saturating_sub(self.phase_began);
        match &mut self.phase {
            _ if gap >= WINDOW => {
                // After a pause, other clients may be writing.
                (self.backoff_windows, self.next_attempt) = (1, now);
                self.measure(now);
            }
            Phase::Measuring { entries } => {
                *entries += count as f64;
                if lasted >= WINDOW {
                    let rate = *entries / lasted.as_secs_f64();
                    self.end_window(now, rate);
                }
            }
            Phase::Pacing { interval, rate, deficit } => {
                let gap_max = *interval * GAP_INTERVALS_MAX;
                let expected = RATE_SHARE_MIN * *rate * gap.min(gap_max).as_secs_f64();
                *deficit = (*deficit + expected - count as f64).max(0.0);
                if *deficit > DEFICIT_MAX + *rate * gap_max.as_secs_f64() || lasted >= PACING_TIME {
                    self.end_pacing(now, lasted);
                }
            }
        }
        match self.phase {
            Phase::Measuring { .. } => Duration::ZERO,
            Phase::Pacing { interval, .. } => interval,
        }
    }

    /// Records that the entries up to `index` are committed.
    pub(super) fn committed(&mut self, now: Duration, index: Index) {
        if let Some((_, began)) = self.timed.take_if(|(last, _)| *last <= index) {
            let took = now.saturating_sub(began).min(self.interval_max);
            self.round_time = (self.round_time * 15 + took) / 16;
        }
    }

    fn end_window(&mut self, now: Duration, rate: f64) {
        self.measure(now);
        let interval = (self.round_time * INTERVAL_ROUND_TIMES).min(self.interval_max);
        if now >= self.next_attempt && rate * interval.as_secs_f64() >= SHARED_ENTRIES_MIN {
            self.phase = Phase::Pacing { interval, rate, deficit: INITIAL_DEFICIT };
        }
    }

    fn end_pacing(&mut self, now: Duration, lasted: Duration) {
        self.measure(now);
        if lasted >= SUCCESS_TIME {
            self.backoff_windows = 1;
        } else {
            self.next_attempt = now + WINDOW * self.backoff_windows;
            self.backoff_windows = (self.backoff_windows * 6).min(BACKOFF_WINDOWS_MAX);
        }
    }

    fn measure(&mut self, now: Duration) {
        (self.phase, self.phase_began) = (Phase::Measuring { entries: 0.0 }, now);
    }
}
