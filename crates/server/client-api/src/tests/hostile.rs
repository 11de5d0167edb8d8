//! Tests with malicious clients, while a normal client must still be served.

use std::time::{Duration, Instant};

use mainstay_member_runtime::Options;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::HEADER_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::auth::{enable, log_in};
use super::client::{Client, TIMEOUT, get, run};
use super::fake::{Running, local};
use super::real::RealMember;
use crate::member::Login;
use crate::serve::ServerConfig;

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn is_served(client: &Client) {
    let _: pb::StatusResponse = client.call(STATUS, &pb::StatusRequest {}).await.ok();
}

pub(super) async fn open(address: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.expect("it listens");
    socket.write_all(OPENING).await.expect("sent");
    socket
}

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, high, middle, low] = u32::try_from(payload.len()).expect("a frame").to_be_bytes();
    let mut frame = vec![high, middle, low, kind, flags];
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Returns the headers of a call.
fn headers() -> Vec<u8> {
    let mut headers = b"\x83\x86\x45\x20/etcdserverpb.Maintenance/Status\x41\x06member".to_vec();
    headers.extend(b"\x5f\x10application/grpc\x40\x02te\x08trailers");
    headers
}

/// Sends the same text repeatedly until the server closes the connection. Returns the received
/// bytes.
async fn flood_until_closed(mut socket: TcpStream, text: &[u8], most: usize) -> Vec<u8> {
    let (mut from, mut to) = socket.split();
    let mut heard = Vec::new();
    let say = async {
        for _ in 0..most {
            if to.write_all(text).await.is_err() {
                return;
            }
        }
        panic!("it bears {most} of {} bytes", text.len());
    };
    let hear = async {
        // If the server has unread bytes, the connection is reset.
        let _ = from.read_to_end(&mut heard).await;
    };
    tokio::select! {
        () = say => {}
        () = hear => {}
    }
    heard
}

#[test]
fn floods_of_empty_frames_leave_other_connections_their_turn() {
    let server = Running::start(ServerConfig { shards: 1, ..local() });
    run(async {
        let healthy = Client::connect(&server.address()).await;
        for each in [frame(4, 0, 0, &[]), frame(2, 0, 3, &[0, 0, 0, 0, 1]), frame(0xbb, 0, 0, &[])]
        {
            let mut socket = open(&server.address()).await;
            let text = each.repeat(10_000);
            socket.write_all(&text).await.expect("sent");
            let flood = async {
                flood_until_closed(socket, &text, usize::MAX).await;
                std::future::pending().await
            };
            tokio::select! {
                () = flood => {}
                () = is_served(&healthy) => {}
            }
        }
    });
}

/// The error text is grpc-go's. Its clients ping less often when they receive it.
#[test]
fn too_many_pings_end_the_connection_with_a_reason() {
    let server = Running::start(ServerConfig { shards: 1, ..local() });
    run(async {
        // Without a call, the first ping is free. The third one after it is refused.
        let mut socket = open(&server.address()).await;
        let begun = Instant::now();
        socket.write_all(&frame(6, 0, 0, &[1; 8]).repeat(4)).await.expect("sent");
        let mut heard = Vec::new();
        let ended = tokio::time::timeout(TIMEOUT, socket.read_to_end(&mut heard)).await;
        ended.expect("it ends").expect("well");
        let farewell =
            frame(7, 0, 0, &[&[0, 0, 0, 0, 0, 0, 0, 11][..], b"too_many_pings"].concat());
        assert!(heard.ends_with(&farewell), "{}", heard.escape_ascii());
        assert!(begun.elapsed() >= Duration::from_secs(1), "it may try again at once");
    });
}

#[test]
fn headers_without_end_end_their_connection() {
    let server = Running::start(ServerConfig { shards: 1, ..local() });
    run(async {
        let healthy = Client::connect(&server.address()).await;
        let mut socket = open(&server.address()).await;
        socket.write_all(&frame(1, 0, 1, &headers())).await.expect("sent");
        let mut field = vec![0, 1, b'x', 100];
        field.extend([b'v'; 100]);
        let more = frame(9, 0, 1, &field.repeat(150));
        flood_until_closed(socket, &more, 2_000).await;
        // An HTTP/1 client gets a response.
        let mut socket = TcpStream::connect(server.address()).await.expect("it listens");
        let long = format!("GET /health HTTP/1.1\r\nx: {}", "a".repeat(2 * HEADER_BYTES_MAX));
        let _ = socket.write_all(long.as_bytes()).await;
        let mut answer = Vec::new();
        let _ = socket.read_to_end(&mut answer).await;
        is_served(&healthy).await;
    });
}

/// Returns `count` calls from stream 3 on, each followed by its reset.
fn reset_calls(count: u32) -> Vec<u8> {
    let call = |stream| [frame(1, 4, stream, &headers()), frame(3, 0, stream, &[0, 0, 0, 8])];
    (1..=count).flat_map(|n| call(2 * n + 1)).flatten().collect()
}

/// Makes a call, and returns whether its response arrives before the connection ends.
async fn is_answered(socket: &mut TcpStream, stream: u32) -> bool {
    let call = [frame(1, 4, stream, &headers()), frame(0, 1, stream, &[0; 5])].concat();
    let _ = socket.write_all(&call).await;
    let trailers = &frame(1, 5, stream, &[])[3..];
    let mut heard = Vec::new();
    while !heard.windows(trailers.len()).any(|seen| seen == trailers) {
        let read = tokio::time::timeout(TIMEOUT, socket.read_buf(&mut heard)).await;
        if read.expect("a response or the end").unwrap_or(0) == 0 {
            return false;
        }
    }
    true
}

/// A member finds such calls after a pause in which the deadlines of a kube-apiserver have passed.
#[test]
fn a_trusted_connection_survives_calls_that_are_reset_at_once() {
    let server = Running::start(ServerConfig { shards: 1, ..local() });
    run(async {
        let mut socket = open(&server.address()).await;
        // A successful call makes the client trusted.
        assert!(is_answered(&mut socket, 1).await);
        socket.write_all(&reset_calls(1_000)).await.expect("sent");
        assert!(is_answered(&mut socket, 9_999).await);
    });
}

fn with_connections(max: usize) -> ServerConfig {
    let stall_timeout = Duration::from_secs(1);
    ServerConfig { max_connections: Some(max), shards: 1, stall_timeout, ..local() }
}

#[test]
fn a_crowd_that_says_nothing_makes_room() {
    let server = Running::start(with_connections(5));
    run(async {
        let healthy = Client::connect(&server.address()).await;
        is_served(&healthy).await;
        let mut crowd = Vec::new();
        for n in 0..6 {
            let mut socket = TcpStream::connect(server.address()).await.expect("it is queued");
            // Some of the clients send a part of the preface.
            socket.write_all(&b"PRI * H"[..n]).await.expect("sent");
            crowd.push(socket);
        }
        // Each connection before this one has a second; none ends by its own timeout.
        let address = server.address();
        let answer = tokio::time::timeout(TIMEOUT, get(&address, "/version")).await;
        assert_eq!(answer.expect("the crowd makes room").0, 200);
        is_served(&healthy).await;
        let mut byte = [0];
        assert_eq!(crowd[0].read(&mut byte).await.unwrap_or(0), 0, "it was sent away");
    });
}

/// With authentication on, a successful response proves nothing if every client gets it, whatever
/// headers the request has.
#[test]
fn connections_without_a_login_are_closed_for_others() {
    for (name, line) in [("get", "GET /version"), ("options", "OPTIONS /v3/auth/authenticate")] {
        let name = format!("untrusted-{name}");
        let config = with_connections(6);
        let member = RealMember::start_logging_in(&name, Options::default(), config, Login::new(4));
        run(async {
            let root = Client::connect(&member.address).await;
            enable(&root).await;
            let mut crowd = Vec::new();
            for _ in 0..6 {
                let mut socket = TcpStream::connect(&member.address).await.expect("it is queued");
                let text =
                    format!("{line} HTTP/1.1\r\nhost: m\r\ntoken: x\r\nauthorization: x\r\n\r\n");
                socket.write_all(text.as_bytes()).await.expect("sent");
                crowd.push(socket);
            }
            let client = Client::connect(&member.address).await;
            log_in(&client, "root").await;
        });
    }
}

#[test]
fn a_public_call_with_a_forged_token_makes_no_connection_trusted() {
    let config = with_connections(6);
    let login = Login::new(4);
    let member = RealMember::start_logging_in("forged-token", Options::default(), config, login);
    run(async {
        let root = Client::connect(&member.address).await;
        enable(&root).await;
        let mut crowd = Vec::new();
        for _ in 0..5 {
            let client = Client::connect(&member.address).await;
            let mut check = client.request("/grpc.health.v1.Health/Check");
            check.headers_mut().insert("token", http::HeaderValue::from_static("x"));
            assert_eq!(client.send(check, super::client::frame(&[])).await.code, 0);
            crowd.push(client);
        }
        log_in(&Client::connect(&member.address).await, "root").await;
    });
}

#[test]
fn connections_with_a_successful_call_stay_open() {
    let server = Running::start(with_connections(8));
    run(async {
        let mut known = Vec::new();
        for _ in 0..3 {
            let client = Client::connect(&server.address()).await;
            is_served(&client).await;
            known.push(client);
        }
        let mut crowd = Vec::new();
        for _ in 0..6 {
            crowd.push(TcpStream::connect(server.address()).await.expect("it is queued"));
        }
        assert_eq!(get(&server.address(), "/version").await.0, 200);
        for client in &known {
            is_served(client).await;
        }
    });
}

/// The crowd announces twice the memory for large messages, and stops within its bodies.
#[test]
fn stalled_bodies_make_room_for_a_large_write() {
    let stall_timeout = Duration::from_millis(500);
    let server = Running::start(ServerConfig { shards: 1, stall_timeout, ..local() });
    run(async {
        let mut crowd = tokio::task::JoinSet::new();
        for _ in 0..16 {
            let mut socket = TcpStream::connect(server.address()).await.expect("it listens");
            let head = "POST /v3/kv/put HTTP/1.1\r\nhost: m\r\ncontent-length: 4000000\r\n\r\n{";
            socket.write_all(head.as_bytes()).await.expect("sent");
            crowd.spawn(async move { socket.read(&mut [0]).await.unwrap_or(0) });
        }
        assert_eq!(crowd.join_next().await.expect("a client").expect("no panic"), 0);
        let (_, _, metrics) = get(&server.address(), "/metrics").await;
        let name = "mainstay_refusals_total{reason=\"stall-seconds\"} ";
        assert!(metrics.contains(name) && !metrics.contains(&format!("{name}0\n")));
        // The short timeout may also hit this client on a busy machine.
        let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_000_000));
        let put = format!(
            "POST /v3/kv/put HTTP/1.1\r\nhost: m\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut status = [0; 12];
        while &status != b"HTTP/1.1 200" {
            let mut socket = TcpStream::connect(server.address()).await.expect("it listens");
            let _ = socket.write_all(put.as_bytes()).await;
            let _ = socket.read_exact(&mut status).await;
        }
    });
}
