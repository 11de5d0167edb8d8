//! A clock that tests can hold and set forward, and that stalls the threads which read it.

use std::sync::{Condvar, Mutex};
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_env_os::OsClock;

/// The system's clock, with an offset that tests can increase.
#[derive(Default)]
pub(crate) struct SkippingClock {
    clock: OsClock,
    /// The offset, and the time of the system's clock at which this one stands still.
    state: Mutex<(Duration, Option<Duration>)>,
    /// Name of the thread that must not go on, and whether that thread waits.
    stalled: Mutex<(Option<&'static str>, bool)>,
    released: Condvar,
}

impl SkippingClock {
    /// Stalls the thread of this name when it reads the clock next. `None` lets the thread go on.
    pub(crate) fn stall(&self, thread: Option<&'static str>) {
        *self.stalled.lock().expect("no panic holds it") = (thread, false);
        self.released.notify_all();
    }

    /// Returns whether the thread named to [`SkippingClock::stall`] waits.
    pub(crate) fn has_stalled(&self) -> bool {
        self.stalled.lock().expect("no panic holds it").1
    }

    /// Lets at most `time` pass until the next skip.
    pub(crate) fn hold_after(&self, time: Duration) {
        let mut state = self.state.lock().expect("no panic holds it");
        state.1 = Some(self.clock.now() + time);
    }

    /// Moves a clock that stands still.
    pub(crate) fn step(&self, time: Duration) {
        self.state.lock().expect("no panic holds it").0 += time;
    }

    pub(crate) fn skip(&self, time: Duration) {
        let mut state = self.state.lock().expect("no panic holds it");
        *state = (state.0 + time, None);
    }
}

impl Clock for SkippingClock {
    fn now(&self) -> Duration {
        let mut stalled = self.stalled.lock().expect("no panic holds it");
        while stalled.0.is_some() && stalled.0 == std::thread::current().name() {
            stalled.1 = true;
            stalled = self.released.wait(stalled).expect("no panic holds it");
        }
        drop(stalled);
        let state = self.state.lock().expect("no panic holds it");
        self.clock.now().min(state.1.unwrap_or(Duration::MAX)) + state.0
    }

    fn wall(&self) -> Duration {
        self.clock.wall()
    }
}
