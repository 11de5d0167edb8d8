//! Limits for the unsent messages of streaming calls.
//!
//! A message counts from when its handler sends it until HTTP/2 has written it. Its size includes
//! the overhead of the queues, which for a small event exceeds the event itself. A call with many
//! unsent bytes has to wait. If all calls of a thread together exceed a threshold, the limit for
//! each of them is lowered. So ten thousand watchers that never read use no more memory than a few
//! do.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use mainstay_types::limits::{
    STREAM_UNSENT_BYTES_MAX, STREAM_UNSENT_BYTES_MAX_UNDER_LOAD, STREAMS_UNSENT_BYTES_THRESHOLD,
};

/// Memory that a message takes in our queues and HTTP/2's, besides its bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

thread_local! {
    /// Unsent bytes of all calls that this thread serves.
    static THREAD_TOTAL: Cell<usize> = const { Cell::new(0) };
}

/// Counter for the unsent bytes of one call. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnsentBytes(Rc<CallState>);

#[derive(Default)]
struct CallState {
    bytes: Cell<usize>,
    /// Waker of the handler, while it waits for the count to fall.
    waiting: Cell<Option<Waker>>,
}

/// One message, counted until this value is dropped.
#[derive(Debug)]
pub(crate) struct UnsentReservation {
    call: UnsentBytes,
    bytes: usize,
}

impl UnsentBytes {
    /// Ready while the call may send one more message.
    pub(crate) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        if self.0.bytes.get() < limit() {
            return Poll::Ready(());
        }
        self.0.waiting.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    /// Counts a message of `bytes` bytes.
    pub(crate) fn count(&self, bytes: usize) -> UnsentReservation {
        let bytes = bytes + MESSAGE_OVERHEAD_BYTES;
        self.0.bytes.set(self.0.bytes.get() + bytes);
        THREAD_TOTAL.set(THREAD_TOTAL.get() + bytes);
        UnsentReservation { call: self.clone(), bytes }
    }
}

impl UnsentReservation {
    /// Takes over the count of `other`, which must belong to the same call.
    pub(crate) fn merge(&mut self, mut other: UnsentReservation) {
        debug_assert!(Rc::ptr_eq(&self.call.0, &other.call.0), "both are of one call");
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

/// Returns the current limit for one call.
fn limit() -> usize {
    if THREAD_TOTAL.get() < STREAMS_UNSENT_BYTES_THRESHOLD {
        STREAM_UNSENT_BYTES_MAX
    } else {
        STREAM_UNSENT_BYTES_MAX_UNDER_LOAD
    }
}

impl Drop for UnsentReservation {
    fn drop(&mut self) {
        THREAD_TOTAL.set(THREAD_TOTAL.get() - self.bytes);
        let CallState { bytes, waiting } = &*self.call.0;
        bytes.set(bytes.get() - self.bytes);
        // A waiting handler always has unsent messages, so the last of them wakes it at the latest.
        if bytes.get() <= limit() / 2
            && let Some(handler) = waiting.take()
        {
            handler.wake();
        }
    }
}

impl std::fmt::Debug for CallState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallState").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_much_while_all_have_little() {
        let cx = Context::from_waker(Waker::noop());
        let one = UnsentBytes::default();
        let other = UnsentBytes::default();
        let mut sent = Vec::new();
        while one.poll_capacity(&cx).is_ready() {
            sent.push(one.count(1_000));
        }
        assert!(sent.len() > STREAM_UNSENT_BYTES_MAX / 2_000, "{}", sent.len());
        assert!(other.poll_capacity(&cx).is_ready());
        drop(sent);
        assert!(one.poll_capacity(&cx).is_ready());
        assert_eq!(THREAD_TOTAL.get(), 0);
    }

    #[test]
    fn when_all_have_much_each_has_little_and_goes_on_with_it() {
        let woken = std::sync::Arc::new(Woken::default());
        let waker = Waker::from(std::sync::Arc::clone(&woken));
        let cx = Context::from_waker(&waker);
        let others = UnsentBytes::default().count(STREAMS_UNSENT_BYTES_THRESHOLD);
        let one = UnsentBytes::default();
        let mut sent = Vec::new();
        while one.poll_capacity(&cx).is_ready() {
            sent.push(one.count(100));
        }
        assert!(sent.len() <= STREAM_UNSENT_BYTES_MAX_UNDER_LOAD / 100, "{}", sent.len());
        while !woken.0.load(std::sync::atomic::Ordering::Relaxed) {
            drop(sent.pop().expect("it is woken before all is read"));
        }
        assert!(one.poll_capacity(&cx).is_ready());
        drop(others);
    }

    #[derive(Default)]
    struct Woken(std::sync::atomic::AtomicBool);

    impl std::task::Wake for Woken {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }
}
