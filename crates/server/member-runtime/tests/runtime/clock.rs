//! A clock that tests can freeze, advance, and use to stall a thread that reads it.

use std::sync::{Condvar, Mutex};
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_env_os::OsClock;
use mainstay_member_runtime::simulation::is_running_raft;

/// The system clock plus an offset that tests can increase.
#[derive(Default)]
pub(crate) struct ControlledClock {
    clock: OsClock,
    adjustment: Mutex<TimeAdjustment>,
    stall: Mutex<ThreadStall>,
    stall_changed: Condvar,
}

#[derive(Default)]
struct TimeAdjustment {
    offset: Duration,
    /// The system clock reading at which the clock freezes.
    freeze_at: Option<Duration>,
}

#[derive(Default)]
struct ThreadStall {
    /// The thread to block when it reads the clock.
    thread_name: Option<&'static str>,
    is_blocked: bool,
}

impl ControlledClock {
    /// Blocks the named thread the next time it reads the clock. `None` releases the thread.
    ///
    /// A thread is not blocked while it runs Raft, because that would stall the whole member.
    pub(crate) fn set_stalled_thread(&self, thread_name: Option<&'static str>) {
        *self.stall.lock().expect("lock is not poisoned") =
            ThreadStall { thread_name, is_blocked: false };
        self.stall_changed.notify_all();
    }

    /// Returns whether the thread passed to [`ControlledClock::set_stalled_thread`] is now blocked.
    pub(crate) fn is_thread_stalled(&self) -> bool {
        self.stall.lock().expect("lock is not poisoned").is_blocked
    }

    /// Freezes the clock after `delay`, until [`ControlledClock::advance_and_resume`] is called.
    pub(crate) fn freeze_after(&self, delay: Duration) {
        let mut adjustment = self.adjustment.lock().expect("lock is not poisoned");
        adjustment.freeze_at = Some(self.clock.now() + delay);
    }

    /// Moves the clock forward. A frozen clock stays frozen.
    pub(crate) fn advance(&self, duration: Duration) {
        self.adjustment.lock().expect("lock is not poisoned").offset += duration;
    }

    /// Moves the clock forward and unfreezes it.
    pub(crate) fn advance_and_resume(&self, duration: Duration) {
        let mut adjustment = self.adjustment.lock().expect("lock is not poisoned");
        adjustment.offset += duration;
        adjustment.freeze_at = None;
    }
}

impl Clock for ControlledClock {
    fn now(&self) -> Duration {
        let mut stall = self.stall.lock().expect("lock is not poisoned");
        while !is_running_raft()
            && stall.thread_name.is_some()
            && stall.thread_name == std::thread::current().name()
        {
            stall.is_blocked = true;
            stall = self.stall_changed.wait(stall).expect("lock is not poisoned");
        }
        drop(stall);

        let adjustment = self.adjustment.lock().expect("lock is not poisoned");
        self.clock.now().min(adjustment.freeze_at.unwrap_or(Duration::MAX)) + adjustment.offset
    }

    fn wall(&self) -> Duration {
        self.clock.wall()
    }
}
