//! Serves one gRPC request, from its headers to its trailers.

use std::future::Future;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderValue, Method as Verb, Request, Response, StatusCode};
use mainstay_connections::Messages;
use mainstay_grpc::method::{Kind, Method, Rpc, route};
use mainstay_grpc::{Code, Encoding, PREFIX_BYTES, Status, prefix, trailers};
use mainstay_types::limits::RESPONSE_BYTES_MAX;

use super::body::{Body, ResponseReceiver, Streaming};
use super::frame::Frame;
use super::{Service, timeout};
use crate::api::{Call, ClientConn, Protocol, RequestMessages};
use crate::metrics::grpc::{CallMetrics, GrpcCounters};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Returns whether the content type is gRPC's: `application/grpc`, bare or with a subtype or
/// parameters.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(CONTENT_TYPE) else { return false };
    let value = value.as_bytes();
    if value == GRPC.as_bytes() {
        return true;
    }
    let lower = value.to_ascii_lowercase();
    match lower.strip_prefix(GRPC.as_bytes()) {
        Some(rest) => matches!(rest.first(), None | Some(b'+' | b';')),
        None => false,
    }
}

/// Returns the refusal of a request that names no server, neither in `:authority` nor in `Host`
/// (grpc-go since 1.83.2, advisory GHSA-2v4p-qf9q-27wj).
pub(crate) fn refuse_without_name<B>(request: &Request<B>) -> Option<Response<Body>> {
    let headers = request.headers();
    let is_named = request.uri().authority().is_some() || headers.contains_key(HOST);
    // [`serve`] refuses other content types first.
    (!is_named && is_grpc(headers)).then(|| {
        let status = Status::internal("no host or :authority header present");
        error_response(StatusCode::BAD_REQUEST, &status)
    })
}

/// Answers one request with messages of up to `message_bytes`.
pub(crate) async fn serve<S, B>(
    service: &S,
    message_bytes: usize,
    counters: &Rc<GrpcCounters>,
    peer: &Rc<ClientConn>,
    request: Request<B>,
) -> Response<Body>
where
    S: Service,
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    let (parts, body) = request.into_parts();
    let (method, timeout, encoding) = match check_request(&parts) {
        Ok(admitted) => admitted,
        Err((http, status)) => return error_response(http, &status),
    };
    let call = Call { timeout, ..Call::new(method, parts.headers, peer, Protocol::Grpc) };
    // The client has reset the call, or the connection is gone.
    let on_error = |_: &_| Status::new(Code::Canceled, "context canceled");
    let messages = Messages::new(body, (encoding, message_bytes), peer.reservation(), on_error);
    if method.kind == Kind::BidiStream {
        // Boxed, like all futures that run a call, so that a call without a message takes little
        // memory.
        return Box::pin(stream(service.clone(), call, messages, counters)).await;
    }
    let first = with_timeout(timeout, pin!(read_request(service, &call, messages))).await;
    match first.map(|it| it.map(|message| call.keep(message?))) {
        Err(status) | Ok(Some(Err(status))) => error_response(StatusCode::OK, &status),
        Ok(None) => error_response(StatusCode::OK, &Status::internal("unexpected EOF")),
        Ok(Some(Ok(message))) if method.kind == Kind::ServerStream => {
            let mut call_metrics = CallMetrics::start(counters, method);
            call_metrics.received(message.len());
            let streaming =
                streaming(service.clone(), call, SingleMessage(Some(message)), call_metrics);
            Box::pin(begin(streaming)).await
        }
        Ok(Some(Ok(message))) => Box::pin(unary_response(service, &call, message, counters)).await,
    }
}

/// Reads the only message of a call.
///
/// Many large messages of an untrusted client may never be complete, and on a new connection it
/// would send them again. So its credentials are checked meanwhile: the client is then trusted, or
/// learns that it has to log in.
async fn read_request(
    service: &impl Service,
    call: &Call,
    mut messages: impl RequestMessages,
) -> Option<Result<Bytes, Status>> {
    let early = poll_fn(|cx| match messages.poll_next(cx) {
        Poll::Pending if call.client.admission.has_large_untrusted_requests() => Poll::Ready(None),
        message => message.map(Some),
    });
    if let Some(message) = early.await {
        return message;
    }
    let check = Box::pin(service.check_credentials(call));
    tokio::select! {
        biased;
        Err(status) = check => Some(Err(status)),
        message = messages.next() => message,
    }
}

/// Returns the call that a request names, or the HTTP status and gRPC status that refuse it. The
/// order of the checks and the texts are those of grpc-go.
fn check_request(
    parts: &http::request::Parts,
) -> Result<(&'static Method, Option<Duration>, Encoding), (StatusCode, Status)> {
    let headers = &parts.headers;
    if !is_grpc(headers) {
        let given = headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let given = String::from_utf8_lossy(given);
        let text = format!("invalid gRPC request content-type {given:?}");
        let status = Status::new(Code::InvalidArgument, text);
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, status));
    }
    if parts.method != Verb::POST {
        let verb = parts.method.as_str();
        let text = format!("Received a HEADERS frame with :method {verb:?} which should be POST");
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
    }
    let timeout = match headers.get("grpc-timeout") {
        None => None,
        Some(value) => Some(timeout::parse(value.as_bytes()).map_err(|error| {
            let text = format!("malformed grpc-timeout: {error}");
            (StatusCode::BAD_REQUEST, Status::internal(text))
        })?),
    };
    let ok = |status| (StatusCode::OK, status);
    let method = route(parts.uri.path())
        .map_err(|unknown| ok(Status::unimplemented(unknown.to_string())))?;
    let encoding = Encoding::of(headers).map_err(ok)?;
    if timeout == Some(Duration::ZERO) {
        return Err(ok(Status::deadline_exceeded()));
    }
    Ok((method, timeout, encoding))
}

async fn unary_response<S: Service>(
    service: &S,
    call: &Call,
    message: Bytes,
    counters: &Rc<GrpcCounters>,
) -> Response<Body> {
    let mut call_metrics = CallMetrics::start(counters, call.method);
    call_metrics.received(message.len());
    let mut out = BytesMut::with_capacity(UNARY_BYTES_GUESS);
    out.put_bytes(0, PREFIX_BYTES);
    if let Err(status) = unary(service, call, message, &mut out, &mut call_metrics).await {
        return error_response(StatusCode::OK, &status);
    }
    let len = out.len() - PREFIX_BYTES + call.bytes_in_pieces();
    if let Err(status) = check_response_len(len) {
        return error_response(StatusCode::OK, &status);
    }
    out[..PREFIX_BYTES].copy_from_slice(&prefix(len));
    call_metrics.sent(1);
    call_metrics.sent_bytes(len as u64);
    let message = Frame::plain(call.client.unread(out.freeze(), call.reservation.take()));
    respond(match call.pieces.take() {
        Some(pieces) => Body::Pieces(Some(message), Some(Box::new(pieces))),
        None => Body::Unary(Some(message), Some(trailers(&Ok(())))),
    })
}

/// Refuses a response of `len` bytes that is too long to send, in the words of grpc-go.
pub(crate) fn check_response_len(len: usize) -> Result<(), Status> {
    if len <= RESPONSE_BYTES_MAX {
        return Ok(());
    }
    let text =
        format!("grpc: trying to send message larger than max ({len} vs. {RESPONSE_BYTES_MAX})");
    Err(Status::new(Code::ResourceExhausted, text))
}

/// Runs a unary call within its timeout. The response is appended to `out`.
pub(crate) async fn unary<S: Service>(
    service: &S,
    call: &Call,
    message: Bytes,
    out: &mut BytesMut,
    call_metrics: &mut CallMetrics,
) -> Result<(), Status> {
    let answer = with_timeout(call.timeout, pin!(service.unary(call, message, out))).await;
    let result = answer.and_then(|result| result);
    call_metrics.end(&result);
    result
}

/// First capacity of a unary response: a header and a small value.
const UNARY_BYTES_GUESS: usize = 256;

async fn stream<S, B>(
    service: S,
    call: Call,
    messages: Messages<B>,
    counters: &Rc<GrpcCounters>,
) -> Response<Body>
where
    S: Service,
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    let call_metrics = CallMetrics::start(counters, call.method);
    let counted = CountedMessages { messages, counters: Rc::clone(counters), method: call.method };
    begin(streaming(service, call, counted, call_metrics)).await
}

/// Makes a streaming call, which ends at its timeout.
pub(crate) fn streaming<S: Service>(
    service: S,
    call: Call,
    requests: impl RequestMessages,
    call_metrics: CallMetrics,
) -> Streaming {
    let (sink, receiver) = ResponseReceiver::new();
    let timeout = call.timeout;
    let rpc = call.method.rpc;
    // Boxed, because each future that passes these values on would have its own copy of them.
    let call = Box::new(call);
    let requests = Box::new(requests);
    let handler = async move {
        let serving = pin!(service.stream(call, requests, sink));
        with_timeout(timeout, serving).await.and_then(|result| result)
    };
    let streaming = Streaming::new(Box::pin(handler), receiver, call_metrics);
    // Watches are many, and wait only for their own outbox once they have sent a message.
    if rpc == Rpc::Watch { streaming } else { streaming.detach() }
}

async fn begin(mut streaming: Streaming) -> Response<Body> {
    streaming.coalesce();
    match streaming.first().await {
        Some(result) => respond_with_trailers(&result),
        None => respond(Body::Stream(Box::new(streaming))),
    }
}

/// The single message of a call that has no request stream.
pub(crate) struct SingleMessage(pub(crate) Option<Bytes>);

impl RequestMessages for SingleMessage {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(self.0.take().map(Ok))
    }
}

/// Counts messages as the handler takes them.
struct CountedMessages<B: http_body::Body> {
    messages: Messages<B>,
    counters: Rc<GrpcCounters>,
    method: &'static Method,
}

impl<B> RequestMessages for CountedMessages<B>
where
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let next = RequestMessages::poll_next(&mut self.messages, cx);
        if let Poll::Ready(Some(Ok(message))) = &next {
            self.counters.received(self.method, message.len());
        }
        next
    }
}

/// Awaits `future` until the client's timeout. The future is pinned by the caller, because each
/// function that takes a future by value adds its size once more.
async fn with_timeout<T>(
    timeout: Option<Duration>,
    future: Pin<&mut impl Future<Output = T>>,
) -> Result<T, Status> {
    match timeout {
        None => Ok(future.await),
        Some(timeout) => {
            tokio::time::timeout(timeout, future).await.map_err(|_| Status::deadline_exceeded())
        }
    }
}

fn respond(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Returns a response that consists of trailers only.
pub(crate) fn error_response(http: StatusCode, status: &Status) -> Response<Body> {
    let mut response = respond_with_trailers(&Err(status.clone()));
    *response.status_mut() = http;
    response
}

fn respond_with_trailers(result: &Result<(), Status>) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    *response.headers_mut() = trailers(result);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}
