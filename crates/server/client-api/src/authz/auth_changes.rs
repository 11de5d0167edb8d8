//! Notifies streams of changes to users and roles.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::sync::watch;

/// A pollable subscription to changes of the auth revision.
pub(super) struct AuthChanges {
    /// Tracks the last change that was reported.
    receiver: watch::Receiver<u64>,
    /// Resolves at the next change. The channel forgets a waker once it has woken it, so this
    /// future must be polled again after every wakeup.
    next_change: Pin<Box<dyn Future<Output = ()>>>,
}

impl AuthChanges {
    /// Subscribes to the changes that `receiver` has not yet marked as seen.
    pub(super) fn new(receiver: watch::Receiver<u64>) -> AuthChanges {
        let mut changes = receiver.clone();
        let next_change = Box::pin(async move {
            if changes.changed().await.is_err() {
                // The channel closes when the member shuts down, which also closes its streams.
                std::future::pending::<()>().await;
            }
        });
        AuthChanges { receiver, next_change }
    }

    /// Returns `Ready` if the auth revision changed since the last call.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The future alone is not enough, because a change is visible before it wakes any task.
        let has_changed = matches!(self.receiver.has_changed(), Ok(true));
        if !has_changed && self.next_change.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }

        let mut receiver = self.receiver.clone();
        receiver.mark_unchanged();
        *self = AuthChanges::new(receiver);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct WakeTracker {
        was_woken: AtomicBool,
    }

    impl Wake for WakeTracker {
        fn wake(self: Arc<WakeTracker>) {
            self.was_woken.store(true, Ordering::Release);
        }
    }

    /// A new value becomes visible just before the channel wakes its tasks. A stream that polls in
    /// between is woken for a change it has already seen. The next change must still wake it.
    #[test]
    fn spurious_wakeup_does_not_lose_next_auth_change() {
        let (sender, receiver) = watch::channel(0);
        let wake_tracker = Arc::new(WakeTracker::default());
        let waker = Waker::from(Arc::clone(&wake_tracker));
        let mut cx = Context::from_waker(&waker);
        let mut changes = AuthChanges::new(receiver);
        assert!(changes.poll(&mut cx).is_pending());

        for _ in 0..3 {
            sender.send_modify(|revision| *revision += 1);
            assert!(wake_tracker.was_woken.swap(false, Ordering::AcqRel), "task was not woken");
            // Simulate a stream that saw the change before it was woken.
            changes.receiver.mark_unchanged();
            while changes.poll(&mut cx).is_ready() {}
        }

        sender.send_modify(|revision| *revision += 1);
        assert!(wake_tracker.was_woken.load(Ordering::Acquire), "task was not woken");
        assert!(changes.poll(&mut cx).is_ready());
        assert!(changes.poll(&mut cx).is_pending());
    }
}
