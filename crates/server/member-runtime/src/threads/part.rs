//! A member consists of *parts*: state machines that work in bounded steps called *turns*.
//!
//! A turn may block on the disk, but never on input, a timer or another part. This lets the
//! simulator run the same parts on a single thread with a simulated clock. The exception is a
//! read that waits for the view of a snapshot, which the applier installs within one turn unless
//! memory is short.

use std::time::Duration;

use crate::threads::queue::Inbox;

/// One of a member's state machines, driven by a worker thread or by the simulator.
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

/// Returns the earlier of two deadlines.
pub(crate) fn earliest_deadline(
    first: Option<Duration>,
    second: Option<Duration>,
) -> Option<Duration> {
    first.into_iter().chain(second).min()
}
