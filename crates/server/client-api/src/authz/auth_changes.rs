//! Notifies streams of changes to users and roles.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::watch;

/// Changes of the auth revision, as a poll function.
pub(super) struct AuthChanges {
    /// Marks the last change that was reported.
    seen: watch::Receiver<u64>,
    /// Future of the next change. Its place in the notification queue is used up once its waker was
    /// called.
    next: Pin<Box<dyn Future<Output = ()>>>,
    /// The waker that was given to `next`.
    waker: Option<Arc<ChangeWaker>>,
}

/// Wakes a stream's task, and remembers that it did.
struct ChangeWaker {
    task: Waker,
    woken: AtomicBool,
}

impl Wake for ChangeWaker {
    fn wake(self: Arc<ChangeWaker>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<ChangeWaker>) {
        self.woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl AuthChanges {
    /// Reports the changes after the last one that `seen` has marked.
    pub(super) fn new(seen: watch::Receiver<u64>) -> AuthChanges {
        let mut changes = seen.clone();
        let next = Box::pin(async move {
            if changes.changed().await.is_err() {
                // The channel closes when the member shuts down, which ends its streams too.
                std::future::pending::<()>().await;
            }
        });
        AuthChanges { seen, next, waker: None }
    }

    /// Ready if there was a change since the last call. Called before each event, so it is cheap
    /// while there is none.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !matches!(self.seen.has_changed(), Ok(true)) {
            let waits = |change_waker: &Arc<ChangeWaker>| {
                !change_waker.woken.load(Ordering::Acquire)
                    && change_waker.task.will_wake(cx.waker())
            };
            if self.waker.as_ref().is_some_and(waits) {
                return Poll::Pending;
            }
            let change_waker =
                Arc::new(ChangeWaker { task: cx.waker().clone(), woken: AtomicBool::new(false) });
            let waker = Waker::from(Arc::clone(&change_waker));
            self.waker = Some(change_waker);
            if self.next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                return Poll::Pending;
            }
        }
        let mut seen = self.seen.clone();
        seen.mark_unchanged();
        *self = AuthChanges::new(seen);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The channel shows a change a moment before it wakes its tasks. A stream that looked in that
    /// moment is then woken for a change that it knows. The next change must still wake it.
    #[test]
    fn spurious_wake_up_does_not_lose_the_next_change() {
        let (change, seen) = watch::channel(0);
        let calls =
            Arc::new(ChangeWaker { task: Waker::noop().clone(), woken: AtomicBool::new(false) });
        let waker = Waker::from(Arc::clone(&calls));
        let mut cx = Context::from_waker(&waker);
        let mut changes = AuthChanges::new(seen);
        assert!(changes.poll(&mut cx).is_pending());
        for _ in 0..3 {
            change.send_modify(|n| *n += 1);
            assert!(calls.woken.swap(false, Ordering::AcqRel), "it is called");
            // Simulates a stream that has looked before it was woken.
            changes.seen.mark_unchanged();
            while changes.poll(&mut cx).is_ready() {}
        }
        change.send_modify(|n| *n += 1);
        assert!(calls.woken.load(Ordering::Acquire), "it is called");
        assert!(changes.poll(&mut cx).is_ready());
        assert!(changes.poll(&mut cx).is_pending());
    }
}
