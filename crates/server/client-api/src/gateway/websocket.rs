//! Gateway calls over a websocket, for browsers. Each line of JSON is a message, in both directions
//! (etcd's wsproxy).
//!
//! The call is a POST, whatever the method of the upgrade request. The token is in the subprotocol
//! (`Sec-WebSocket-Protocol: Bearer, TOKEN`) or in the cookie `token`. The server responds to
//! pings but, like upstream, never sends any.

mod body_pipe;
pub(crate) mod frames;

use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method as HttpMethod, Response, StatusCode};
use mainstay_connections::MessageReservation;
use mainstay_grpc::Status;
use mainstay_types::base64;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tungstenite::Utf8Bytes;
use tungstenite::handshake::derive_accept_key;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};

use super::metadata::gateway_metadata;
use super::requests::estimate_reservation_bytes;
use super::{Gateway, StartedCall, build_call, json_stream, resolve_route};
use crate::api::Protocol;
use crate::grpc::{ResponseBody, Service};
use crate::http::request::HttpRequest;
use crate::http::response::plain_text_error;
use crate::http::upgrade::{UpgradeSlot, UpgradeTask, UpgradedIo};
use frames::{DecodeOutcome, SocketBuffers};

/// Returns whether a request asks for a websocket.
pub(super) fn is_upgrade_request(headers: &HeaderMap) -> bool {
    header_contains_token(headers, CONNECTION, "upgrade")
        && header_contains_token(headers, UPGRADE, "websocket")
}

fn header_contains_token(headers: &HeaderMap, name: HeaderName, expected_token: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|token| token.trim().eq_ignore_ascii_case(expected_token))
}

/// Responds to an upgrade request. The session starts once the response has been sent.
pub(super) fn handle_upgrade<S: Service>(
    gateway: &Gateway<S>,
    request: &HttpRequest,
    path: String,
    upgrade: &UpgradeSlot,
) -> Response<ResponseBody> {
    let headers = request.head.headers();
    let websocket_key = match validate_handshake(request.head.method(), headers) {
        Ok(websocket_key) => websocket_key,
        Err(code) => {
            let mut refusal = plain_text_error(code, code.canonical_reason().unwrap_or_default());
            let version = HeaderValue::from_static("13");
            refusal.headers_mut().insert(SEC_WEBSOCKET_VERSION, version);
            return refusal;
        }
    };

    let subprotocol = headers.get(SEC_WEBSOCKET_PROTOCOL);
    let has_bearer_subprotocol =
        subprotocol.is_some_and(|value| value.as_bytes().starts_with(b"Bearer"));
    // A routing error does not fail the handshake. It is sent as a message over the websocket.
    let routed_call = resolve_route(&path, &HttpMethod::POST).and_then(|route| {
        let metadata = build_websocket_metadata(headers);
        let call =
            build_call(&route, &HeaderMap::new(), metadata, &request.client, Protocol::Converted)?;
        Ok((route, call))
    });

    let gateway = gateway.clone();
    let max_message_bytes = gateway.limits.max_json_bytes;
    let reservation = request.client.new_message_reservation();
    let session_task: UpgradeTask = Box::new(move |io, buffered_input| {
        let protocol = frames::new_server_protocol(&buffered_input, max_message_bytes);
        let socket = WebSocket { io, protocol, max_message_bytes, reservation };
        Box::pin(async move {
            let (body_writer, body_reader) = body_pipe::pair();
            let call_start = async move {
                let (route, call) = routed_call?;
                gateway.start_call(route, call, body_reader, false).await
            };
            serve_session(socket, &body_writer, call_start).await;
        })
    });
    upgrade.set(session_task);

    let mut response = Response::new(ResponseBody::Empty);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    let accept_key = HeaderValue::try_from(derive_accept_key(websocket_key.as_bytes()));
    response_headers.insert(SEC_WEBSOCKET_ACCEPT, accept_key.expect("base64 is printable"));
    if has_bearer_subprotocol {
        response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Returns the client's `Sec-WebSocket-Key`, or the HTTP status with which to reject the handshake.
fn validate_handshake(
    http_method: &HttpMethod,
    headers: &HeaderMap,
) -> Result<HeaderValue, StatusCode> {
    if http_method != HttpMethod::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if !header_contains_token(headers, SEC_WEBSOCKET_VERSION, "13") {
        return Err(StatusCode::BAD_REQUEST);
    }

    let key = headers.get(SEC_WEBSOCKET_KEY).ok_or(StatusCode::BAD_REQUEST)?;
    let mut nonce = Vec::new();
    let decode_result = key.to_str().ok().and_then(|key| base64::decode_lenient(key, &mut nonce));
    if decode_result.is_none() || nonce.len() != NONCE_BYTES {
        return Err(StatusCode::BAD_REQUEST);
    }
    Ok(key.clone())
}

const NONCE_BYTES: usize = 16;

/// Builds the metadata of a websocket call. A token in the cookie overrides one in the subprotocol.
pub(crate) fn build_websocket_metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = gateway_metadata();
    let get_header = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let cookies = get_header(COOKIE).unwrap_or_default().split(';');
    let cookie = cookies.filter_map(|pair| pair.trim().strip_prefix("token=")).next();
    let subprotocol =
        get_header(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.split_once("Bearer,"));
    let token = cookie.or(subprotocol.map(|(_, token)| token.trim()));

    if let Some(Ok(value)) = token.map(|token| HeaderValue::from_str(&format!("Bearer {token}"))) {
        metadata.insert(AUTHORIZATION, value);
    }
    metadata
}

/// Serves a call over a websocket until the call finishes or the connection closes.
async fn serve_session(
    mut socket: WebSocket,
    body_writer: &body_pipe::BodyWriter,
    call_start: impl Future<Output = Result<StartedCall, Status>>,
) {
    let send_responses = async {
        let mut lines = match socket.forward_input_while(body_writer, call_start).await? {
            Ok(StartedCall::Stream(lines)) => lines,
            Ok(StartedCall::Unary(json, _)) => return socket.send(&json[..]).await,
            Err(status) => {
                let mut json = Vec::new();
                json_stream::write_error(&status, &mut json);
                return socket.send(&json[..]).await;
            }
        };

        while let Some(line) = socket.forward_input_while(body_writer, lines.next()).await? {
            let len_without_newline = line.remaining() - 1;
            socket.send(line.take(len_without_newline)).await?;
        }
        Ok(())
    };

    let close_code = match send_responses.await {
        Ok(()) => CloseCode::Normal,
        Err(SessionEnd::Aborted(close_code)) => close_code,
        // The close frame was already sent, or the connection is gone.
        Err(SessionEnd::Closed | SessionEnd::Disconnected) => return,
    };

    let _ =
        socket.protocol.close(Some(CloseFrame { code: close_code, reason: Utf8Bytes::default() }));
    let _ = socket.flush().await;

    // Give the client time to close the connection first.
    let wait_for_close = async { while socket.read().await.is_ok() {} };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, wait_for_close).await;
}

/// How long to wait for the client to acknowledge a close frame. Upstream has no such timeout.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reasons for a session to end before its call does.
enum SessionEnd {
    /// The client closed the session.
    Closed,
    /// The connection was lost.
    Disconnected,
    /// The client violated the protocol, or no memory could be reserved for its message.
    Aborted(CloseCode),
}

impl From<io::Error> for SessionEnd {
    fn from(_: io::Error) -> SessionEnd {
        SessionEnd::Disconnected
    }
}

struct WebSocket {
    io: Box<dyn UpgradedIo>,
    protocol: tungstenite::WebSocket<SocketBuffers>,
    max_message_bytes: usize,
    reservation: MessageReservation,
}

impl WebSocket {
    /// Awaits `future` while forwarding the client's messages to the request body.
    async fn forward_input_while<T>(
        &mut self,
        body_writer: &body_pipe::BodyWriter,
        future: impl Future<Output = T>,
    ) -> Result<T, SessionEnd> {
        let mut future = pin!(future);
        loop {
            let next_message = async {
                body_writer.wait_until_drained().await;
                self.read().await
            };
            let message = tokio::select! {
                biased;
                value = &mut future => return Ok(value),
                message = next_message => message?,
            };
            body_writer.write(message);
            body_writer.write(Bytes::from_static(b"\n"));
        }
    }

    /// Returns the next message. Cancel safe.
    async fn read(&mut self) -> Result<Bytes, SessionEnd> {
        loop {
            self.flush().await?;
            match frames::decode(&mut self.protocol) {
                DecodeOutcome::Message(message) => return Ok(self.reservation.finish(message)),
                DecodeOutcome::Control => {
                    if self.protocol.get_ref().partial_message_len == 0 {
                        self.reservation.release();
                    }
                    continue;
                }
                DecodeOutcome::Closed => return self.flush().await.and(Err(SessionEnd::Closed)),
                DecodeOutcome::Refused(code) => return Err(SessionEnd::Aborted(code)),
                DecodeOutcome::Incomplete => {}
            }

            let buffers = self.protocol.get_mut();
            let bytes_to_reserve = estimate_reservation_bytes(
                buffers.partial_message_len.min(self.max_message_bytes),
                self.max_message_bytes,
            );
            if self.reservation.reserve(bytes_to_reserve).await.is_err() {
                return Err(SessionEnd::Aborted(CloseCode::Again));
            }

            buffers.inbox.reserve(frames::READ_BYTES);
            match self.io.read_buf(&mut buffers.inbox).await? {
                0 => return Err(SessionEnd::Disconnected),
                bytes_read => self.reservation.record_received_bytes(bytes_read),
            }
        }
    }

    /// Writes all queued frames. Cancel safe.
    async fn flush(&mut self) -> Result<(), SessionEnd> {
        self.io.write_all_buf(&mut self.protocol.get_mut().outbox).await?;
        Ok(self.io.flush().await?)
    }

    /// Sends a text message. The payload bypasses tungstenite's buffers, which would copy it and
    /// retain their peak capacity for the rest of the session.
    async fn send(&mut self, json: impl Buf) -> Result<(), SessionEnd> {
        if !self.protocol.can_write() {
            return Err(SessionEnd::Closed);
        }

        let header = FrameHeader { opcode: OpCode::Data(Data::Text), ..FrameHeader::default() };
        let buffers = self.protocol.get_mut();
        header.format(json.remaining() as u64, buffers).expect("writing to memory cannot fail");
        self.io.write_all_buf(&mut (&mut buffers.outbox).chain(json)).await?;
        self.flush().await
    }
}
