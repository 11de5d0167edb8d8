//! Runs the matrix over the JSON gateway and websockets, and with paths that are similar to those
//! of calls. The calls come from the tables of the `.proto` files and of the gateway's paths.

use http::Uri;
use http::uri::PathAndQuery;
use mainstay_grpc::Code;
use mainstay_proto::descriptors;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::super::super::hostile;
use super::super::super::websocket::Socket;
use super::*;
use crate::gateway::PATHS;

/// Converts a request to the gateway's JSON.
fn json(path: &str, message: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    let request = descriptors::call(path).expect("a call").input();
    mainstay_proto_json::write(&request, message, &mut text).expect("a message");
    text
}

/// Returns the first JSON object of a response. For a stream, that is the first line.
async fn post(address: &str, path: &str, token: &str, body: &[u8]) -> Value {
    let mut socket = TcpStream::connect(address).await.expect("it listens");
    let shown =
        if token.is_empty() { String::new() } else { format!("authorization: {token}\r\n") };
    let length = body.len();
    let head =
        format!("POST {path} HTTP/1.1\r\nhost: m\r\n{shown}content-length: {length}\r\n\r\n");
    socket.write_all(&[head.as_bytes(), body].concat()).await.expect("sent");
    let mut answer = Vec::new();
    loop {
        let from = answer.iter().position(|byte| *byte == b'{').unwrap_or(answer.len());
        let mut values = serde_json::Deserializer::from_slice(&answer[from..]).into_iter();
        if let Some(Ok(value)) = values.next() {
            return value;
        }
        let read = socket.read_buf(&mut answer).await.expect("readable");
        assert_ne!(read, 0, "{path}: {}", String::from_utf8_lossy(&answer));
    }
}

/// Like [`post`], but over a websocket, which takes the token in a cookie.
async fn post_websocket(address: &str, path: &str, token: &str, body: &[u8]) -> Value {
    let shown = if token.is_empty() { String::new() } else { format!("cookie: token={token}\r\n") };
    let headers = format!("sec-websocket-version: 13\r\n{shown}");
    let (mut socket, head) = Socket::ask(address, path, &headers).await;
    assert!(head.starts_with("http/1.1 101"), "{head}");
    socket.send(0x81, body).await;
    socket.json().await
}

/// Returns the error in a JSON response.
fn text_in(answer: &Value) -> String {
    let told =
        [&answer["message"], &answer["error"]["message"], &answer["result"]["cancel_reason"]];
    reason_in(told.into_iter().find_map(Value::as_str).unwrap_or_default())
}

#[test]
fn the_gateway_lets_nobody_further() {
    let scene = TestCluster::new("auth-gateway");
    run(async {
        let (callers, lease) = scene.callers().await;
        let address = &scene.member.address;
        let mut asked = 0;
        for caller in callers.iter().filter(|caller| !caller.by_certificate) {
            for (rpc, path) in PATHS {
                let called = rpc.method().path;
                let (rule, message) = row(called, lease);
                if caller.skips(rule, called) {
                    continue;
                }
                let body = json(called, &message);
                let escaped = path.replacen("/v3/", "/v3beta/", 1).replace("/l", "/%6c");
                for (api, answer) in [
                    ("JSON", post(address, path, &caller.token, &body).await),
                    ("escaped", post(address, &escaped, &caller.token, &body).await),
                    ("websocket", post_websocket(address, path, &caller.token, &body).await),
                ] {
                    let found = caller.refusal(&text_in(&answer));
                    let name = caller.name;
                    assert_eq!(found, caller.expected(rule), "{path} by {name}: {api} {answer}");
                    asked += 1;
                }
            }
        }
        assert!(asked > 8 * 45 * 3, "{asked} questions");
    });
}

/// The certificate may be that of a proxy. So a client with a certificate that names a user is
/// refused by the gateway (CVE-2018-16886).
#[test]
fn the_gateway_knows_nobody_by_a_certificate() {
    let scene = TestCluster::new("auth-gateway-tls");
    run(async {
        let (callers, _) = scene.callers().await;
        let status = async |caller: &TestCaller, path: &str, body: &'static str| {
            let mut request = caller.client.request(path);
            request.headers_mut().remove("content-type");
            let (response, mut stream) = caller.client.open(request).await;
            // The server may refuse the request before it has read the body.
            let _ = stream.send_data(Bytes::from_static(body.as_bytes()), true);
            response.await.expect("a response").status()
        };
        for caller in callers.iter().filter(|caller| caller.by_certificate) {
            if caller.name.is_empty() {
                // A client whose certificate has no name may log in, as with etcd. Until then it
                // has no identity.
                let root = r#"{"name":"root","password":"root's"}"#;
                assert_eq!(status(caller, "/v3/auth/authenticate", root).await, 200);
                assert_eq!(status(caller, "/v3/kv/range", r#"{"key":"YQ=="}"#).await, 400);
                continue;
            }
            for (_, path) in PATHS {
                assert_eq!(status(caller, path, "{}").await, 400, "{path} by {:?}", caller.name);
            }
        }
    });
}

/// Returns paths that are similar to that of a call. If an authorization check compares paths in
/// another way than the router, one of them may slip past it (CVE-2026-33186).
fn similar_paths(path: &str) -> Vec<String> {
    let (service, method) = path.rsplit_once('/').expect("a path");
    let mut names = vec![
        format!("/{path}"),
        format!("{path}/"),
        format!("{service}%2F{method}"),
        format!("{service}//{method}"),
        format!("/.{path}"),
        path.to_ascii_lowercase(),
        path.to_ascii_uppercase(),
    ];
    names.retain(|name| name != path);
    names
}

#[test]
fn a_name_that_is_almost_a_calls_is_no_call() {
    let scene = TestCluster::new("auth-paths");
    run(async {
        let (callers, lease) = scene.callers().await;
        for caller in &callers {
            if !caller.by_certificate {
                without_slash(&scene.member.address, &caller.token, lease).await;
            }
            for path in RPCS {
                let (_, message) = row(path, lease);
                for name in similar_paths(path) {
                    let answer = send_to(caller, &name, &message).await;
                    let code = (answer.code, answer.messages.len());
                    assert_eq!(code, (Code::Unimplemented as u8, 0), "{name} by {}", caller.name);
                }
            }
            for (_, path) in PATHS.iter().filter(|_| !caller.by_certificate) {
                for name in [format!("/{path}"), format!("{path}/"), path.to_ascii_uppercase()] {
                    let answer = post_almost(&scene.member.address, &name, &caller.token).await;
                    let status = if name.starts_with("//") { "307" } else { "404" };
                    assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{name}: {answer}");
                }
            }
        }
    });
}

/// Makes every call with its path without the leading slash, which HTTP libraries do not send. The
/// server must reset each of them.
async fn without_slash(address: &str, token: &str, lease: i64) {
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let mut socket = hostile::open(address).await;
    for (n, path) in RPCS.iter().enumerate() {
        let stream = 2 * n as u32 + 1;
        // POST and http, then the path and other headers as literals (RFC 7541, 6.2.2).
        let mut headers = [&b"\x83\x86\x04"[..], &text(&path[1..]), b"\x01\x06member"].concat();
        for (name, value) in [("content-type", "application/grpc"), ("token", token)] {
            headers.extend([&[0][..], &text(name), &text(value)].concat());
        }
        let (_, message) = row(path, lease);
        let call = [
            hostile::frame(1, 4, stream, &headers),
            hostile::frame(0, 1, stream, &frame(&message)),
        ];
        socket.write_all(&call.concat()).await.expect("sent");
    }
    let mut resets = 0;
    while resets < RPCS.len() {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await.expect("a frame");
        let [high, middle, low, kind, _, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        socket.read_exact(&mut payload).await.expect("the frame is whole");
        match (kind, u32::from_be_bytes(stream)) {
            (RESET, _) => resets += 1,
            (WINDOW, _) | (_, 0) => {}
            (_, stream) => panic!("{} is answered", RPCS[stream as usize / 2]),
        }
    }
}

/// Types of frames.
const RESET: u8 = 3;
const WINDOW: u8 = 8;

/// Makes a call with another path.
async fn send_to(caller: &TestCaller, name: &str, message: &[u8]) -> Answer {
    let mut request = caller.client.request("/");
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(name).expect("a path"));
    *request.uri_mut() = Uri::from_parts(parts).expect("a URI");
    if !caller.token.is_empty() {
        request.headers_mut().insert("token", caller.token.parse().expect("a header"));
    }
    caller.client.send(request, frame(message)).await
}

async fn post_almost(address: &str, path: &str, token: &str) -> String {
    let mut socket = TcpStream::connect(address).await.expect("it listens");
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: m\r\nconnection: close\r\nauthorization: {token}\r\n\
         content-length: 2\r\n\r\n{{}}"
    );
    socket.write_all(head.as_bytes()).await.expect("sent");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.expect("readable");
    answer
}
