//! An in-memory pipe that presents incoming websocket messages as a request body.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http_body::Frame;

#[derive(Default)]
struct PipeState {
    chunks: VecDeque<Bytes>,
    is_writer_closed: bool,
    is_reader_closed: bool,
    reader_waker: Option<Waker>,
    writer_waker: Option<Waker>,
}

/// The write half of the pipe. Dropping it marks the end of the body.
pub(super) struct BodyWriter(Rc<RefCell<PipeState>>);

/// The read half of the pipe, which the call consumes as its request body.
pub(super) struct BodyReader(Rc<RefCell<PipeState>>);

pub(super) fn pair() -> (BodyWriter, BodyReader) {
    let state = Rc::default();
    (BodyWriter(Rc::clone(&state)), BodyReader(state))
}

impl BodyWriter {
    /// Waits until all written data has been read. This applies backpressure to a client that sends
    /// faster than the call reads.
    pub(super) async fn wait_until_drained(&self) {
        poll_fn(|cx| {
            let mut state = self.0.borrow_mut();
            if state.chunks.is_empty() {
                return Poll::Ready(());
            }
            state.writer_waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Queues `chunk` for the reader, or discards it if the reader has been dropped.
    pub(super) fn write(&self, chunk: Bytes) {
        let mut state = self.0.borrow_mut();
        // A call with a single request message drops the reader but may run for much longer. A
        // chunk queued now would never drain, and the session would stop reading its socket.
        if state.is_reader_closed {
            return;
        }

        state.chunks.push_back(chunk);
        wake(&mut state.reader_waker);
    }
}

impl Drop for BodyWriter {
    fn drop(&mut self) {
        let mut state = self.0.borrow_mut();
        state.is_writer_closed = true;
        wake(&mut state.reader_waker);
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Drop for BodyReader {
    fn drop(&mut self) {
        // Discard the unread data, so that a waiting writer can continue.
        let mut state = self.0.borrow_mut();
        state.is_reader_closed = true;
        state.chunks.clear();
        wake(&mut state.writer_waker);
    }
}

impl http_body::Body for BodyReader {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let mut state = self.0.borrow_mut();
        if let Some(chunk) = state.chunks.pop_front() {
            wake(&mut state.writer_waker);
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if state.is_writer_closed {
            return Poll::Ready(None);
        }

        state.reader_waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    fn is_drained(writer: &BodyWriter) -> bool {
        pin!(writer.wait_until_drained()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn body_pipe_discards_writes_after_reader_is_dropped() {
        let (writer, reader) = pair();
        writer.write(Bytes::from_static(b"request"));
        assert!(!is_drained(&writer), "unread data must apply backpressure");

        drop(reader);
        assert!(is_drained(&writer));

        writer.write(Bytes::from_static(b"extra message"));
        assert!(is_drained(&writer), "the session must keep reading pings and close frames");
    }
}
