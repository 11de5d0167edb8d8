//! Members with a lot of data: range responses that are sent in chunks, memory limits, and startup
//! from an index checkpoint (a saved copy of the in-memory key index).

use std::time::Duration;

use bytes::BytesMut;
use mainstay_client::Client;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::grpc::{GrpcClient, grpc_frame, next_message};
use mainstay_testing::{TIMEOUT, until};
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::long_timeouts;

async fn connect(member: &StandaloneMember) -> Client {
    Client::connect(&member.endpoint(), &long_timeouts::options())
        .await
        .expect("the member is listening")
}

/// Writes keys in batches. Values vary in length, and every third key is attached to `lease`.
async fn put_keys(
    client: &Client,
    keys: std::ops::Range<usize>,
    max_value_bytes: usize,
    lease: i64,
) {
    let put_op = |n: usize| {
        let key = format!("k{n:07}").into();
        let value = vec![n as u8; n % (max_value_bytes + 1)].into();
        let lease = if n.is_multiple_of(3) { lease } else { 0 };
        let request = pb::PutRequest { key, value, lease, ..Default::default() };
        pb::RequestOp { request: Some(Op::RequestPut(request)) }
    };

    for batch in keys.collect::<Vec<_>>().chunks(128) {
        let txn = pb::TxnRequest {
            success: batch.iter().copied().map(put_op).collect(),
            ..Default::default()
        };
        client.kv().txn(txn).await.expect("the transaction succeeds");
    }
}

async fn grant_lease(client: &Client, id: i64) -> i64 {
    client
        .lease()
        .lease_grant(pb::LeaseGrantRequest { id, ttl: 9_000 })
        .await
        .expect("the lease is granted");
    id
}

pub(crate) fn all_keys_request() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

async fn range(client: &Client, request: pb::RangeRequest) -> pb::RangeResponse {
    client.kv().range(request).await.expect("the range succeeds").into_inner()
}

/// Runs a range inside a transaction.
async fn range_in_txn(client: &Client, request: pb::RangeRequest) -> pb::RangeResponse {
    let response = client
        .kv()
        .txn(txn_request(vec![Op::RequestRange(request)]))
        .await
        .expect("the range succeeds")
        .into_inner();
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(pb::response_op::Response::ResponseRange(range)) => {
            pb::RangeResponse { header: response.header, ..range }
        }
        other => panic!("{other:?}"),
    }
}

/// Deletes a range of keys, and returns the revision of the deletion.
async fn delete_range(client: &Client, key: &'static str, end: &'static str) -> i64 {
    let request = pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
    client
        .kv()
        .delete_range(request)
        .await
        .expect("the deletion succeeds")
        .into_inner()
        .header
        .expect("the response has a header")
        .revision
}

async fn compact(client: &Client, revision: i64) {
    client
        .kv()
        .compact(pb::CompactionRequest { revision, physical: true })
        .await
        .expect("the compaction succeeds");
}

/// The responses must match even if the client stops reading while the keys are compacted.
#[tokio::test]
#[expect(clippy::too_many_lines, reason = "the cases share one large data set")]
async fn chunked_range_response_matches_txn_response() {
    let directory = TestDirectory::new("pieces");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let client = connect(&member).await;
    put_keys(&client, 0..8_000, 4_000, grant_lease(&client, -7).await).await;
    let delete_revision = delete_range(&client, "k0000100", "k0000200").await;

    for (revision, limit) in
        [(0, 0), (0, 7_000), (delete_revision - 1, 0), (delete_revision - 9, 6_000)]
    {
        let request = pb::RangeRequest { revision, limit, ..all_keys_request() };
        assert!(
            range(&client, request.clone()).await == range_in_txn(&client, request).await,
            "{revision} {limit}"
        );
    }

    for (sort_order, sort_target, limit) in [(2, 0, 0), (2, 3, 7_000), (0, 2, 7_000), (1, 1, 9)] {
        let request = pb::RangeRequest {
            sort_order,
            sort_target,
            limit,
            min_mod_revision: 4,
            ..all_keys_request()
        };
        let chunked_response = range(&client, request.clone()).await;
        let txn_response = range_in_txn(&client, request).await;
        assert!(chunked_response == txn_response, "{sort_order} {sort_target} {limit}");
    }

    // With a limit, a sorted range discards surplus keys during the scan.
    for (sort_order, sort_target) in [(2, 0), (2, 3), (1, 2)] {
        let unlimited_request = pb::RangeRequest { sort_order, sort_target, ..all_keys_request() };
        let first_page =
            range(&client, pb::RangeRequest { limit: 200, ..unlimited_request.clone() }).await;
        assert!(
            first_page.more && first_page.kvs == range(&client, unlimited_request).await.kvs[..200]
        );
    }
    let expected = range_in_txn(&client, all_keys_request()).await;

    // Through the JSON gateway, too, a plain range and a range in a txn must be equal.
    let post_json = |path: &str, body: &str| {
        let client = mainstay_testing::http::TestHttpClient::tcp(
            &member.endpoint().replace("http://", ""),
            TIMEOUT,
        );
        let response =
            client.request_once("POST", path, &[], body.as_bytes()).expect("the member responds");
        serde_json::from_str::<serde_json::Value>(&response.text()).expect("valid JSON")
    };
    let page_request = r#"{"key":"aw==","range_end":"bA==","limit":4000}"#;
    let mut txn_response =
        post_json("/v3/kv/txn", &format!(r#"{{"success":[{{"request_range":{page_request}}}]}}"#));
    txn_response["responses"][0]["response_range"]["header"] = txn_response["header"].clone();
    assert!(
        post_json("/v3/kv/range", page_request) == txn_response["responses"][0]["response_range"]
    );

    // A paused response must survive a compaction without pinning database pages.
    let paused_body = start_full_ranges(&member, 1)
        .await
        .remove(0)
        .await
        .expect("the member responds")
        .into_body();
    compact(&client, delete_range(&client, "k", "l").await).await;
    client
        .maintenance()
        .defragment(pb::DefragmentRequest {})
        .await
        .expect("the defragmentation succeeds");
    let db_path = directory.path().join("m.etcd/member/snap/db");
    let has_shrunk =
        move || std::fs::metadata(&db_path).is_ok_and(|metadata| metadata.len() < 4 << 20);
    tokio::task::spawn_blocking(|| {
        until("the database shrinks despite the paused range", has_shrunk)
    })
    .await
    .expect("the database shrinks");
    assert!(read_range_response(paused_body).await == expected);
}

/// Together, the responses exceed the memory budget. A response that has started must never wait
/// for memory held by a later one, or a client that reads them in order would deadlock.
#[tokio::test]
async fn ranges_exceeding_memory_budget_can_be_read_in_request_order() {
    let directory = TestDirectory::new("lists-in-order");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--limits=memory-bytes=256MiB").run();
    put_keys(&connect(&member).await, 0..4_000, 4_000, 0).await;

    for call in start_full_ranges(&member, 300).await.iter_mut().take(3) {
        let response =
            read_range_response(call.await.expect("the member responds").into_body()).await;
        assert_eq!(response.kvs.len(), 4_000);
    }
}

/// Unread range responses fill the memory budget. The member therefore cannot buffer the rest of
/// the slow response when its revision is compacted, but must still complete it.
#[tokio::test]
async fn slow_but_steady_range_reader_survives_compaction() {
    let directory = TestDirectory::new("steady-lists");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--limits=stall-seconds=1,memory-bytes=1GiB").run();
    let client = connect(&member).await;
    put_keys(&client, 0..8_000, 4_000, 0).await;

    let mut bodies = Vec::new();
    for call in start_full_ranges(&member, 72).await {
        bodies.push(call.await.expect("the member responds").into_body());
    }
    let mut slow_body = bodies.remove(0);
    compact(&client, delete_range(&client, "k", "l").await).await;

    // Simulate a 1 MB/s link. The transfer then outlasts the member's time limits for stalled
    // clients and for reads of a compacted revision.
    let read_start = tokio::time::Instant::now();
    let mut received_bytes = 0;
    while let Some(data) = slow_body.data().await {
        let data = data.expect("the response is not aborted");
        received_bytes += data.len();
        tokio::time::sleep_until(read_start + Duration::from_micros(received_bytes as u64)).await;
        slow_body.flow_control().release_capacity(data.len()).expect("the stream is open");
    }

    assert_eq!(
        slow_body.trailers().await.expect("the stream ends cleanly").expect("trailers are present")
            ["grpc-status"],
        "0"
    );
    assert_eq!(read_range_response(bodies.remove(0)).await.kvs.len(), 8_000);
}

#[tokio::test]
async fn shutdown_waits_for_slow_range_reader_and_keeps_renewing_leases() {
    let directory = TestDirectory::new("list-at-stop");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let client = connect(&member).await;
    put_keys(&client, 0..4_000, 4_000, 0).await;

    let renewal = pb::LeaseKeepAliveRequest { id: grant_lease(&client, 1).await };
    let (renewals, renewal_receiver) = tokio::sync::mpsc::unbounded_channel();
    renewals.send(renewal).expect("the stream is open");
    let renewal_stream = UnboundedReceiverStream::new(renewal_receiver);
    let mut renewal_responses = client
        .lease()
        .lease_keep_alive(renewal_stream)
        .await
        .expect("the stream opens")
        .into_inner();
    renewal_responses.message().await.expect("the lease is renewed");

    let range_body = start_full_ranges(&member, 1)
        .await
        .remove(0)
        .await
        .expect("the member responds")
        .into_body();
    let shutdown = tokio::task::spawn_blocking(|| member.stop());
    // The client pauses for longer than the shutdown grace period for small requests.
    tokio::time::sleep(Duration::from_millis(1_200)).await;

    renewals.send(renewal).expect("the stream is open");
    assert_eq!(
        renewal_responses
            .message()
            .await
            .expect("the lease is renewed")
            .map(|response| response.ttl),
        Some(9_000)
    );
    assert_eq!(read_range_response(range_body).await.kvs.len(), 4_000);
    shutdown.await.expect("the member stops");
}

pub(crate) fn txn_request(ops: Vec<Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test]
async fn large_txn_and_delete_responses_are_served_under_small_memory_limit() {
    let directory = TestDirectory::new("large-responses");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--limits=memory-bytes=64MiB").run();
    let client = connect(&member).await;
    put_keys(&client, 0..8_000, 4_000, 0).await;

    let create_request = pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
        ..Default::default()
    };
    let watch_request =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
    let mut watch = client
        .watch()
        .watch(tokio_stream::iter([watch_request]))
        .await
        .expect("the stream opens")
        .into_inner();
    assert!(watch.message().await.expect("the stream is open").expect("a response").created);

    assert_eq!(range_in_txn(&client, all_keys_request()).await.kvs.len(), 8_000);
    assert_eq!(range(&client, all_keys_request()).await.kvs.len(), 8_000);
    assert_eq!(
        range_in_txn(&client, pb::RangeRequest { limit: 1, sort_order: 2, ..all_keys_request() })
            .await
            .kvs
            .len(),
        1
    );

    let delete_all =
        pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let deletion = client.kv().delete_range(delete_all).await.expect("the deletion succeeds");
    assert_eq!(deletion.into_inner().prev_kvs.len(), 8_000);
    let cancellation = watch.message().await.expect("the stream is open").expect("a response");
    assert!(
        cancellation.cancel_reason.contains("previous values"),
        "{}",
        cancellation.cancel_reason
    );
}

const WAITING_RESPONSES: &str = "mainstay_memory_waiting{account=\"responses\"}";

/// Calls wait while unread responses hold the memory, and `etcdctl doctor` names the client.
#[tokio::test]
async fn range_and_txn_calls_wait_when_response_budget_is_exhausted() {
    let directory = TestDirectory::new("response-budget");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--limits=memory-bytes=128MiB,stall-seconds=999").run();
    let client = connect(&member).await;

    let put_request = |key: Vec<u8>| pb::PutRequest { key: key.into(), ..Default::default() };
    for n in 0..8 {
        client
            .kv()
            .put(put_request([vec![b'k'; 1 << 20], vec![n]].concat()))
            .await
            .expect("the put succeeds");
    }
    let large_value_put =
        pb::PutRequest { value: vec![1; 1_000_000].into(), ..put_request("medium".into()) };
    client.kv().put(large_value_put).await.expect("the put succeeds");

    let keys_only_range = pb::RangeRequest { keys_only: true, ..all_keys_request() };
    let calls = [
        ("KV/Range", keys_only_range.encode_to_vec()),
        (
            "KV/Range",
            pb::RangeRequest { key: "medium".into(), ..Default::default() }.encode_to_vec(),
        ),
        ("KV/RangeStream", keys_only_range.encode_to_vec()),
        ("KV/Txn", txn_request(vec![Op::RequestRange(keys_only_range)]).encode_to_vec()),
    ];
    let wait_for_blocked_calls = async |should_be_blocked: bool| {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while (read_metric(&member, WAITING_RESPONSES) > 0) != should_be_blocked {
            assert!(tokio::time::Instant::now() < deadline, "calls wait: {}", !should_be_blocked);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    for (method, request) in calls {
        let unread_responses = start_grpc_calls(&member.endpoint(), method, &request, 200).await;
        wait_for_blocked_calls(true).await;

        let mut doctor_command =
            long_timeouts::etcdctl(mainstay_end_to_end::mainstay_binary("etcdctl"));
        let output = doctor_command
            .args(["doctor", "--endpoints", &member.endpoint()])
            .output()
            .expect("the command runs");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("The client at 127.0.0.1:"), "{method}: {report}");

        drop(unread_responses);
        wait_for_blocked_calls(false).await;
    }
}

#[tokio::test]
async fn watch_creation_is_rejected_at_memory_limit() {
    let directory = TestDirectory::new("watcher-bytes");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--limits=memory-bytes=32MiB").run();

    let create_request = |key_len| {
        let key = vec![1; key_len].into();
        RequestUnion::CreateRequest(pb::WatchCreateRequest { key, ..Default::default() })
    };
    let (requests, request_receiver) = tokio::sync::mpsc::unbounded_channel();
    let open_stream = async {
        connect(&member).await.watch().watch(UnboundedReceiverStream::new(request_receiver)).await
    };
    let send = |request| {
        requests
            .send(pb::WatchRequest { request_union: Some(request) })
            .expect("the stream is open")
    };
    send(create_request(1));
    let mut responses = open_stream.await.expect("the stream opens").into_inner();
    let mut next_is_rejection = async || {
        responses
            .message()
            .await
            .expect("the stream is open")
            .expect("a response")
            .cancel_reason
            .contains("memory-bytes")
    };

    let mut watcher_count = 0;
    while !next_is_rejection().await {
        watcher_count += 1;
        send(create_request(200 << 10));
    }

    // Canceling watchers frees memory for a new one, once that has been measured.
    for watch_id in 0..watcher_count {
        send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        assert!(!next_is_rejection().await);
    }
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    send(create_request(200 << 10));
    while next_is_rejection().await {
        assert!(tokio::time::Instant::now() < deadline, "the memory is not released");
        send(create_request(200 << 10));
    }
}

#[tokio::test]
async fn limits_on_auth_data_size_and_alarm_count_are_enforced() {
    use pb::alarm_request::AlarmAction;
    let directory = TestDirectory::new("auth-bytes");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--limits=auth-bytes=8KiB,alarms=1").run();
    let client = connect(&member).await;
    let mut auth = client.auth();

    let long_role_name = "r".repeat(8 << 10);
    let add_user_request =
        |name: &str| pb::AuthUserAddRequest { name: name.into(), ..Default::default() };
    let change_password_request = |hash_len| pb::AuthUserChangePasswordRequest {
        name: "first".into(),
        hashed_password: "A".repeat(hash_len),
        ..Default::default()
    };

    auth.user_add(add_user_request("first")).await.expect("auth data is below the limit");
    auth.role_add(pb::AuthRoleAddRequest { name: long_role_name.clone() })
        .await
        .expect("auth data is below the limit");
    let grant_request =
        pb::AuthUserGrantRoleRequest { user: "first".into(), role: long_role_name.clone() };
    for error in [
        auth.user_add(add_user_request("second")).await.err(),
        auth.user_grant_role(grant_request).await.err(),
        auth.user_change_password(change_password_request(84)).await.err(),
        auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await.err(),
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest::default()).await.err(),
    ] {
        assert!(error.expect("the request is rejected").message().contains("--limits=auth-bytes"));
    }

    auth.user_change_password(change_password_request(80))
        .await
        .expect("allowed even at the limit");
    auth.role_delete(pb::AuthRoleDeleteRequest { role: long_role_name })
        .await
        .expect("allowed even at the limit");
    auth.user_add(add_user_request("second")).await.expect("auth data is below the limit");

    for (action, member_id, is_accepted) in [
        (AlarmAction::Activate, 1, true),
        (AlarmAction::Activate, 2, false),
        (AlarmAction::Deactivate, 1, true),
        (AlarmAction::Activate, 2, true),
    ] {
        let alarm = pb::AlarmType::Nospace.into();
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        assert_eq!(client.maintenance().alarm(request).await.is_ok(), is_accepted, "{request:?}");
    }
}

/// A client that does not read its watch responses fills the memory budget. A second watcher then
/// has to wait until the member disconnects that client.
#[tokio::test]
async fn unread_watch_responses_count_against_memory_budget_in_every_protocol() {
    let directory = TestDirectory::new("watch-responses");
    let spec =
        LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).flag("--enable-v2");
    let spec = spec.flag("--limits=memory-bytes=96MiB,stall-seconds=1");
    let member = spec.run();
    for n in 0..8 {
        let value = format!("value={}", "v".repeat(1 << 20));
        start_http_request(&member, &format!("PUT /v2/keys/{n}"), &value).await;
    }
    let start_revision = delete_range(&connect(&member).await, "etcd-v2/", "etcd-v20").await;

    let create_request = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let request =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
    let json_request = format!(
        r#"{{"create_request":{{"key":"AA==","range_end":"AA==","start_revision":{start_revision},"prev_kv":true}}}}"#
    );
    let v2_request =
        format!("GET /v2/keys/?wait=true&recursive=true&stream=true&waitIndex={start_revision}");
    member.stop();

    for protocol in ["gRPC", "JSON", "websocket", "v2"] {
        let member = spec.run();
        let mut unread_streams: Vec<Box<dyn std::any::Any>> = Vec::new();
        let is_waiting = || read_metric(&member, WAITING_RESPONSES) > 0;
        let has_closed_client = || read_refusal_count(&member, "stall-seconds") > 0;
        while !has_closed_client() {
            assert!(unread_streams.len() < 12, "{protocol} uses more memory than the limit");
            let count_sent_events = || read_metric(&member, "etcd_debugging_mvcc_events_total");
            let events_before = count_sent_events();
            unread_streams.push(match protocol {
                "gRPC" => {
                    let mut calls = start_grpc_calls(
                        &member.endpoint(),
                        "Watch/Watch",
                        &request.encode_to_vec(),
                        1,
                    )
                    .await;
                    Box::new(calls.remove(0).await.expect("the watch is created"))
                }
                "JSON" => {
                    Box::new(start_http_request(&member, "POST /v3/watch", &json_request).await)
                }
                "websocket" => Box::new(start_websocket_watch(&member, &json_request).await),
                _ => Box::new(start_http_request(&member, &v2_request, "").await),
            });
            // A wait alone does not show that memory is full: the allocator may still return some.
            let mut has_waited = false;
            until("the stream has its response, or a client is closed", || {
                has_waited |= is_waiting();
                count_sent_events() > events_before || has_closed_client()
            });
            eprintln!("{protocol}: waited: {has_waited}, closed a client: {}", has_closed_client());
        }

        let result =
            connect(&member).await.watch().watch(tokio_stream::iter([request.clone()])).await;
        let mut responses = result.expect("the stream opens").into_inner();
        assert!(
            responses.message().await.expect("the stream is open").expect("a response").created
        );
        let response = tokio::time::timeout(TIMEOUT, responses.message()).await.expect(protocol);
        assert!(response.expect("the stream is open").expect("a response").encoded_len() > 8 << 20);
        member.kill();
    }
}

fn read_metric(member: &StandaloneMember, name: &str) -> u64 {
    let metrics = member.http_get("/metrics").expect("the member serves metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)).expect(name);
    value.trim().parse().expect("a count")
}

fn read_refusal_count(member: &StandaloneMember, limit: &str) -> u64 {
    read_metric(member, &format!("mainstay_refusals_total{{reason=\"{limit}\"}}"))
}

/// Sends an HTTP/1 request, and reads one byte of the response.
async fn start_http_request(
    member: &StandaloneMember,
    request_line: &str,
    body: &str,
) -> TcpStream {
    let head = "host: m\r\ncontent-type: application/x-www-form-urlencoded\r\ncontent-length";
    start_raw_request(
        member,
        &format!("{request_line} HTTP/1.1\r\n{head}: {}\r\n\r\n{body}", body.len()),
    )
    .await
}

/// Opens a websocket for watches, and sends a message of at most 125 bytes.
async fn start_websocket_watch(member: &StandaloneMember, message: &str) -> TcpStream {
    let head = "GET /v3/watch HTTP/1.1\r\nhost: m\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
        sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    let mut socket = start_raw_request(member, head).await;
    // A final text frame, masked with a key of zeros.
    let frame_header = [0x81, 0x80 | message.len() as u8, 0, 0, 0, 0];
    socket
        .write_all(&[&frame_header, message.as_bytes()].concat())
        .await
        .expect("the request is sent");
    socket
}

async fn start_raw_request(member: &StandaloneMember, request: &str) -> TcpStream {
    let address = member.endpoint().replace("http://", "");
    let mut socket = TcpStream::connect(address).await.expect("the member is listening");
    socket.write_all(request.as_bytes()).await.expect("the request is sent");
    socket.read_u8().await.expect("the member responds");
    socket
}

/// Requests all keys `count` times on one connection, without reading the responses.
async fn start_full_ranges(
    member: &StandaloneMember,
    count: usize,
) -> Vec<h2::client::ResponseFuture> {
    start_grpc_calls(&member.endpoint(), "KV/Range", &all_keys_request().encode_to_vec(), count)
        .await
}

/// Starts `count` gRPC calls of a method such as `KV/Range` on one raw HTTP/2 connection, so that
/// the caller controls when the responses are read.
pub(crate) async fn start_grpc_calls(
    endpoint: &str,
    method: &str,
    request: &[u8],
    count: usize,
) -> Vec<h2::client::ResponseFuture> {
    let address = endpoint.replace("http://", "");
    let mut settings = h2::client::Builder::new();
    settings.initial_connection_window_size(1 << 30);
    let (client, _) = GrpcClient::connect_with(&address, &settings).await;
    let path = format!("/etcdserverpb.{method}");

    let mut responses = Vec::new();
    for _ in 0..count {
        let (response, mut body) = client.open(client.request(&path)).await;
        body.send_data(grpc_frame(request), true).expect("the request is sent");
        responses.push(response);
    }
    responses
}

async fn read_range_response(mut body: h2::RecvStream) -> pb::RangeResponse {
    let mut buffer = BytesMut::new();
    let message = next_message(&mut body, &mut buffer).await.expect("the response is complete");
    assert!(next_message(&mut body, &mut buffer).await.is_none() && buffer.is_empty());

    let trailers = body.trailers().await.expect("the stream ends cleanly");
    assert_eq!(trailers.expect("trailers are present")["grpc-status"], "0");
    pb::RangeResponse::decode(message).expect("the response decodes")
}

/// Returns all keys (without the response header), and the number of keys attached to `lease`.
async fn read_keys_and_leased_count(
    member: &StandaloneMember,
    lease: i64,
) -> (pb::RangeResponse, usize) {
    let client = connect(member).await;
    let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
    let leased_keys = client
        .lease()
        .lease_time_to_live(request)
        .await
        .expect("the lease exists")
        .into_inner()
        .keys;
    (
        pb::RangeResponse { header: None, ..range(&client, all_keys_request()).await },
        leased_keys.len(),
    )
}

/// Kills a member whose index checkpoint is outdated, and checks that the restart loads it. Stops
/// the member, and returns the lease of some of its keys.
async fn check_restart_from_index_checkpoint(spec: &LaunchSpec) -> i64 {
    let mainstay_spec = spec.clone().flag(&spec.upstream_version.initial_cluster_version_flag());
    let member = mainstay_spec.run();
    let client = connect(&member).await;
    let lease = grant_lease(&client, 5).await;
    put_keys(&client, 0..1_000, 9, lease).await;
    let early_revision = delete_range(&client, "k0000010", "k0000020").await;
    put_keys(&client, 500..200_000, 9, 0).await;
    let index_checkpoint_path = spec.data_dir.join("member/mainstay/index");
    until("a checkpoint is written", || index_checkpoint_path.exists());

    // Change the data after the checkpoint was written.
    compact(&client, early_revision + 1).await;
    put_keys(&client, 400..700, 5, lease).await;
    delete_range(&client, "k0000030", "k0000040").await;
    let expected_state = read_keys_and_leased_count(&member, lease).await;
    let keys_only_range = pb::RangeRequest { keys_only: true, ..all_keys_request() };
    assert!(
        range(&client, keys_only_range.clone()).await
            == range_in_txn(&client, keys_only_range).await
    );
    member.kill();

    let member = mainstay_spec.run();
    member.wait_for_log("loaded the key index checkpoint");
    assert!(read_keys_and_leased_count(&member, lease).await == expected_state);
    member.stop();
    lease
}

#[tokio::test]
async fn startup_loads_index_checkpoint() {
    let directory = TestDirectory::new("index-checkpoint");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    check_restart_from_index_checkpoint(&spec).await;
}

#[tokio::test]
#[ignore = "needs upstream etcd"]
async fn startup_ignores_index_checkpoint_after_upstream_modified_database() {
    let directory = TestDirectory::new("index-checkpoint");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let lease = check_restart_from_index_checkpoint(&spec).await;

    let member = spec.with_kind(EtcdKind::Upstream).run();
    delete_range(&connect(&member).await, "k0000050", "k0000060").await;
    let expected_state = read_keys_and_leased_count(&member, lease).await;
    member.stop();
    let member = spec.run();
    member.wait_for_log("ignoring the key index checkpoint");
    assert!(read_keys_and_leased_count(&member, lease).await == expected_state);
}

#[tokio::test]
async fn shutdown_waits_longer_for_large_response_with_longer_election_timeout() {
    let directory = TestDirectory::new("shutdown-grace");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.flag("--election-timeout=2000").run();
    let client = Client::connect(&member.endpoint(), &long_timeouts::options()).await;
    let client = client.expect("the client connects");
    let put =
        pb::PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
    client.kv().put(put).await.expect("the put succeeds");

    let request = all_keys_request().encode_to_vec();
    let mut calls = start_grpc_calls(&member.endpoint(), "KV/Range", &request, 8).await;
    let _unread_response = calls.remove(0).await.expect("the response begins");

    let start = std::time::Instant::now();
    tokio::task::spawn_blocking(|| member.stop()).await.expect("the member stops");
    // The request timeout is five seconds plus two election timeouts.
    assert!(start.elapsed().as_secs() >= 9, "{:?}", start.elapsed());
}
