//! Interface between the handlers of streaming calls and the transport.
//!
//! A handler is one future that reads [`RequestMessages`] and writes to a [`ResponseSink`]. The
//! future resolves to `Ok(())` or a status. When the client resets the call or disconnects, the
//! future is dropped, so handlers must clean up in `Drop`. Handlers run on the thread of their
//! connection and need not be `Send`.
//!
//! The sink limits the memory that a slow client can occupy by making the handler wait. A client
//! may never read at all, so a handler that waits for the sink must not hold any lock or permit
//! that other calls need.

use std::future::{Future, poll_fn};
use std::task::{Context, Poll};

use bytes::Bytes;
use mainstay_grpc::Status;
use mainstay_watch::MessageTail;

/// The request messages of a call, in order.
pub(crate) trait RequestMessages: 'static {
    /// Returns the next message, or `None` once the client has closed its side. The call itself
    /// continues after that. An error ends the call, and the handler must return it.
    ///
    /// Cancel safe: no message is lost if the caller stops polling.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>>;

    /// [`RequestMessages::poll_next`] as a future. Cancel safe, so it can be used in a `select!`.
    fn next(&mut self) -> impl Future<Output = Option<Result<Bytes, Status>>> {
        poll_fn(|cx| self.poll_next(cx))
    }
}

impl<B> RequestMessages for mainstay_connections::GrpcMessageReader<B>
where
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        mainstay_connections::GrpcMessageReader::poll_next(self, cx).map(Result::transpose)
    }
}

impl<R: RequestMessages> RequestMessages for Box<R> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        R::poll_next(self, cx)
    }
}

/// Destination for the responses of a call.
pub(crate) trait ResponseSink: 'static {
    /// Sends one message in two parts, such as a per-watcher head and events shared by many
    /// watchers. Neither part is copied here. Completes immediately while the client has fewer than
    /// [`STREAM_UNSENT_BYTES_MAX`](mainstay_types::limits::STREAM_UNSENT_BYTES_MAX) unread bytes.
    /// The limit is lowered while the total of unread bytes across all calls is high.
    ///
    /// If the future is dropped before it is ready, nothing is sent.
    fn send_parts(&mut self, head: Bytes, tail: MessageTail) -> impl Future<Output = ()>;

    /// Sends one message.
    fn send(&mut self, message: Bytes) -> impl Future<Output = ()> {
        self.send_parts(message, MessageTail::default())
    }
}
