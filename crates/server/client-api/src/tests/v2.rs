//! Tests for the v2 API of a real member. The expected responses come from etcd 3.5.16, with
//! the indexes adjusted to Mainstay's store.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::auth::enable_auth;
use super::client::{GrpcClient, HttpResponse, run, send_http1};
use super::gateway::post_json;
use super::member::{TestMember, local_config};
use crate::serve::ServerConfig;

fn start_v2_member() -> TestMember {
    let config = ServerConfig { enable_v2: true, ..local_config() };
    TestMember::start_with(config)
}

/// Sends a request written as `METHOD PATH FORM`, and returns the status and the JSON body.
async fn call_v2(address: &str, line: &str) -> (u16, Value) {
    let HttpResponse { status, body, .. } =
        send_http1(send_v2_request(address, line).await, "").await;

    // The response to a wait is chunked, so the JSON is between the chunk sizes.
    let json = body.find('{').zip(body.rfind('}')).map_or("", |(start, end)| &body[start..=end]);
    (status, serde_json::from_str(json).unwrap_or_else(|e| panic!("{e}: {line}: {body:?}")))
}

/// Sends a request like [`call_v2`], but leaves the response unread.
async fn send_v2_request(address: &str, line: &str) -> TcpStream {
    let mut parts = line.splitn(3, ' ');
    let mut next_part = || parts.next().unwrap_or_default();
    let method = next_part();
    let path = next_part();
    let form = next_part();

    let request = format!(
        "{method} /v2/keys{path} HTTP/1.1\r\nhost: m\r\nconnection: close\r\ncontent-type: \
         application/x-www-form-urlencoded\r\ncontent-length: {}\r\n\r\n{form}",
        form.len()
    );

    let mut socket = TcpStream::connect(address).await.expect("the server listens");
    socket.write_all(request.as_bytes()).await.expect("sent");
    socket
}

fn file_node(key: &str, value: &str, modified_index: u64, created_index: u64) -> Value {
    json!({
        "key": key,
        "value": value,
        "modifiedIndex": modified_index,
        "createdIndex": created_index,
    })
}

fn dir_node(key: &str, modified_index: u64, created_index: u64) -> Value {
    json!({
        "key": key,
        "dir": true,
        "modifiedIndex": modified_index,
        "createdIndex": created_index,
    })
}

fn without_value(mut node: Value) -> Value {
    node.as_object_mut().expect("a node").remove("value");
    node
}

fn error_body(code: u64, message: &str, cause: &str, index: u64) -> Value {
    json!({ "errorCode": code, "message": message, "cause": cause, "index": index })
}

/// A request, and the status and body of its response.
type V2Exchange = (&'static str, u16, Value);

const QUEUE_ITEM_KEY: &str = "/queue/00000000000000000005";

#[expect(clippy::too_many_lines, reason = "a table of test cases")]
fn key_exchanges() -> Vec<V2Exchange> {
    vec![
        (
            "PUT /foo value=bar",
            201,
            json!({ "action": "set", "node": file_node("/foo", "bar", 2, 2) }),
        ),
        (
            "PUT /foo?value=lost value=bar+2%21",
            200,
            json!({
                "action": "set",
                "node": file_node("/foo", "bar 2!", 3, 3),
                "prevNode": file_node("/foo", "bar", 2, 2),
            }),
        ),
        (
            "PUT /d/e/f value=x",
            201,
            json!({ "action": "set", "node": file_node("/d/e/f", "x", 4, 4) }),
        ),
        (
            "POST /queue value=job",
            201,
            json!({ "action": "create", "node": file_node(QUEUE_ITEM_KEY, "job", 5, 5) }),
        ),
        ("GET /nope/x", 404, error_body(100, "Key not found", "/nope", 5)),
        ("PUT /foo?prevExist=false value=1", 412, error_body(105, "Key already exists", "/foo", 5)),
        (
            "PUT /foo?prevValue=z value=1",
            412,
            error_body(101, "Compare failed", "[z != bar 2!]", 5),
        ),
        (
            "PUT /foo?prevValue=z&prevIndex=9 value=1",
            412,
            error_body(101, "Compare failed", "[z != bar 2!] [9 != 3]", 5),
        ),
        (
            "PUT /foo?prevExist=true value=1",
            200,
            json!({
                "action": "update",
                "node": file_node("/foo", "1", 6, 3),
                "prevNode": file_node("/foo", "bar 2!", 3, 3),
            }),
        ),
        (
            "PUT /foo?prevIndex=6 value=2&noValueOnSuccess=true",
            200,
            json!({ "action": "compareAndSwap" }),
        ),
        ("DELETE /foo?prevValue=1", 412, error_body(101, "Compare failed", "[1 != 2]", 7)),
        (
            "DELETE /foo?prevValue=2",
            200,
            json!({
                "action": "compareAndDelete",
                "node": without_value(file_node("/foo", "", 8, 3)),
                "prevNode": file_node("/foo", "2", 7, 3),
            }),
        ),
        ("DELETE /foo", 404, error_body(100, "Key not found", "/foo", 8)),
        ("DELETE /queue", 403, error_body(102, "Not a file", "/queue", 8)),
        ("DELETE /queue?dir=true", 403, error_body(108, "Directory not empty", "/queue", 8)),
        ("PUT /d/e value=1", 403, error_body(102, "Not a file", "/d/e", 8)),
        ("PUT /d/e/f/g value=1", 400, error_body(104, "Not a directory", "/d/e/f", 8)),
        ("PUT / value=1", 400, error_body(107, "Root is read only", "/", 8)),
        (
            "PUT /n ttl=abc",
            400,
            error_body(
                202,
                "The given TTL in POST form is not a number",
                "invalid value for \"ttl\"",
                0,
            ),
        ),
    ]
}

fn directory_exchanges() -> Vec<V2Exchange> {
    vec![
        (
            "PUT /_hidden/x value=1",
            201,
            json!({ "action": "set", "node": file_node("/_hidden/x", "1", 9, 9) }),
        ),
        (
            "GET /?recursive=true&sorted=true",
            200,
            json!({ "action": "get", "node": { "dir": true, "nodes": [
                { "key": "/d", "dir": true, "modifiedIndex": 4, "createdIndex": 4, "nodes": [
                    { "key": "/d/e", "dir": true, "modifiedIndex": 4, "createdIndex": 4,
                      "nodes": [file_node("/d/e/f", "x", 4, 4)] },
                ] },
                { "key": "/queue", "dir": true, "modifiedIndex": 5, "createdIndex": 5,
                  "nodes": [file_node(QUEUE_ITEM_KEY, "job", 5, 5)] },
            ] } }),
        ),
        (
            "GET /d?quorum=true",
            200,
            json!({ "action": "get", "node": {
                "key": "/d", "dir": true, "nodes": [dir_node("/d/e", 4, 4)],
                "modifiedIndex": 4, "createdIndex": 4,
            } }),
        ),
        (
            "DELETE /d?recursive=true",
            200,
            json!({
                "action": "delete",
                "node": dir_node("/d", 10, 4),
                "prevNode": dir_node("/d", 4, 4),
            }),
        ),
        ("GET /d/e/f", 404, error_body(100, "Key not found", "/d", 10)),
        (
            "PUT /empty dir=true",
            201,
            json!({ "action": "set", "node": dir_node("/empty", 11, 11) }),
        ),
        (
            "DELETE /empty?dir=true",
            200,
            json!({
                "action": "delete",
                "node": dir_node("/empty", 12, 11),
                "prevNode": dir_node("/empty", 11, 11),
            }),
        ),
    ]
}

#[test]
fn v2_key_and_directory_responses_match_etcd_3_5() {
    let member = start_v2_member();
    run(async {
        for (line, status, body) in key_exchanges().into_iter().chain(directory_exchanges()) {
            assert_eq!(call_v2(&member.address(), line).await, (status, body), "{line}");
        }
    });
}

#[test]
fn v2_wait_returns_future_and_historical_events() {
    let member = start_v2_member();
    run(async {
        let call_v2 = async |line: &str| call_v2(&member.address(), line).await.1;
        let mut wait_socket =
            send_v2_request(&member.address(), "GET /a?wait=true&recursive=true").await;
        let mut head = [0; 4096];
        let read_len = wait_socket.read(&mut head).await.expect("the head arrives immediately");
        let head = String::from_utf8_lossy(&head[..read_len]).to_ascii_lowercase();
        assert!(head.contains("x-etcd-index: 1\r\n"), "{head}");

        for line in ["PUT /b value=1", "PUT /a/_hidden value=1", "PUT /a/b/c value=1"] {
            call_v2(line).await;
        }
        let mut event = String::new();
        wait_socket.read_to_string(&mut event).await.expect("the server closes the connection");
        assert!(event.contains(r#"{"action":"set","node":{"key":"/a/b/c","value":"1""#), "{event}");

        let set_event = json!({ "action": "set", "node": file_node("/b", "1", 2, 2) });
        assert_eq!(call_v2("GET /b?wait=true&waitIndex=1").await, set_event);

        // A watcher gets an event when its directory is deleted.
        call_v2("DELETE /a?recursive=true").await;
        let delete_event = call_v2("GET /a/b/c?wait=true&waitIndex=5").await;
        assert_eq!(
            (&delete_event["action"], &delete_event["node"]["key"]),
            (&json!("delete"), &json!("/a"))
        );

        post_json(&member.address(), "/v3/kv/compaction", r#"{"revision":"5"}"#).await;
        let compacted_error = call_v2("GET /b?wait=true&waitIndex=2").await;
        assert_eq!(compacted_error["errorCode"], 401);
    });
}

#[test]
fn v2_ttl_expires_directory_with_its_children() {
    let member = start_v2_member();
    run(async {
        let call_v2 = async |line: &str| call_v2(&member.address(), line).await;
        let start_time = Instant::now();

        // A response reports the remaining TTL, rounded up to whole seconds.
        let assert_ttl = |response: &Value, ttl: u64| {
            let remaining_secs = response["node"]["ttl"].as_u64().expect("a TTL");
            assert!(
                remaining_secs <= ttl && remaining_secs + start_time.elapsed().as_secs() >= ttl,
                "{response}"
            );
        };

        let (_, create_response) = call_v2("PUT /d dir=true&ttl=300").await;
        assert_ttl(&create_response, 300);
        assert!(
            create_response["node"]["expiration"].as_str().is_some_and(|text| text.ends_with('Z'))
        );
        call_v2("PUT /d/x value=1").await;

        // This key's TTL is longer than its directory's.
        call_v2("PUT /d/y value=1&ttl=900").await;

        let (_, create_response) = call_v2("PUT /z value=1&ttl=600").await;
        assert_ttl(&create_response, 600);
        let (_, update_response) = call_v2("PUT /z refresh=true&ttl=700&prevExist=true").await;
        assert_eq!(update_response["node"]["value"], "1");
        assert_ttl(&update_response, 700);

        member.advance_clock(Duration::from_secs(300));

        // The refresh causes no event.
        let (_, expire_event) = call_v2("GET /?wait=true&recursive=true&waitIndex=6").await;
        assert_eq!(
            (&expire_event["action"], &expire_event["node"]["key"]),
            (&json!("expire"), &json!("/d"))
        );
        assert_eq!(call_v2("GET /d/x").await.0, 404);
        let leases = post_json(&member.address(), "/v3/lease/leases", "").await.body;
        assert_eq!(leases["leases"].as_array().map(Vec::len), Some(1), "{leases}");

        let (_, update_response) = call_v2("PUT /z value=2").await;
        assert_eq!(update_response["node"]["ttl"], Value::Null);
        let leases = post_json(&member.address(), "/v3/lease/leases", "").await.body;
        assert_eq!(leases["leases"], Value::Null, "the unused lease is revoked");
    });
}

/// A new leader extends leases, so the v3 key of a v2 node may outlive the node's TTL.
#[test]
fn v2_overwriting_expired_node_emits_expire_event_first() {
    let member = start_v2_member();
    run(async {
        let base64 = |text: &str| mainstay_types::base64::encode(text.as_bytes());
        let key = base64("etcd-v2/a");
        let value = base64(r#"{"value":"1","expiresMillis":1}"#);
        post_json(&member.address(), "/v3/lease/grant", r#"{"ID":7,"TTL":600}"#).await;
        let put = json!({"key": key, "value": value, "lease": 7}).to_string();
        post_json(&member.address(), "/v3/kv/put", &put).await;

        assert_eq!(call_v2(&member.address(), "PUT /a value=2&prevExist=false").await.0, 201);
        let (_, first_event) = call_v2(&member.address(), "GET /a?wait=true&waitIndex=3").await;
        assert_eq!(first_event["action"], "expire");
    });
}

#[test]
fn v2_post_creates_keys_in_insertion_order() {
    let member = start_v2_member();
    run(async {
        let address = member.address();
        let mut tasks = Vec::new();
        for n in 0..20 {
            let address = address.clone();
            tasks.push(tokio::spawn(async move {
                call_v2(&address, &format!("POST /q value={n}")).await
            }));
        }
        for task in tasks {
            let (status, _) = task.await.expect("no panic");
            assert_eq!(status, 201);
        }

        let (_, listing) = call_v2(&address, "GET /q").await;
        let nodes = listing["node"]["nodes"].as_array().expect("a directory");
        let indexes: Vec<_> = nodes.iter().map(|node| node["createdIndex"].as_u64()).collect();
        assert_eq!(nodes.len(), 20);
        assert!(indexes.is_sorted(), "{indexes:?}");
    });
}

#[test]
fn v2_api_is_disabled_by_default() {
    let default_member = TestMember::start();
    run(async {
        let socket = send_v2_request(&default_member.address(), "GET /").await;
        assert_eq!(send_http1(socket, "").await.status, 404);
    });
}

#[test]
fn v2_api_rejects_all_requests_when_auth_is_enabled() {
    let member = start_v2_member();
    run(async {
        call_v2(&member.address(), "PUT /a value=secret").await;
        enable_auth(&GrpcClient::connect(&member.address()).await).await;

        for line in ["GET /a", "PUT /a value=1", "GET /a?wait=true&waitIndex=1", "DELETE /a"] {
            let (status, error) = call_v2(&member.address(), line).await;
            assert_eq!((status, &error["errorCode"]), (401, &json!(110)), "{line}");
        }
    });
}
