//! A request body for data from a websocket, which is written while the call reads it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http_body::Frame;

#[derive(Default)]
struct Inner {
    pieces: VecDeque<Bytes>,
    ended: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// The writing end.
pub(super) struct BodyWriter(Rc<RefCell<Inner>>);

/// The reading end.
pub(super) struct BodyReader(Rc<RefCell<Inner>>);

pub(super) fn pair() -> (BodyWriter, BodyReader) {
    let inner = Rc::default();
    (BodyWriter(Rc::clone(&inner)), BodyReader(inner))
}

impl BodyWriter {
    /// Ready once all written data has been read. A client that sends faster than the call reads
    /// has to wait.
    pub(super) async fn drained(&self) {
        poll_fn(|cx| {
            let mut inner = self.0.borrow_mut();
            if inner.pieces.is_empty() {
                return Poll::Ready(());
            }
            inner.writer = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    pub(super) fn write(&self, piece: Bytes) {
        let mut inner = self.0.borrow_mut();
        inner.pieces.push_back(piece);
        wake(&mut inner.reader);
    }
}

impl Drop for BodyWriter {
    fn drop(&mut self) {
        let mut inner = self.0.borrow_mut();
        inner.ended = true;
        wake(&mut inner.reader);
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Drop for BodyReader {
    fn drop(&mut self) {
        // After the reader is gone, written data is discarded.
        let mut inner = self.0.borrow_mut();
        inner.pieces.clear();
        wake(&mut inner.writer);
    }
}

impl http_body::Body for BodyReader {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut inner = self.0.borrow_mut();
        if let Some(piece) = inner.pieces.pop_front() {
            wake(&mut inner.writer);
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if inner.ended {
            return Poll::Ready(None);
        }
        inner.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}
