//! Failover tests against fake servers that respond, hang, disconnect or return errors.

use std::future::{pending, ready};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use http::{HeaderMap, HeaderValue};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mainstay_proto::{Message, etcdserverpb as pb};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;

use super::*;
use crate::Client;

/// Stops a test that hangs. A passing test never waits this long.
const HANG_TIMEOUT: Duration = Duration::from_secs(240);

/// Chooses the reply to a call from its path and its headers, which contain the token.
type FakeCallHandler = Box<dyn Fn(&str, &HeaderMap) -> FakeReply + Send + Sync>;

#[derive(Clone, Debug)]
enum FakeReply {
    Message(Vec<u8>),
    Error(Code, &'static str),
    /// The server closes the connection without a reply.
    Disconnect,
}

async fn bind_local_port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a free port");
    let address: SocketAddr = listener.local_addr().expect("the listener is bound");
    (listener, address.to_string())
}

/// Starts a fake gRPC server. Returns its address and a counter of the calls it received.
async fn start_server(handler: FakeCallHandler) -> (String, Arc<AtomicUsize>) {
    let (listener, address) = bind_local_port().await;
    let call_count = Arc::new(AtomicUsize::new(0));
    let server_call_count = Arc::clone(&call_count);
    let handler: Arc<FakeCallHandler> = Arc::new(handler);

    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve_connection(
                socket,
                Arc::clone(&handler),
                Arc::clone(&server_call_count),
            ));
        }
    });
    (address, call_count)
}

async fn serve_connection(
    socket: TcpStream,
    handler: Arc<FakeCallHandler>,
    call_count: Arc<AtomicUsize>,
) {
    let disconnect_trigger = Arc::new(tokio::sync::Notify::new());
    let disconnect_signal = Arc::clone(&disconnect_trigger);

    let service = service_fn(move |request: Request<Incoming>| {
        let handler = Arc::clone(&handler);
        let call_count = Arc::clone(&call_count);
        let disconnect_trigger = Arc::clone(&disconnect_trigger);
        async move {
            let reply = handler(request.uri().path(), request.headers());
            call_count.fetch_add(1, SeqCst);

            let mut trailers = HeaderMap::new();
            let body = match reply {
                FakeReply::Message(message) => {
                    trailers.insert("grpc-status", HeaderValue::from_static("0"));
                    let length = u32::try_from(message.len()).expect("fits in u32").to_be_bytes();
                    [&[0][..], &length, &message].concat()
                }
                FakeReply::Error(code, message) => {
                    let mut response = Response::new(Full::new(Bytes::new()).boxed());
                    let headers = response.headers_mut();
                    headers.insert("content-type", HeaderValue::from_static("application/grpc"));
                    headers.insert("grpc-status", HeaderValue::from(code as i32));
                    headers.insert("grpc-message", HeaderValue::from_static(message));
                    return Ok::<_, !>(response);
                }
                FakeReply::Disconnect => {
                    disconnect_trigger.notify_one();
                    pending().await
                }
            };

            let body = Full::new(Bytes::from(body)).with_trailers(ready(Some(Ok(trailers))));
            let mut response = Response::new(body.boxed());
            let content_type = HeaderValue::from_static("application/grpc");
            response.headers_mut().insert("content-type", content_type);
            Ok(response)
        }
    });

    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::select! {
        _ = builder.serve_connection(TokioIo::new(socket), service) => {}
        () = disconnect_signal.notified() => {}
    }
}

/// Starts a server that accepts connections and never replies, like a frozen process.
async fn start_frozen_server() -> (String, JoinHandle<()>) {
    let (listener, address) = bind_local_port().await;
    let accept_task = tokio::spawn(async move {
        let mut sockets = Vec::new();
        while let Ok((socket, _)) = listener.accept().await {
            sockets.push(socket);
        }
    });
    (address, accept_task)
}

/// Starts a server that closes every connection, like a load balancer without members.
async fn start_disconnecting_server() -> String {
    let (listener, address) = bind_local_port().await;
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    address
}

/// Returns an address whose port is closed.
fn closed_port_address() -> String {
    let socket = TcpSocket::new_v4().expect("create a socket");
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("bind a free port");
    let address = socket.local_addr().expect("the socket is bound");
    // The port stays bound, so that no other test listens on it.
    std::mem::forget(socket);
    address.to_string()
}

fn reply_with(message: &impl Message) -> FakeReply {
    FakeReply::Message(message.encode_to_vec())
}

/// Returns options that dial one endpoint at a time, however slowly it responds.
fn sequential_dial_options() -> ClientOptions {
    ClientOptions {
        dial_timeout: HANG_TIMEOUT,
        attempt_delay: HANG_TIMEOUT,
        ..ClientOptions::default()
    }
}

async fn connect(endpoints: &[&String], options: &ClientOptions) -> Client {
    let endpoints: Vec<String> = endpoints.iter().map(|endpoint| (*endpoint).clone()).collect();
    Client::connect_to_any(&endpoints, options, HANG_TIMEOUT).await.expect("an endpoint responds")
}

#[tokio::test]
async fn connect_to_any_skips_unresponsive_endpoints() {
    let (healthy_endpoint, call_count) =
        start_server(Box::new(|_, _| reply_with(&pb::PutResponse::default()))).await;
    let (frozen_endpoint, _accept_task) = start_frozen_server().await;
    let options = ClientOptions { dial_timeout: HANG_TIMEOUT, ..ClientOptions::default() };

    for broken_endpoint in
        [frozen_endpoint, start_disconnecting_server().await, closed_port_address()]
    {
        let client = connect(&[&broken_endpoint, &healthy_endpoint], &options).await;
        client.kv().put(pb::PutRequest::default()).await.expect("put succeeds");
    }
    assert_eq!(call_count.load(SeqCst), 3, "each write is sent exactly once");
}

#[tokio::test]
async fn client_retries_read_but_not_write_after_lost_response() {
    let (broken_endpoint, broken_call_count) =
        start_server(Box::new(|_, _| FakeReply::Disconnect)).await;
    let (healthy_endpoint, healthy_call_count) =
        start_server(Box::new(|_, _| reply_with(&pb::RangeResponse::default()))).await;

    let client = connect(&[&broken_endpoint, &healthy_endpoint], &sequential_dial_options()).await;
    let status = client.kv().put(pb::PutRequest::default()).await.expect_err("response is lost");
    assert!(is_transient(&status), "{status:?}");
    assert_eq!((broken_call_count.load(SeqCst), healthy_call_count.load(SeqCst)), (1, 0));

    // After the failed write, the next call goes to the healthy member.
    client.kv().put(pb::PutRequest::default()).await.expect("put succeeds");

    // A read fails over without returning an error.
    let client = connect(&[&broken_endpoint, &healthy_endpoint], &sequential_dial_options()).await;
    client.kv().range(pb::RangeRequest::default()).await.expect("range succeeds");
    assert_eq!((broken_call_count.load(SeqCst), healthy_call_count.load(SeqCst)), (2, 2));
}

#[tokio::test]
async fn read_fails_over_when_member_is_unavailable() {
    let reply_no_leader =
        |_: &str, _: &HeaderMap| FakeReply::Error(Code::Unavailable, "etcdserver: no leader");
    let (leaderless_endpoint, call_count) = start_server(Box::new(reply_no_leader)).await;
    let (healthy_endpoint, _) =
        start_server(Box::new(|_, _| reply_with(&pb::RangeResponse::default()))).await;

    let client =
        connect(&[&leaderless_endpoint, &healthy_endpoint], &sequential_dial_options()).await;
    client.kv().range(pb::RangeRequest::default()).await.expect("range succeeds");

    // With no other member to try, the error is returned immediately.
    let client = connect(&[&leaderless_endpoint], &sequential_dial_options()).await;
    let status = client.kv().range(pb::RangeRequest::default()).await.expect_err("no leader");
    assert_eq!((status.message(), call_count.load(SeqCst)), ("etcdserver: no leader", 2));
}

/// Returns a handler that issues tokens that are valid for one call each.
fn single_use_token_handler() -> FakeCallHandler {
    let last_issued_token = AtomicUsize::new(0);
    let last_used_token = AtomicUsize::new(0);
    Box::new(move |path, headers| {
        if path.ends_with("/Authenticate") {
            let token = (last_issued_token.fetch_add(1, SeqCst) + 1).to_string();
            return reply_with(&pb::AuthenticateResponse { token, ..Default::default() });
        }

        let token: usize = headers
            .get("token")
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .expect("every call carries a token");
        if last_used_token.fetch_max(token, SeqCst) < token {
            reply_with(&pb::PutResponse::default())
        } else {
            FakeReply::Error(Code::Unauthenticated, INVALID_TOKEN)
        }
    })
}

#[tokio::test]
async fn expired_token_is_renewed_only_with_password() {
    let (endpoint, call_count) = start_server(single_use_token_handler()).await;
    let login = ClientCredentials::Password { user: "u".to_owned(), password: "p".to_owned() };
    let options = ClientOptions { credentials: Some(login), ..sequential_dial_options() };
    let client = connect(&[&endpoint], &options).await;

    for _ in 0..3 {
        client.kv().put(pb::PutRequest::default()).await.expect("the token is renewed");
    }
    // Three logins, three successful writes and two rejected writes.
    assert_eq!(call_count.load(SeqCst), 8);

    // A stream is not retried automatically, but `can_resume` schedules a new login.
    let make_requests = || tokio_stream::iter([pb::LeaseKeepAliveRequest::default()]);
    let status = client.lease().lease_keep_alive(make_requests()).await.expect_err("expired token");
    assert!(client.can_resume(&status).await, "{status:?}");
    client.lease().lease_keep_alive(make_requests()).await.expect("the token is renewed");

    // Without a password, the client cannot renew the token.
    let options =
        ClientOptions { credentials: Some(ClientCredentials::Token("1".to_owned())), ..options };
    let client = connect(&[&endpoint], &options).await;
    let status = client.kv().put(pb::PutRequest::default()).await.expect_err("expired token");
    assert_eq!((status.message(), client.can_resume(&status).await), (INVALID_TOKEN, false));
}

#[tokio::test]
async fn connection_failure_lists_error_of_each_endpoint() {
    let endpoints = [closed_port_address()];
    let options = sequential_dial_options();

    // Connecting always uses up the whole timeout, so start with a short one and double it
    // until an attempt completes in time.
    let mut connect_timeout = Duration::from_millis(250);
    let endpoint_errors = loop {
        let error = Client::connect_to_any(&endpoints, &options, connect_timeout)
            .await
            .expect_err("the port is closed");
        let ConnectError::Unreachable(endpoint_errors) = error else { panic!("{error}") };
        connect_timeout *= 2;
        let (_, message) = &endpoint_errors[0];
        if message.contains("refused") || connect_timeout > HANG_TIMEOUT {
            break endpoint_errors;
        }
    };

    let expected_message = format!("dial tcp {}: connect: connection refused", endpoints[0]);
    assert_eq!(endpoint_errors, [(endpoints[0].clone(), expected_message)]);
}

#[tokio::test]
async fn connect_to_any_rejects_invalid_endpoint() {
    let options = sequential_dial_options();
    let result = Client::connect_to_any(&["nowhere".to_owned()], &options, HANG_TIMEOUT).await;
    assert!(matches!(result, Err(ConnectError::InvalidEndpoint(_))), "must fail without retrying");
}
