//! Clocks of a machine: a monotonic one with an inexact rate, which stops while the machine is
//! suspended, and the time of day, which may jump.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_env::Clock;

use crate::plan::{SECOND, Time};

/// Rate of an exact clock, in millionths.
const EXACT_RATE: u64 = 1_000_000;
/// Maximum error of a rate, in millionths.
pub(crate) const RATE_ERROR_MAX: u64 = 50_000;
/// Monotonic time at the start of a run: each machine has been up for an hour.
const INITIAL_UPTIME: Time = 3600 * SECOND;
/// Time of day at the start of a run, in microseconds since 1970.
const INITIAL_TIME_OF_DAY: i64 = 1_800_000_000 * 1_000_000;

/// Both clocks of a machine, computed from the simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    /// Simulated time at which the current rate began, and the clock's value then.
    since: Time,
    value_at_start: Time,
    rate: u64,
    /// Difference between the time of day and the monotonic clock.
    day: i64,
    /// Sum of the forward jumps of the time of day (for a reintroduced bug).
    jumps: Time,
}

impl Clocks {
    /// Returns clocks with an error in their rate. `rate` is between `0` and twice [`RATE_ERROR_MAX`],
    /// which stands for the fastest.
    pub(crate) fn new(now: Time, rate: u64) -> Clocks {
        let clocks = Clocks {
            since: now,
            value_at_start: INITIAL_UPTIME + now,
            rate: EXACT_RATE,
            day: INITIAL_TIME_OF_DAY,
            jumps: 0,
        };
        clocks.with_rate(now, rate)
    }

    /// Changes the rate from now on.
    pub(crate) fn with_rate(self, now: Time, rate: u64) -> Clocks {
        assert!(rate <= 2 * RATE_ERROR_MAX, "clocks are nearly right");
        Clocks {
            since: now,
            value_at_start: self.at(now),
            rate: EXACT_RATE - RATE_ERROR_MAX + rate,
            ..self
        }
    }

    /// Resumes the clocks after a suspension of the length `time`. The rate may have changed
    /// meanwhile. The time of day includes the suspension.
    pub(crate) fn resumed(self, now: Time, time: Time) -> Clocks {
        let value_at_start = self.at((now - time).max(self.since));
        Clocks { since: now, value_at_start, day: self.day + time as i64, ..self }
    }

    /// Lets the time of day jump by `by` microseconds.
    pub(crate) fn jumped(self, by: i64) -> Clocks {
        Clocks { day: self.day + by, jumps: self.jumps + by.max(0) as Time, ..self }
    }

    fn at(&self, now: Time) -> Time {
        self.value_at_start + (now - self.since) * self.rate / EXACT_RATE
    }

    /// Sets the clock of a driver. With `jumps`, its monotonic time jumps with the time of day.
    pub(crate) fn show(&self, now: Time, clock: &DriverClock, jumps: bool) {
        let at = self.at(now);
        clock.now.store(at + if jumps { self.jumps } else { 0 }, Ordering::Relaxed);
        clock.wall.store(at.saturating_add_signed(self.day), Ordering::Relaxed);
    }

    /// Returns the simulated time in which this clock advances by `time`.
    pub(crate) fn simulated_duration(&self, time: Time) -> Time {
        time * EXACT_RATE / self.rate
    }
}

/// The times that a driver reads during an event, in microseconds.
#[derive(Default)]
pub(crate) struct DriverClock {
    now: AtomicU64,
    pub(super) wall: AtomicU64,
}

impl Clock for DriverClock {
    fn now(&self) -> Duration {
        Duration::from_micros(self.now.load(Ordering::Relaxed))
    }

    fn wall(&self) -> Duration {
        Duration::from_micros(self.wall.load(Ordering::Relaxed))
    }
}
