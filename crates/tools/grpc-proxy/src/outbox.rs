//! A queue of outgoing messages for one stream, which signals when its reader is too slow.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use mainstay_types::limits::{WATCH_OUTBOX_BYTES_MAX, WATCH_OUTBOXES_BYTES_MAX};
use tokio::sync::Notify;

/// Estimated memory used by a queued chunk in addition to its data.
const CHUNK_OVERHEAD_BYTES: usize = 64;
/// Small chunks are merged up to this size. Each chunk becomes an HTTP/2 frame, and peers treat a
/// flood of small frames as an attack.
const MERGED_CHUNK_BYTES_MAX: usize = 16 << 10;
/// Bytes that an outbox may hold even if the shared limit is exceeded. A full outbox stays full
/// until it has drained to half of this.
const GUARANTEED_BYTES: usize = 64 << 10;

/// The writing end of the queue.
#[derive(Default)]
pub(crate) struct Outbox {
    state: RefCell<OutboxState>,
    /// Total bytes queued in all outboxes that share one limit.
    shared_bytes: Rc<Cell<usize>>,
    /// Notified when the reader has taken most of its messages, or is dropped.
    drained: Notify,
}

#[derive(Default)]
struct OutboxState {
    /// Messages or parts of messages, in sending order.
    chunks: VecDeque<Bytes>,
    bytes: usize,
    /// Trailers that follow the last message.
    trailers: Option<HeaderMap>,
    is_reader_dropped: bool,
    /// Set when the limit is reached, and cleared once most of the queue has drained.
    is_full: bool,
    waker: Option<Waker>,
}

impl OutboxState {
    fn wake_reader(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Outbox {
    /// Creates an outbox that shares [`WATCH_OUTBOXES_BYTES_MAX`] with others.
    pub(crate) fn with_shared_limit(shared_bytes: &Rc<Cell<usize>>) -> Outbox {
        Outbox { shared_bytes: Rc::clone(shared_bytes), ..Outbox::default() }
    }

    /// Queues a message or a part of one. The parts of a message must be pushed consecutively.
    pub(crate) fn push(&self, chunk: Bytes) {
        let mut state = self.state.borrow_mut();
        if state.is_reader_dropped {
            return;
        }

        let bytes = chunk.len() + CHUNK_OVERHEAD_BYTES;
        state.bytes += bytes;
        self.shared_bytes.set(self.shared_bytes.get() + bytes);
        let is_over_budget = self.shared_bytes.get() >= WATCH_OUTBOXES_BYTES_MAX;
        let bytes_max = if is_over_budget { GUARANTEED_BYTES } else { WATCH_OUTBOX_BYTES_MAX };
        state.is_full |= state.bytes >= bytes_max;

        state.chunks.push_back(chunk);
        state.wake_reader();
    }

    /// Closes the stream after the queued messages. If called twice, the first trailers win.
    pub(crate) fn close(&self, trailers: HeaderMap) {
        let mut state = self.state.borrow_mut();
        state.trailers.get_or_insert(trailers);
        state.wake_reader();
    }

    /// Closes the stream immediately, discarding the queued messages.
    pub(crate) fn abort(&self) {
        let mut state = self.state.borrow_mut();
        self.shared_bytes.set(self.shared_bytes.get() - std::mem::take(&mut state.bytes));
        state.chunks.clear();
        state.is_full = false;
        state.trailers.get_or_insert_default();
        state.wake_reader();
        self.drained.notify_waiters();
    }

    /// Returns whether the reader is too slow (see [`WATCH_OUTBOX_BYTES_MAX`]). Writers should
    /// then wait for the queue to drain, because `push` does not enforce the limit.
    pub(crate) fn is_full(&self) -> bool {
        self.state.borrow().is_full
    }

    /// Returns whether the reader has been dropped or has consumed the trailers.
    pub(crate) fn is_reader_dropped(&self) -> bool {
        self.state.borrow().is_reader_dropped
    }

    /// Wakes all tasks that are waiting in [`Outbox::wait_until_drained`].
    pub(crate) fn wake_writers(&self) {
        self.drained.notify_waiters();
    }

    /// Waits until the queue is no longer full, the reader is dropped, or the writers are woken.
    pub(crate) async fn wait_until_drained(&self) {
        self.drained.notified().await;
    }
}

/// The reading end of the queue.
pub(crate) struct OutboxReader {
    outbox: Rc<Outbox>,
}

impl OutboxReader {
    pub(crate) fn new(outbox: &Rc<Outbox>) -> OutboxReader {
        OutboxReader { outbox: Rc::clone(outbox) }
    }

    /// Yields the queued data as `Ok`, then the trailers as `Err`, and finally `None`.
    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, HeaderMap>>> {
        let mut state = self.outbox.state.borrow_mut();
        let Some(first_chunk) = state.chunks.pop_front() else {
            if let Some(trailers) = state.trailers.take() {
                state.is_reader_dropped = true;
                return Poll::Ready(Some(Err(trailers)));
            }
            if state.is_reader_dropped {
                return Poll::Ready(None);
            }
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };

        let mut chunk_count = 1;
        let mut total_len = first_chunk.len();
        let mut merged_data = BytesMut::new();
        while let Some(chunk) =
            state.chunks.pop_front_if(|chunk| total_len + chunk.len() <= MERGED_CHUNK_BYTES_MAX)
        {
            if merged_data.is_empty() {
                merged_data.extend_from_slice(&first_chunk);
            }
            merged_data.extend_from_slice(&chunk);
            chunk_count += 1;
            total_len += chunk.len();
        }

        let released_bytes = total_len + chunk_count * CHUNK_OVERHEAD_BYTES;
        state.bytes -= released_bytes;
        self.outbox.shared_bytes.set(self.outbox.shared_bytes.get() - released_bytes);
        if state.is_full && state.bytes < GUARANTEED_BYTES / 2 {
            state.is_full = false;
            self.outbox.drained.notify_waiters();
        }
        Poll::Ready(Some(Ok(if merged_data.is_empty() {
            first_chunk
        } else {
            merged_data.freeze()
        })))
    }
}

impl Drop for OutboxReader {
    fn drop(&mut self) {
        let mut state = self.outbox.state.borrow_mut();
        self.outbox.shared_bytes.set(self.outbox.shared_bytes.get() - state.bytes);
        *state = OutboxState { is_reader_dropped: true, ..OutboxState::default() };
        self.outbox.drained.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn push_kilobytes(outbox: &Outbox, kilobytes: usize) {
        outbox.push(vec![0; kilobytes << 10].into());
    }

    #[test]
    fn outbox_is_full_when_own_or_shared_limit_is_reached() {
        let shared_bytes = Rc::default();
        let large_outbox = Rc::new(Outbox::with_shared_limit(&shared_bytes));
        let small_outbox = Rc::new(Outbox::with_shared_limit(&shared_bytes));
        let readers = [OutboxReader::new(&large_outbox), OutboxReader::new(&small_outbox)];

        push_kilobytes(&small_outbox, 100);
        assert!(!small_outbox.is_full(), "no limit has been reached yet");

        for _ in 0..WATCH_OUTBOXES_BYTES_MAX >> 20 {
            push_kilobytes(&large_outbox, 1 << 10);
        }
        assert!(large_outbox.is_full());
        push_kilobytes(&small_outbox, 1);
        assert!(small_outbox.is_full(), "the shared limit has been reached");

        let mut cx = Context::from_waker(Waker::noop());
        let mut read_chunk =
            || assert_matches!(readers[1].poll_next(&mut cx), Poll::Ready(Some(Ok(_))));
        read_chunk();
        assert!(!small_outbox.is_full());
        read_chunk();
        assert!(readers[1].poll_next(&mut cx).is_pending());

        drop(readers);
        assert!(shared_bytes.get() == 0 && large_outbox.is_reader_dropped());
        push_kilobytes(&large_outbox, 1);
        assert_eq!(shared_bytes.get(), 0, "a push without a reader is discarded");
    }
}
