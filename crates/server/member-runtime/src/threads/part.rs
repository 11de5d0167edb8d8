//! Parts of a member: state machines that work in turns, and the thread that runs one of them.
//!
//! A turn may wait for the disk, but never for input, for time, or for another part. So the
//! simulator can run the same parts on one thread, under its own clock.

use std::time::Duration;

use mainstay_env::Clock;

use crate::threads::queue::Inbox;
use crate::threads::watchdog::Activity;

/// A state machine with an inbox.
pub trait Part: Send {
    /// Does a bounded amount of the work that is queued or due.
    fn turn(&mut self) -> NextTurn;

    /// Returns the queue whose items need a turn.
    fn inbox(&self) -> &dyn Inbox;

    /// Returns whether the part waits for another one, so that its turns are no progress.
    fn is_blocked(&self) -> bool {
        false
    }
}

/// When a part needs its next turn. Times are those of the member's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextTurn {
    /// At once.
    Now,
    /// When the inbox has an item, or at the deadline.
    OnInput(Option<Duration>),
    /// At this time. Until then the part cannot take items from its inbox.
    At(Duration),
    /// Never, because the part has ended.
    Never,
}

/// Runs `part` on the calling thread, until the part ends or its inbox has no sender. The turns are
/// recorded in `activity`.
pub(crate) fn run(part: &mut dyn Part, clock: &dyn Clock, activity: Option<&Activity>) {
    let until = |time: Duration| time.saturating_sub(clock.now());
    loop {
        activity.inspect(|activity| activity.begin_turn(part.is_blocked()));
        match part.turn() {
            NextTurn::Now => {}
            NextTurn::OnInput(deadline) => {
                activity.inspect(|activity| activity.rest_until(deadline));
                if !part.inbox().wait(deadline.map(until)) {
                    return;
                }
            }
            NextTurn::At(time) => std::thread::sleep(until(time)),
            NextTurn::Never => return,
        }
    }
}

/// Returns the earlier of two deadlines.
pub(crate) fn earliest(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    one.into_iter().chain(other).min()
}
