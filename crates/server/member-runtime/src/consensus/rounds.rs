//! Chooses the interval between a leader's replication rounds (docs/design/rounds.md).
//!
//! A round replicates new entries: one message to each follower, and one sync on each member. Most
//! of its cost does not depend on the number of entries, so writes that share a round are cheaper.
//! However, clients that wait for each response write less often when responses are delayed. The
//! pacer detects that drop in throughput and stops pacing.

#[cfg(test)]
mod tests;

use std::time::Duration;

use mainstay_types::Index;

/// How long the rate of entries is measured without pacing.
const MEASUREMENT_WINDOW: Duration = Duration::from_millis(100);
/// Maximum number of measurement windows between two failed attempts at pacing.
const BACKOFF_WINDOWS_MAX: u32 = 40;
/// How long pacing lasts before the rate is measured again.
const PACING_TIME_MAX: Duration = Duration::from_secs(5);
/// If pacing lasted this long, it stopped because the load changed, so no backoff is needed.
const SUCCESSFUL_PACING_TIME: Duration = Duration::from_millis(500);
/// The pacing interval as a multiple of the time that one replication round takes. On average, a
/// write waits half an interval.
const ROUND_TIMES_PER_INTERVAL: u32 = 6;
/// Minimum expected number of entries per interval for pacing to be worthwhile.
const ENTRIES_PER_INTERVAL_MIN: f64 = 1.5;
/// Fraction of the measured rate that must be sustained while pacing.
const RATE_FRACTION_MIN: f64 = 0.9;
/// How many fewer entries than expected are tolerated as noise. The number of entries expected in
/// [`GAP_INTERVALS_MAX`] intervals is tolerated in addition.
const DEFICIT_MAX: f64 = 24.0;
/// Shortfall of entries with which pacing starts, so that it stops sooner if it hurts throughput
/// (Lucas and Crosier, "Fast initial response for CUSUM quality-control schemes", 1982).
const INITIAL_DEFICIT: f64 = 18.0;
/// Cap on the measured time between two replication rounds, in pacing intervals. A longer gap is
/// attributed to a stalled machine rather than to pacing.
const GAP_INTERVALS_MAX: u32 = 3;

/// Decides when a leader may start its next replication round. The caller supplies the time.
pub(super) struct ReplicationPacer {
    /// `--max-round-interval`.
    interval_max: Duration,
    /// Moving average of the time from the start of a replication round to its commit.
    round_time: Duration,
    /// Last index and start time of the round that is being timed.
    timed_round: Option<(Index, Duration)>,
    phase: PacerPhase,
    phase_start: Duration,
    last_round_start: Duration,
    /// Number of measurement windows to wait after the next failed attempt at pacing.
    backoff_windows: u32,
    next_attempt: Duration,
}

enum PacerPhase {
    /// Rounds start immediately, and their entries are counted.
    Measuring { entries: f64 },
    /// Rounds are at least `interval` apart. `entries_per_second` is the rate measured
    /// without pacing, and `deficit` is the cumulative shortfall against that rate (CUSUM: Page,
    /// "Continuous inspection schemes", 1954).
    Pacing { interval: Duration, entries_per_second: f64, deficit: f64 },
}

impl ReplicationPacer {
    pub(super) fn new(interval_max: Duration) -> ReplicationPacer {
        ReplicationPacer {
            interval_max,
            round_time: Duration::ZERO,
            timed_round: None,
            phase: PacerPhase::Measuring { entries: 0.0 },
            phase_start: Duration::ZERO,
            last_round_start: Duration::ZERO,
            backoff_windows: 1,
            next_attempt: Duration::ZERO,
        }
    }

    /// Records the start of a round of `entry_count` entries up to `last_index`. Returns the time
    /// until the next round may start.
    pub(super) fn record_replication_round(
        &mut self,
        now: Duration,
        entry_count: usize,
        last_index: Index,
    ) -> Duration {
        self.timed_round.get_or_insert((last_index, now));
        let time_since_last_round = now.saturating_sub(self.last_round_start);
        self.last_round_start = now;
        let phase_duration = now.saturating_sub(self.phase_start);

        match &mut self.phase {
            _ if time_since_last_round >= MEASUREMENT_WINDOW => {
                // The workload may be different after a pause, so reset the backoff.
                self.backoff_windows = 1;
                self.next_attempt = now;
                self.start_measuring(now);
            }
            PacerPhase::Measuring { entries } => {
                *entries += entry_count as f64;
                if phase_duration >= MEASUREMENT_WINDOW {
                    let entries_per_second = *entries / phase_duration.as_secs_f64();
                    self.finish_measuring(now, entries_per_second);
                }
            }
            PacerPhase::Pacing { interval, entries_per_second, deficit } => {
                let gap_max = *interval * GAP_INTERVALS_MAX;
                let expected_entries = RATE_FRACTION_MIN
                    * *entries_per_second
                    * time_since_last_round.min(gap_max).as_secs_f64();
                *deficit = (*deficit + expected_entries - entry_count as f64).max(0.0);
                let deficit_limit = DEFICIT_MAX + *entries_per_second * gap_max.as_secs_f64();
                if *deficit > deficit_limit || phase_duration >= PACING_TIME_MAX {
                    self.stop_pacing(now, phase_duration);
                }
            }
        }

        match self.phase {
            PacerPhase::Measuring { .. } => Duration::ZERO,
            PacerPhase::Pacing { interval, .. } => interval,
        }
    }

    /// Records that the entries up to `index` are committed.
    pub(super) fn record_commit(&mut self, now: Duration, index: Index) {
        if let Some((_, start)) = self.timed_round.take_if(|(last_index, _)| *last_index <= index) {
            let elapsed = now.saturating_sub(start).min(self.interval_max);
            self.round_time = (self.round_time * 15 + elapsed) / 16;
        }
    }

    fn finish_measuring(&mut self, now: Duration, entries_per_second: f64) {
        self.start_measuring(now);
        let interval = (self.round_time * ROUND_TIMES_PER_INTERVAL).min(self.interval_max);
        if now >= self.next_attempt
            && entries_per_second * interval.as_secs_f64() >= ENTRIES_PER_INTERVAL_MIN
        {
            self.phase =
                PacerPhase::Pacing { interval, entries_per_second, deficit: INITIAL_DEFICIT };
        }
    }

    fn stop_pacing(&mut self, now: Duration, phase_duration: Duration) {
        self.start_measuring(now);
        if phase_duration >= SUCCESSFUL_PACING_TIME {
            self.backoff_windows = 1;
        } else {
            self.next_attempt = now + MEASUREMENT_WINDOW * self.backoff_windows;
            self.backoff_windows = (self.backoff_windows * 6).min(BACKOFF_WINDOWS_MAX);
        }
    }

    fn start_measuring(&mut self, now: Duration) {
        self.phase = PacerPhase::Measuring { entries: 0.0 };
        self.phase_start = now;
    }
}
