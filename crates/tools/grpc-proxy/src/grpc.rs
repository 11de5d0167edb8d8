//! The parts of gRPC framing that the proxy needs. Most bodies are forwarded unchanged.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use hyper::body::Incoming;
use mainstay_client::FRAME_BYTES_MAX;
use mainstay_connections::MessageReservation;
use mainstay_grpc::{Code, MessageEncoding, PREFIX_BYTES, Status, encode_trailers};
use mainstay_limits::memory::{ClientBudget, MemoryAccount};
use mainstay_proto::Message;
use mainstay_types::limits::SMALL_MESSAGE_BYTES_MAX;

use crate::metrics::CallMetrics;
use crate::outbox::{Outbox, OutboxReader};

const GRPC_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");

/// The trailers of a failed call. Trailers from the cluster are forwarded to the client unchanged.
#[derive(Clone, Debug)]
pub(crate) struct ErrorTrailers(pub(crate) HeaderMap);

impl From<Status> for ErrorTrailers {
    fn from(status: Status) -> ErrorTrailers {
        ErrorTrailers(encode_trailers(&Err(status)))
    }
}

impl ErrorTrailers {
    /// Parses the status. A missing or invalid code becomes `Unknown`.
    pub(crate) fn status(&self) -> Status {
        let header_text =
            |name| self.0.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let code_number =
            header_text("grpc-status").and_then(|digits| digits.parse::<usize>().ok());
        let code = code_number.and_then(|code_number| Code::ALL.get(code_number).copied());
        Status::new(
            code.unwrap_or(Code::Unknown),
            header_text("grpc-message").unwrap_or("").to_owned(),
        )
    }
}

/// Concatenates `parts` into one uncompressed message with a gRPC length prefix.
pub(crate) fn frame_message(parts: &[&[u8]]) -> Bytes {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let mut buffer = buffer_with_prefix(len, len);
    for part in parts {
        buffer.extend_from_slice(part);
    }
    buffer.freeze()
}

/// Frames the first part of a message. The caller sends the other `remaining_len` bytes next.
pub(crate) fn frame_message_head(head: &[u8], remaining_len: usize) -> Bytes {
    let mut buffer = buffer_with_prefix(head.len() + remaining_len, head.len());
    buffer.extend_from_slice(head);
    buffer.freeze()
}

/// Returns a buffer that holds the gRPC prefix and has `capacity` bytes of free space.
fn buffer_with_prefix(message_len: usize, capacity: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + capacity);
    buffer.extend_from_slice(&mainstay_grpc::encode_prefix(message_len));
    buffer
}

/// Body of a response to a client or of a request to the cluster.
pub(crate) enum ProxyBody {
    /// A body that is already complete. Each part is taken when it is sent.
    Buffered { head: Bytes, rest: Bytes, trailers: Option<HeaderMap> },
    /// A stream of requests from the proxy to the cluster.
    Requests(OutboxReader),
    /// A response from the cluster that is forwarded to a client.
    Response(Incoming, CallMetrics),
    /// A stream of responses that the proxy queues for a client.
    Outbox(OutboxReader, CallMetrics),
}

impl ProxyBody {
    /// Returns a body that consists of `data`.
    pub(crate) fn from_data(data: Bytes) -> ProxyBody {
        ProxyBody::Buffered { head: data, rest: Bytes::new(), trailers: None }
    }

    /// Frames a request. Only its start is copied, because the budget covers a message once.
    pub(crate) fn request(mut message: Bytes) -> ProxyBody {
        let start = message.split_to(message.len().min(SMALL_MESSAGE_BYTES_MAX));
        let head = frame_message_head(&start, message.len());
        ProxyBody::Buffered { head, rest: message, trailers: None }
    }
}

impl http_body::Body for ProxyBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut *self {
            ProxyBody::Buffered { head, rest, trailers } => {
                let part = [head, rest].into_iter().find(|part| !part.is_empty());
                let data = part.map(|part| Frame::data(std::mem::take(part)));
                Poll::Ready(data.or_else(|| trailers.take().map(Frame::trailers)).map(Ok))
            }
            ProxyBody::Requests(reader) => {
                reader.poll_next(cx).map(|item| Some(Ok(Frame::data(item?.ok()?))))
            }
            ProxyBody::Response(body, call_metrics) => {
                Pin::new(body).poll_frame(cx).map(|frame| match frame? {
                    Ok(frame) => {
                        if let Some(trailers) = frame.trailers_ref() {
                            call_metrics.finish(trailers);
                        }
                        Some(Ok(frame))
                    }
                    Err(_) if call_metrics.is_finished() => None,
                    // Report a broken stream as a status, from which clients know whether to retry.
                    Err(error) => {
                        let trailers = encode_trailers(&Err(connection_lost_status(&error)));
                        call_metrics.finish(&trailers);
                        Some(Ok(Frame::trailers(trailers)))
                    }
                })
            }
            ProxyBody::Outbox(reader, call_metrics) => {
                reader.poll_next(cx).map(|item| match item {
                    Some(Ok(message)) => Some(Ok(Frame::data(message))),
                    Some(Err(trailers)) => {
                        call_metrics.finish(&trailers);
                        Some(Ok(Frame::trailers(trailers)))
                    }
                    None => None,
                })
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ProxyBody::Buffered { head, rest, trailers } => {
                head.is_empty() && rest.is_empty() && trailers.is_none()
            }
            ProxyBody::Requests(_) | ProxyBody::Response(..) | ProxyBody::Outbox(..) => false,
        }
    }
}

/// Returns the status for a connection that broke during a call.
pub(crate) fn connection_lost_status(error: &dyn std::error::Error) -> Status {
    let reason = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    Status::new(Code::Unavailable, format!("the connection to the member was lost: {reason}"))
}

/// Builds a successful response that carries one message.
pub(crate) fn unary_response(
    message: Bytes,
    mut call_metrics: CallMetrics,
    client: &ClientBudget,
) -> Response<ProxyBody> {
    // The message is already in memory, so charge it to the client without waiting. The
    // reservation is released when the bytes are dropped.
    let reservation = client.force_reserve(MemoryAccount::Responses, message.len());
    reservation.set_awaiting_client(message.len() > SMALL_MESSAGE_BYTES_MAX);

    // A message that fits in one frame may be a slice of a larger receive buffer, which a slow
    // client would keep alive without being charged for it.
    let (head, rest) = if message.len() <= FRAME_BYTES_MAX as usize {
        (Bytes::new(), frame_message(&[&message]))
    } else {
        (frame_message_head(&[], message.len()), message)
    };

    let trailers = encode_trailers(&Ok(()));
    call_metrics.finish(&trailers);
    let rest = reservation.attach(rest);
    grpc_response(ProxyBody::Buffered { head, rest, trailers: Some(trailers) })
}

/// Builds a trailers-only response, in which the HTTP headers carry the error status.
pub(crate) fn error_response(
    trailers: &ErrorTrailers,
    call_metrics: Option<CallMetrics>,
) -> Response<ProxyBody> {
    if let Some(mut call_metrics) = call_metrics {
        call_metrics.finish(&trailers.0);
    }

    let mut response = grpc_response(ProxyBody::from_data(Bytes::new()));
    for (name, value) in &trailers.0 {
        response.headers_mut().append(name, value.clone());
    }
    response
}

/// Builds a response that streams the messages in `outbox`.
pub(crate) fn streaming_response(
    outbox: &Rc<Outbox>,
    call_metrics: CallMetrics,
) -> Response<ProxyBody> {
    grpc_response(ProxyBody::Outbox(OutboxReader::new(outbox), call_metrics))
}

fn grpc_response(body: ProxyBody) -> Response<ProxyBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Reads the gRPC messages of an HTTP body one at a time.
pub(crate) type IncomingMessages = mainstay_connections::GrpcMessageReader<Incoming>;

/// Returns a reader for the messages in `body`, which rejects any larger than `bytes_max`.
pub(crate) fn message_reader(
    body: Incoming,
    encoding: MessageEncoding,
    bytes_max: usize,
    reservation: MessageReservation,
) -> IncomingMessages {
    IncomingMessages::new(body, encoding, bytes_max, reservation, |error| {
        connection_lost_status(error)
    })
}

/// Returns the headers for calls that the proxy makes on its own behalf.
pub(crate) fn default_grpc_headers() -> HeaderMap {
    let content_type = (CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    [content_type, (TE, HeaderValue::from_static("trailers"))].into_iter().collect()
}

/// Decodes a protobuf message. Fails with the same error as grpc-go.
pub(crate) fn decode_message<M: Message + Default>(message: Bytes) -> Result<M, ErrorTrailers> {
    M::decode(message).map_err(|error| {
        let reason = format!("grpc: failed to unmarshal the received message: {error}");
        Status::internal(reason).into()
    })
}
