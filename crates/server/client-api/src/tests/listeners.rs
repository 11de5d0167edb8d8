//! Tests for listeners, protocol detection, limits and shutdown.

use std::assert_matches;
use std::time::Duration;

use mainstay_grpc::errors;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use mainstay_testing::http2::{
    DATA, END_HEADERS, END_STREAM, HEADERS, encode_frame, encode_preface,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use super::client::{
    GrpcClient, create_watcher_frame, grpc_frame, http_get, run, send_http1, wait_until,
};
use super::member::{TestMember, local_config};
use crate::serve::{BindError, BoundListeners, ServerConfig};

fn status_request() -> pb::StatusRequest {
    pb::StatusRequest {}
}

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
/// The HPACK encoding of `:status: 200`.
const HPACK_STATUS_200: u8 = 0x88;
/// The HPACK encoding of `:status: 400`.
const HPACK_STATUS_400: u8 = 0x8c;

#[test]
fn single_port_serves_grpc_and_http() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let reply: pb::StatusResponse = client.call(STATUS, &status_request()).await.ok();
        assert_eq!((reply.version.as_str(), reply.leader), ("3.7.5", 0xa));
        assert_eq!(http_get(&server.address(), "/health").await.status, 200);
    });
}

/// Upstream ignores `:authority`, whereas the h2 crate rejects invalid values by default.
#[test]
fn grpc_accepts_any_authority_header() {
    let server = TestMember::start();

    // Encode the header name as a literal, as the C gRPC library does, or as an HPACK index.
    let encode_with_literal_name = |authority: &str| {
        let length = u8::try_from(authority.len()).expect("the length fits in a byte");
        let path = b"\x40\x05:path\x20/etcdserverpb.Maintenance/Status\x40\x0a:authority";
        [&path[..], &[length], authority.as_bytes(), b"\x83\x86"].concat()
    };
    let encode_with_indexed_name =
        |field: &[u8]| [b"\x83\x45\x20/etcdserverpb.Maintenance/Status", field, b"\x86"].concat();
    let mut header_blocks = ["tmp%2Fe.sock", "/tmp/e.sock", "", "unix:///e", "m:2379"]
        .map(encode_with_literal_name)
        .to_vec();
    header_blocks.extend(
        [&b"\x81"[..], b"\x11\x02/m", b"\x41\x12http://member:2379"].map(encode_with_indexed_name),
    );

    run(async {
        for headers in header_blocks {
            let status = call_with_raw_headers(&server, &headers).await;
            assert_eq!(status, Some(HPACK_STATUS_200), "{}", headers.escape_ascii());
        }
    });
}

/// Since version 1.83.2, grpc-go also rejects requests that have neither header.
#[test]
fn grpc_rejects_request_without_authority_or_host() {
    let server = TestMember::start();
    let path = b"\x83\x45\x20/etcdserverpb.Maintenance/Status\x86";
    let host = b"\x66\x06m:2379";

    run(async {
        for (host_field, status) in [(&host[..], HPACK_STATUS_200), (b"", HPACK_STATUS_400)] {
            let headers = [&path[..], host_field].concat();
            assert_eq!(call_with_raw_headers(&server, &headers).await, Some(status));
        }
    });
}

/// Makes a call with the HPACK-encoded `headers` plus the standard gRPC headers. Returns the
/// first byte of the response headers, which encodes the HTTP status.
async fn call_with_raw_headers(server: &TestMember, headers: &[u8]) -> Option<u8> {
    let headers = [headers, b"\x5f\x10application/grpc\x40\x02te\x08trailers"].concat();
    let mut socket = TcpStream::connect(server.address()).await.expect("the server listens");

    let mut request = encode_preface();
    request.extend(encode_frame(HEADERS, END_HEADERS, 1, &headers));
    request.extend(encode_frame(DATA, END_STREAM, 1, &[0; 5]));
    socket.write_all(&request).await.expect("sent");

    read_first_header_byte(&mut socket).await
}

/// Returns the first byte of a response's headers, or `None` if the stream is reset.
async fn read_first_header_byte(socket: &mut TcpStream) -> Option<u8> {
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.expect("the server responds");
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        let mut payload = vec![0; usize::try_from(length).expect("the length fits in usize")];
        socket.read_exact(&mut payload).await.expect("a whole frame");

        let [_, _, _, frame_type, .., stream_id] = header;
        if stream_id == 1 {
            return payload.first().copied().filter(|_| frame_type == HEADERS);
        }
    }
}

#[test]
fn protocol_detection_handles_request_sent_byte_by_byte() {
    let server = TestMember::start();
    run(async {
        let mut socket = TcpStream::connect(server.address()).await.expect("the server listens");
        socket.set_nodelay(true).expect("the socket option is set");
        for byte in b"GET /version HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n" {
            socket.write_all(&[*byte]).await.expect("sent");
            tokio::task::yield_now().await;
        }

        let status = send_http1(socket, "").await.status;
        assert_eq!(status, 200);
    });
}

#[test]
fn unix_listener_replaces_stale_file_and_serves_requests() {
    let dir = create_temp_dir("unix");
    let path = dir.join("localhost:m1");
    std::fs::write(&path, "left by somebody").expect("written");

    let url = format!("unix://{}", path.display());
    let server = TestMember::start_with(ServerConfig {
        client_urls: vec![url.clone()],
        ..ServerConfig::default()
    });
    assert_eq!(server.client_urls, [url]);

    run(async {
        let socket = UnixStream::connect(&path).await.expect("the server listens");
        let client = GrpcClient::handshake(socket, "http").await;
        let _: pb::StatusResponse = client.call(STATUS, &status_request()).await.ok();

        let socket = UnixStream::connect(&path).await.expect("the server listens");
        let request = "GET /health HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n";
        assert_eq!(send_http1(socket, request).await.status, 200);
    });
    drop(server);

    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn connection_over_limit_waits_for_free_slot() {
    let config =
        ServerConfig { max_connections: Some(1), stall_timeout: TIMEOUT, ..local_config() };
    let server = TestMember::start_with(config);

    run(async {
        let first_client = GrpcClient::connect(&server.address()).await;
        let _: pb::StatusResponse = first_client.call(STATUS, &status_request()).await.ok();

        let address = server.address();
        let mut queued_socket = TcpStream::connect(&address).await.expect("the kernel queues it");
        let request = b"GET /version HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n";
        queued_socket.write_all(request).await.expect("sent");
        let mut byte = [0];
        let early_read =
            tokio::time::timeout(Duration::from_millis(50), queued_socket.read(&mut byte)).await;
        assert!(early_read.is_err(), "the second connection is not served yet");

        drop(first_client);
        assert_eq!(queued_socket.read(&mut byte).await.expect("a response"), 1);
    });
}

#[test]
fn call_waits_while_max_concurrent_streams_are_open() {
    let server =
        TestMember::start_with(ServerConfig { max_concurrent_streams: 1, ..local_config() });
    run(async {
        let client = GrpcClient::connect(&server.address()).await;

        // The client knows the limit after the first response.
        let _: pb::StatusResponse = client.call(STATUS, &status_request()).await.ok();
        let (_response, _stream) = client.open(client.request("/etcdserverpb.Watch/Watch")).await;
        wait_until(|| server.watch_stream_count() == 1).await;

        let request = status_request();
        let second_call = client.call(STATUS, &request);
        let result = tokio::time::timeout(Duration::from_millis(50), second_call).await;
        assert!(result.is_err(), "the second call waits for the first");
    });
}

#[test]
fn shutdown_closes_streams_without_waiting_for_grace_period() {
    let mut server = TestMember::start();
    let running_server = server.take_running_server();
    let address = server.address();

    run(async {
        let client = GrpcClient::connect(&address).await;
        let (response, mut stream) = client.open(client.request("/etcdserverpb.Watch/Watch")).await;
        stream.send_data(create_watcher_frame(), false).expect("sent");
        let mut body = response.await.expect("a response").into_body();

        let shutdown_task =
            tokio::task::spawn_blocking(move || running_server.shutdown(2 * TIMEOUT));
        while body.data().await.is_some() {}
        let trailers = body.trailers().await.expect("readable").expect("trailers");
        assert_eq!(trailers["grpc-message"], errors::STOPPED.message);

        tokio::time::timeout(TIMEOUT, shutdown_task)
            .await
            .expect("shutdown finishes before the grace period")
            .expect("no panic");
        assert!(TcpStream::connect(&address).await.is_err(), "the listener is closed");
    });
}

#[test]
fn shutdown_aborts_hanging_calls_after_grace_period() {
    let mut server = TestMember::start();
    let running_server = server.take_running_server();
    let _stall = server.stall_disk();

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let (_response, mut stream) = client.open(client.request("/etcdserverpb.KV/Put")).await;
        let body = grpc_frame(&mainstay_proto::Message::encode_to_vec(&put));
        stream.send_data(body, true).expect("sent");
        wait_until(|| server.handle.proposals_pending() == 1).await;

        let shutdown_task =
            tokio::task::spawn_blocking(move || running_server.shutdown(Duration::from_millis(50)));
        shutdown_task.await.expect("no panic");
        assert_eq!(server.handle.proposals_pending(), 0);
    });
}

#[test]
fn bind_error_identifies_unusable_url() {
    let expect_bind_error =
        |config: ServerConfig| BoundListeners::bind(config).map(|_| ()).expect_err("refused");

    let error =
        expect_bind_error(ServerConfig { client_urls: vec!["ftp://x".into()], ..local_config() });
    assert_matches!(error, BindError::Url { flag: "--listen-client-urls", .. });

    let metrics_urls = vec!["https://127.0.0.1:0".into()];
    let error = expect_bind_error(ServerConfig { metrics_urls, ..local_config() });
    assert_eq!(
        error.to_string(),
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url \
         https://127.0.0.1:0"
    );

    let occupying_listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", occupying_listener.local_addr().expect("an address"));
    let error =
        expect_bind_error(ServerConfig { client_urls: vec![url], ..ServerConfig::default() });
    assert!(error.to_string().starts_with("listen tcp 127.0.0.1:"), "{error}");
}

/// Creates an empty directory for a test.
pub(super) fn create_temp_dir(name: &str) -> std::path::PathBuf {
    let dir = mainstay_testing::temp_path(name);
    std::fs::create_dir_all(&dir).expect("a directory");
    dir
}
