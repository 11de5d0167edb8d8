//! Tests that malicious clients cannot prevent well-behaved clients from being served.
//!
//! A connection becomes *trusted* through a successful call, which must be authenticated if
//! authentication is enabled. At the connection limit, only untrusted connections are evicted.

use std::time::{Duration, Instant};

use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::http2::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, PRIORITY, RST_STREAM,
    SETTINGS, WINDOW_UPDATE, encode_frame,
};
use mainstay_types::limits::HEADER_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::auth::{enable_auth, log_in};
use super::client::{GrpcClient, TIMEOUT, connect_h2, http_get, run};
use super::member::{TestMember, local_config};
use crate::serve::ServerConfig;

const STATUS: &str = "/etcdserverpb.Maintenance/Status";

async fn assert_served(client: &GrpcClient) {
    let _: pb::StatusResponse = client.call(STATUS, &pb::StatusRequest {}).await.ok();
}

/// Returns the HPACK-encoded headers of a `Status` call.
fn status_call_headers() -> Vec<u8> {
    let mut headers = b"\x83\x86\x45\x20/etcdserverpb.Maintenance/Status\x41\x06member".to_vec();
    headers.extend(b"\x5f\x10application/grpc\x40\x02te\x08trailers");
    headers
}

/// Sends `payload` repeatedly until the server closes the connection, and returns the bytes
/// received. Panics if the server accepts all `max_repeats` copies.
async fn flood_until_closed(mut socket: TcpStream, payload: &[u8], max_repeats: usize) -> Vec<u8> {
    let (mut reader, mut writer) = socket.split();
    let mut received_bytes = Vec::new();
    let write_loop = async {
        for _ in 0..max_repeats {
            if writer.write_all(payload).await.is_err() {
                return;
            }
        }
        panic!("the server accepted {max_repeats} payloads of {} bytes", payload.len());
    };
    let read_loop = async {
        // If the server has unread bytes, the connection is reset.
        let _ = reader.read_to_end(&mut received_bytes).await;
    };

    tokio::select! {
        () = write_loop => {}
        () = read_loop => {}
    }
    received_bytes
}

#[test]
fn control_frame_flood_does_not_starve_other_connections() {
    let server = TestMember::start_with(ServerConfig { shards: 1, ..local_config() });
    run(async {
        let good_client = GrpcClient::connect(&server.address()).await;
        let unknown_type = 0xbb;
        let flood_frames = [
            encode_frame(SETTINGS, 0, 0, &[]),
            encode_frame(PRIORITY, 0, 3, &[0, 0, 0, 0, 1]),
            encode_frame(unknown_type, 0, 0, &[]),
        ];

        for flood_frame in flood_frames {
            let mut socket = connect_h2(&server.address()).await;
            let payload = flood_frame.repeat(10_000);
            socket.write_all(&payload).await.expect("sent");

            let flood_future = async {
                flood_until_closed(socket, &payload, usize::MAX).await;
                std::future::pending().await
            };
            tokio::select! {
                () = flood_future => {}
                () = assert_served(&good_client) => {}
            }
        }
    });
}

/// The GOAWAY reason matches grpc-go's, whose clients ping less often after receiving it.
#[test]
fn ping_flood_triggers_goaway_with_too_many_pings() {
    let server = TestMember::start_with(ServerConfig { shards: 1, ..local_config() });
    run(async {
        // Without an active call, only the first ping is allowed. Three more trigger GOAWAY.
        let mut socket = connect_h2(&server.address()).await;
        let start_time = Instant::now();
        socket.write_all(&encode_frame(PING, 0, 0, &[1; 8]).repeat(4)).await.expect("sent");
        let mut received_bytes = Vec::new();
        let read_result =
            tokio::time::timeout(TIMEOUT, socket.read_to_end(&mut received_bytes)).await;
        read_result.expect("the server closes the connection").expect("a clean close");

        // The payload is last stream ID 0, error code 11 (ENHANCE_YOUR_CALM) and the reason.
        let goaway = encode_frame(
            GOAWAY,
            0,
            0,
            &[&[0, 0, 0, 0, 0, 0, 0, 11][..], b"too_many_pings"].concat(),
        );
        assert!(received_bytes.ends_with(&goaway), "{}", received_bytes.escape_ascii());
        assert!(
            start_time.elapsed() >= Duration::from_secs(1),
            "the close is delayed to slow down reconnects"
        );
    });
}

#[test]
fn oversized_headers_close_connection() {
    let server = TestMember::start_with(ServerConfig { shards: 1, ..local_config() });
    run(async {
        let good_client = GrpcClient::connect(&server.address()).await;
        let mut socket = connect_h2(&server.address()).await;
        socket.write_all(&encode_frame(HEADERS, 0, 1, &status_call_headers())).await.expect("sent");
        let mut field = vec![0, 1, b'x', 100];
        field.extend([b'v'; 100]);
        let continuation_frame = encode_frame(CONTINUATION, 0, 1, &field.repeat(150));
        flood_until_closed(socket, &continuation_frame, 2_000).await;

        // An HTTP/1 connection with an oversized head is closed as well.
        let mut socket = TcpStream::connect(server.address()).await.expect("the server listens");
        let oversized_head =
            format!("GET /health HTTP/1.1\r\nx: {}", "a".repeat(2 * HEADER_BYTES_MAX));
        let _ = socket.write_all(oversized_head.as_bytes()).await;
        let mut response = Vec::new();
        let _ = socket.read_to_end(&mut response).await;

        assert_served(&good_client).await;
    });
}

/// Encodes `count` calls starting at stream 3, each followed by `RST_STREAM` with CANCEL.
fn encode_reset_calls(count: u32) -> Vec<u8> {
    let encode_call = |stream_id| {
        [
            encode_frame(HEADERS, END_HEADERS, stream_id, &status_call_headers()),
            encode_frame(RST_STREAM, 0, stream_id, &[0, 0, 0, 8]),
        ]
    };
    (1..=count).flat_map(|n| encode_call(2 * n + 1)).flatten().collect()
}

/// Makes a call, and returns whether its response arrives before the connection closes.
async fn call_gets_response(socket: &mut TcpStream, stream_id: u32) -> bool {
    let call = [
        encode_frame(HEADERS, END_HEADERS, stream_id, &status_call_headers()),
        encode_frame(DATA, END_STREAM, stream_id, &[0; 5]),
    ]
    .concat();
    let _ = socket.write_all(&call).await;

    // Search for the frame header of the trailers, ignoring its 3-byte length.
    let trailers = &encode_frame(HEADERS, END_HEADERS | END_STREAM, stream_id, &[])[3..];
    let mut received_bytes = Vec::new();
    while !received_bytes.windows(trailers.len()).any(|window| window == trailers) {
        let read_result = tokio::time::timeout(TIMEOUT, socket.read_buf(&mut received_bytes)).await;
        if read_result.expect("the server responds or closes in time").unwrap_or(0) == 0 {
            return false;
        }
    }
    true
}

/// A member receives a burst of reset calls when it resumes from a pause during which a
/// kube-apiserver's deadlines expired.
#[test]
fn trusted_connection_survives_burst_of_reset_calls() {
    let server = TestMember::start_with(ServerConfig { shards: 1, ..local_config() });
    run(async {
        let mut socket = connect_h2(&server.address()).await;

        // A successful call makes the client trusted.
        assert!(call_gets_response(&mut socket, 1).await);
        socket.write_all(&encode_reset_calls(1_000)).await.expect("sent");
        assert!(call_gets_response(&mut socket, 9_999).await);
    });
}

pub(super) fn config_with_max_connections(max: usize) -> ServerConfig {
    let stall_timeout = Duration::from_secs(1);
    let header_timeout = 10 * TIMEOUT;
    let max_connections = Some(max);
    ServerConfig { max_connections, shards: 1, stall_timeout, header_timeout, ..local_config() }
}

/// Waits until the server closes `connection`. Only an eviction does so within [`TIMEOUT`].
pub(super) async fn assert_evicted(connection: &mut (impl AsyncRead + Unpin)) {
    // The server may also reset the connection, so the result of the read does not matter.
    let result = tokio::time::timeout(TIMEOUT, connection.read_to_end(&mut Vec::new())).await;
    assert!(result.is_ok(), "the connection stays open");
}

#[test]
fn silent_connections_are_evicted_at_connection_limit() {
    let server = TestMember::start_with(config_with_max_connections(5));
    run(async {
        let good_client = GrpcClient::connect(&server.address()).await;
        assert_served(&good_client).await;

        let mut attackers = Vec::new();
        for n in 0..6 {
            let mut socket =
                TcpStream::connect(server.address()).await.expect("the connection is queued");

            // Some of the clients send a part of the preface.
            socket.write_all(&b"PRI * H"[..n]).await.expect("sent");
            attackers.push(socket);
        }
        // Silent connections can be evicted after one second, before their own timeout.
        let address = server.address();
        let response = tokio::time::timeout(TIMEOUT, http_get(&address, "/version")).await;
        assert_eq!(response.expect("a silent connection is evicted").status, 200);
        assert_served(&good_client).await;

        assert_evicted(&mut attackers[0]).await;
    });
}

/// With authentication enabled, a successful request to an endpoint that needs no credentials must
/// not protect the connection from eviction, whatever headers the request carries.
#[test]
fn unauthenticated_connections_are_evicted_at_connection_limit() {
    for request_line in ["GET /version", "OPTIONS /v3/auth/authenticate"] {
        let config = config_with_max_connections(6);
        let member = TestMember::start_with(config);
        run(async {
            let root_client = GrpcClient::connect(&member.address()).await;
            enable_auth(&root_client).await;

            let mut attackers = Vec::new();
            for _ in 0..6 {
                let mut socket =
                    TcpStream::connect(&member.address()).await.expect("the connection is queued");
                let request = format!(
                    "{request_line} HTTP/1.1\r\nhost: m\r\ntoken: x\r\nauthorization: x\r\n\r\n"
                );
                socket.write_all(request.as_bytes()).await.expect("sent");
                attackers.push(socket);
            }

            let client = GrpcClient::connect(&member.address()).await;
            log_in(&client, "root").await;
            assert_evicted(&mut attackers[0]).await;
        });
    }
}

#[test]
fn health_check_with_forged_token_does_not_protect_connection_from_eviction() {
    let config = config_with_max_connections(6);
    let member = TestMember::start_with(config);

    run(async {
        let root_client = GrpcClient::connect(&member.address()).await;
        enable_auth(&root_client).await;

        let mut attackers = Vec::new();
        for _ in 0..5 {
            let (client, connection) =
                GrpcClient::connect_with(&member.address(), &Default::default()).await;
            let mut health_check = client.request("/grpc.health.v1.Health/Check");
            health_check.headers_mut().insert("token", http::HeaderValue::from_static("x"));
            assert_eq!(
                client.send(health_check, super::client::grpc_frame(&[])).await.code,
                Some(0)
            );
            attackers.push((client, connection));
        }

        log_in(&GrpcClient::connect(&member.address()).await, "root").await;
        let (_, oldest_connection) = &mut attackers[0];
        let result = tokio::time::timeout(TIMEOUT, oldest_connection).await;
        assert!(result.is_ok(), "the oldest connection stays open");
    });
}

#[test]
fn trusted_connections_are_not_evicted_at_connection_limit() {
    let server = TestMember::start_with(config_with_max_connections(8));
    run(async {
        let mut trusted_clients = Vec::new();
        for _ in 0..3 {
            let client = GrpcClient::connect(&server.address()).await;
            assert_served(&client).await;
            trusted_clients.push(client);
        }

        let mut attackers = Vec::new();
        for _ in 0..6 {
            attackers.push(
                TcpStream::connect(server.address()).await.expect("the connection is queued"),
            );
        }

        assert_eq!(http_get(&server.address(), "/version").await.status, 200);
        for client in &trusted_clients {
            assert_served(client).await;
        }
    });
}

/// The attackers announce twice the memory for clients without credentials, then stall mid-body.
#[test]
fn stalled_request_bodies_are_evicted_to_admit_large_put() {
    let stall_timeout = Duration::from_millis(500);
    let server =
        TestMember::start_with(ServerConfig { shards: 1, stall_timeout, ..local_config() });

    run(async {
        let root_client = GrpcClient::connect(&server.address()).await;
        enable_auth(&root_client).await;
        let token = log_in(&root_client, "root").await;

        let mut attackers = tokio::task::JoinSet::new();
        for _ in 0..16 {
            let mut socket =
                TcpStream::connect(server.address()).await.expect("the server listens");
            let head = "POST /v3/kv/put HTTP/1.1\r\nhost: m\r\ncontent-length: 4000000\r\n\r\n{";
            socket.write_all(head.as_bytes()).await.expect("sent");
            attackers.spawn(async move { socket.read(&mut [0]).await.unwrap_or(0) });
        }

        assert_eq!(attackers.join_next().await.expect("a client").expect("no panic"), 0);
        let metrics = http_get(&server.address(), "/metrics").await.body;
        let metric_prefix = "mainstay_refusals_total{reason=\"stall-seconds\"} ";
        assert!(
            metrics.contains(metric_prefix) && !metrics.contains(&format!("{metric_prefix}0\n"))
        );

        // Retry, because the short stall timeout may also hit this client on a busy machine.
        let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_000_000));
        let put = format!(
            "POST /v3/kv/put HTTP/1.1\r\nhost: m\r\nauthorization: {token}\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut status = [0; 12];
        while &status != b"HTTP/1.1 200" {
            let mut socket =
                TcpStream::connect(server.address()).await.expect("the server listens");
            let _ = socket.write_all(put.as_bytes()).await;
            let _ = socket.read_exact(&mut status).await;
        }
    });
}

/// tonic ends each request with an empty frame, which may arrive after the response.
#[test]
fn requests_that_end_after_their_responses_neither_close_connection_nor_stay_in_memory() {
    let server = TestMember::start_with(local_config());
    run(async {
        let mut socket = connect_h2(&server.address()).await;
        socket.set_nodelay(true).expect("the socket is open");
        socket.write_all(&encode_frame(WINDOW_UPDATE, 0, 0, &[1, 0, 0, 0])).await.expect("sent");

        for stream_id in (1..4_000).step_by(2) {
            call_without_ending_request(&mut socket, stream_id).await;
        }
        for stream_id in (1..4_000).step_by(2) {
            socket.write_all(&encode_frame(DATA, END_STREAM, stream_id, &[])).await.expect("sent");
        }

        // The server ignores data for a stream that it remembers, and resets any other again.
        let forgotten_count = call_without_ending_request(&mut socket, 4_001).await;
        assert!(forgotten_count >= 1_900, "only {forgotten_count} of 2,000 streams are forgotten");
    });
}

/// Calls `Status` without ending the request, and reads frames until the server resets the stream.
/// Returns the number of other streams that were reset in the meantime.
async fn call_without_ending_request(socket: &mut TcpStream, stream_id: u32) -> usize {
    let headers = encode_frame(HEADERS, END_HEADERS, stream_id, &status_call_headers());
    let message = encode_frame(DATA, 0, stream_id, &[0; 5]);
    socket.write_all(&[headers, message].concat()).await.expect("sent");

    let mut other_reset_count = 0;
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.expect("the connection is open");
        let [high, middle, low, frame_type, _flags, frame_stream_id @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        socket.read_exact(&mut payload).await.expect("the connection is open");

        assert_ne!(frame_type, GOAWAY, "{}", payload.escape_ascii());
        if frame_type == RST_STREAM && u32::from_be_bytes(frame_stream_id) == stream_id {
            return other_reset_count;
        }
        other_reset_count += usize::from(frame_type == RST_STREAM);
    }
}
