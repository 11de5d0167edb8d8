//! Notifies streams of changes to users and roles.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::watch;

/// A pollable subscription to changes of the auth revision.
pub(super) struct AuthChanges {
    /// Tracks the last change that was reported.
    receiver: watch::Receiver<u64>,
    /// Resolves at the next change. The channel forgets a waker once it has woken it, so this
    /// future must be polled again after every wakeup.
    next_change: Pin<Box<dyn Future<Output = ()>>>,
    /// The waker that was given to `next_change`.
    waker: Option<Arc<ChangeWaker>>,
}

/// Wakes a stream's task and records the wakeup.
struct ChangeWaker {
    task: Waker,
    was_woken: AtomicBool,
}

impl Wake for ChangeWaker {
    fn wake(self: Arc<ChangeWaker>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<ChangeWaker>) {
        self.was_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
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
        AuthChanges { receiver, next_change, waker: None }
    }

    /// Returns `Ready` if the auth revision changed since the last call. This runs before every
    /// watch event, so it avoids registering a new waker while the previous one is still valid.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !matches!(self.receiver.has_changed(), Ok(true)) {
            let is_registered = |change_waker: &Arc<ChangeWaker>| {
                !change_waker.was_woken.load(Ordering::Acquire)
                    && change_waker.task.will_wake(cx.waker())
            };
            if self.waker.as_ref().is_some_and(is_registered) {
                return Poll::Pending;
            }

            let change_waker = Arc::new(ChangeWaker {
                task: cx.waker().clone(),
                was_woken: AtomicBool::new(false),
            });
            let waker = Waker::from(Arc::clone(&change_waker));
            self.waker = Some(change_waker);
            if self.next_change.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                return Poll::Pending;
            }
        }

        let mut receiver = self.receiver.clone();
        receiver.mark_unchanged();
        *self = AuthChanges::new(receiver);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new value becomes visible just before the channel wakes its tasks. A stream that polls in
    /// between is woken for a change it has already seen. The next change must still wake it.
    #[test]
    fn spurious_wakeup_does_not_lose_next_auth_change() {
        let (sender, receiver) = watch::channel(0);
        let wake_tracker = Arc::new(ChangeWaker {
            task: Waker::noop().clone(),
            was_woken: AtomicBool::new(false),
        });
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
