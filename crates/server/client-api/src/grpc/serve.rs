//! Serves one gRPC request, from its headers to its trailers.

use std::future::Future;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderValue, Method as HttpMethod, Request, Response, StatusCode};
use mainstay_connections::GrpcMessageReader;
use mainstay_grpc::method::{Method, Rpc, RpcKind, route};
use mainstay_grpc::{
    Code, MessageEncoding, PREFIX_BYTES, Status, encode_prefix, encode_trailers, errors, timeout,
};
use mainstay_types::limits::RESPONSE_BYTES_MAX;

use super::Service;
use super::body::{ResponseBody, ResponseReceiver, StreamingCall};
use super::frame::ResponseFrame;
use crate::api::{ClientConn, Protocol, RequestMessages, RpcCall};
use crate::metrics::grpc::{CallMetrics, GrpcCounters};

const GRPC_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");

/// Returns whether the content type is gRPC's: `application/grpc`, bare or with a subtype or
/// parameters.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(CONTENT_TYPE) else { return false };
    let value = value.as_bytes();
    if value == GRPC_CONTENT_TYPE.as_bytes() {
        return true;
    }

    let lowercase_value = value.to_ascii_lowercase();
    match lowercase_value.strip_prefix(GRPC_CONTENT_TYPE.as_bytes()) {
        Some(rest) => matches!(rest.first(), None | Some(b'+' | b';')),
        None => false,
    }
}

/// Returns an error response if a gRPC request has neither an `:authority` nor a `Host` header, as
/// grpc-go does since 1.83.2 (advisory GHSA-2v4p-qf9q-27wj).
pub(crate) fn reject_missing_authority<B>(request: &Request<B>) -> Option<Response<ResponseBody>> {
    let headers = request.headers();
    let has_authority = request.uri().authority().is_some() || headers.contains_key(HOST);
    // A wrong content type takes precedence, and is reported by `serve`.
    (!has_authority && is_grpc(headers)).then(|| {
        let status = Status::internal("no host or :authority header present");
        error_response(StatusCode::BAD_REQUEST, &status)
    })
}

/// Serves one gRPC call, accepting request messages of up to `max_message_bytes`.
pub(crate) async fn serve<S, B>(
    service: &S,
    max_message_bytes: usize,
    counters: &Rc<GrpcCounters>,
    client: &Rc<ClientConn>,
    request: Request<B>,
) -> Response<ResponseBody>
where
    S: Service,
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    let (parts, body) = request.into_parts();
    let CallHeaders { method, timeout, encoding } = match parse_call_headers(&parts) {
        Ok(call_headers) => call_headers,
        Err((http_status, status)) => return error_response(http_status, &status),
    };
    let call = RpcCall { timeout, ..RpcCall::new(method, parts.headers, client, Protocol::Grpc) };

    // A body error means that the client has reset the stream or the connection was lost.
    let map_body_error = |_: &_| Status::new(Code::Canceled, "context canceled");
    let messages = GrpcMessageReader::new(
        body,
        encoding,
        max_message_bytes,
        client.new_message_reservation(),
        map_body_error,
    );
    if method.kind == RpcKind::BidiStream {
        // All futures that run a call are boxed, so that a call uses little memory while it is
        // still waiting for its request.
        return Box::pin(serve_bidi_stream(service.clone(), call, messages, counters)).await;
    }

    let read_result = with_timeout(timeout, pin!(read_request(service, &call, messages))).await;
    let message = match read_result {
        Some(Some(message)) => message.and_then(|message| call.retain_request(message)),
        Some(None) => Err(Status::internal("unexpected EOF")),
        None => Err(Status::deadline_exceeded()),
    };

    match message {
        Err(status) => error_response(StatusCode::OK, &status),
        Ok(message) if method.kind == RpcKind::ServerStream => {
            let mut call_metrics = CallMetrics::start(counters, method);
            call_metrics.record_received(message.len());
            let streaming_call = start_streaming_call(
                service.clone(),
                call,
                SingleMessage(Some(message)),
                call_metrics,
            );
            Box::pin(start_streaming_response(streaming_call)).await
        }
        Ok(message) => Box::pin(serve_unary(service, &call, message, counters)).await,
    }
}

/// Reads the request message of a unary or server-streaming call.
///
/// A connection has little memory for requests until its client has authenticated. If the client
/// sends many large messages concurrently, they may all stay incomplete, and it would just resend
/// them on a new connection. The credentials are therefore checked during the read: either the
/// limit is lifted, or the client learns that it must authenticate.
async fn read_request(
    service: &impl Service,
    call: &RpcCall,
    mut messages: impl RequestMessages,
) -> Option<Result<Bytes, Status>> {
    let message_within_limit = poll_fn(|cx| match messages.poll_next(cx) {
        Poll::Pending if call.client.admission.has_large_untrusted_requests() => Poll::Ready(None),
        message => message.map(Some),
    });
    if let Some(message) = message_within_limit.await {
        return message;
    }

    let credentials_check = Box::pin(service.check_credentials(call));
    tokio::select! {
        biased;
        Err(status) = credentials_check => Some(Err(status)),
        message = messages.next() => message,
    }
}

/// The parameters of a call that come from its HTTP/2 headers.
struct CallHeaders {
    method: &'static Method,
    timeout: Option<Duration>,
    encoding: MessageEncoding,
}

/// Validates the request headers, or returns the HTTP and gRPC statuses with which to reject them.
/// The order of the checks and the error messages match grpc-go.
fn parse_call_headers(parts: &http::request::Parts) -> Result<CallHeaders, (StatusCode, Status)> {
    let headers = &parts.headers;
    if !is_grpc(headers) {
        let content_type = headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let content_type = String::from_utf8_lossy(content_type);
        let message = format!("invalid gRPC request content-type {content_type:?}");
        let status = Status::new(Code::InvalidArgument, message);
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, status));
    }
    if parts.method != HttpMethod::POST {
        let http_method = parts.method.as_str();
        let message =
            format!("Received a HEADERS frame with :method {http_method:?} which should be POST");
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(message)));
    }

    let timeout = match headers.get("grpc-timeout") {
        None => None,
        Some(value) => Some(timeout::parse(value.as_bytes()).map_err(|error| {
            let message = format!("malformed grpc-timeout: {error}");
            (StatusCode::BAD_REQUEST, Status::internal(message))
        })?),
    };

    let with_http_ok = |status| (StatusCode::OK, status);
    let method = route(parts.uri.path())
        .map_err(|error| with_http_ok(Status::unimplemented(error.to_string())))?;
    let encoding = MessageEncoding::from_headers(headers).map_err(with_http_ok)?;
    if timeout == Some(Duration::ZERO) {
        return Err(with_http_ok(Status::deadline_exceeded()));
    }
    Ok(CallHeaders { method, timeout, encoding })
}

async fn serve_unary<S: Service>(
    service: &S,
    call: &RpcCall,
    message: Bytes,
    counters: &Rc<GrpcCounters>,
) -> Response<ResponseBody> {
    let mut call_metrics = CallMetrics::start(counters, call.method);
    call_metrics.record_received(message.len());

    // Leave space for the length prefix, which is filled in once the length is known.
    let mut out = BytesMut::with_capacity(UNARY_RESPONSE_INITIAL_CAPACITY);
    out.put_bytes(0, PREFIX_BYTES);
    if let Err(status) = run_unary(service, call, message, &mut out, &mut call_metrics).await {
        return error_response(StatusCode::OK, &status);
    }

    let response_len = out.len() - PREFIX_BYTES + call.remaining_chunk_bytes();
    if let Err(status) = check_response_len(response_len) {
        return error_response(StatusCode::OK, &status);
    }
    out[..PREFIX_BYTES].copy_from_slice(&encode_prefix(response_len));
    call_metrics.record_sent_messages(1);
    call_metrics.record_sent_bytes(response_len as u64);

    let frame = ResponseFrame::plain(
        call.client.charge_response(out.freeze(), call.response_reservation.take()),
    );
    grpc_response(match call.response_chunks.take() {
        Some(chunks) => ResponseBody::Chunked(Some(frame), Some(Box::new(chunks))),
        None => ResponseBody::Unary(Some(frame), Some(encode_trailers(&Ok(())))),
    })
}

/// Rejects a response of `len` bytes if it is too large to send, with grpc-go's error message.
pub(crate) fn check_response_len(len: usize) -> Result<(), Status> {
    if len <= RESPONSE_BYTES_MAX {
        return Ok(());
    }
    let message =
        format!("grpc: trying to send message larger than max ({len} vs. {RESPONSE_BYTES_MAX})");
    Err(Status::new(Code::ResourceExhausted, message))
}

/// Runs a unary call within its timeout. The response is appended to `out`.
pub(crate) async fn run_unary<S: Service>(
    service: &S,
    call: &RpcCall,
    message: Bytes,
    out: &mut BytesMut,
    call_metrics: &mut CallMetrics,
) -> Result<(), Status> {
    let result = with_timeout(call.timeout, pin!(service.unary(call, message, out)))
        .await
        .unwrap_or_else(|| Err(timeout_status(call.method)));
    call_metrics.record_result(&result);
    result
}

/// Returns the status of a unary call that has reached the client's timeout.
///
/// A write may still be executed. If this member's clock is faster than the client's, Go's client
/// would repeat it after `DeadlineExceeded`. A lock or campaign is withdrawn instead.
fn timeout_status(method: &Method) -> Status {
    if method.is_read_only() || matches!(method.rpc, Rpc::Lock | Rpc::Campaign) {
        Status::deadline_exceeded()
    } else {
        errors::TIMEOUT.status()
    }
}

/// Initial buffer size of a unary response in bytes, enough for a header and a small value.
const UNARY_RESPONSE_INITIAL_CAPACITY: usize = 256;

async fn serve_bidi_stream<S, B>(
    service: S,
    call: RpcCall,
    messages: GrpcMessageReader<B>,
    counters: &Rc<GrpcCounters>,
) -> Response<ResponseBody>
where
    S: Service,
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    let call_metrics = CallMetrics::start(counters, call.method);
    let requests = CountedMessages { messages, counters: Rc::clone(counters), method: call.method };
    start_streaming_response(start_streaming_call(service, call, requests, call_metrics)).await
}

/// Starts a streaming call that fails with `DeadlineExceeded` when its timeout expires.
pub(crate) fn start_streaming_call<S: Service>(
    service: S,
    call: RpcCall,
    requests: impl RequestMessages,
    call_metrics: CallMetrics,
) -> StreamingCall {
    let (sink, receiver) = ResponseReceiver::new();
    let timeout = call.timeout;
    let rpc = call.method.rpc;

    // Boxed, because each future that passes these values on would have its own copy of them.
    let call = Box::new(call);
    let requests = Box::new(requests);
    let handler = async move {
        let service_future = pin!(service.stream(call, requests, sink));
        let result = with_timeout(timeout, service_future).await;
        result.unwrap_or_else(|| Err(Status::deadline_exceeded()))
    };

    let streaming_call = StreamingCall::new(Box::pin(handler), receiver, call_metrics);
    // Watch streams do not get their own task. They are numerous, and after their first message
    // they wait only for their own events, so pausing one cannot block other calls.
    if rpc == Rpc::Watch { streaming_call } else { streaming_call.detach() }
}

async fn start_streaming_response(mut streaming_call: StreamingCall) -> Response<ResponseBody> {
    streaming_call.enable_coalescing();
    match streaming_call.wait_for_first_output().await {
        Some(result) => trailers_only_response(&result),
        None => grpc_response(ResponseBody::Stream(Box::new(streaming_call))),
    }
}

/// The single message of a call that has no request stream.
pub(crate) struct SingleMessage(pub(crate) Option<Bytes>);

impl RequestMessages for SingleMessage {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(self.0.take().map(Ok))
    }
}

/// A request stream that updates the metrics for each message that the handler receives.
struct CountedMessages<B: http_body::Body<Data = Bytes> + Unpin> {
    messages: GrpcMessageReader<B>,
    counters: Rc<GrpcCounters>,
    method: &'static Method,
}

impl<B> RequestMessages for CountedMessages<B>
where
    B: http_body::Body<Data = Bytes> + Unpin + 'static,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let poll_result = RequestMessages::poll_next(&mut self.messages, cx);
        if let Poll::Ready(Some(Ok(message))) = &poll_result {
            self.counters.record_received(self.method, message.len());
        }
        poll_result
    }
}

/// Awaits `future`, or returns `None` at the client's timeout. The caller pins the future, because
/// passing it by value would store a second copy in the state of this async function.
async fn with_timeout<T>(
    timeout: Option<Duration>,
    future: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    match timeout {
        None => Some(future.await),
        Some(timeout) => tokio::time::timeout(timeout, future).await.ok(),
    }
}

fn grpc_response(body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Returns a response that consists of trailers only.
pub(crate) fn error_response(http_status: StatusCode, status: &Status) -> Response<ResponseBody> {
    let mut response = trailers_only_response(&Err(status.clone()));
    *response.status_mut() = http_status;
    response
}

fn trailers_only_response(result: &Result<(), Status>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Empty);
    *response.headers_mut() = encode_trailers(result);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}
