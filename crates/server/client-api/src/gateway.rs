//! JSON gateway: every call of the client API below `/v3/`, for clients without gRPC.
//!
//! The JSON of a request is converted to a protobuf message. The call then takes the same path as a
//! gRPC call, with the same checks, and its response is converted to JSON. Streams are sent as
//! lines, also over a websocket. Paths and formats are those of etcd 3.7 (grpc-gateway v2).

mod json_stream;
mod metadata;
mod requests;
mod routes;
mod websocket;

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Method as Verb, Response, StatusCode};
use mainstay_grpc::method::Kind;
use mainstay_grpc::{Code, Status};
use mainstay_proto::reflect::MessageDescriptor;
use mainstay_proto_json as json;

use crate::api::{Call, ClientConn, Protocol, ResponsePieces};
use crate::grpc::{self, Body, Frame, Service, SingleMessage};
use crate::http::request::HttpRequest;
use crate::metrics::grpc::{CallMetrics, GrpcCounters};
use json_stream::{JsonPieces, JsonStream};
use requests::{BodyLimits, JsonRequests};
use routes::Route;

pub(crate) use metadata::{gateway_metadata, metadata as metadata_of_json};
pub(crate) use requests::unknown_length;
#[cfg(test)]
pub(crate) use routes::PATHS;
pub(crate) use routes::gateway_path;
pub(crate) use websocket::{frames as websocket_frames, metadata as metadata_of_websocket};

/// The gateway of one shard.
pub(crate) struct Gateway<S> {
    services: S,
    counters: Rc<GrpcCounters>,
    limits: BodyLimits,
}

impl<S: Clone> Clone for Gateway<S> {
    fn clone(&self) -> Gateway<S> {
        let services = self.services.clone();
        let counters = Rc::clone(&self.counters);
        Gateway { services, counters, limits: self.limits.clone() }
    }
}

/// The response of a call that has started.
enum StartedCall {
    /// The response, or its start if pieces follow.
    Unary(Bytes, Option<(ResponsePieces, MessageDescriptor)>),
    /// A stream of lines.
    Stream(JsonStream),
}

impl<S: Service> Gateway<S> {
    /// Makes a gateway to `services` for messages of up to `message` bytes.
    pub(crate) fn new(services: S, counters: &Rc<GrpcCounters>, message: usize) -> Gateway<S> {
        Gateway { services, counters: Rc::clone(counters), limits: BodyLimits::new(message) }
    }

    /// Answers a request whose path is [below](routes::gateway_path) the gateway.
    pub(crate) async fn handle(&self, asked: &mut HttpRequest, path: &str) -> Response<Body> {
        let headers = asked.request.headers();
        if websocket::is_upgrade_request(headers)
            && let Some(slot) = asked.upgrade.take()
        {
            return websocket::upgrade(self, asked, path.to_owned(), &slot);
        }
        let verb = asked.request.method();
        let body = asked.body.take();
        let admitted = route(path, verb).and_then(|route| {
            let metadata = metadata::metadata(headers);
            Ok((route.clone(), call(&route, headers, metadata, &asked.client, Protocol::Json)?))
        });
        // Every request that gets here still has its body, so the second case does not occur.
        let ((route, call), body) = match admitted.map(|admitted| body.map(|body| (admitted, body)))
        {
            Ok(Some(admitted)) => admitted,
            Ok(None) => return error_response(&Status::internal("the body was taken")),
            Err(status) => return error_response(&status),
        };
        let mut response = match self.start_call(route, call, body, true).await {
            Err(status) => error_response(&status),
            Ok(StartedCall::Unary(text, None)) => response(StatusCode::OK, Frame::plain(text)),
            Ok(StartedCall::Unary(start, Some((pieces, descriptor)))) => {
                response(StatusCode::OK, Frame::default())
                    .map(|_| Body::Lines(Box::new(JsonPieces::new(start, pieces, descriptor))))
            }
            Ok(StartedCall::Stream(lines)) => stream(lines).await,
        };
        // grpc-gateway returns the headers of the gRPC call with this prefix.
        let grpc = HeaderValue::from_static("application/grpc");
        response.headers_mut().insert(FROM_CALL, grpc);
        response
    }

    /// Starts the call with the messages in `body`. If `whole`, a call with one message starts only
    /// after the complete body has arrived.
    async fn start_call<B>(
        &self,
        route: Route,
        call: Call,
        body: B,
        whole: bool,
    ) -> Result<StartedCall, Status>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        let method = route.method;
        let types = route.call;
        let held = call.client.reservation();
        if method.kind == Kind::BidiStream {
            let call_metrics = CallMetrics::start(&self.counters, method);
            let requests =
                JsonRequests::new(&self.limits, method, types.input(), &self.counters, body, held);
            let streaming = grpc::streaming(self.services.clone(), call, requests, call_metrics);
            return Ok(StartedCall::Stream(JsonStream::new(streaming, types.output())));
        }
        let message =
            requests::read_single(&self.limits, &types.input(), body, whole, held).await?;
        let message = call.keep(message)?;
        let mut call_metrics = CallMetrics::start(&self.counters, method);
        call_metrics.received(message.len());
        if method.kind == Kind::ServerStream {
            let only = SingleMessage(Some(message));
            let streaming = grpc::streaming(self.services.clone(), call, only, call_metrics);
            return Ok(StartedCall::Stream(JsonStream::new(streaming, types.output())));
        }
        let mut out = BytesMut::new();
        grpc::unary(&self.services, &call, message, &mut out, &mut call_metrics).await?;
        let mut text = Vec::with_capacity(out.len() * 2);
        json::write(&types.output(), &out, &mut text).map_err(json_stream::encode_error)?;
        text.shrink_to_fit();
        let text = call.client.unread(text.into(), call.reservation.take());
        Ok(StartedCall::Unary(text, call.pieces.take().map(|pieces| (pieces, types.output()))))
    }
}

const FROM_CALL: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// Finds the call for a request. All paths accept only POST.
fn route(path: &str, verb: &Verb) -> Result<Route, Status> {
    let route = routes::find(path).ok_or_else(|| Status::new(Code::NotFound, "Not Found"))?;
    if verb == Verb::POST { Ok(route) } else { Err(Status::unimplemented("Method Not Allowed")) }
}

fn call(
    route: &Route,
    headers: &HeaderMap,
    metadata: HeaderMap,
    peer: &Rc<ClientConn>,
    protocol: Protocol,
) -> Result<Call, Status> {
    let timeout = metadata::client_timeout(headers)?;
    Ok(Call { timeout, ..Call::new(route.method, metadata, peer, protocol) })
}

/// Returns the response of a stream, once the stream has sent a message or ended.
async fn stream(mut lines: JsonStream) -> Response<Body> {
    if let Some(Err(status)) = lines.first().await {
        // Returning drops the call and its request reader, so that the rest of the body can be
        // discarded.
        let line = json_stream::error_line(&status);
        return response(http_status(status.code), Frame::plain(line.into()));
    }
    let mut response = Response::new(Body::Lines(Box::new(lines)));
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

const JSON: HeaderValue = HeaderValue::from_static("application/json");

fn response(code: StatusCode, text: Frame) -> Response<Body> {
    let mut response = Response::new(Body::Plain(Some(text)));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Returns the response of a failed call.
fn error_response(status: &Status) -> Response<Body> {
    let mut text = Vec::new();
    json_stream::write_error(status, &mut text);
    let mut response = response(http_status(status.code), Frame::plain(text.into()));
    if status.code == Code::Unauthenticated
        && let Ok(why) = HeaderValue::from_str(&status.message)
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, why);
    }
    response
}

/// Returns the HTTP status for a gRPC code (grpc-gateway v2).
fn http_status(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::Canceled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}
