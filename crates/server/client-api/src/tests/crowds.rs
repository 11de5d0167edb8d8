//! Tests with honest workloads that meet the limits of the server, and must be served.

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use mainstay_member_runtime::Options;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb as pb;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::auth::{enable, log_in};
use super::client::{Client, TIMEOUT, answer, frame, get, http1, next_message, run};
use super::fake::{Running, host, local};
use super::net::scratch;
use super::real::RealMember;
use super::tls::{Authority, client_config, connect, files};
use crate::member::Login;
use crate::serve::ServerConfig;

const PUT: &str = "/etcdserverpb.KV/Put";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";
/// Number of writes of [`VALUE_BYTES`] that exceeds the memory for untrusted connections.
const WRITERS: usize = 30;
const VALUE_BYTES: usize = 1_500_000;

/// Returns a configuration in which a busy machine is not taken for a stalled client.
fn patient(shards: usize) -> ServerConfig {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the soft limit");
    let budget = mainstay_limits::memory::Budget::new(256 << 20).into();
    ServerConfig { shards, stall_timeout: TIMEOUT, budget, ..local() }
}

fn large_put() -> Bytes {
    let value = vec![7; VALUE_BYTES].into();
    frame(&pb::PutRequest { key: "k".into(), value, ..Default::default() }.encode_to_vec())
}

/// Sends a large write on each of `clients`. All begin before the first one can end.
async fn write_together(clients: &[Client], token: Option<&str>) {
    let put = large_put();
    let mut calls = Vec::new();
    for client in clients {
        let mut request = client.request(PUT);
        request.headers_mut().extend(token.map(|token| {
            (http::HeaderName::from_static("token"), token.parse().expect("a header"))
        }));
        let (response, mut stream) = client.open(request).await;
        stream.send_data(put.slice(..100), false).expect("sent");
        calls.push((response, stream));
    }
    let finish = async |(response, mut stream): (_, h2::SendStream<Bytes>)| {
        stream.send_data(put.slice(100..), true).expect("sent");
        answer(response).await.ok::<pb::PutResponse>();
    };
    join_all(calls.into_iter().map(finish)).await;
}

#[test]
fn new_clients_write_large_values_at_once() {
    let server = Running::start(patient(16));
    let address = server.address();
    run(async {
        let clients = join_all((0..WRITERS).map(|_| Client::connect(&address))).await;
        write_together(&clients, None).await;
    });
}

#[test]
fn json_clients_write_large_values_at_once() {
    let server = Running::start(patient(16));
    let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(VALUE_BYTES / 3 * 4));
    let head = "POST /v3/kv/put HTTP/1.1\r\nhost: m\r\nconnection: close\r\n";
    let sized = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
    let chunked =
        format!("{head}transfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let write = async |request: &str| {
        let socket = TcpStream::connect(server.address()).await.expect("it listens");
        assert_eq!(http1(socket, request).await.0, 200);
    };
    run(join_all([&sized, &chunked].repeat(10).into_iter().map(|request| write(request))));
}

/// The frames of all writes are mixed, and few of them fit into the memory at once.
#[test]
fn a_new_connection_carries_many_large_writes_at_once() {
    let server = Running::start(patient(1));
    run(async {
        write_together(&vec![Client::connect(&server.address()).await; WRITERS], None).await;
    });
}

#[test]
fn a_token_from_another_connection_counts_before_the_first_write_is_complete() {
    let member =
        RealMember::start_logging_in("crowd-token", Options::default(), patient(1), Login::new(4));
    run(async {
        let root = Client::connect(&member.address).await;
        enable(&root).await;
        let token = log_in(&root, "root").await;
        write_together(&vec![Client::connect(&member.address).await; WRITERS], Some(&token)).await;
    });
}

/// Greets the server as Go's client does, and waits for its settings.
async fn greet<IO: AsyncRead + AsyncWrite + Unpin>(mut io: IO) -> IO {
    io.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.expect("sent");
    io.flush().await.expect("sent");
    io.read_u8().await.expect("the server greets");
    io
}

/// Asserts that a connection still answers a ping.
async fn assert_open<IO: AsyncRead + AsyncWrite + Unpin>(io: &mut IO) {
    io.write_all(&super::hostile::frame(6, 0, 0, b"is there")).await.expect("sent");
    io.flush().await.expect("sent");
    let mut heard = Vec::new();
    while !heard.windows(8).any(|seen| seen == b"is there") {
        assert!(io.read_buf(&mut heard).await.expect("it is open") > 0, "it is open");
    }
}

#[test]
fn connections_without_a_call_stay_open() {
    let server = Running::start(patient(2));
    let open =
        async || greet(TcpStream::connect(server.address()).await.expect("it listens")).await;
    run(async {
        let mut fleet = join_all((0..800).map(|_| open())).await;
        join_all(fleet.iter_mut().map(assert_open)).await;
    });
}

#[test]
fn encrypted_connections_without_a_call_stay_open() {
    let dir = scratch("crowd-tls");
    let authority = Authority::new();
    let server = Running::start(ServerConfig {
        client_urls: vec!["https://127.0.0.1:0".into()],
        client_tls: Some(files(&dir, &authority.leaf())),
        handshake_timeout: TIMEOUT,
        ..patient(2)
    });
    let config = client_config(authority.roots(), None, &["h2"]);
    let open = async || greet(connect(&server.address(), config.clone()).await.expect("TLS")).await;
    run(async {
        let mut fleet = join_all((0..450).map(|_| open())).await;
        join_all(fleet.iter_mut().map(assert_open)).await;
    });
    std::fs::remove_dir_all(&dir).expect("removed");
}

#[test]
fn streams_without_a_message_keep_nobody_out() {
    let server = Running::start(patient(2));
    run(async {
        let mut fleet = Vec::new();
        for _ in 0..400 {
            let mut socket = super::hostile::open(&server.address()).await;
            let call =
                b"\x83\x86\x04\x19/etcdserverpb.Watch/Watch\x01\x01m\x5f\x10application/grpc";
            socket.write_all(&super::hostile::frame(1, 4, 1, call)).await.expect("sent");
            fleet.push(socket);
        }
        join_all(fleet.iter_mut().map(assert_open)).await;
    });
}

/// With authentication on, such connections never become trusted.
#[test]
fn pools_of_health_checks_stay_open() {
    let member =
        RealMember::start_logging_in("crowd-pool", Options::default(), patient(2), Login::new(4));
    let ask = async |socket: &mut TcpStream| {
        socket.write_all(b"GET /livez HTTP/1.1\r\nhost: m\r\n\r\n").await.expect("sent");
        let mut heard = Vec::new();
        while !heard.ends_with(b"ok\n") {
            assert!(socket.read_buf(&mut heard).await.expect("it is open") > 0, "it is open");
        }
    };
    run(async {
        enable(&Client::connect(&member.address).await).await;
        let mut pool = Vec::new();
        for _ in 0..1_000 {
            pool.push(TcpStream::connect(&member.address).await.expect("it listens"));
            ask(pool.last_mut().expect("just added")).await;
        }
        ask(&mut pool[0]).await;
    });
}

#[test]
fn probes_are_answered_while_clients_have_all_connections() {
    let metrics_urls = vec!["http://127.0.0.1:0".into()];
    let server =
        Running::start(ServerConfig { max_connections: Some(1), metrics_urls, ..patient(1) });
    run(async {
        let address = server.address();
        let metrics = host(&server.metrics[0]);
        let client = Client::connect(&address).await;
        client.call(STATUS, &pb::StatusRequest {}).await.ok::<pb::StatusResponse>();
        let mut waiting = vec![super::hostile::open(&address).await];
        for path in ["/livez", "/readyz", "/health", "/metrics"] {
            let socket = TcpStream::connect(&address).await.expect("it listens");
            // The server closes the connection by itself, so that the next probe has room.
            let answer = http1(socket, &format!("GET {path} HTTP/1.1\r\nhost: m\r\n\r\n")).await;
            assert_eq!(answer.0, 200, "{path}");
        }
        waiting.extend(join_all((0..50).map(|_| super::hostile::open(&address))).await);
        assert_eq!(get(&metrics, "/livez").await.0, 200);
    });
}

/// Go's client renews all its leases in one burst, each in a frame of its own.
#[test]
fn thousands_of_small_messages_arrive_at_once() {
    const RENEWALS: usize = 20_000;
    let member =
        RealMember::start_logging_in("crowd-small", Options::default(), patient(1), Login::new(4));
    run(async {
        let client = Client::connect(&member.address).await;
        client.call(STATUS, &pb::StatusRequest {}).await.ok::<pb::StatusResponse>();
        let (response, mut stream) =
            client.open(client.request("/etcdserverpb.Lease/LeaseKeepAlive")).await;
        let renewal = frame(&pb::LeaseKeepAliveRequest { id: 7 }.encode_to_vec());
        // The responses are read only afterwards, so the call stops reading its requests.
        for _ in 0..RENEWALS {
            stream.send_data(renewal.clone(), false).expect("sent");
        }
        client.call(STATUS, &pb::StatusRequest {}).await.ok::<pb::StatusResponse>();
        let mut body = response.await.expect("a response").into_body();
        let mut held = BytesMut::new();
        for _ in 0..RENEWALS {
            next_message(&mut body, &mut held).await.expect("an answer");
        }
    });
}

#[test]
fn large_cookies_and_many_header_fields_are_read() {
    let server = Running::start(patient(1));
    let cookie = "c".repeat(40_000);
    let fields = "x-forwarded-for: 10.0.0.1\r\n".repeat(300);
    run(async {
        let socket = TcpStream::connect(server.address()).await.expect("it listens");
        let head = format!("host: m\r\nconnection: close\r\ncookie: {cookie}\r\n{fields}");
        assert_eq!(http1(socket, &format!("GET /version HTTP/1.1\r\n{head}\r\n")).await.0, 200);
        let client = Client::connect(&server.address()).await;
        let mut request = client.request(STATUS);
        request.headers_mut().insert("cookie", cookie.parse().expect("a header"));
        client.send(request, frame(b"")).await.ok::<pb::StatusResponse>();
    });
}
