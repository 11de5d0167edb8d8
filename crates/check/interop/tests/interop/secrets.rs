//! Tests that no secret leaks. Recognizable secrets are sent to a real member through every
//! interface, and all output is searched for them: the log at debug level, the audit log, metrics,
//! debug pages, replies, etcdctl's output, and (for passwords) the data directory.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use mainstay_interop::secrets::{Outputs, base64};
use mainstay_interop::{Directory, Kind, Member, Start, our_program};
use mainstay_testing::{TIMEOUT, http};
use serde_json::json;

use crate::patient;

const ROOT: &str = "canary-password-of-root-4f1d";
const ALICE: &str = "canary-password-of-alice-9b2e";
const CHANGED: &str = "canary-password-changed-77aa";
const WRONG: &str = "canary-password-wrong-c0de";
const SECRET: &str = "canary-secret-of-tokens-51ab-and-more-of-it";
const VALUE: &str = "canary-value-e5e5";
const FORGED: &str = "canaryletterssss.999999999";
/// Name that is not secret and must be found, which proves that the output was searched.
const NAME: &str = "canary-name-of-nobody";

/// Returns the sources that contain a secret. Replies to requests with the secret value are
/// excluded, because errors may quote an invalid value.
fn leaks(outputs: &Outputs, secret: &str) -> Vec<String> {
    let mut places = outputs.find(secret);
    places.retain(|place| secret != VALUE || !place.starts_with("answer of"));
    places
}

/// Sends a raw request, and returns the raw response, so that every byte of it is searched.
fn send(member: &Member, request: &str) -> Vec<u8> {
    let mut socket = TcpStream::connect(member.endpoint()).expect("it listens");
    let ends = request.contains("Connection: close");
    let timeout = if ends { TIMEOUT } else { Duration::from_secs(2) };
    socket.set_read_timeout(Some(timeout)).expect("a timeout");
    socket.write_all(request.as_bytes()).expect("sent");
    let mut answer = Vec::new();
    // A websocket is not closed by the server, so the read ends with a timeout.
    let _ = socket.read_to_end(&mut answer);
    answer
}

fn post(member: &Member, path: &str, headers: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    send(
        member,
        &format!(
            "POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n{headers}\
             Content-Length: {length}\r\n\r\n{body}"
        ),
    )
}

fn post_ok(member: &Member, path: &str, token: &str, body: &serde_json::Value) -> String {
    let headers = if token.is_empty() { vec![] } else { vec![("Authorization", token)] };
    let body = body.to_string();
    let response = http::request(&member.endpoint(), "POST", path, &headers, body.as_bytes());
    let response = response.expect("an answer");
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    response.text()
}

fn token_of(answer: &str) -> String {
    let (_, rest) = answer.split_once(r#""token":""#).expect("a token");
    rest.split('"').next().expect("its end").to_owned()
}

/// Creates users and enables authentication. Returns the tokens of root and alice.
fn set_up(member: &Member) -> [String; 2] {
    for (name, password) in [("root", ROOT), ("alice", ALICE)] {
        post_ok(member, "/v3/auth/user/add", "", &json!({"name": name, "password": password}));
    }
    post_ok(member, "/v3/auth/user/grant", "", &json!({"user": "root", "role": "root"}));
    post_ok(member, "/v3/auth/enable", "", &json!({}));
    [("root", ROOT), ("alice", ALICE)].map(|(name, password)| {
        let login = json!({"name": name, "password": password});
        token_of(&post_ok(member, "/v3/auth/authenticate", "", &login))
    })
}

/// Sends valid, invalid and malformed requests over HTTP.
fn send_by_http(member: &Member, [root, alice]: &[String; 2], outputs: &mut Outputs) {
    let value = base64(VALUE.as_bytes());
    let put = json!({"key": "a2V5", "value": value}).to_string();
    let bearer = |token: &str| format!("Authorization: Bearer {token}\r\n");
    let name = NAME;
    let wrong = WRONG;
    let login = "/v3/auth/authenticate";
    let forged = FORGED.to_owned();
    let other = format!("{alice}x");
    let half = format!("{{\"name\":\"root\",\"password\":\"{ROOT}");
    for (path, headers, body) in [
        (login, String::new(), json!({"name": name, "password": wrong}).to_string()),
        (login, String::new(), json!({"name": "alice", "password": wrong}).to_string()),
        (login, String::new(), format!(r#"{{"name":"alice","password":{{"a":"{ROOT}"}}}}"#)),
        (login, String::new(), format!(r#"{{"name":7,"password":"{ROOT}"}}"#)),
        (login, String::new(), format!(r#"{{"name":"root","{ROOT}":1}}"#)),
        (login, String::new(), half),
        ("/v3/kv/put", bearer(root), put.clone()),
        ("/v3/kv/put", bearer(alice), put.clone()),
        ("/v3/kv/put", bearer(&forged), put.clone()),
        ("/v3/kv/put", bearer(&other), put.clone()),
        ("/v3/kv/put", bearer(root), format!(r#"{{"key":"a2V5","value":"{value}!"}}"#)),
        ("/v3/kv/put", bearer(root), format!(r#"{{"key":"a2V5","lease":"{value}"}}"#)),
        ("/v3/kv/nothing", bearer(root), put.clone()),
        ("/v3/auth/user/add", bearer(alice), json!({"name": "x", "password": ALICE}).to_string()),
        ("/v3/auth/user/add", bearer(root), json!({"name": "root", "password": ROOT}).to_string()),
        (
            "/v3/auth/user/changepw",
            bearer(root),
            json!({"name": "nobody", "password": CHANGED}).to_string(),
        ),
        ("/v3/auth/user/add", bearer(root), json!({"name": "", "password": CHANGED}).to_string()),
    ] {
        outputs.add(format!("answer of {path}"), post(member, path, &headers, &body));
    }
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    for token in [root, &forged] {
        let request = format!(
            "GET /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\n{upgrade}\
             Sec-WebSocket-Protocol: Bearer, {token}\r\n\r\n"
        );
        outputs.add("websocket", send(member, &request));
    }
    // Bytes that belong to no protocol.
    outputs.add("nonsense", send(member, &format!("{ROOT}\r\n{root}\r\n\r\n")));
    let http2 = format!("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n{ROOT}{root}{ROOT}{root}");
    outputs.add("nonsense in HTTP/2", send(member, &http2));
}

/// Sends requests over gRPC with etcdctl, whose output is searched, too.
fn send_by_etcdctl(member: &Member, [root, _]: &[String; 2], outputs: &mut Outputs) {
    let user = |name: &str, password: &str| format!("--user={name}:{password}");
    let root_user = user("root", ROOT);
    let alice = user("alice", ALICE);
    let passwd = format!("user add bob:{CHANGED}");
    for (who, line) in [
        (&root_user, "put key other"),
        (&root_user, "del key"),
        (&root_user, &*passwd),
        (&root_user, "user get bob"),
        (&root_user, "endpoint status -w json"),
        (&root_user, "role list"),
        (&alice, "get key"),
        (&alice, "auth disable"),
        (&user("alice", WRONG), "get key"),
        (&user(NAME, WRONG), "get key"),
        (&format!("--auth-jwt-token={FORGED}"), "get key"),
        (&format!("--auth-jwt-token={root}"), "get missing"),
    ] {
        let said = patient::etcdctl(our_program("etcdctl"))
            .arg(format!("--endpoints={}", member.endpoint()))
            .arg(who)
            .args(line.split(' '))
            .output()
            .expect("it runs");
        outputs.add(format!("etcdctl {line}"), [said.stdout, said.stderr].concat());
    }
    let change = json!({"name": "alice", "password": CHANGED});
    post_ok(member, "/v3/auth/user/changepw", root, &change);
}

const PAGES: &[&str] = &[
    "/metrics",
    "/health",
    "/livez?verbose",
    "/readyz?verbose",
    "/version",
    "/debug/vars",
    "/debug/requests",
    "/debug/events",
    "/debug/pprof/",
    "/debug/pprof/goroutine?debug=2",
    "/debug/pprof/heap?debug=1",
    "/debug/pprof/cmdline",
    "/config/local/log",
];

fn files(directory: &Path, outputs: &mut Outputs) {
    for entry in fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            files(&path, outputs);
        } else if let Ok(mut bytes) = fs::read(&path) {
            // Remove the zeros at the end of the log's segments, which are 64 MB long.
            let end = mainstay_wal::used_len(&bytes);
            bytes.truncate(end);
            outputs.add(path.display().to_string(), bytes);
        }
    }
}

fn check_no_leaks(mode: &str, auth_token: &str, directory: &Directory) {
    let data = directory.path().join(format!("{mode}.etcd"));
    let audit = directory.path().join(format!("{mode}.audit"));
    let start = Start::new(Kind::Ours, &data)
        .flag("--bcrypt-cost=4")
        .flag(auth_token)
        .flag("--log-level=debug")
        .flag("--metrics=extensive")
        .flag("--enable-pprof")
        .flag("--warning-unary-request-duration=1ns")
        .flag("--warning-apply-duration=1ns")
        .flag(&format!("--audit-log-path={}", audit.display()));
    let member = start.run().expect("ours is never missing");
    let tokens = set_up(&member);
    let mut outputs = Outputs::default();
    send_by_http(&member, &tokens, &mut outputs);
    send_by_etcdctl(&member, &tokens, &mut outputs);
    for page in PAGES {
        let headers =
            format!("GET {page} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
        outputs.add(*page, send(&member, &headers));
    }
    outputs.add("the log while it runs", member.log());
    let log = data.with_extension("Ours.log");
    member.stop();
    outputs.add("the log", fs::read(&log).expect("a log"));
    outputs.add("the audit log", fs::read(&audit).expect("an audit log"));
    for secret in [ROOT, ALICE, CHANGED, WRONG, SECRET, VALUE, FORGED, &tokens[0], &tokens[1]] {
        assert_eq!(leaks(&outputs, secret), Vec::<String>::new(), "{mode}: {secret} comes out");
    }
    for token in &tokens {
        // The distinctive part of a token: its random letters, or its signature.
        let part = token.split('.').max_by_key(|part| part.len()).expect("parts");
        assert_eq!(outputs.find(part), Vec::<String>::new(), "{mode}: a part of a token comes out");
    }
    let named = outputs.find(NAME);
    assert!(named.contains(&"the log".to_owned()), "{mode}: nothing was searched: {named:?}");
    let mut kept = Outputs::default();
    files(&data, &mut kept);
    for secret in [ROOT, ALICE, CHANGED, WRONG, SECRET] {
        assert_eq!(kept.find(secret), Vec::<String>::new(), "{mode}: {secret} is kept");
    }
    assert!(!kept.find(VALUE).is_empty(), "{mode}: values are kept, or nothing was searched");
}

#[test]
fn no_secret_comes_out_with_simple_tokens() {
    let directory = Directory::new("canary-simple");
    check_no_leaks("simple", "--auth-token=simple", &directory);
}

#[test]
fn no_secret_comes_out_with_signed_tokens() {
    let directory = Directory::new("canary-jwt");
    let key = directory.path().join("key");
    fs::write(&key, SECRET).expect("written");
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    check_no_leaks("jwt", &flag, &directory);
}

/// Proves that the search finds a leak: etcd 3.5.16 writes tokens to its log.
#[test]
fn the_real_etcd_tells_tokens() {
    let directory = Directory::new("canary-real");
    let data = directory.path().join("real.etcd");
    let Some(member) = Start::new(Kind::Real, &data).flag("--bcrypt-cost=4").run() else { return };
    set_up(&member);
    let mut outputs = Outputs::default();
    post(&member, "/v3/kv/put", "Authorization: canary.token\r\n", r#"{"key":"YQ=="}"#);
    outputs.add("the log", member.log());
    member.stop();
    assert_eq!(outputs.find("canary.token"), ["the log"]);
}
