//! The two clocks of a simulated machine. The monotonic clock drifts and stops while the machine is
//! suspended. The wall clock can also jump.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_env::Clock;

use crate::plan::{SECOND, Time};

/// Rate of an exact clock, in parts per million.
const EXACT_RATE_PPM: u64 = 1_000_000;
/// Maximum clock drift, in parts per million.
pub(crate) const DRIFT_PPM_MAX: u64 = 50_000;
/// Monotonic time at the start of a run: each machine has been up for an hour.
const INITIAL_UPTIME: Time = 3600 * SECOND;
/// Initial offset of the wall clock from the monotonic clock, in microseconds.
const INITIAL_WALL_OFFSET: i64 = 1_800_000_000 * 1_000_000;

/// Both clocks of a machine, computed from the simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeClocks {
    /// Simulated time at which the current rate took effect.
    rate_start: Time,
    /// Value of the monotonic clock at `rate_start`.
    value_at_start: Time,
    rate: u64,
    /// Offset of the wall clock from the monotonic clock, in microseconds.
    wall_offset: i64,
    /// Sum of the wall clock's forward jumps. Used only by a planted bug.
    forward_jumps: Time,
}

impl NodeClocks {
    /// Creates drifting clocks. `rate_offset` ranges from 0 (slowest) to twice [`DRIFT_PPM_MAX`]
    /// (fastest).
    pub(crate) fn new(now: Time, rate_offset: u64) -> NodeClocks {
        let clocks = NodeClocks {
            rate_start: now,
            value_at_start: INITIAL_UPTIME + now,
            rate: EXACT_RATE_PPM,
            wall_offset: INITIAL_WALL_OFFSET,
            forward_jumps: 0,
        };
        clocks.with_rate(now, rate_offset)
    }

    /// Returns the clocks with a new rate that takes effect at `now`.
    pub(crate) fn with_rate(self, now: Time, rate_offset: u64) -> NodeClocks {
        assert!(rate_offset <= 2 * DRIFT_PPM_MAX, "the clock drift is out of range");
        NodeClocks {
            rate_start: now,
            value_at_start: self.monotonic_time(now),
            rate: EXACT_RATE_PPM - DRIFT_PPM_MAX + rate_offset,
            ..self
        }
    }

    /// Returns the clocks after the machine was suspended for `duration`, which advances only the
    /// wall clock. The rate may have changed during the suspension.
    pub(crate) fn after_suspension(self, now: Time, duration: Time) -> NodeClocks {
        let value_at_start = self.monotonic_time((now - duration).max(self.rate_start));
        NodeClocks {
            rate_start: now,
            value_at_start,
            wall_offset: self.wall_offset + duration as i64,
            ..self
        }
    }

    /// Returns the clocks with the wall clock moved by `jump_micros`.
    pub(crate) fn with_wall_jump(self, jump_micros: i64) -> NodeClocks {
        NodeClocks {
            wall_offset: self.wall_offset + jump_micros,
            forward_jumps: self.forward_jumps + jump_micros.max(0) as Time,
            ..self
        }
    }

    fn monotonic_time(&self, now: Time) -> Time {
        self.value_at_start + (now - self.rate_start) * self.rate / EXACT_RATE_PPM
    }

    /// Copies the current time to the runtime's clock. If `includes_jumps` is set, forward jumps of
    /// the wall clock leak into the monotonic time.
    pub(crate) fn copy_to(&self, now: Time, clock: &RuntimeClock, includes_jumps: bool) {
        let monotonic_time = self.monotonic_time(now);
        let jump_offset = if includes_jumps { self.forward_jumps } else { 0 };
        clock.now.store(monotonic_time + jump_offset, Ordering::Relaxed);
        clock.wall.store(monotonic_time.saturating_add_signed(self.wall_offset), Ordering::Relaxed);
    }

    /// Returns how much simulated time passes while this clock advances by `duration`.
    pub(crate) fn simulated_duration(&self, duration: Time) -> Time {
        duration * EXACT_RATE_PPM / self.rate
    }
}

/// The clock values that the runtime reads during an event, in microseconds.
#[derive(Default)]
pub(crate) struct RuntimeClock {
    now: AtomicU64,
    pub(super) wall: AtomicU64,
}

impl Clock for RuntimeClock {
    fn now(&self) -> Duration {
        Duration::from_micros(self.now.load(Ordering::Relaxed))
    }

    fn wall(&self) -> Duration {
        Duration::from_micros(self.wall.load(Ordering::Relaxed))
    }
}
