//! A clock that tests can hold and set forward.

use std::sync::Mutex;
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_env_os::OsClock;

/// The system's clock, with an offset that tests can increase.
#[derive(Default)]
pub(crate) struct SkippingClock {
    clock: OsClock,
    /// The offset, and the time of the system's clock at which this one stands still.
    state: Mutex<(Duration, Option<Duration>)>,
}

impl SkippingClock {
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
        let state = self.state.lock().expect("no panic holds it");
        self.clock.now().min(state.1.unwrap_or(Duration::MAX)) + state.0
    }

    fn wall(&self) -> Duration {
        self.clock.wall()
    }
}
