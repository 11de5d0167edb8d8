//! Tests for listeners, protocol detection, limits and shutdown.

use std::time::Duration;

use mainstay_grpc::errors;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use super::client::{Client, eventually, frame, get, http1, run};
use super::fake::{Running, local};
use crate::serve::{BindError, Server, ServerConfig};

fn status() -> pb::StatusRequest {
    pb::StatusRequest {}
}

const STATUS: &str = "/etcdserverpb.Maintenance/Status";

#[test]
fn one_port_speaks_grpc_and_http() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let reply: pb::StatusResponse = client.call(STATUS, &status()).await.ok();
        assert_eq!((reply.version.as_str(), reply.leader), ("3.7.5", 0xa));
        assert_eq!(get(&server.address(), "/health").await.0, 200);
    });
}

/// Go's server ignores `:authority`, but h2 refuses invalid ones.
#[test]
fn a_client_may_name_the_server_as_it_likes() {
    let server = Running::plain();
    // The header is sent as a literal, as in C's gRPC library, and by the index of its name.
    let of_c = |name: &str| {
        let length = u8::try_from(name.len()).expect("short");
        let path = b"\x40\x05:path\x20/etcdserverpb.Maintenance/Status\x40\x0a:authority";
        [&path[..], &[length], name.as_bytes(), b"\x83\x86"].concat()
    };
    let by_index =
        |field: &[u8]| [b"\x83\x45\x20/etcdserverpb.Maintenance/Status", field, b"\x86"].concat();
    let mut named = ["tmp%2Fe.sock", "/tmp/e.sock", "", "unix:///e", "m:2379"].map(of_c).to_vec();
    named.extend([&b"\x81"[..], b"\x11\x02/m", b"\x41\x12http://member:2379"].map(by_index));
    run(async {
        for headers in named {
            let status = status_of(&server, &headers).await;
            assert_eq!(status, Some(0x88), "{}", headers.escape_ascii());
        }
    });
}

/// grpc-go does the same since 1.83.2.
#[test]
fn a_grpc_request_that_names_no_server_is_refused() {
    let server = Running::plain();
    let path = b"\x83\x45\x20/etcdserverpb.Maintenance/Status\x86";
    let host = b"\x66\x06m:2379";
    run(async {
        // HPACK: 0x88 is `:status: 200`, and 0x8c `:status: 400`.
        for (named, status) in [(&host[..], 0x88), (b"", 0x8c)] {
            let headers = [&path[..], named].concat();
            assert_eq!(status_of(&server, &headers).await, Some(status));
        }
    });
}

/// Calls `Status` with these headers and gRPC's own. Returns the first byte of the response's headers.
async fn status_of(server: &Running, headers: &[u8]) -> Option<u8> {
    let headers = [headers, b"\x5f\x10application/grpc\x40\x02te\x08trailers"].concat();
    let mut socket = TcpStream::connect(server.address()).await.expect("it listens");
    let mut request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    request.extend([0, 0, headers.len().to_be_bytes()[7], 1, 4, 0, 0, 0, 1]);
    request.extend(&headers);
    request.extend(b"\0\0\x05\0\x01\0\0\0\x01\0\0\0\0\0");
    socket.write_all(&request).await.expect("sent");
    first_of_a_stream(&mut socket).await
}

/// Returns the first byte of a response's headers, or `None` if the stream is reset.
async fn first_of_a_stream(socket: &mut TcpStream) -> Option<u8> {
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.expect("the server answers");
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        let mut payload = vec![0; usize::try_from(length).expect("64 bits")];
        socket.read_exact(&mut payload).await.expect("a whole frame");
        if header[8] == 1 {
            return payload.first().copied().filter(|_| header[3] == 1);
        }
    }
}

#[test]
fn a_preface_in_single_bytes_is_understood() {
    let server = Running::plain();
    run(async {
        let mut socket = TcpStream::connect(server.address()).await.expect("it listens");
        socket.set_nodelay(true).expect("an option");
        for byte in b"GET /version HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n" {
            socket.write_all(&[*byte]).await.expect("sent");
            tokio::task::yield_now().await;
        }
        let (status, _, _) = http1(socket, "").await;
        assert_eq!(status, 200);
    });
}

#[test]
fn unix_sockets_work_and_their_file_is_replaced() {
    let dir = scratch("unix");
    let path = dir.join("localhost:m1");
    std::fs::write(&path, "left by somebody").expect("written");
    let url = format!("unix://{}", path.display());
    let server =
        Running::start(ServerConfig { client_urls: vec![url.clone()], ..ServerConfig::default() });
    assert_eq!(server.client, [url]);
    run(async {
        let socket = UnixStream::connect(&path).await.expect("it listens");
        let client = Client::over(socket, "http").await;
        let _: pb::StatusResponse = client.call(STATUS, &status()).await.ok();
        let socket = UnixStream::connect(&path).await.expect("it listens");
        let request = "GET /health HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n";
        assert_eq!(http1(socket, request).await.0, 200);
    });
    drop(server);
    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn connections_past_the_limit_wait() {
    let config = ServerConfig { max_connections: Some(1), stall_timeout: TIMEOUT, ..local() };
    let server = Running::start(config);
    run(async {
        let first = Client::connect(&server.address()).await;
        let _: pb::StatusResponse = first.call(STATUS, &status()).await.ok();
        let address = server.address();
        let mut second = TcpStream::connect(&address).await.expect("the kernel queues it");
        let request = b"GET /version HTTP/1.1\r\nhost: m\r\nconnection: close\r\n\r\n";
        second.write_all(request).await.expect("sent");
        let mut byte = [0];
        let early = tokio::time::timeout(Duration::from_millis(50), second.read(&mut byte)).await;
        assert!(early.is_err(), "nobody answers yet");
        drop(first);
        assert_eq!(second.read(&mut byte).await.expect("answered"), 1);
    });
}

#[test]
fn streams_past_the_limit_are_held_back() {
    let server = Running::start(ServerConfig { max_concurrent_streams: 1, ..local() });
    run(async {
        let client = Client::connect(&server.address()).await;
        // The client knows the limit after the first response.
        let _: pb::StatusResponse = client.call(STATUS, &status()).await.ok();
        let (_response, mut stream) =
            client.open(client.request("/etcdserverpb.Watch/Watch")).await;
        stream.send_data(frame(b"hang"), false).expect("sent");
        eventually(|| server.member.hung() == 1).await;
        let request = status();
        let late = client.call(STATUS, &request);
        let late = tokio::time::timeout(Duration::from_millis(50), late).await;
        assert!(late.is_err(), "the second call waits for the first");
    });
}

#[test]
fn shutdown_ends_streams_and_closes_in_time() {
    let mut server = Running::plain();
    let serving = server.serving.take().expect("it serves");
    let address = server.address();
    run(async {
        let client = Client::connect(&address).await;
        let (response, mut stream) = client.open(client.request("/etcdserverpb.Watch/Watch")).await;
        stream.send_data(frame(b"x"), false).expect("sent");
        let mut body = response.await.expect("a response").into_body();
        let ended = tokio::task::spawn_blocking(move || serving.shutdown(2 * TIMEOUT));
        while body.data().await.is_some() {}
        let trailers = body.trailers().await.expect("readable").expect("trailers");
        assert_eq!(trailers["grpc-message"], errors::STOPPED.text);
        let ended = tokio::time::timeout(TIMEOUT, ended).await;
        ended.expect("nothing is waited for").expect("no panic");
        assert!(TcpStream::connect(&address).await.is_err(), "nobody listens");
    });
}

#[test]
fn shutdown_gives_up_on_calls_that_hang() {
    let mut server = Running::plain();
    let serving = server.serving.take().expect("it serves");
    run(async {
        let client = Client::connect(&server.address()).await;
        let put = pb::PutRequest { key: "hang".into(), ..Default::default() };
        let (_response, mut stream) = client.open(client.request("/etcdserverpb.KV/Put")).await;
        let body = frame(&mainstay_proto::Message::encode_to_vec(&put));
        stream.send_data(body, true).expect("sent");
        eventually(|| server.member.hung() == 1).await;
        let ended =
            tokio::task::spawn_blocking(move || serving.shutdown(Duration::from_millis(50)));
        ended.await.expect("no panic");
        assert_eq!(server.member.hung(), 0);
    });
}

#[test]
fn urls_that_cannot_be_used_are_named() {
    let bind = |config: ServerConfig| {
        Server::bind(config, super::fake::Fake::default()).map(|_| ()).expect_err("refused")
    };
    let error = bind(ServerConfig { client_urls: vec!["ftp://x".into()], ..local() });
    assert!(matches!(error, BindError::Url { flag: "--listen-client-urls", .. }), "{error}");
    let metrics = vec!["https://127.0.0.1:0".into()];
    let error = bind(ServerConfig { metrics_urls: metrics, ..local() });
    assert_eq!(
        error.to_string(),
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url \
         https://127.0.0.1:0"
    );
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", taken.local_addr().expect("an address"));
    let error = bind(ServerConfig { client_urls: vec![url], ..ServerConfig::default() });
    assert!(error.to_string().starts_with("listen tcp 127.0.0.1:"), "{error}");
}

/// Creates an empty directory for a test.
pub(super) fn scratch(name: &str) -> std::path::PathBuf {
    let dir = mainstay_testing::temp_path(name);
    std::fs::create_dir_all(&dir).expect("a directory");
    dir
}
