//! HTTP/1 request bodies that are read to their end, even if the response does not depend on them.
//!
//! A connection accepts the next request only after the previous body was read completely. hyper
//! closes the connection if a handler leaves a part of the body. Go's server first reads up to 256
//! KiB of that part, and clients rely on the open connection.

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

/// Usual time limit for reading the rest of a body. Afterwards the connection closes, and the
/// response announces it.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of a request. On drop, the unread part goes to its [`UnreadBody`].
pub struct RequestBody {
    incoming: Option<Incoming>,
    /// Whether the client waits for `100-continue` before it sends the body (`Expect:
    /// 100-continue`), which it has not got yet.
    awaits_continue: bool,
    unread: UnreadBody,
}

/// The unread rest of a request body.
#[derive(Clone, Default)]
pub struct UnreadBody(Rc<RefCell<Leftover>>);

#[derive(Default)]
enum Leftover {
    #[default]
    Nothing,
    /// The client has not got `100-continue`, but may send the body anyway.
    AwaitingContinue,
    Partial(Incoming),
}

impl RequestBody {
    /// Wraps the body of a request with `headers`.
    pub fn new(incoming: Incoming, headers: &HeaderMap, rest: &UnreadBody) -> RequestBody {
        let unasked = headers.contains_key(EXPECT);
        RequestBody { incoming: Some(incoming), awaits_continue: unasked, unread: rest.clone() }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(incoming) = self.incoming.take().filter(|body| !body.is_end_stream()) {
            let left = if self.awaits_continue {
                Leftover::AwaitingContinue
            } else {
                Leftover::Partial(incoming)
            };
            *self.unread.0.borrow_mut() = left;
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
    /// Reads the rest of the body. If that is more than [`REQUEST_DRAIN_BYTES_MAX`] or takes longer
    /// than `timeout`, adds the header that closes the connection after the response.
    pub async fn drain_before<B>(&self, response: &mut Response<B>, timeout: Duration) {
        let left = std::mem::take(&mut *self.0.borrow_mut());
        let is_read = match left {
            Leftover::Nothing => return,
            Leftover::AwaitingContinue => false,
            Leftover::Partial(body) => {
                tokio::time::timeout(timeout, drain(body)).await.unwrap_or(false)
            }
        };
        if !is_read {
            let close = http::HeaderValue::from_static("close");
            response.headers_mut().insert(http::header::CONNECTION, close);
        }
    }
}

/// Reads the body of a request that was answered without it, so that the connection can stay open.
/// If the body is too long, `response` gets the header that closes the connection.
pub async fn drain_body<B>(request: Request<Incoming>, response: &mut Response<B>) {
    let (parts, body) = request.into_parts();
    let rest = UnreadBody::default();
    drop(RequestBody::new(body, &parts.headers, &rest));
    if parts.version < Version::HTTP_2 {
        rest.drain_before(response, DRAIN_TIMEOUT).await;
    }
}

/// Reads the body, and returns whether it ended within the limit.
async fn drain(mut body: Incoming) -> bool {
    let mut capacity = REQUEST_DRAIN_BYTES_MAX;
    loop {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > capacity {
            return false;
        }
        match poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            None => return true,
            Some(Err(_)) => return false,
            Some(Ok(frame)) => {
                let len = frame.data_ref().map_or(0, Bytes::len);
                let Some(less) = capacity.checked_sub(len) else { return false };
                capacity = less;
            }
        }
    }
}
