//! JSON gateway, lock service and election service: sends equal requests to Mainstay and to the
//! real etcd, and compares statuses and bodies.
//!
//! Debian's etcd 3.5.16 is built with the major version of grpc-gateway that etcd 3.7 uses. Where
//! the two still differ, Mainstay follows 3.7.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use mainstay_interop::{Directory, Kind, Member, Start, tool};
use mainstay_testing::{TIMEOUT, http, until};
use serde_json::{Value, json};

/// Sends a POST on a new connection. Returns the status, and each line of the body.
fn post(member: &Member, path: &str, body: &str) -> (u16, Vec<String>) {
    send_request(member, "POST", path, body)
}

fn send_request(member: &Member, verb: &str, path: &str, body: &str) -> (u16, Vec<String>) {
    let response = http::request(&member.endpoint(), verb, path, &[], body.as_bytes());
    let response = response.expect("an answer");
    let text = String::from_utf8(response.body).expect("UTF-8");
    (response.status, text.lines().map(str::to_owned).collect())
}

/// Sends a POST whose response does not end. The caller hangs up by dropping the socket.
fn open(member: &Member, path: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(member.endpoint()).expect("it listens");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let len = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\
         Content-Length: {len}\r\n\r\n{body}"
    );
    socket.write_all(request.as_bytes()).expect("sent");
    socket
}

/// Removes the fields that differ between members.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for name in ["cluster_id", "member_id", "raft_term"] {
                if let Some(id) = fields.get_mut(name) {
                    assert!(
                        id.as_str().is_some_and(|id| id.parse::<u64>().is_ok()),
                        "{name}: {id}"
                    );
                    *id = json!("?");
                }
            }
            without_older_names(fields);
            fields.values_mut().for_each(normalize);
        }
        Value::Array(values) => values.iter_mut().for_each(normalize),
        _ => {}
    }
}

/// Removes the fields of an error that the etcd project's builds of 3.5 and Mainstay add, and
/// Debian's build lacks. Each of them repeats another field.
fn without_older_names(fields: &mut serde_json::Map<String, Value>) {
    if let Some(text) = fields.get("error").filter(|error| error.is_string()) {
        assert_eq!(Some(text), fields.get("message"));
        fields.remove("error");
    }
    if let Some(code) = fields.remove("grpc_code") {
        assert_eq!(Some(&code), fields.get("code"));
        assert!(fields.remove("http_code").is_some() && fields.remove("http_status").is_some());
    }
}

/// Part of a reply to compare.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Comparison {
    /// The whole reply.
    Same,
    /// Only status and code of an error, because the text comes from a parser.
    Code,
    /// Mainstay's own status, which differs from 3.5.16, and the reason.
    Newer(u16, &'static str),
}

fn comparable(lines: &[String], how: Comparison) -> Vec<Value> {
    let parse = |line: &String| serde_json::from_str(line).unwrap_or_else(|_| json!(line));
    let mut values: Vec<Value> = lines.iter().map(parse).collect();
    for value in &mut values {
        normalize(value);
        if how == Comparison::Code
            && let Some(fields) = value.as_object_mut()
        {
            fields.retain(|name, _| name == "code");
        }
    }
    values
}

#[rustfmt::skip]
const REQUESTS: &[(&str, &str, Comparison)] = &[
    ("/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, Comparison::Same),
    ("/v3/kv/put", r#"{"key":"YQ","value":"-_8","prev_kv":true}"#, Comparison::Code),
    ("/v3/kv/put", r#"{"key":"YQ==","value":"Mg==","prevKv":true}"#, Comparison::Same),
    ("/v3beta/kv/put", r#"{"key":"Yg==","value":"","nope":{"a":[1,null]}}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","range_end":"Yw=="}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","rangeEnd":"Yw==","limit":"1","sort_order":"DESCEND"}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","range_end":"Yw==","limit":1,"sort_order":2,"sort_target":"MOD"}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","count_only":true} and more"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","keys_only":true,"revision":"3"}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"eg=="}"#, Comparison::Same),
    ("/v3/kv/range?key=eg==", r#"{"key":"YQ=="}"#, Comparison::Same),
    ("/v3/kv%2Frange", r#"{"key":"YQ=="}"#, Comparison::Same),
    ("/v3/kv/range", "", Comparison::Same),
    ("/v3/kv/range", "  ", Comparison::Same),
    ("/v3/kv/range", "{}", Comparison::Same),
    ("/v3/kv/range", r#"{"key":null,"limit":null}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","revision":"999"}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","sort_order":9}"#, Comparison::Newer(400, "3.7 refuses orders that it does not know")),
    ("/v3/kv/range", r#"{"key":"YQ==","limit":"x"}"#, Comparison::Code),
    ("/v3/kv/range", r#"{"key":"YQ==","limit":9223372036854775808}"#, Comparison::Code),
    ("/v3/kv/range", r#"{"key":"YQ==","limit":1.5}"#, Comparison::Code),
    ("/v3/kv/range", r#"{"key":"!"}"#, Comparison::Code),
    ("/v3/kv/range", r#"{"key":1}"#, Comparison::Code),
    ("/v3/kv/range", r#"{"key":"YQ==","keys_only":"true"}"#, Comparison::Code),
    ("/v3/kv/range", "{", Comparison::Code),
    ("/v3/kv/range", "]", Comparison::Code),
    ("/v3/kv/range", "[]", Comparison::Code),
    ("/v3/kv/range", "\"x\"", Comparison::Code),
    ("/v3/kv/txn", r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"Mg=="}],"success":[{"request_put":{"key":"Yw==","value":"Mw=="}},{"requestRange":{"key":"YQ=="}}],"failure":[]}"#, Comparison::Same),
    ("/v3/kv/txn", r#"{"compare":[{"key":"eg==","target":"VERSION","version":"0"},{"key":"eg==","target":"CREATE","create_revision":0}],"success":[{"request_delete_range":{"key":"Yw==","prev_kv":true}}]}"#, Comparison::Same),
    ("/v3/kv/txn", r#"{"compare":[{"key":"YQ==","target":"MOD","result":"LESS","mod_revision":"1"}],"failure":[{"request_txn":{"success":[{"request_put":{"key":"ZA=="}}]}}]}"#, Comparison::Same),
    ("/v3/kv/txn", r#"{"success":[{}]}"#, Comparison::Same),
    ("/v3/kv/deleterange", r#"{"key":"ZA==","prev_kv":true}"#, Comparison::Same),
    ("/v3/kv/deleterange", r#"{"key":"ZA=="}"#, Comparison::Same),
    ("/v3/kv/compaction", r#"{"revision":"3"}"#, Comparison::Same),
    ("/v3/kv/compaction", r#"{"revision":"3"}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"YQ==","revision":1}"#, Comparison::Same),
    ("/v3/lease/grant", r#"{"ID":"7587","TTL":"600"}"#, Comparison::Same),
    ("/v3/lease/grant", r#"{"ID":7587,"TTL":600}"#, Comparison::Same),
    ("/v3/lease/leases", "{}", Comparison::Same),
    ("/v3/kv/lease/leases", "", Comparison::Same),
    ("/v3/kv/put", r#"{"key":"bA==","lease":"7587"}"#, Comparison::Same),
    ("/v3/kv/put", r#"{"key":"bA==","lease":"1"}"#, Comparison::Same),
    ("/v3/lease/timetolive", r#"{"ID":"1","keys":true}"#, Comparison::Same),
    ("/v3/kv/lease/timetolive", r#"{"ID":"1"}"#, Comparison::Same),
    ("/v3/lease/keepalive", r#"{"ID":"7587"}{"ID":"5"}"#, Comparison::Same),
    ("/v3/lease/keepalive", "", Comparison::Same),
    ("/v3/lease/keepalive", "nonsense", Comparison::Same),
    ("/v3/lease/revoke", r#"{"ID":"7587"}"#, Comparison::Same),
    ("/v3/kv/lease/revoke", r#"{"ID":"7587"}"#, Comparison::Same),
    ("/v3/cluster/member/remove", r#"{"ID":"1"}"#, Comparison::Same),
    ("/v3/cluster/member/promote", r#"{"ID":"18446744073709551615"}"#, Comparison::Same),
    ("/v3/cluster/member/add", r#"{"peerURLs":["nonsense"]}"#, Comparison::Same),
    ("/v3/maintenance/alarm", r#"{"action":"GET"}"#, Comparison::Same),
    ("/v3/maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":"1","alarm":"NOSPACE"}"#, Comparison::Same),
    ("/v3/maintenance/defragment", "", Comparison::Same),
    ("/v3/maintenance/transfer-leadership", r#"{"targetID":"1"}"#, Comparison::Same),
    ("/v3/auth/status", "", Comparison::Same),
    ("/v3/auth/enable", "", Comparison::Same),
    ("/v3/auth/authenticate", r#"{"name":"a","password":"b"}"#, Comparison::Same),
    ("/v3/auth/user/add", r#"{"name":"u","password":"p"}"#, Comparison::Same),
    ("/v3/auth/user/add", r#"{"name":"u","password":"p"}"#, Comparison::Same),
    ("/v3/auth/user/add", r#"{"name":"v","options":{"no_password":true}}"#, Comparison::Same),
    ("/v3/auth/user/list", "", Comparison::Same),
    ("/v3/auth/role/add", r#"{"name":"r"}"#, Comparison::Same),
    ("/v3/auth/role/grant", r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#, Comparison::Same),
    ("/v3/auth/role/get", r#"{"role":"r"}"#, Comparison::Same),
    ("/v3/auth/user/grant", r#"{"user":"u","role":"r"}"#, Comparison::Same),
    ("/v3/auth/user/get", r#"{"name":"u"}"#, Comparison::Same),
    ("/v3/auth/user/revoke", r#"{"name":"u","role":"nobody"}"#, Comparison::Same),
    ("/v3/auth/role/delete", r#"{"role":"nobody"}"#, Comparison::Same),
    ("/v3/lock/lock", r#"{"name":"bA==","lease":"5"}"#, Comparison::Same),
    ("/v3/lease/grant", r#"{"ID":"77","TTL":"600"}"#, Comparison::Same),
    ("/v3/lock/lock", r#"{"name":"bG9jaw==","lease":"77"}"#, Comparison::Same),
    ("/v3/lock/lock", r#"{"name":"bG9jaw==","lease":"77"}"#, Comparison::Same),
    ("/v3/kv/range", r#"{"key":"bG9jaw==","range_end":"bG9jbA=="}"#, Comparison::Same),
    ("/v3/lock/unlock", r#"{"key":"bG9jay80ZA=="}"#, Comparison::Same),
    ("/v3/lock/unlock", r#"{"key":"bG9jay80ZA=="}"#, Comparison::Same),
    ("/v3/lock/unlock", "", Comparison::Same),
    ("/v3/election/leader", r#"{"name":"ZQ=="}"#, Comparison::Same),
    ("/v3/election/campaign", r#"{"name":"ZQ==","lease":"77","value":"MQ=="}"#, Comparison::Same),
    ("/v3/election/campaign", r#"{"name":"ZQ==","lease":"77","value":"Mg=="}"#, Comparison::Same),
    ("/v3/election/leader", r#"{"name":"ZQ=="}"#, Comparison::Same),
    ("/v3/election/proclaim", r#"{"leader":{"name":"ZQ==","key":"ZS80ZA==","rev":"1","lease":"77"},"value":"Mw=="}"#, Comparison::Same),
    ("/v3/election/proclaim", r#"{"value":"Mw=="}"#, Comparison::Same),
    ("/v3/election/resign", r#"{"leader":{"key":"ZS80ZA==","rev":"1","lease":"77"}}"#, Comparison::Same),
    ("/v3/election/resign", "", Comparison::Same),
    ("/v3/nowhere", "{}", Comparison::Same),
    ("/v3/kv/range/", "{}", Comparison::Same),
    ("/v3alpha/kv/range", "{}", Comparison::Same),
];

#[test]
fn the_same_requests_get_the_same_answers() {
    let directory = Directory::new("gateway");
    let real = Start::new(Kind::Real, &directory.path().join("real.etcd")).run();
    let Some(real) = real else { return };
    let ours = Start::new(Kind::Ours, &directory.path().join("ours.etcd"));
    let ours = ours.flag("--initial-cluster-version=3.5").run().expect("ours is always there");
    let mut wrong = Vec::new();
    for (path, body, how) in REQUESTS {
        let mine = post(&ours, path, body);
        let theirs = post(&real, path, body);
        if let Comparison::Newer(status, why) = how {
            assert!(mine.0 == *status && theirs.0 != *status, "{path}: {why}: {mine:?}");
            continue;
        }
        let a = comparable(&mine.1, *how);
        let b = comparable(&theirs.1, *how);
        if (mine.0, &a) != (theirs.0, &b) {
            wrong.push(format!("{path} {body}: {} {a:?}\n   beside {} {b:?}", mine.0, theirs.0));
        }
    }
    for verb in ["GET", "PUT", "OPTIONS"] {
        let ask = |member: &Member| {
            let (status, lines) = send_request(member, verb, "/v3/kv/range", "");
            (status, comparable(&lines, Comparison::Same))
        };
        assert_eq!(ask(&ours), ask(&real), "{verb}");
    }
    assert!(wrong.is_empty(), "{} differences:\n{}", wrong.len(), wrong.join("\n"));
    ours.stop();
    real.stop();
}

fn keys_below(member: &Member, prefix: &str) -> Vec<String> {
    let prefix = base64(prefix);
    let end = base64("z");
    let body = format!(r#"{{"key":"{prefix}","range_end":"{end}","keys_only":true}}"#);
    let (_, lines) = post(member, "/v3/kv/range", &body);
    let answer: Value = serde_json::from_str(&lines[0]).expect("JSON");
    let kvs = answer["kvs"].as_array().cloned().unwrap_or_default();
    kvs.iter().map(|kv| kv["key"].as_str().expect("a key").to_owned()).collect()
}

fn base64(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::new();
    for chunk in text.as_bytes().chunks(3) {
        let piece = |at: usize| u32::from(chunk.get(at).copied().unwrap_or(0));
        let word = piece(0) << 16 | piece(1) << 8 | piece(2);
        for digit in 0..4 {
            let at = (word >> (18 - 6 * digit)) & 63;
            out.push(if digit <= chunk.len() { char::from(DIGITS[at as usize]) } else { '=' });
        }
    }
    out
}

/// A client that gives up waiting for a lock leaves no key behind. A client that releases the lock
/// lets the next one in.
fn check_lock_handover(kind: Kind) {
    let directory = Directory::new("gateway-locks");
    let Some(member) = Start::new(kind, &directory.path().join("m.etcd")).run() else { return };
    let lock = |member: &Member| {
        let (status, lines) = post(member, "/v3/lock/lock", r#"{"name":"bG9jaw=="}"#);
        assert_eq!(status, 200, "{lines:?}");
        let answer: Value = serde_json::from_str(&lines[0]).expect("JSON");
        answer["key"].as_str().expect("a key").to_owned()
    };
    let held = lock(&member);
    let waiting = open(&member, "/v3/lock/lock", r#"{"name":"bG9jaw=="}"#);
    until("the second waits", || keys_below(&member, "lock/").len() == 2);
    drop(waiting);
    until("it has gone", || keys_below(&member, "lock/") == [held.clone()]);
    std::thread::scope(|scope| {
        let next = scope.spawn(|| lock(&member));
        until("the third waits", || keys_below(&member, "lock/").len() == 2);
        let (status, _) = post(&member, "/v3/lock/unlock", &format!(r#"{{"key":"{held}"}}"#));
        assert_eq!(status, 200);
        let next = next.join().expect("it holds the lock now");
        assert_eq!(keys_below(&member, "lock/"), [next]);
    });
    member.stop();
}

#[test]
fn locks_are_handed_on_by_ours() {
    check_lock_handover(Kind::Ours);
}

#[test]
fn locks_are_handed_on_by_the_real_etcd() {
    check_lock_handover(Kind::Real);
}

/// Observers see every leader and value, and candidates become leader one after another.
fn check_observed_leaders(kind: Kind) {
    let directory = Directory::new("gateway-elections");
    let Some(member) = Start::new(kind, &directory.path().join("m.etcd")).run() else { return };
    for lease in ["16", "17"] {
        post(&member, "/v3/lease/grant", &format!(r#"{{"ID":"{lease}","TTL":"600"}}"#));
    }
    let mut seen = open(&member, "/v3/election/observe", r#"{"name":"ZQ=="}"#);
    let mut text = String::new();
    let mut value = |wanted: &str| {
        let mut bytes = [0; 4096];
        let wanted = format!("\"value\":\"{wanted}\"");
        while !text.replace(' ', "").contains(&wanted) {
            let read = seen.read(&mut bytes).expect("the stream goes on");
            assert_ne!(read, 0, "the stream goes on after {text}");
            text.push_str(&String::from_utf8_lossy(&bytes[..read]));
        }
    };
    let campaign = |lease: &str, value: &str| {
        let body = format!(r#"{{"name":"ZQ==","lease":"{lease}","value":"{value}"}}"#);
        let (status, lines) = post(&member, "/v3/election/campaign", &body);
        assert_eq!(status, 200, "{lines:?}");
        let answer: Value = serde_json::from_str(&lines[0]).expect("JSON");
        answer["leader"].clone()
    };
    let first = campaign("16", "MQ==");
    value("MQ==");
    let body = json!({ "leader": first, "value": "Mg==" }).to_string();
    assert_eq!(post(&member, "/v3/election/proclaim", &body).0, 200);
    value("Mg==");
    std::thread::scope(|scope| {
        let next = scope.spawn(|| campaign("17", "Mw=="));
        until("the second stands", || keys_below(&member, "e/").len() == 2);
        let body = json!({ "leader": first }).to_string();
        assert_eq!(post(&member, "/v3/election/resign", &body).0, 200);
        let next = next.join().expect("it leads now");
        assert_eq!(next["key"], "ZS8xMQ==");
    });
    value("Mw==");
    // A candidate that disconnects leaves the election.
    let waiting = open(&member, "/v3/election/campaign", r#"{"name":"ZQ==","lease":"16"}"#);
    until("the first stands again", || keys_below(&member, "e/").len() == 2);
    drop(waiting);
    until("it has gone", || keys_below(&member, "e/") == ["ZS8xMQ=="]);
    member.stop();
}

#[test]
fn leaders_are_observed_on_ours() {
    check_observed_leaders(Kind::Ours);
}

#[test]
fn leaders_are_observed_on_the_real_etcd() {
    check_observed_leaders(Kind::Real);
}

/// Script for a browser-like client: Node's own `WebSocket` and `fetch`, without further packages.
const PAGE: &str = r"
const endpoint = process.env.INTEROP_ENDPOINT;
const socket = new WebSocket(`ws://${endpoint}/v3/watch`, ['Bearer', 'nobody']);
socket.onopen = () => {
  console.log('protocol', socket.protocol);
  socket.send(JSON.stringify({ create_request: { key: 'dw==' } }));
};
let put;
socket.onmessage = async (message) => {
  const { result } = JSON.parse(message.data);
  if (result.created) {
    const body = JSON.stringify({ key: 'dw==', value: 'MQ==' });
    put = fetch(`http://${endpoint}/v3/kv/put`, { method: 'POST', body });
  } else {
    const done = await put;
    console.log('put', done.status, done.headers.get('access-control-allow-origin'));
    console.log('event', result.events[0].kv.value);
    socket.close();
  }
};
socket.onclose = (event) => console.log('closed', event.wasClean);
socket.onerror = (event) => console.log('failed', event.message);
";

fn check_browser_watch(kind: Kind) {
    let Some(node) = tool("node") else { return };
    let directory = Directory::new("gateway-page");
    let Some(member) = Start::new(kind, &directory.path().join("m.etcd")).run() else { return };
    let page = Command::new(node)
        .args(["--experimental-websocket", "--no-warnings", "-e", PAGE])
        .env("INTEROP_ENDPOINT", member.endpoint())
        .output()
        .expect("node runs");
    let told = String::from_utf8_lossy(&page.stdout);
    let wanted = "protocol Bearer\nput 200 *\nevent MQ==\nclosed true\n";
    assert_eq!(told, wanted, "{}", String::from_utf8_lossy(&page.stderr));
    member.stop();
}

#[test]
fn a_page_watches_ours() {
    check_browser_watch(Kind::Ours);
}

#[test]
fn a_page_watches_the_real_etcd() {
    check_browser_watch(Kind::Real);
}
