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

use bytes::{Buf, Bytes};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method as Verb, Response, StatusCode};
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
use super::requests::unknown_length;
use super::{Gateway, StartedCall, call, json_stream, route};
use crate::api::Protocol;
use crate::grpc::{Body, Service};
use crate::http::request::HttpRequest;
use crate::http::response::error;
use crate::http::upgrade::{Io, Upgrade, UpgradeTask};
use frames::{Buffers, Decoded};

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
        Ok((
            route.clone(),
            call(&route, &HeaderMap::new(), metadata(headers), &asked.client, Protocol::Converted)?,
        ))
    });
    let (gateway, max) = (gateway.clone(), gateway.limits.text);
    let held = asked.client.reservation();
    let session: UpgradeTask = Box::new(move |io, read| {
        let socket =
            WebSocket { io, protocol: frames::protocol(&read, max), max, reservation: held };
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
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes()));
    answer.insert(SEC_WEBSOCKET_ACCEPT, accept.expect("base64 is printable"));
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
            Ok(StartedCall::Unary(text, _)) => return socket.send(&text[..]).await,
            Err(status) => {
                let mut text = Vec::new();
                json_stream::write_error(&status, &mut text);
                return socket.send(&text[..]).await;
            }
        };
        while let Some(line) = socket.run_with_input(feed, many.next()).await? {
            let without_newline = line.remaining() - 1;
            socket.send(line.take(without_newline)).await?;
        }
        Ok(())
    };
    let code = match ended.await {
        Ok(()) => CloseCode::Normal,
        Err(SessionEnd::Failed(code)) => code,
        // The close frame was already sent, or the connection is gone.
        Err(SessionEnd::Closed | SessionEnd::Disconnected) => return,
    };
    let _ = socket.protocol.close(Some(CloseFrame { code, reason: Utf8Bytes::default() }));
    let _ = socket.flush().await;
    // Gives the client time to close the connection first.
    let rest = async { while socket.read().await.is_ok() {} };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, rest).await;
}

/// Time that a client has to answer our close frame. Not part of etcd.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reasons for a session to end before its call does.
enum SessionEnd {
    /// The client closed the session.
    Closed,
    /// The connection is gone.
    Disconnected,
    /// The client violated the protocol.
    Failed(CloseCode),
}

impl From<io::Error> for SessionEnd {
    fn from(_: io::Error) -> SessionEnd {
        SessionEnd::Disconnected
    }
}

struct WebSocket {
    io: Box<dyn Io>,
    protocol: tungstenite::WebSocket<Buffers>,
    /// Maximum length of a message in bytes.
    max: usize,
    reservation: MessageReservation,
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
            match frames::decode(&mut self.protocol) {
                Decoded::Message(message) => return Ok(self.reservation.finish(message)),
                Decoded::Control => continue,
                Decoded::Closed => return self.flush().await.and(Err(SessionEnd::Closed)),
                Decoded::Refused(code) => return Err(SessionEnd::Failed(code)),
                Decoded::Incomplete => {}
            }
            let buffers = self.protocol.get_mut();
            let length = unknown_length(buffers.unfinished.min(self.max), self.max);
            let reserved = self.reservation.reserve(length).await;
            reserved.map_err(|_| SessionEnd::Failed(CloseCode::Again))?;
            buffers.inbox.reserve(frames::READ_BYTES);
            match self.io.read_buf(&mut buffers.inbox).await? {
                0 => return Err(SessionEnd::Disconnected),
                count => self.reservation.count_received(count),
            }
        }
    }

    /// Writes all queued frames. Cancel safe.
    async fn flush(&mut self) -> Result<(), SessionEnd> {
        self.io.write_all_buf(&mut self.protocol.get_mut().outbox).await?;
        Ok(self.io.flush().await?)
    }

    /// Sends a text message. The text bypasses the buffers of the protocol, which would copy it and
    /// keep their largest size for the rest of the session.
    async fn send(&mut self, json: impl Buf) -> Result<(), SessionEnd> {
        if !self.protocol.can_write() {
            return Err(SessionEnd::Closed);
        }
        let header = FrameHeader { opcode: OpCode::Data(Data::Text), ..FrameHeader::default() };
        let buffers = self.protocol.get_mut();
        header.format(json.remaining() as u64, buffers).expect("memory takes all that is written");
        self.io.write_all_buf(&mut (&mut buffers.outbox).chain(json)).await?;
        self.flush().await
    }
}
