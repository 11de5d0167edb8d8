//! Tests for gateway calls over a websocket.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::client::{TIMEOUT, run, wait_until};
use super::member::TestMember;

/// Key and accept value from the example in RFC 6455.
const WEBSOCKET_KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const WEBSOCKET_ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

// The first byte of a frame combines the FIN bit with an opcode (RFC 6455, 5.2).
pub(super) const FIN: u8 = 0x80;
const CONTINUATION: u8 = 0x0;
pub(super) const TEXT: u8 = 0x1;
const BINARY: u8 = 0x2;
const CLOSE: u8 = 0x8;
const PING: u8 = 0x9;
const PONG: u8 = 0xa;

/// A minimal websocket client that works at the level of frames.
pub(super) struct WebSocket(TcpStream);

impl WebSocket {
    /// Sends an upgrade request. Returns the socket and the lowercased head of the response.
    pub(super) async fn request_upgrade(
        address: &str,
        path: &str,
        headers: &str,
    ) -> (WebSocket, String) {
        let mut socket = TcpStream::connect(address).await.expect("the server listens");
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: m\r\nconnection: keep-alive, Upgrade\r\n\
             upgrade: WebSocket\r\nsec-websocket-key: {WEBSOCKET_KEY}\r\n{headers}\r\n"
        );
        socket.write_all(request.as_bytes()).await.expect("sent");

        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(socket.read_u8().await.expect("the server responds"));
        }
        (WebSocket(socket), String::from_utf8(head).expect("ASCII").to_ascii_lowercase())
    }

    async fn open(address: &str, path: &str) -> WebSocket {
        let (socket, head) =
            WebSocket::request_upgrade(address, path, "sec-websocket-version: 13\r\n").await;
        assert!(head.starts_with("http/1.1 101"), "{head}");
        assert!(
            head.contains(&format!("sec-websocket-accept: {WEBSOCKET_ACCEPT}").to_lowercase()),
            "{head}"
        );
        socket
    }

    /// Sends a masked frame with a 16-bit payload length.
    pub(super) async fn send(&mut self, first_byte: u8, payload: &[u8]) {
        let mask = [9, 8, 7, 6];
        let mut frame = vec![first_byte, 0x80 | 126];
        frame.extend_from_slice(&(payload.len() as u16).to_be_bytes());
        frame.extend_from_slice(&mask);
        frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        self.0.write_all(&frame).await.expect("sent");
    }

    /// Returns the first byte and the payload of the next frame.
    async fn read_frame(&mut self) -> (u8, Vec<u8>) {
        let first_byte = self.0.read_u8().await.expect("a frame arrives");
        let len = match self.0.read_u8().await.expect("the payload length") {
            126 => usize::from(self.0.read_u16().await.expect("the payload length")),
            len => usize::from(len),
        };

        let mut payload = vec![0; len];
        self.0.read_exact(&mut payload).await.expect("a complete frame");
        (first_byte, payload)
    }

    pub(super) async fn read_json(&mut self) -> Value {
        let (first_byte, payload) = self.read_frame().await;
        assert_eq!(first_byte, FIN | TEXT, "expected a single text frame: {payload:?}");
        assert!(!payload.ends_with(b"\n"));
        serde_json::from_slice(&payload).expect("JSON")
    }

    async fn is_closed_by_server(&mut self) -> bool {
        let mut buffer = [0; 1];
        let read_result = tokio::time::timeout(TIMEOUT, self.0.read(&mut buffer)).await;
        matches!(read_result.expect("the server closes"), Ok(0) | Err(_))
    }
}

#[test]
fn websocket_watch_handles_fragments_ping_and_close() {
    let member = TestMember::start();
    run(async {
        let mut socket = WebSocket::open(&member.address(), "/v3/watch?method=GET").await;
        socket.send(FIN | TEXT, br#"{"create_request":{"key":"YQ=="}}"#).await;
        let create_response = socket.read_json().await;
        assert_eq!(create_response["result"]["created"], true);

        // Send a message in two fragments, with a ping between them.
        socket.send(TEXT, br#"{"create_request":"#).await;
        socket.send(FIN | PING, b"are you there").await;
        assert_eq!(socket.read_frame().await, (FIN | PONG, b"are you there".to_vec()));
        socket.send(FIN | CONTINUATION, br#"{"key":"Yg=="}}"#).await;
        assert_eq!(socket.read_json().await["result"]["watch_id"], "1");

        socket.send(FIN | TEXT, br#"{"cancel_request":{"watch_id":"1"}}"#).await;
        assert_eq!(socket.read_json().await["result"]["canceled"], true);

        socket.send(FIN | CLOSE, &1000u16.to_be_bytes()).await;
        assert_eq!(socket.read_frame().await, (FIN | CLOSE, 1000u16.to_be_bytes().to_vec()));
        assert!(socket.is_closed_by_server().await);
    });
}

#[test]
fn websocket_serves_unary_and_streaming_calls() {
    let member = TestMember::start();
    run(async {
        let close_frame = (FIN | CLOSE, 1000u16.to_be_bytes().to_vec());
        let mut put_socket = WebSocket::open(&member.address(), "/v3/kv/put").await;
        put_socket.send(FIN | TEXT, br#"{"key":"YQ=="}"#).await;
        assert_eq!(put_socket.read_json().await["header"]["revision"], "2");
        assert_eq!(put_socket.read_frame().await, close_frame);

        let mut keepalive_socket = WebSocket::open(&member.address(), "/v3/lease/keepalive").await;
        for _ in 0..2 {
            keepalive_socket.send(FIN | BINARY, br#"{"ID":"7"}"#).await;
            assert_eq!(keepalive_socket.read_json().await["result"]["ID"], "7");
        }

        let mut unknown_path_socket = WebSocket::open(&member.address(), "/v3/nowhere").await;
        assert_eq!(
            unknown_path_socket.read_json().await,
            json!({ "code": 5, "message": "Not Found", "error": "Not Found" })
        );
        assert_eq!(unknown_path_socket.read_frame().await, close_frame);

        let mut snapshot_socket =
            WebSocket::open(&member.address(), "/v3/maintenance/snapshot").await;
        snapshot_socket.send(FIN | TEXT, b"{}").await;
        assert!(snapshot_socket.read_json().await["result"]["blob"].is_string());
    });
}

#[test]
fn websocket_upgrade_checks_version_protocol_and_path() {
    let server = TestMember::start();
    run(async {
        for headers in ["", "sec-websocket-version: 12\r\n"] {
            let (_, head) =
                WebSocket::request_upgrade(&server.address(), "/v3/watch", headers).await;
            assert!(head.starts_with("http/1.1 400"), "{head}");
            assert!(head.contains("sec-websocket-version: 13"), "{head}");
        }

        let bearer_headers =
            "sec-websocket-version: 13\r\nsec-websocket-protocol: Bearer, token\r\n";
        let (_, head) =
            WebSocket::request_upgrade(&server.address(), "/v3/watch", bearer_headers).await;
        assert!(head.contains("sec-websocket-protocol: bearer\r\n"), "{head}");

        let (_, head) = WebSocket::request_upgrade(
            &server.address(),
            "/health",
            "sec-websocket-version: 13\r\n",
        )
        .await;
        assert!(head.starts_with("http/1.1 200"), "only the gateway upgrades: {head}");
    });
}

#[test]
fn invalid_frame_closes_websocket_with_error_code() {
    let server = TestMember::start();
    run(async {
        // An unmasked frame, a reserved bit, a stray continuation, and an oversized length.
        for (frame, code) in [
            (&b"\x81\x05hello"[..], 1002u16),
            (b"\xc1\x80\0\0\0\0", 1002),
            (b"\x80\x80\0\0\0\0", 1002),
            (b"\x82\xff\x7f\xff\xff\xff\xff\xff\xff\xff\0\0\0\0", 1009),
        ] {
            let mut socket = WebSocket::open(&server.address(), "/v3/watch").await;
            socket.0.write_all(frame).await.expect("sent");
            assert_eq!(socket.read_frame().await, (FIN | CLOSE, code.to_be_bytes().to_vec()));
            assert!(socket.is_closed_by_server().await);
        }
    });
}

#[test]
fn websocket_disconnect_cancels_call() {
    let server = TestMember::start();
    let _stall = server.stall_disk();
    run(async {
        let mut socket = WebSocket::open(&server.address(), "/v3/kv/put").await;
        socket.send(FIN | TEXT, br#"{"key":"YQ=="}"#).await;
        wait_until(|| server.handle.proposals_pending() == 1).await;

        drop(socket);
        wait_until(|| server.handle.proposals_pending() == 0).await;
    });
}
