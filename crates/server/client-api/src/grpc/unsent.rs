//! Limits for the unsent messages of streaming calls.
//!
//! A message counts as unsent from the moment its handler queues it until HTTP/2 has written it.
//! Its size includes the queue overhead, which for a small event exceeds the event itself. A call
//! that reaches its limit has to wait. If the total for a thread exceeds a threshold, the per-call
//! limit is lowered, which keeps memory use low even with thousands of watchers that never read.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use mainstay_types::limits::{
    STREAM_UNSENT_BYTES_MAX, STREAM_UNSENT_BYTES_MAX_UNDER_LOAD, STREAMS_UNSENT_BYTES_THRESHOLD,
};

/// Per-message memory overhead of the response queue and the HTTP/2 queues.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

thread_local! {
    /// Unsent bytes of all calls that this thread serves.
    static THREAD_UNSENT_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Counter for the unsent bytes of one call. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnsentBytes(Rc<UnsentBytesState>);

#[derive(Default)]
struct UnsentBytesState {
    bytes: Cell<usize>,
    /// Set while the handler waits for the unsent bytes to drop below the limit.
    handler_waker: Cell<Option<Waker>>,
}

/// Counts the bytes of a message as unsent until it is dropped.
#[derive(Debug)]
pub(crate) struct UnsentReservation {
    call: UnsentBytes,
    bytes: usize,
}

impl UnsentBytes {
    /// Returns `Ready` if the call is below its limit and may send another message.
    pub(crate) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        if self.0.bytes.get() < unsent_byte_limit_per_call() {
            return Poll::Ready(());
        }
        self.0.handler_waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    /// Counts a message and its overhead as unsent. Does not enforce the limit.
    pub(crate) fn reserve(&self, message_len: usize) -> UnsentReservation {
        let bytes = message_len + MESSAGE_OVERHEAD_BYTES;
        self.0.bytes.set(self.0.bytes.get() + bytes);
        THREAD_UNSENT_BYTES.set(THREAD_UNSENT_BYTES.get() + bytes);
        UnsentReservation { call: self.clone(), bytes }
    }
}

impl UnsentReservation {
    /// Absorbs the reservation `other`, which must belong to the same call.
    pub(crate) fn merge(&mut self, mut other: UnsentReservation) {
        debug_assert!(
            Rc::ptr_eq(&self.call.0, &other.call.0),
            "reservations belong to different calls"
        );
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

/// Returns the maximum number of unsent bytes per call at this thread's current load.
fn unsent_byte_limit_per_call() -> usize {
    if THREAD_UNSENT_BYTES.get() < STREAMS_UNSENT_BYTES_THRESHOLD {
        STREAM_UNSENT_BYTES_MAX
    } else {
        STREAM_UNSENT_BYTES_MAX_UNDER_LOAD
    }
}

impl Drop for UnsentReservation {
    fn drop(&mut self) {
        THREAD_UNSENT_BYTES.set(THREAD_UNSENT_BYTES.get() - self.bytes);
        let UnsentBytesState { bytes, handler_waker } = &*self.call.0;
        bytes.set(bytes.get() - self.bytes);

        // The wakeup cannot be missed: a waiting handler always has unsent messages, and dropping
        // the last of them satisfies this condition.
        if bytes.get() <= unsent_byte_limit_per_call() / 2
            && let Some(waker) = handler_waker.take()
        {
            waker.wake();
        }
    }
}

impl std::fmt::Debug for UnsentBytesState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnsentBytesState").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// While the thread has little unsent data in total, each call gets the higher limit.
    #[test]
    fn call_at_unsent_byte_limit_does_not_block_other_calls() {
        let cx = Context::from_waker(Waker::noop());
        let unsent_bytes = UnsentBytes::default();
        let other_call_unsent_bytes = UnsentBytes::default();

        let mut reservations = Vec::new();
        while unsent_bytes.poll_capacity(&cx).is_ready() {
            reservations.push(unsent_bytes.reserve(1_000));
        }
        assert!(reservations.len() > STREAM_UNSENT_BYTES_MAX / 2_000, "{}", reservations.len());
        assert!(other_call_unsent_bytes.poll_capacity(&cx).is_ready());

        drop(reservations);
        assert!(unsent_bytes.poll_capacity(&cx).is_ready());
        assert_eq!(THREAD_UNSENT_BYTES.get(), 0);
    }

    /// A handler that waits at the lowered limit must still be woken as its messages are sent.
    #[test]
    fn unsent_byte_limit_is_lowered_under_load() {
        let wake_flag = std::sync::Arc::new(WakeFlag::default());
        let waker = Waker::from(std::sync::Arc::clone(&wake_flag));
        let cx = Context::from_waker(&waker);
        let background_load = UnsentBytes::default().reserve(STREAMS_UNSENT_BYTES_THRESHOLD);
        let unsent_bytes = UnsentBytes::default();

        let mut reservations = Vec::new();
        while unsent_bytes.poll_capacity(&cx).is_ready() {
            reservations.push(unsent_bytes.reserve(100));
        }
        assert!(
            reservations.len() <= STREAM_UNSENT_BYTES_MAX_UNDER_LOAD / 100,
            "{}",
            reservations.len()
        );

        while !wake_flag.0.load(std::sync::atomic::Ordering::Relaxed) {
            drop(reservations.pop().expect("handler is woken by the time the queue is empty"));
        }
        assert!(unsent_bytes.poll_capacity(&cx).is_ready());
        drop(background_load);
    }

    #[derive(Default)]
    struct WakeFlag(std::sync::atomic::AtomicBool);

    impl std::task::Wake for WakeFlag {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }
}
