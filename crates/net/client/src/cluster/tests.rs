//! Tests against clusters of small servers that reply, hang, close or refuse.

use std::convert::Infallible;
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

/// Timeout for tests that hang. No test waits for it to pass.
const HANG_TIMEOUT: Duration = Duration::from_secs(240);

/// Callback that replies to a call. The headers contain the client's token.
type Handler = Box<dyn Fn(&str, &HeaderMap) -> Reply + Send + Sync>;

#[derive(Clone, Debug)]
enum Reply {
    Message(Vec<u8>),
    Refuse(Code, &'static str),
    /// The server closes the connection without a reply.
    HangUp,
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address: SocketAddr = listener.local_addr().expect("bound");
    (listener, address.to_string())
}

/// Starts a gRPC server, and returns its address and its number of calls.
async fn server(deal: Handler) -> (String, Arc<AtomicUsize>) {
    let (listener, address) = listen().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let deal: Arc<Handler> = Arc::new(deal);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, Arc::clone(&deal), Arc::clone(&counted)));
        }
    });
    (address, calls)
}

async fn serve(socket: TcpStream, deal: Arc<Handler>, calls: Arc<AtomicUsize>) {
    let hang_up = Arc::new(tokio::sync::Notify::new());
    let end = Arc::clone(&hang_up);
    let service = service_fn(move |request: Request<Incoming>| {
        let deal = Arc::clone(&deal);
        let calls = Arc::clone(&calls);
        let hang_up = Arc::clone(&hang_up);
        async move {
            let reply = deal(request.uri().path(), request.headers());
            calls.fetch_add(1, SeqCst);
            let mut trailers = HeaderMap::new();
            let body = match reply {
                Reply::Message(message) => {
                    trailers.insert("grpc-status", HeaderValue::from_static("0"));
                    let length = u32::try_from(message.len()).expect("short").to_be_bytes();
                    [&[0][..], &length, &message].concat()
                }
                Reply::Refuse(code, text) => {
                    let mut response = Response::new(Full::new(Bytes::new()).boxed());
                    let headers = response.headers_mut();
                    headers.insert("content-type", HeaderValue::from_static("application/grpc"));
                    headers.insert("grpc-status", HeaderValue::from(code as i32));
                    headers.insert("grpc-message", HeaderValue::from_static(text));
                    return Ok::<_, Infallible>(response);
                }
                Reply::HangUp => {
                    hang_up.notify_one();
                    pending().await
                }
            };
            let body = Full::new(Bytes::from(body)).with_trailers(ready(Some(Ok(trailers))));
            let mut response = Response::new(body.boxed());
            let kind = HeaderValue::from_static("application/grpc");
            response.headers_mut().insert("content-type", kind);
            Ok(response)
        }
    });
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::select! {
        _ = builder.serve_connection(TokioIo::new(socket), service) => {}
        () = end.notified() => {}
    }
}

/// Starts a server that accepts connections and never replies, like a frozen process.
async fn frozen() -> (String, JoinHandle<()>) {
    let (listener, address) = listen().await;
    let keeping = tokio::spawn(async move {
        let mut sockets = Vec::new();
        while let Ok((socket, _)) = listener.accept().await {
            sockets.push(socket);
        }
    });
    (address, keeping)
}

/// Starts a server that closes every connection, like a load balancer without members.
async fn closing() -> String {
    let (listener, address) = listen().await;
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    address
}

/// Returns an address whose port is closed.
fn closed() -> String {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
    let address = socket.local_addr().expect("bound");
    // The port stays bound, so that no other test listens on it.
    std::mem::forget(socket);
    address.to_string()
}

fn ok(message: &impl Message) -> Reply {
    Reply::Message(message.encode_to_vec())
}

/// Returns options with which a slow endpoint is neither given up nor overtaken by the next.
fn patient() -> Options {
    Options { dial_timeout: HANG_TIMEOUT, attempt_delay: HANG_TIMEOUT, ..Options::default() }
}

async fn connect(endpoints: &[&String], options: &Options) -> Client {
    let endpoints: Vec<String> = endpoints.iter().map(|one| (*one).clone()).collect();
    Client::connect_to_any(&endpoints, options, HANG_TIMEOUT).await.expect("one answers")
}

#[tokio::test]
async fn the_first_endpoint_that_answers_is_used() {
    let (good, calls) = server(Box::new(|_, _| ok(&pb::PutResponse::default()))).await;
    let (frozen, _keeping) = frozen().await;
    let options = Options { dial_timeout: HANG_TIMEOUT, ..Options::default() };
    for bad in [frozen, closing().await, closed()] {
        let client = connect(&[&bad, &good], &options).await;
        client.kv().put(pb::PutRequest::default()).await.expect("it is answered");
    }
    assert_eq!(calls.load(SeqCst), 3, "each write once");
}

#[tokio::test]
async fn a_write_whose_answer_is_lost_is_not_made_again() {
    let (broken, asked) = server(Box::new(|_, _| Reply::HangUp)).await;
    let (good, calls) = server(Box::new(|_, _| ok(&pb::RangeResponse::default()))).await;
    let client = connect(&[&broken, &good], &patient()).await;
    let status = client.kv().put(pb::PutRequest::default()).await.expect_err("nobody knows");
    assert!(is_transient(&status), "{status:?}");
    assert_eq!((asked.load(SeqCst), calls.load(SeqCst)), (1, 0));
    // The write fails, and the next call finds the other member. A read moves to the other member
    // at once.
    client.kv().put(pb::PutRequest::default()).await.expect("it is answered");
    let client = connect(&[&broken, &good], &patient()).await;
    client.kv().range(pb::RangeRequest::default()).await.expect("it is answered");
    assert_eq!((asked.load(SeqCst), calls.load(SeqCst)), (2, 2));
}

#[tokio::test]
async fn a_read_goes_on_from_a_member_that_cannot_serve() {
    let no_leader =
        |_: &str, _: &HeaderMap| Reply::Refuse(Code::Unavailable, "etcdserver: no leader");
    let (idle, asked) = server(Box::new(no_leader)).await;
    let (good, _) = server(Box::new(|_, _| ok(&pb::RangeResponse::default()))).await;
    let client = connect(&[&idle, &good], &patient()).await;
    client.kv().range(pb::RangeRequest::default()).await.expect("it is answered");
    // A refusal by the only member is returned at once.
    let client = connect(&[&idle], &patient()).await;
    let status = client.kv().range(pb::RangeRequest::default()).await.expect_err("refused");
    assert_eq!((status.message(), asked.load(SeqCst)), ("etcdserver: no leader", 2));
}

/// Returns the replies of a cluster whose tokens are valid for one call each.
fn single_use_tokens() -> Handler {
    let tokens = AtomicUsize::new(0);
    let used = AtomicUsize::new(0);
    Box::new(move |path, headers| {
        if path.ends_with("/Authenticate") {
            let token = (tokens.fetch_add(1, SeqCst) + 1).to_string();
            return ok(&pb::AuthenticateResponse { token, ..Default::default() });
        }
        let shown = headers.get("token").and_then(|token| token.to_str().ok()?.parse().ok());
        let shown: usize = shown.expect("every call shows a token");
        if used.fetch_max(shown, SeqCst) < shown {
            ok(&pb::PutResponse::default())
        } else {
            Reply::Refuse(Code::Unauthenticated, INVALID_TOKEN)
        }
    })
}

#[tokio::test]
async fn a_token_that_has_ended_is_replaced() {
    let (server, calls) = server(single_use_tokens()).await;
    let login = Login::Password { user: "u".to_owned(), password: "p".to_owned() };
    let options = Options { login: Some(login), ..patient() };
    let client = connect(&[&server], &options).await;
    for _ in 0..3 {
        client.kv().put(pb::PutRequest::default()).await.expect("a new token is taken");
    }
    // Three logins, three writes, and two refused writes.
    assert_eq!(calls.load(SeqCst), 8);
    let request = || tokio_stream::iter([pb::LeaseKeepAliveRequest::default()]);
    let refused = client.lease().lease_keep_alive(request()).await.expect_err("an old token");
    assert!(client.can_resume(&refused).await, "{refused:?}");
    client.lease().lease_keep_alive(request()).await.expect("a new token is taken");
    // The client cannot replace a token from another source.
    let options = Options { login: Some(Login::Token("1".to_owned())), ..options };
    let client = connect(&[&server], &options).await;
    let refused = client.kv().put(pb::PutRequest::default()).await.expect_err("an old token");
    assert_eq!((refused.message(), client.can_resume(&refused).await), (INVALID_TOKEN, false));
}

#[tokio::test]
async fn each_endpoint_has_its_reason() {
    let endpoints = [closed()];
    let options = patient();
    // The search always takes its whole time, which grows until one attempt has ended within it.
    let mut patience = Duration::from_millis(250);
    let failed = loop {
        let error = Client::connect_to_any(&endpoints, &options, patience).await.expect_err("none");
        let ConnectError::Unreachable(failed) = error else { panic!("{error}") };
        patience *= 2;
        if failed[0].1.contains("refused") || patience > HANG_TIMEOUT {
            break failed;
        }
    };
    let refused = format!("dial tcp {}: connect: connection refused", endpoints[0]);
    assert_eq!(failed, [(endpoints[0].clone(), refused)]);
    let wrong = Client::connect_to_any(&["nowhere".to_owned()], &options, HANG_TIMEOUT).await;
    assert!(matches!(wrong, Err(ConnectError::Endpoint(_))), "told at once");
}
