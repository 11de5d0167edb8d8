//! Bounded queue of messages for one reader, which takes them at its own pace.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use mainstay_types::limits::{WATCH_OUTBOX_BYTES_MAX, WATCH_OUTBOXES_BYTES_MAX};
use tokio::sync::Notify;

/// Memory of a queued piece in addition to its bytes.
const OVERHEAD_BYTES: usize = 64;
/// Small queued pieces are joined up to this size. Each piece is an HTTP/2 frame, and peers treat
/// very many small frames as an attack.
const JOINED_BYTES: usize = 16 << 10;
/// Bytes that may always wait for one reader, whatever waits for others. A reader over its limit
/// counts as slow until only half of this remains.
const GUARANTEED_BYTES: usize = 64 << 10;

/// Writers' end of the queue.
#[derive(Default)]
pub(crate) struct Outbox {
    inner: RefCell<Inner>,
    /// Bytes that wait for all readers that share one limit.
    all_bytes: Rc<Cell<usize>>,
    /// Notified when the reader has taken most of its messages, or is dropped.
    drained: Notify,
}

#[derive(Default)]
struct Inner {
    /// Pieces of messages, in order.
    messages: VecDeque<Bytes>,
    bytes: usize,
    /// Trailers that follow the last message.
    end: Option<HeaderMap>,
    reader_dropped: bool,
    /// Set when the limit was exceeded, until most messages are taken.
    was_full: bool,
    waker: Option<Waker>,
}

impl Inner {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Outbox {
    /// Returns a queue that shares [`WATCH_OUTBOXES_BYTES_MAX`] with others.
    pub(crate) fn sharing(all: &Rc<Cell<usize>>) -> Outbox {
        Outbox { all_bytes: Rc::clone(all), ..Outbox::default() }
    }

    /// Adds a message, or a part of one. All parts of a message must follow one another.
    pub(crate) fn push(&self, message: Bytes) {
        let mut inner = self.inner.borrow_mut();
        if inner.reader_dropped {
            return;
        }
        let bytes = message.len() + OVERHEAD_BYTES;
        inner.bytes += bytes;
        self.all_bytes.set(self.all_bytes.get() + bytes);
        let is_over_budget = self.all_bytes.get() >= WATCH_OUTBOXES_BYTES_MAX;
        let most = if is_over_budget { GUARANTEED_BYTES } else { WATCH_OUTBOX_BYTES_MAX };
        inner.was_full |= inner.bytes >= most;
        inner.messages.push_back(message);
        inner.wake();
    }

    /// Ends the call after the queued messages. Only the first call has an effect.
    pub(crate) fn end(&self, trailers: HeaderMap) {
        let mut inner = self.inner.borrow_mut();
        inner.end.get_or_insert(trailers);
        inner.wake();
    }

    /// Ends the call now, and drops the queued messages.
    pub(crate) fn abort(&self) {
        let mut inner = self.inner.borrow_mut();
        self.all_bytes.set(self.all_bytes.get() - std::mem::take(&mut inner.bytes));
        inner.messages.clear();
        inner.was_full = false;
        inner.end.get_or_insert_default();
        inner.wake();
        self.drained.notify_waiters();
    }

    /// Returns whether the reader is too slow ([`WATCH_OUTBOX_BYTES_MAX`]). Then no message should
    /// be added until the reader has taken most of the others.
    pub(crate) fn is_full(&self) -> bool {
        self.inner.borrow().was_full
    }

    /// Returns whether the reader is dropped.
    pub(crate) fn is_reader_dropped(&self) -> bool {
        self.inner.borrow().reader_dropped
    }

    /// Ends the current calls of [`Outbox::drained`].
    pub(crate) fn wake_writers(&self) {
        self.drained.notify_waiters();
    }

    /// Waits until the queue is no longer full, the reader is dropped, or the writers are woken.
    pub(crate) async fn drained(&self) {
        self.drained.notified().await;
    }
}

/// Reader's end of the queue.
pub(crate) struct Reader(Rc<Outbox>);

impl Reader {
    /// Returns the reader of `outbox`.
    pub(crate) fn new(outbox: &Rc<Outbox>) -> Reader {
        Reader(Rc::clone(outbox))
    }

    /// Returns the next messages, then the trailers, then `None`.
    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, HeaderMap>>> {
        let mut inner = self.0.inner.borrow_mut();
        let Some(first) = inner.messages.pop_front() else {
            if let Some(end) = inner.end.take() {
                inner.reader_dropped = true;
                return Poll::Ready(Some(Err(end)));
            }
            if inner.reader_dropped {
                return Poll::Ready(None);
            }
            inner.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let mut count = 1;
        let mut len = first.len();
        let mut joined = BytesMut::new();
        while let Some(next) = inner.messages.pop_front_if(|next| len + next.len() <= JOINED_BYTES)
        {
            if joined.is_empty() {
                joined.extend_from_slice(&first);
            }
            joined.extend_from_slice(&next);
            (count, len) = (count + 1, len + next.len());
        }
        let bytes = len + count * OVERHEAD_BYTES;
        inner.bytes -= bytes;
        self.0.all_bytes.set(self.0.all_bytes.get() - bytes);
        if inner.was_full && inner.bytes < GUARANTEED_BYTES / 2 {
            inner.was_full = false;
            self.0.drained.notify_waiters();
        }
        Poll::Ready(Some(Ok(if joined.is_empty() { first } else { joined.freeze() })))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut inner = self.0.inner.borrow_mut();
        self.0.all_bytes.set(self.0.all_bytes.get() - inner.bytes);
        *inner = Inner { reader_dropped: true, ..Inner::default() };
        self.0.drained.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(outbox: &Outbox, kilobytes: usize) {
        outbox.push(vec![0; kilobytes << 10].into());
    }

    #[test]
    fn a_reader_is_behind_when_too_much_waits_for_it_or_for_all() {
        let all = Rc::default();
        let one = Rc::new(Outbox::sharing(&all));
        let other = Rc::new(Outbox::sharing(&all));
        let readers = [Reader::new(&one), Reader::new(&other)];
        push(&other, 100);
        assert!(!other.is_full(), "there is room");
        for _ in 0..WATCH_OUTBOXES_BYTES_MAX >> 20 {
            push(&one, 1 << 10);
        }
        assert!(one.is_full());
        push(&other, 1);
        assert!(other.is_full(), "there is none left");
        let mut cx = Context::from_waker(Waker::noop());
        let mut take =
            || assert!(matches!(readers[1].poll_next(&mut cx), Poll::Ready(Some(Ok(_)))));
        take();
        assert!(!other.is_full());
        take();
        assert!(readers[1].poll_next(&mut cx).is_pending());
        drop(readers);
        assert!(all.get() == 0 && one.is_reader_dropped());
        push(&one, 1);
        assert_eq!(all.get(), 0, "nobody reads it");
    }
}
