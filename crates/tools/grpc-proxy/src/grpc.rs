//! gRPC framing over HTTP/2, as far as a proxy needs it: most bodies are passed on unchanged.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use hyper::body::Incoming;
use mainstay_connections::MessageReservation;
use mainstay_grpc::{Code, Encoding, PREFIX_BYTES, Status, trailers};
use mainstay_limits::memory::{Account, Client};
use mainstay_proto::Message;

use crate::metrics::CallMetrics;
use crate::outbox::{Outbox, Reader};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Trailers of a call that failed. If the cluster sent them, the client gets them unchanged.
#[derive(Clone, Debug)]
pub(crate) struct Refusal(pub(crate) HeaderMap);

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal(trailers(&Err(status)))
    }
}

impl Refusal {
    /// Returns code and text, if they are valid.
    pub(crate) fn status(&self) -> Status {
        let text = |name| self.0.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let number = text("grpc-status").and_then(|digits| digits.parse::<usize>().ok());
        let code = number.and_then(|number| Code::ALL.get(number).copied());
        Status::new(code.unwrap_or(Code::Unknown), text("grpc-message").unwrap_or("").to_owned())
    }
}

/// Returns an uncompressed message with its prefix.
pub(crate) fn framed(parts: &[&[u8]]) -> Bytes {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let mut out = prefix(len, len);
    parts.iter().for_each(|part| out.extend_from_slice(part));
    out.freeze()
}

/// Returns the prefix and the beginning of a message, whose other `rest` bytes follow separately.
pub(crate) fn framed_before(beginning: &[u8], rest: usize) -> Bytes {
    let mut out = prefix(beginning.len() + rest, beginning.len());
    out.extend_from_slice(beginning);
    out.freeze()
}

/// Returns the prefix in a buffer with `capacity` bytes for the message.
fn prefix(len: usize, capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + capacity);
    out.extend_from_slice(&mainstay_grpc::prefix(len));
    out
}

/// Body of a response to a client or of a request to the cluster.
pub(crate) enum Body {
    /// One complete message, and the trailers.
    Whole(Option<Bytes>, Option<HeaderMap>),
    /// Endless stream of the proxy's own requests to the cluster.
    Requests(Reader),
    /// Response of the cluster, which is passed on to a client.
    Response(Incoming, CallMetrics),
    /// Messages from an outbox.
    Outbox(Reader, CallMetrics),
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut *self {
            Body::Whole(data, trailers) => {
                let data = data.take().map(Frame::data);
                Poll::Ready(data.or_else(|| trailers.take().map(Frame::trailers)).map(Ok))
            }
            Body::Requests(reader) => {
                reader.poll_next(cx).map(|next| Some(Ok(Frame::data(next?.ok()?))))
            }
            Body::Response(body, call_metrics) => {
                Pin::new(body).poll_frame(cx).map(|frame| match frame? {
                    Ok(frame) => {
                        if let Some(trailers) = frame.trailers_ref() {
                            call_metrics.end(trailers);
                        }
                        Some(Ok(frame))
                    }
                    Err(_) if call_metrics.has_ended() => None,
                    // Report a broken stream as a status, from which clients know whether to retry.
                    Err(error) => {
                        let trailers = trailers(&Err(lost(&error)));
                        call_metrics.end(&trailers);
                        Some(Ok(Frame::trailers(trailers)))
                    }
                })
            }
            Body::Outbox(reader, call_metrics) => reader.poll_next(cx).map(|next| match next {
                Some(Ok(message)) => Some(Ok(Frame::data(message))),
                Some(Err(trailers)) => {
                    call_metrics.end(&trailers);
                    Some(Ok(Frame::trailers(trailers)))
                }
                None => None,
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Whole(data, trailers) => data.is_none() && trailers.is_none(),
            Body::Requests(_) | Body::Response(..) | Body::Outbox(..) => false,
        }
    }
}

/// Returns the status for a connection that broke during a call.
pub(crate) fn lost(error: &dyn std::error::Error) -> Status {
    let why = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    Status::new(Code::Unavailable, format!("the connection to the member was lost: {why}"))
}

/// Returns a response with one message.
pub(crate) fn respond(
    message: &[u8],
    mut call_metrics: CallMetrics,
    client: &Client,
) -> Response<Body> {
    // The message has waited for its memory, which it returns when it is dropped.
    let unread = client.count(Account::Responses, message.len());
    unread.set_awaited(message.len() > mainstay_types::limits::SMALL_MESSAGE_BYTES_MAX);
    let trailers = trailers(&Ok(()));
    call_metrics.end(&trailers);
    with_type(Body::Whole(Some(unread.attach(framed(&[message]))), Some(trailers)))
}

/// Returns the response of a failed call: HTTP headers that contain the trailers, without a body.
pub(crate) fn refuse(refusal: &Refusal, call_metrics: Option<CallMetrics>) -> Response<Body> {
    if let Some(mut call_metrics) = call_metrics {
        call_metrics.end(&refusal.0);
    }
    let mut response = with_type(Body::Whole(None, None));
    for (name, value) in &refusal.0 {
        response.headers_mut().append(name, value.clone());
    }
    response
}

/// Returns a response with the messages of `outbox`.
pub(crate) fn stream(outbox: &Rc<Outbox>, call_metrics: CallMetrics) -> Response<Body> {
    with_type(Body::Outbox(Reader::new(outbox), call_metrics))
}

fn with_type(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Reader for the messages of a body, in order.
pub(crate) type Messages = mainstay_connections::Messages<Incoming>;

/// Returns a reader for messages with an encoding and a largest length.
pub(crate) fn messages(
    body: Incoming,
    form: (Encoding, usize),
    reservation: MessageReservation,
) -> Messages {
    Messages::new(body, form, reservation, |error| lost(error))
}

/// Returns the headers of the proxy's own calls.
pub(crate) fn own_headers() -> HeaderMap {
    let grpc = (CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    [grpc, (TE, HeaderValue::from_static("trailers"))].into_iter().collect()
}

/// Decodes a message.
pub(crate) fn read<M: Message + Default>(message: Bytes) -> Result<M, Refusal> {
    M::decode(message).map_err(|error| {
        let text = format!("grpc: failed to unmarshal the received message: {error}");
        Status::internal(text).into()
    })
}
