//! Gateway calls over a websocket, for browsers. Each line of JSON is a message, in both directions
//! (etcd's wsproxy).
//!
//! The call is a POST, whatever the method of the upgrade request. The token is in the subprotocol
//! (`Sec-WebSocket-Protocol: Bearer, TOKEN`) or in the cookie `token`. The server answers pings
//! but, like etcd, sends none.

mod body_pipe;
pub(crate) mod frames;

use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method as Verb, Response, StatusCode};
use mainstay_connections::MessageReservation;
use mainstay_grpc::Status;
use mainstay_types::base64;
use sha1::{Digest as _, Sha1};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::metadata::gateway_metadata;
use super::requests::unknown_length;
use super::{Gateway, StartedCall, call, json_stream, route};
use crate::grpc::{Body, Service};
use crate::http::request::HttpRequest;
use crate::http::response::error;
use crate::http::upgrade::{Io, Upgrade, UpgradeTask};
use frames::{CloseReason, Opcode};

/// Returns whether a request asks for a websocket.
pub(super) fn is_upgrade_request(headers: &HeaderMap) -> bool {
    has_token(headers, CONNECTION, "upgrade") && has_token(headers, UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|token| token.trim().eq_ignore_ascii_case(wanted))
}

/// Answers an upgrade request. The session starts once the response is sent.
pub(super) fn upgrade<S: Service>(
    gateway: &Gateway<S>,
    asked: &HttpRequest,
    path: String,
    upgrade: &Upgrade,
) -> Response<Body> {
    let headers = asked.request.headers();
    let key = match handshake(asked.request.method(), headers) {
        Ok(key) => key,
        Err(code) => {
            let mut refusal = error(code, code.canonical_reason().unwrap_or_default());
            let version = HeaderValue::from_static("13");
            refusal.headers_mut().insert(SEC_WEBSOCKET_VERSION, version);
            return refusal;
        }
    };
    let subprotocol = headers.get(SEC_WEBSOCKET_PROTOCOL);
    let bearer = subprotocol.is_some_and(|value| value.as_bytes().starts_with(b"Bearer"));
    let made = route(&path, &Verb::POST).and_then(|route| {
        Ok((route, call(route, &HeaderMap::new(), metadata(headers), &asked.client)?))
    });
    let (gateway, max) = (gateway.clone(), gateway.limits.text);
    let held = asked.client.reservation();
    let session: UpgradeTask = Box::new(move |io, read| {
        let inbox = BytesMut::from(&read[..]);
        let socket = WebSocket {
            io,
            inbox,
            outbox: BytesMut::new(),
            message: None,
            max,
            reservation: held,
            closed: false,
        };
        Box::pin(async move {
            let (feed, fed) = body_pipe::pair();
            let begun = async move {
                let (route, call) = made?;
                gateway.start_call(route, call, fed, false).await
            };
            serve(socket, &feed, begun).await;
        })
    });
    upgrade.set(session);
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let answer = response.headers_mut();
    answer.insert(UPGRADE, HeaderValue::from_static("websocket"));
    answer.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    answer.insert(SEC_WEBSOCKET_ACCEPT, accept(&key));
    if bearer {
        answer.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Returns the client's key, or the HTTP status that refuses the handshake.
fn handshake(verb: &Verb, headers: &HeaderMap) -> Result<HeaderValue, StatusCode> {
    if verb != Verb::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if !has_token(headers, SEC_WEBSOCKET_VERSION, "13") {
        return Err(StatusCode::BAD_REQUEST);
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).ok_or(StatusCode::BAD_REQUEST)?;
    let mut nonce = Vec::new();
    let decoded = key.to_str().ok().and_then(|key| base64::decode_lenient(key, &mut nonce));
    if decoded.is_none() || nonce.len() != NONCE_BYTES {
        return Err(StatusCode::BAD_REQUEST);
    }
    Ok(key.clone())
}

const NONCE_BYTES: usize = 16;

/// Returns the proof that the server has read the client's key (RFC 6455, 1.3).
fn accept(key: &HeaderValue) -> HeaderValue {
    let mut hasher = Sha1::new();
    hasher.update(key.as_bytes());
    hasher.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    let mut text = Vec::new();
    base64::encode_into(&hasher.finalize(), &mut text);
    HeaderValue::from_bytes(&text).expect("base64 is printable")
}

/// Returns metadata with the token of a websocket: from its cookie, else from its subprotocol.
pub(crate) fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = gateway_metadata();
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let cookies = text(COOKIE).unwrap_or_default().split(';');
    let cookie = cookies.filter_map(|pair| pair.trim().strip_prefix("token=")).next();
    let subprotocol = text(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.split_once("Bearer,"));
    let token = cookie.or(subprotocol.map(|(_, token)| token.trim()));
    if let Some(Ok(value)) = token.map(|token| HeaderValue::from_str(&format!("Bearer {token}"))) {
        metadata.insert(AUTHORIZATION, value);
    }
    metadata
}

/// Serves a call over a websocket until the call or the connection ends.
async fn serve(
    mut socket: WebSocket,
    feed: &body_pipe::BodyWriter,
    begun: impl Future<Output = Result<StartedCall, Status>>,
) {
    let ended = async {
        let mut many = match socket.run_with_input(feed, begun).await? {
            Ok(StartedCall::Stream(lines)) => lines,
            Ok(StartedCall::Unary(text, _keep)) => return socket.send(Opcode::Text, &text).await,
            Err(status) => {
                let mut text = Vec::new();
                json_stream::write_error(&status, &mut text);
                return socket.send(Opcode::Text, &text).await;
            }
        };
        while let Some(line) = socket.run_with_input(feed, many.next()).await? {
            let line = line.strip_suffix(b"\n").unwrap_or(&line);
            socket.send(Opcode::Text, line).await?;
        }
        Ok(())
    };
    let code: u16 = match ended.await {
        Ok(()) => NORMAL,
        Err(SessionEnd::Failed(wrong)) => wrong as u16,
        // The close frame was already sent, or the connection is gone.
        Err(SessionEnd::Closed | SessionEnd::Disconnected) => return,
    };
    let _ = socket.send(Opcode::Close, &code.to_be_bytes()).await;
    // Gives the client time to close the connection first.
    let rest = async { while socket.read().await.is_ok() {} };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, rest).await;
}

/// Close code of a call that has ended.
const NORMAL: u16 = 1000;
/// Time that a client has to answer our close frame. Not part of etcd.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reasons for a session to end before its call does.
enum SessionEnd {
    /// The client closed the session.
    Closed,
    /// The connection is gone.
    Disconnected,
    /// The client violated the protocol.
    Failed(CloseReason),
}

impl From<io::Error> for SessionEnd {
    fn from(_: io::Error) -> SessionEnd {
        SessionEnd::Disconnected
    }
}

struct WebSocket {
    io: Box<dyn Io>,
    inbox: BytesMut,
    /// Encoded frames that are not sent yet.
    outbox: BytesMut,
    /// The first part of a message that comes in several frames.
    message: Option<BytesMut>,
    /// Maximum length of a message in bytes.
    max: usize,
    reservation: MessageReservation,
    /// Whether the client has sent a close frame.
    closed: bool,
}

impl WebSocket {
    /// Runs `work`, and passes the client's messages on in the meantime.
    async fn run_with_input<T>(
        &mut self,
        feed: &body_pipe::BodyWriter,
        work: impl Future<Output = T>,
    ) -> Result<T, SessionEnd> {
        let mut work = pin!(work);
        loop {
            let read = async {
                feed.drained().await;
                self.read().await
            };
            let message = tokio::select! {
                biased;
                value = &mut work => return Ok(value),
                message = read => message?,
            };
            feed.write(message);
            feed.write(Bytes::from_static(b"\n"));
        }
    }

    /// Returns the next message. Cancel safe.
    async fn read(&mut self) -> Result<Bytes, SessionEnd> {
        loop {
            self.flush().await?;
            if self.closed {
                return Err(SessionEnd::Closed);
            }
            if let Some(frame) =
                frames::take(&mut self.inbox, self.max).map_err(SessionEnd::Failed)?
            {
                let Some(message) = self.handle_frame(frame).map_err(SessionEnd::Failed)? else {
                    continue;
                };
                self.reservation.finish();
                return Ok(message);
            }
            let received = self.inbox.len() + self.message.as_ref().map_or(0, BytesMut::len);
            let reserved = self.reservation.reserve(unknown_length(received, self.max)).await;
            reserved.map_err(|_| SessionEnd::Failed(CloseReason::TryAgainLater))?;
            if self.io.read_buf(&mut self.inbox).await? == 0 {
                return Err(SessionEnd::Disconnected);
            }
        }
    }

    fn handle_frame(&mut self, frame: frames::Frame) -> Result<Option<Bytes>, CloseReason> {
        match (frame.op, &mut self.message) {
            (Opcode::Ping, _) => self.queue(Opcode::Pong, &frame.payload),
            (Opcode::Pong, _) => {}
            (Opcode::Close, _) => {
                self.queue(Opcode::Close, frame.payload.get(..2).unwrap_or_default());
                self.closed = true;
            }
            (Opcode::Text | Opcode::Binary, None) if frame.last => return Ok(Some(frame.payload)),
            (Opcode::Text | Opcode::Binary, None) => {
                self.message = Some(BytesMut::from(&frame.payload[..]));
            }
            (Opcode::Continue, Some(message)) => {
                if message.len() + frame.payload.len() > self.max {
                    return Err(CloseReason::TooLong);
                }
                message.extend_from_slice(&frame.payload);
                if frame.last {
                    return Ok(self.message.take().map(BytesMut::freeze));
                }
            }
            (Opcode::Text | Opcode::Binary, Some(_)) | (Opcode::Continue, None) => {
                return Err(CloseReason::Protocol);
            }
        }
        Ok(None)
    }

    fn queue(&mut self, op: Opcode, payload: &[u8]) {
        self.outbox.extend_from_slice(&frames::encode(op, payload));
    }

    /// Writes all queued frames. Cancel safe.
    async fn flush(&mut self) -> Result<(), SessionEnd> {
        while !self.outbox.is_empty() {
            let written = self.io.write(&self.outbox).await?;
            if written == 0 {
                return Err(SessionEnd::Disconnected);
            }
            self.outbox.advance(written);
        }
        self.io.flush().await?;
        Ok(())
    }

    async fn send(&mut self, op: Opcode, payload: &[u8]) -> Result<(), SessionEnd> {
        self.queue(op, payload);
        self.flush().await
    }
}
