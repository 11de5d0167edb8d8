//! Cancellation of a connection from any thread.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// Handle that closes a connection. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CancelToken(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    cancelled: AtomicBool,
    /// Bytes that were written to the client.
    written: AtomicU64,
    /// Those of them that belong to large responses.
    written_of_large: AtomicU64,
    /// Waker of the task that serves the connection now.
    task: Mutex<Option<Waker>>,
}

impl CancelToken {
    /// Closes the connection. Its task is woken, and drops its work at the next poll.
    pub fn cancel(&self) {
        self.0.cancelled.store(true, Ordering::Release);
        if let Some(task) = self.0.task.lock().take() {
            task.wake();
        }
    }

    /// Returns whether both tokens belong to one connection.
    pub fn is_same(&self, other: &CancelToken) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns whether the connection was closed.
    pub fn is_cancelled(&self) -> bool {
        self.0.cancelled.load(Ordering::Acquire)
    }

    /// Counts bytes that were written to the client.
    pub fn count_written(&self, bytes: usize) {
        self.0.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the bytes that were written to the client, which show whether the client reads.
    pub fn written(&self) -> u64 {
        self.0.written.load(Ordering::Relaxed)
    }

    /// Counts written bytes of a large response.
    pub fn count_written_of_large(&self, bytes: usize) {
        self.0.written_of_large.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the written bytes of large responses. A client may pause those, and read a watch.
    pub fn written_of_large(&self) -> u64 {
        self.0.written_of_large.load(Ordering::Relaxed)
    }

    /// Runs `work` until it is done, or returns `None` once the connection is closed. Each poll
    /// costs one read of a flag.
    pub async fn run_until_cancelled<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let mut armed = false;
        poll_fn(|cx| {
            if !armed {
                armed = true;
                self.store_waker(cx);
            }
            if self.is_cancelled() {
                return Poll::Ready(None);
            }
            work.as_mut().poll(cx).map(Some)
        })
        .await
    }

    /// Stores the task's waker. Once is enough, because the waker of a task does not change.
    fn store_waker(&self, cx: &Context<'_>) {
        *self.0.task.lock() = Some(cx.waker().clone());
    }
}
