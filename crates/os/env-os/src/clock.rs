//! The operating system's monotonic clock and wall clock.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mainstay_env::Clock;

/// The system clock. `now` returns the time elapsed since this value was created.
#[derive(Clone, Copy, Debug)]
pub struct OsClock {
    start: Instant,
}

impl OsClock {
    /// Creates a clock whose monotonic time starts at zero.
    pub fn new() -> OsClock {
        OsClock { start: Instant::now() }
    }
}

impl Default for OsClock {
    fn default() -> OsClock {
        OsClock::new()
    }
}

impl Clock for OsClock {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn wall(&self) -> Duration {
        // Clamp times before the Unix epoch to zero. No stored timestamp is older than that.
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}
