//! A member consists of *parts*: state machines that work in bounded steps called *turns*.
//!
//! A turn may block on the disk, but never on input, a timer or another part. This lets the
//! simulator run the same parts on a single thread with a simulated clock. The exception is a
//! read that waits for the view of a snapshot, which the applier installs within one turn unless
//! memory is short.

use std::time::Duration;

use mainstay_env::Clock;
use mainstay_env_os::heap;
use mainstay_env_os::threads::has_group_panicked;
use mainstay_sync::queue::Inbox;

use crate::threads::watchdog::ThreadActivity;

/// One of a member's state machines, driven by a dedicated thread or by the simulator.
pub trait Part: Send {
    /// Does a bounded amount of the work that is queued or due.
    fn turn(&mut self) -> NextTurn;

    /// Returns the input queue. A new item in it triggers a call to [`Part::turn`].
    fn inbox(&self) -> &dyn Inbox;

    /// Returns whether this part is waiting for another part. The watchdog does not count the
    /// turns of a blocked part as progress.
    fn is_blocked(&self) -> bool {
        false
    }
}

/// When [`Part::turn`] must next be called. All times come from the member's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextTurn {
    /// Immediately, because more work is pending.
    Now,
    /// When the inbox has an item, or at the deadline.
    OnInput(Option<Duration>),
    /// At this time. Until then the part cannot take items from its inbox.
    At(Duration),
    /// Never, because the part has finished.
    Never,
}

/// Runs `part` on the calling thread until it finishes or all senders to its inbox are dropped.
/// Progress is recorded in `activity` for the watchdog.
///
/// After a panic on any of the member's threads, its state may be inconsistent. The part then exits
/// without finishing its work, as in a crash.
pub(crate) fn run(part: &mut dyn Part, clock: &dyn Clock, activity: Option<&ThreadActivity>) {
    let time_until = |time: Duration| time.saturating_sub(clock.now());
    let _subscription = heap::wake_on_request(part.inbox().interrupter());
    while !has_group_panicked() {
        heap::collect_if_requested();
        if let Some(activity) = activity {
            activity.record_work_start(part.is_blocked());
        }

        match part.turn() {
            NextTurn::Now => {}
            NextTurn::OnInput(deadline) => {
                if let Some(activity) = activity {
                    activity.mark_idle_until(deadline);
                }
                if !part.inbox().wait(deadline.map(time_until)) {
                    return;
                }
            }
            NextTurn::At(time) => std::thread::sleep(time_until(time)),
            NextTurn::Never => return,
        }
    }
}

/// Returns the earlier of two deadlines.
pub(crate) fn earliest_deadline(
    first: Option<Duration>,
    second: Option<Duration>,
) -> Option<Duration> {
    first.into_iter().chain(second).min()
}
