//! Keeps the memory of an untrusted connection counted until its responses are written.
//!
//! HTTP/2 takes a response long before the client reads it. A client without a window, or with
//! streams that never end, could otherwise leave thousands of calls that nothing counts.

use std::io::IoSlice;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use http_body::{Body, Frame, SizeHint};

use super::Admission;

/// A request of an untrusted connection. The connection is idle once the last one is dropped.
pub struct OpenRequest(Rc<Admission>);

impl OpenRequest {
    /// Begins a request. Returns `None` on a trusted connection.
    pub fn begin(admission: &Rc<Admission>) -> Option<OpenRequest> {
        (!admission.is_trusted()).then(|| {
            admission.open_requests.set(admission.open_requests.get() + 1);
            OpenRequest(Rc::clone(admission))
        })
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let open = self.0.open_requests.get() - 1;
        self.0.open_requests.set(open);
        if open == 0 {
            self.0.mark_idle();
        }
    }
}

/// A response body or a piece of its data, which keeps the request open.
pub struct Counted<T> {
    inner: T,
    request: Option<OpenRequest>,
}

impl<T> Counted<T> {
    /// Wraps the body of the response to `request`.
    pub fn new(body: T, request: Option<OpenRequest>) -> Counted<T> {
        Counted { inner: body, request }
    }
}

impl<B: Body + Unpin> Body for Counted<B> {
    type Data = Counted<B::Data>;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let count = |data: B::Data| {
            let admission = self.request.as_ref().map(|request| &request.0);
            admission.inspect(|admission| admission.count_received(data.remaining()));
            Counted::new(data, admission.and_then(OpenRequest::begin))
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(count))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl<D: Buf> Buf for Counted<D> {
    fn remaining(&self) -> usize {
        self.inner.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.inner.chunk()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.inner.chunks_vectored(slices)
    }

    fn advance(&mut self, count: usize) {
        self.inner.advance(count);
    }
}
