//! Drains HTTP/1 request bodies that the handler did not read to the end.
//!
//! A connection can only serve the next request once the previous body has been consumed, so hyper
//! closes it if a handler leaves data unread. Go's server first discards up to 256 KiB of that
//! data, and clients rely on the connection staying open.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::EXPECT;
use http::{HeaderMap, Request, Response, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use mainstay_types::limits::REQUEST_DRAIN_BYTES_MAX;

/// Default time limit for draining a body. If it expires, the response is sent with
/// `connection: close`.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of a request. On drop, the unread part goes to its [`UnreadBody`].
pub struct RequestBody {
    incoming: Option<Incoming>,
    /// Whether the client sent `Expect: 100-continue` and is still waiting for that response.
    awaits_continue: bool,
    unread_body: UnreadBody,
}

/// Receives the part of a [`RequestBody`] that the handler did not read.
#[derive(Clone, Default)]
pub struct UnreadBody(Rc<RefCell<BodyRemainder>>);

#[derive(Default)]
enum BodyRemainder {
    #[default]
    Nothing,
    /// The client has not received `100 Continue`, but may send the body anyway.
    AwaitingContinue,
    Partial(Incoming),
}

impl RequestBody {
    /// Wraps a request body. Whatever remains when it is dropped is passed to `unread_body`.
    pub fn new(incoming: Incoming, headers: &HeaderMap, unread_body: &UnreadBody) -> RequestBody {
        let awaits_continue = headers.contains_key(EXPECT);
        RequestBody { incoming: Some(incoming), awaits_continue, unread_body: unread_body.clone() }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(incoming) = self.incoming.take().filter(|body| !body.is_end_stream()) {
            let remainder = if self.awaits_continue {
                BodyRemainder::AwaitingContinue
            } else {
                BodyRemainder::Partial(incoming)
            };
            *self.unread_body.0.borrow_mut() = remainder;
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.awaits_continue = false;
        match &mut self.incoming {
            Some(incoming) => Pin::new(incoming).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl UnreadBody {
    /// Discards the rest of the body. If it exceeds [`REQUEST_DRAIN_BYTES_MAX`] or takes longer
    /// than `timeout`, adds `connection: close` to `response`.
    pub async fn drain_or_close<B>(&self, response: &mut Response<B>, timeout: Duration) {
        let remainder = std::mem::take(&mut *self.0.borrow_mut());
        let is_drained = match remainder {
            BodyRemainder::Nothing => return,
            BodyRemainder::AwaitingContinue => false,
            BodyRemainder::Partial(body) => {
                tokio::time::timeout(timeout, try_drain(body)).await.unwrap_or(false)
            }
        };

        if !is_drained {
            let header_value = http::HeaderValue::from_static("close");
            response.headers_mut().insert(http::header::CONNECTION, header_value);
        }
    }
}

/// Discards the body of a request that was handled without reading it, so that the connection can
/// be reused. If that fails, adds `connection: close` to `response`.
pub async fn drain_body<B>(request: Request<Incoming>, response: &mut Response<B>) {
    let (parts, body) = request.into_parts();
    let unread_body = UnreadBody::default();
    drop(RequestBody::new(body, &parts.headers, &unread_body));

    if parts.version < Version::HTTP_2 {
        unread_body.drain_or_close(response, DRAIN_TIMEOUT).await;
    }
}

/// Discards the body, and returns whether its end was reached within the size limit.
async fn try_drain(mut body: Incoming) -> bool {
    let mut remaining_bytes = REQUEST_DRAIN_BYTES_MAX;
    loop {
        let announced_len = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced_len > remaining_bytes {
            return false;
        }

        match poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            None => return true,
            Some(Err(_)) => return false,
            Some(Ok(frame)) => {
                let data_len = frame.data_ref().map_or(0, Bytes::len);
                if data_len > remaining_bytes {
                    return false;
                }
                remaining_bytes -= data_len;
            }
        }
    }
}
