//! Decides when to try to move a watch stream away from a member whose disk or applier has stalled.
//!
//! Such a member has no events to send, although the cluster keeps changing. The client must be
//! known to resume exactly ([`crate::api::RpcCall::can_resume_watchers`]), and the watch hub then
//! decides whether the stream's watchers allow it (`WatchHub::move_stream`).
//!
//! The streams of a member without a leader are left alone. Those that require a leader are closed
//! as in etcd, and would be rejected for good if they were reopened on this member.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mainstay_member_runtime::Unavailability;
use tokio::sync::watch;

/// How long a stream waits on a stalled member before each attempt to move it. This paces a client
/// that has no other endpoint.
const MOVE_DELAY: Duration = Duration::from_millis(250);

type UnavailabilityReceiver = watch::Receiver<Option<Unavailability>>;

/// Fires every [`MOVE_DELAY`] while the member is stalled.
pub(super) struct StallTimer {
    wait: Pin<Box<dyn Future<Output = UnavailabilityReceiver>>>,
}

impl StallTimer {
    pub(super) fn new(unavailability: UnavailabilityReceiver) -> StallTimer {
        StallTimer { wait: Box::pin(wait_for_lasting_stall(unavailability)) }
    }

    /// Returns `Ready` when the timer fires. Poll it again to start the next period.
    pub(super) fn poll_tick(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let unavailability = ready!(self.wait.as_mut().poll(cx));
        *self = StallTimer::new(unavailability);
        Poll::Ready(())
    }
}

async fn wait_for_lasting_stall(
    mut unavailability: UnavailabilityReceiver,
) -> UnavailabilityReceiver {
    loop {
        if unavailability.wait_for(is_stall).await.is_err() {
            // The member has stopped, which closes the stream anyway.
            return std::future::pending().await;
        }

        tokio::time::sleep(MOVE_DELAY).await;
        if is_stall(&unavailability.borrow()) {
            return unavailability;
        }
    }
}

fn is_stall(unavailability: &Option<Unavailability>) -> bool {
    unavailability.is_some_and(|reason| reason != Unavailability::NoLeader)
}
