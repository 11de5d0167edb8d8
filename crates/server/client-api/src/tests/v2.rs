//! Tests for the v2 API of a real member. The expected responses are those of etcd 3.5.16, with the
//! indexes of our store.

use std::time::{Duration, Instant};

use mainstay_member_runtime::Options;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::auth::enable;
use super::client::{Client, http1, run};
use super::fake::local;
use super::gateway::post;
use super::real::RealMember;
use crate::member::Login;
use crate::serve::ServerConfig;

fn start(name: &str) -> RealMember {
    let config = ServerConfig { v2: true, ..local() };
    RealMember::start_logging_in(name, Options::default(), config, Login::new(4))
}

/// Sends the request `METHOD PATH FORM`. Returns the status and the body.
async fn ask(address: &str, line: &str) -> (u16, Value) {
    let (status, _, body) = http1(open(address, line).await, "").await;
    // The response to a wait is chunked, so the JSON is between the chunk sizes.
    let json = body.find('{').zip(body.rfind('}')).map_or("", |(from, to)| &body[from..=to]);
    (status, serde_json::from_str(json).unwrap_or_else(|e| panic!("{e}: {line}: {body:?}")))
}

async fn open(address: &str, line: &str) -> TcpStream {
    let mut parts = line.splitn(3, ' ');
    let mut part = || parts.next().unwrap_or_default();
    let method = part();
    let path = part();
    let form = part();
    let request = format!(
        "{method} /v2/keys{path} HTTP/1.1\r\nhost: m\r\nconnection: close\r\ncontent-type: \
         application/x-www-form-urlencoded\r\ncontent-length: {}\r\n\r\n{form}",
        form.len()
    );
    let mut socket = TcpStream::connect(address).await.expect("it listens");
    socket.write_all(request.as_bytes()).await.expect("sent");
    socket
}

fn file(key: &str, value: &str, modified: u64, created: u64) -> Value {
    json!({ "key": key, "value": value, "modifiedIndex": modified, "createdIndex": created })
}

fn dir(key: &str, modified: u64, created: u64) -> Value {
    json!({ "key": key, "dir": true, "modifiedIndex": modified, "createdIndex": created })
}

fn without_value(mut node: Value) -> Value {
    node.as_object_mut().expect("a node").remove("value");
    node
}

fn wrong(code: u64, message: &str, cause: &str, index: u64) -> Value {
    json!({ "errorCode": code, "message": message, "cause": cause, "index": index })
}

/// A request, and the status and body of its response.
type Step = (&'static str, u16, Value);
const QUEUED: &str = "/queue/00000000000000000005";

fn changes() -> Vec<Step> {
    vec![
        ("PUT /foo value=bar", 201, json!({ "action": "set", "node": file("/foo", "bar", 2, 2) })),
        (
            "PUT /foo?value=lost value=bar+2%21",
            200,
            json!({ "action": "set", "node": file("/foo", "bar 2!", 3, 3), "prevNode": file("/foo", "bar", 2, 2) }),
        ),
        ("PUT /d/e/f value=x", 201, json!({ "action": "set", "node": file("/d/e/f", "x", 4, 4) })),
        (
            "POST /queue value=job",
            201,
            json!({ "action": "create", "node": file(QUEUED, "job", 5, 5) }),
        ),
        ("GET /nope/x", 404, wrong(100, "Key not found", "/nope", 5)),
        ("PUT /foo?prevExist=false value=1", 412, wrong(105, "Key already exists", "/foo", 5)),
        ("PUT /foo?prevValue=z value=1", 412, wrong(101, "Compare failed", "[z != bar 2!]", 5)),
        (
            "PUT /foo?prevValue=z&prevIndex=9 value=1",
            412,
            wrong(101, "Compare failed", "[z != bar 2!] [9 != 3]", 5),
        ),
        (
            "PUT /foo?prevExist=true value=1",
            200,
            json!({ "action": "update", "node": file("/foo", "1", 6, 3), "prevNode": file("/foo", "bar 2!", 3, 3) }),
        ),
        (
            "PUT /foo?prevIndex=6 value=2&noValueOnSuccess=true",
            200,
            json!({ "action": "compareAndSwap" }),
        ),
        ("DELETE /foo?prevValue=1", 412, wrong(101, "Compare failed", "[1 != 2]", 7)),
        (
            "DELETE /foo?prevValue=2",
            200,
            json!({ "action": "compareAndDelete", "node": without_value(file("/foo", "", 8, 3)), "prevNode": file("/foo", "2", 7, 3) }),
        ),
        ("DELETE /foo", 404, wrong(100, "Key not found", "/foo", 8)),
        ("DELETE /queue", 403, wrong(102, "Not a file", "/queue", 8)),
        ("DELETE /queue?dir=true", 403, wrong(108, "Directory not empty", "/queue", 8)),
        ("PUT /d/e value=1", 403, wrong(102, "Not a file", "/d/e", 8)),
        ("PUT /d/e/f/g value=1", 400, wrong(104, "Not a directory", "/d/e/f", 8)),
        ("PUT / value=1", 400, wrong(107, "Root is read only", "/", 8)),
        (
            "PUT /n ttl=abc",
            400,
            wrong(
                202,
                "The given TTL in POST form is not a number",
                "invalid value for \"ttl\"",
                0,
            ),
        ),
    ]
}

fn directories() -> Vec<Step> {
    vec![
        (
            "PUT /_hidden/x value=1",
            201,
            json!({ "action": "set", "node": file("/_hidden/x", "1", 9, 9) }),
        ),
        (
            "GET /?recursive=true&sorted=true",
            200,
            json!({ "action": "get", "node": { "dir": true, "nodes": [
                { "key": "/d", "dir": true, "modifiedIndex": 4, "createdIndex": 4, "nodes": [
                    { "key": "/d/e", "dir": true, "modifiedIndex": 4, "createdIndex": 4,
                      "nodes": [file("/d/e/f", "x", 4, 4)] },
                ] },
                { "key": "/queue", "dir": true, "modifiedIndex": 5, "createdIndex": 5,
                  "nodes": [file(QUEUED, "job", 5, 5)] },
            ] } }),
        ),
        (
            "GET /d?quorum=true",
            200,
            json!({ "action": "get", "node": { "key": "/d", "dir": true, "nodes": [dir("/d/e", 4, 4)],
                    "modifiedIndex": 4, "createdIndex": 4 } }),
        ),
        (
            "DELETE /d?recursive=true",
            200,
            json!({ "action": "delete", "node": dir("/d", 10, 4), "prevNode": dir("/d", 4, 4) }),
        ),
        ("GET /d/e/f", 404, wrong(100, "Key not found", "/d", 10)),
        ("PUT /empty dir=true", 201, json!({ "action": "set", "node": dir("/empty", 11, 11) })),
        (
            "DELETE /empty?dir=true",
            200,
            json!({ "action": "delete", "node": dir("/empty", 12, 11), "prevNode": dir("/empty", 11, 11) }),
        ),
    ]
}

#[test]
fn keys_and_directories_as_in_etcd_3_5() {
    let member = start("v2-keys");
    run(async {
        for (line, status, body) in changes().into_iter().chain(directories()) {
            assert_eq!(ask(&member.address, line).await, (status, body), "{line}");
        }
    });
}

#[test]
fn a_wait_gets_the_next_event_and_older_ones() {
    let member = start("v2-wait");
    run(async {
        let ask = async |line: &str| ask(&member.address, line).await.1;
        let mut waiting = open(&member.address, "GET /a?wait=true&recursive=true").await;
        let mut head = [0; 4096];
        let read = waiting.read(&mut head).await.expect("the head comes at once");
        let head = String::from_utf8_lossy(&head[..read]).to_ascii_lowercase();
        assert!(head.contains("x-etcd-index: 1\r\n"), "{head}");
        for line in ["PUT /b value=1", "PUT /a/_hidden value=1", "PUT /a/b/c value=1"] {
            ask(line).await;
        }
        let mut event = String::new();
        waiting.read_to_string(&mut event).await.expect("it ends");
        assert!(event.contains(r#"{"action":"set","node":{"key":"/a/b/c","value":"1""#), "{event}");
        let set = json!({ "action": "set", "node": file("/b", "1", 2, 2) });
        assert_eq!(ask("GET /b?wait=true&waitIndex=1").await, set);
        // A watcher gets an event when its directory is deleted.
        ask("DELETE /a?recursive=true").await;
        let deleted = ask("GET /a/b/c?wait=true&waitIndex=5").await;
        assert_eq!((&deleted["action"], &deleted["node"]["key"]), (&json!("delete"), &json!("/a")));
        post(&member.address, "/v3/kv/compaction", r#"{"revision":"5"}"#).await;
        let cleared = ask("GET /b?wait=true&waitIndex=2").await;
        assert_eq!(cleared["errorCode"], 401);
    });
}

#[test]
fn a_time_to_live_ends_a_node_and_what_is_in_it() {
    let member = start("v2-ttl");
    run(async {
        let ask = async |line: &str| ask(&member.address, line).await;
        let begun = Instant::now();
        // A response has the remaining time, rounded up.
        let assert_ttl = |answer: &Value, ttl: u64| {
            let left = answer["node"]["ttl"].as_u64().expect("a TTL");
            assert!(left <= ttl && left + begun.elapsed().as_secs() >= ttl, "{answer}");
        };
        let (_, made) = ask("PUT /d dir=true&ttl=300").await;
        assert_ttl(&made, 300);
        assert!(made["node"]["expiration"].as_str().is_some_and(|text| text.ends_with('Z')));
        ask("PUT /d/x value=1").await;
        // The TTL is longer than that of the directory.
        ask("PUT /d/y value=1&ttl=900").await;
        let (_, made) = ask("PUT /z value=1&ttl=600").await;
        assert_ttl(&made, 600);
        let (_, kept) = ask("PUT /z refresh=true&ttl=700&prevExist=true").await;
        assert_eq!(kept["node"]["value"], "1");
        assert_ttl(&kept, 700);
        member.skip(Duration::from_secs(300));
        // The refresh causes no event.
        let (_, expired) = ask("GET /?wait=true&recursive=true&waitIndex=6").await;
        assert_eq!((&expired["action"], &expired["node"]["key"]), (&json!("expire"), &json!("/d")));
        assert_eq!(ask("GET /d/x").await.0, 404);
        let leases = post(&member.address, "/v3/lease/leases", "").await.2;
        assert_eq!(leases["leases"].as_array().map(Vec::len), Some(1), "{leases}");
        let (_, kept) = ask("PUT /z value=2").await;
        assert_eq!(kept["node"]["ttl"], Value::Null);
        let leases = post(&member.address, "/v3/lease/leases", "").await.2;
        assert_eq!(leases["leases"], Value::Null, "nothing hangs on it");
    });
}

/// A new leader extends leases, so a key may outlive its node.
#[test]
fn an_expired_node_has_its_event_before_it_is_replaced() {
    let member = start("v2-overdue");
    run(async {
        let base64 = |text: &str| mainstay_types::base64::encode(text.as_bytes());
        let key = base64("etcd-v2/a");
        let value = base64(r#"{"value":"1","expiresMillis":1}"#);
        post(&member.address, "/v3/lease/grant", r#"{"ID":7,"TTL":600}"#).await;
        let put = json!({"key": key, "value": value, "lease": 7}).to_string();
        post(&member.address, "/v3/kv/put", &put).await;
        assert_eq!(ask(&member.address, "PUT /a value=2&prevExist=false").await.0, 201);
        let (_, first) = ask(&member.address, "GET /a?wait=true&waitIndex=3").await;
        assert_eq!(first["action"], "expire");
    });
}

/// The names in a queue are in the order in which the keys were added.
#[test]
fn names_in_a_queue_follow_each_other() {
    let member = start("v2-queue");
    run(async {
        let address = member.address.clone();
        let adding = (0..20).map(|n| {
            let address = address.clone();
            tokio::spawn(async move { ask(&address, &format!("POST /q value={n}")).await })
        });
        let adding: Vec<_> = adding.collect();
        for added in adding {
            assert_eq!(added.await.expect("no panic").0, 201);
        }
        let (_, all) = ask(&address, "GET /q").await;
        let all = all["node"]["nodes"].as_array().expect("a directory").clone();
        let indexes: Vec<_> = all.iter().map(|node| node["createdIndex"].as_u64()).collect();
        assert_eq!(all.len(), 20);
        assert!(indexes.is_sorted(), "{indexes:?}");
    });
}

#[test]
fn the_api_is_off_by_default_and_closed_to_all_while_there_are_users() {
    let plain = RealMember::start_with("v2-off", Options::default(), local());
    let member = start("v2-auth");
    run(async {
        let socket = open(&plain.address, "GET /").await;
        assert_eq!(http1(socket, "").await.0, 404);
        ask(&member.address, "PUT /a value=secret").await;
        enable(&Client::connect(&member.address).await).await;
        for line in ["GET /a", "PUT /a value=1", "GET /a?wait=true&waitIndex=1", "DELETE /a"] {
            let (status, refused) = ask(&member.address, line).await;
            assert_eq!((status, &refused["errorCode"]), (401, &json!(110)), "{line}");
        }
    });
}
