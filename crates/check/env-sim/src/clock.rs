//! A simulated clock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_env::Clock;

/// A clock that moves only when it is explicitly advanced. Clones share the same time.
#[derive(Clone, Debug)]
pub struct SimClock {
    time: Arc<Mutex<ClockState>>,
}

#[derive(Debug)]
struct ClockState {
    now: Duration,
    wall: Duration,
}

impl SimClock {
    /// Creates a clock with a monotonic time of zero and a wall-clock time of `wall` since the
    /// Unix epoch.
    pub fn new(wall: Duration) -> SimClock {
        SimClock { time: Arc::new(Mutex::new(ClockState { now: Duration::ZERO, wall })) }
    }

    /// Advances both the monotonic time and the wall-clock time.
    pub fn advance(&self, duration: Duration) {
        let mut time = self.lock();
        time.now += duration;
        time.wall += duration;
    }

    /// Sets the wall-clock time, forward or backward, without affecting the monotonic time.
    pub fn set_wall(&self, wall: Duration) {
        self.lock().wall = wall;
    }

    fn lock(&self) -> MutexGuard<'_, ClockState> {
        self.time.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clock for SimClock {
    fn now(&self) -> Duration {
        self.lock().now
    }

    fn wall(&self) -> Duration {
        self.lock().wall
    }
}
