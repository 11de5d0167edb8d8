//! Keeps the memory of a call counted until its response is written.
//!
//! HTTP/2 takes a response long before the client reads it. A client without a window, or with
//! streams that never end, could otherwise leave thousands of calls that nothing counts.

use std::io::IoSlice;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use http::{Request, Version};
use http_body::{Body, Frame, SizeHint};
use mainstay_grpc::Status;
use mainstay_limits::memory::{Account, Reservation};
use mainstay_types::limits::{CALL_BYTES, SMALL_MESSAGE_BYTES_MAX, UNTRUSTED_HEADERS_FACTOR};

use super::Admission;
use crate::messages::too_many_calls;

/// Calls that are part of the memory of their connection, and are never refused.
const GUARANTEED_CALLS: usize = 4;

/// A request. Its connection is idle once the last one is dropped.
pub struct OpenRequest {
    admission: Rc<Admission>,
    _memory: Option<Reservation>,
}

impl OpenRequest {
    /// Begins a request. The one call of an HTTP/1 connection is part of the connection's memory.
    ///
    /// # Errors
    /// There is no memory for another call. It cannot wait, because a waiting call takes as much.
    pub fn begin<B>(
        admission: &Rc<Admission>,
        request: &Request<B>,
    ) -> Result<Rc<OpenRequest>, Status> {
        let mut memory = None;
        let open = admission.open_requests.get() + 1;
        // An earlier request of the same read may have left the connection idle.
        admission.count_calls((open * CALL_BYTES).saturating_sub(admission.received.get()));
        if !admission.is_counted() && request.version() == Version::HTTP_2 {
            let fields = request.headers().values().map(|it| it.len() + UNTRUSTED_HEADERS_FACTOR);
            let bytes = CALL_BYTES + fields.sum::<usize>().saturating_sub(SMALL_MESSAGE_BYTES_MAX);
            let reserved = admission.client.try_reserve(Account::Calls, bytes);
            if reserved.is_none() && open > GUARANTEED_CALLS {
                return Err(too_many_calls(&admission.client));
            }
            memory = reserved;
        }
        admission.open_requests.set(open);
        Ok(Rc::new(OpenRequest { admission: Rc::clone(admission), _memory: memory }))
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let open = self.admission.open_requests.get() - 1;
        self.admission.open_requests.set(open);
        if open == 0 {
            self.admission.mark_idle();
        }
    }
}

/// A response body or a piece of its data, which keeps the request open.
pub struct Counted<T> {
    inner: T,
    request: Option<Rc<OpenRequest>>,
    /// Whether reading the data is progress. Small events must not hide a list that is not read.
    is_large: bool,
}

impl<T> Counted<T> {
    /// Wraps the body of the response to `request`.
    pub fn new(body: T, request: Option<Rc<OpenRequest>>) -> Counted<T> {
        Counted { inner: body, request, is_large: false }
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
            self.request.iter().for_each(|it| it.admission.count_received(data.remaining()));
            let is_large = data.remaining() > SMALL_MESSAGE_BYTES_MAX;
            Counted { inner: data, request: self.request.clone(), is_large }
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
        if let Some(request) = self.request.as_ref().filter(|_| self.is_large) {
            request.admission.client.count_moved(Account::Responses, count);
        }
        self.inner.advance(count);
    }
}
