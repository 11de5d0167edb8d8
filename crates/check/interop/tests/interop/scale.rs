//! Members with much data: lists that leave in pieces, and starts from a checkpoint of the index.

use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use mainstay_client::Client;
use mainstay_interop::{Directory, Kind, Member, Start};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::{TIMEOUT, until};
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::patient;

async fn connect(member: &Member) -> Client {
    Client::connect(&member.endpoint(), &patient::options()).await.expect("connects")
}

/// Puts keys in transactions. Values differ in length, and every third key has `lease`.
async fn fill(client: &Client, keys: std::ops::Range<usize>, value_bytes: usize, lease: i64) {
    let put = |n: usize| {
        let key = format!("k{n:07}").into();
        let value = vec![n as u8; n % (value_bytes + 1)].into();
        let lease = if n.is_multiple_of(3) { lease } else { 0 };
        let put = pb::PutRequest { key, value, lease, ..Default::default() };
        pb::RequestOp { request: Some(Op::RequestPut(put)) }
    };
    for keys in keys.collect::<Vec<_>>().chunks(128) {
        let txn = pb::TxnRequest {
            success: keys.iter().copied().map(put).collect(),
            ..Default::default()
        };
        client.kv().txn(txn).await.expect("written");
    }
}

async fn grant(client: &Client, id: i64) -> i64 {
    client.lease().lease_grant(pb::LeaseGrantRequest { id, ttl: 9_000 }).await.expect("granted");
    id
}

pub(crate) fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

async fn range(client: &Client, request: pb::RangeRequest) -> pb::RangeResponse {
    client.kv().range(request).await.expect("read").into_inner()
}

/// Reads in a transaction, whose response is built as a whole.
async fn whole(client: &Client, request: pb::RangeRequest) -> pb::RangeResponse {
    let reply =
        client.kv().txn(txn(vec![Op::RequestRange(request)])).await.expect("read").into_inner();
    match reply.responses.into_iter().next().and_then(|it| it.response) {
        Some(pb::response_op::Response::ResponseRange(range)) => {
            pb::RangeResponse { header: reply.header, ..range }
        }
        other => panic!("{other:?}"),
    }
}

async fn delete(client: &Client, key: &'static str, end: &'static str) -> i64 {
    let request = pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
    client
        .kv()
        .delete_range(request)
        .await
        .expect("deleted")
        .into_inner()
        .header
        .expect("there")
        .revision
}

async fn compact(client: &Client, revision: i64) {
    client
        .kv()
        .compact(pb::CompactionRequest { revision, physical: true })
        .await
        .expect("compacted");
}

#[tokio::test]
async fn a_list_in_pieces_equals_the_whole_one_also_if_its_client_pauses_beyond_a_compaction() {
    let directory = Directory::new("pieces");
    let member =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours is there");
    let client = connect(&member).await;
    fill(&client, 0..8_000, 4_000, grant(&client, -7).await).await;
    let deleted_at = delete(&client, "k0000100", "k0000200").await;
    for (revision, limit) in [(0, 0), (0, 7_000), (deleted_at - 1, 0), (deleted_at - 9, 6_000)] {
        let request = pb::RangeRequest { revision, limit, ..all_keys() };
        assert!(
            range(&client, request.clone()).await == whole(&client, request).await,
            "{revision} {limit}"
        );
    }
    for (sort_order, sort_target, limit) in [(2, 0, 0), (2, 3, 7_000), (0, 2, 7_000), (1, 1, 9)] {
        let request =
            pb::RangeRequest { sort_order, sort_target, limit, min_mod_revision: 4, ..all_keys() };
        let pieces = range(&client, request.clone()).await;
        let whole = whole(&client, request).await;
        assert!(pieces == whole, "{sort_order} {sort_target} {limit}");
    }
    // With a limit, the keys are pruned while they are found.
    for (sort_order, sort_target) in [(2, 0), (2, 3), (1, 2)] {
        let all = pb::RangeRequest { sort_order, sort_target, ..all_keys() };
        let first = range(&client, pb::RangeRequest { limit: 200, ..all.clone() }).await;
        assert!(first.more && first.kvs == range(&client, all).await.kvs[..200]);
    }
    let expected = whole(&client, all_keys()).await;
    let json = |path: &str, body: &str| {
        let client =
            mainstay_testing::http::Client::tcp(&member.endpoint().replace("http://", ""), TIMEOUT);
        let response = client.request_once("POST", path, &[], body.as_bytes()).expect("answered");
        serde_json::from_str::<serde_json::Value>(&response.text()).expect("JSON")
    };
    let page = r#"{"key":"aw==","range_end":"bA==","limit":4000}"#;
    let mut in_txn = json("/v3/kv/txn", &format!(r#"{{"success":[{{"request_range":{page}}}]}}"#));
    in_txn["responses"][0]["response_range"]["header"] = in_txn["header"].clone();
    assert!(json("/v3/kv/range", page) == in_txn["responses"][0]["response_range"]);

    let paused = begin_lists(&member, 1).await.remove(0).await.expect("answered").into_body();
    compact(&client, delete(&client, "k", "l").await).await;
    client.maintenance().defragment(pb::DefragmentRequest {}).await.expect("defragmented");
    let file = directory.path().join("m.etcd/member/snap/db");
    let shrunk = move || std::fs::metadata(&file).is_ok_and(|it| it.len() < 4 << 20);
    tokio::task::spawn_blocking(|| until("the paused list holds no page", shrunk))
        .await
        .expect("shrinks");
    assert!(read_list(paused).await == expected);
}

/// More lists than the budget has room for. None that has begun waits for a later one.
#[tokio::test]
async fn a_client_reads_many_lists_in_the_order_of_its_requests() {
    let directory = Directory::new("lists-in-order");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.flag("--limits=memory-bytes=256MiB").run().expect("ours is there");
    fill(&connect(&member).await, 0..4_000, 4_000, 0).await;
    for list in begin_lists(&member, 300).await.iter_mut().take(3) {
        let response = read_list(list.await.expect("answered").into_body()).await;
        assert_eq!(response.kvs.len(), 4_000);
    }
}

/// The lists fill the budget, so their rests do not fit into it after the compaction.
#[tokio::test]
async fn lists_that_are_read_steadily_outlast_a_compaction() {
    let directory = Directory::new("steady-lists");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member =
        start.flag("--limits=stall-seconds=1,memory-bytes=1GiB").run().expect("ours is there");
    let client = connect(&member).await;
    fill(&client, 0..8_000, 4_000, 0).await;
    let mut bodies = Vec::new();
    for list in begin_lists(&member, 72).await {
        bodies.push(list.await.expect("answered").into_body());
    }
    let mut steady = bodies.remove(0);
    compact(&client, delete(&client, "k", "l").await).await;
    // A slow link: the list takes longer than the old view and a paused client are tolerated.
    let begun = tokio::time::Instant::now();
    let mut bytes = 0;
    while let Some(data) = steady.data().await {
        let data = data.expect("the list goes on");
        bytes += data.len();
        tokio::time::sleep_until(begun + Duration::from_micros(bytes as u64)).await;
        steady.flow_control().release_capacity(data.len()).expect("open");
    }
    assert_eq!(steady.trailers().await.expect("ends").expect("there")["grpc-status"], "0");
    assert_eq!(read_list(bodies.remove(0)).await.kvs.len(), 8_000);
}

#[tokio::test]
async fn a_member_that_stops_lets_a_slow_client_finish_its_list_and_renews_leases_meanwhile() {
    let directory = Directory::new("list-at-stop");
    let member =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours is there");
    let client = connect(&member).await;
    fill(&client, 0..4_000, 4_000, 0).await;
    let renewal = pb::LeaseKeepAliveRequest { id: grant(&client, 1).await };
    let (renewals, unsent) = tokio::sync::mpsc::unbounded_channel();
    renewals.send(renewal).expect("open");
    let renewed = client.lease().lease_keep_alive(UnboundedReceiverStream::new(unsent)).await;
    let mut renewed = renewed.expect("a stream").into_inner();
    renewed.message().await.expect("renewed");
    let list = begin_lists(&member, 1).await.remove(0).await.expect("answered").into_body();
    let stopped = tokio::task::spawn_blocking(|| member.stop());
    // The client pauses for longer than a stop waits for small requests.
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    renewals.send(renewal).expect("open");
    assert_eq!(renewed.message().await.expect("still renewed").map(|it| it.ttl), Some(9_000));
    assert_eq!(read_list(list).await.kvs.len(), 4_000);
    stopped.await.expect("stops");
}

pub(crate) fn txn(ops: Vec<Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

#[tokio::test]
async fn a_write_whose_response_can_never_fit_is_refused_before_it_is_executed() {
    let directory = Directory::new("large-responses");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.flag("--limits=memory-bytes=64MiB").run().expect("ours is there");
    let client = connect(&member).await;
    fill(&client, 0..8_000, 4_000, 0).await;
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
        ..Default::default()
    };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch =
        client.watch().watch(tokio_stream::iter([create])).await.expect("a stream").into_inner();
    assert!(watch.message().await.expect("open").expect("open").created);
    let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let nested = Op::RequestTxn(txn(vec![Op::RequestDeleteRange(all.clone())]));
    for refusal in [
        client.kv().delete_range(all).await.err(),
        client.kv().txn(txn(vec![nested])).await.err(),
        client.kv().txn(txn(vec![Op::RequestRange(all_keys())])).await.err(),
    ] {
        assert!(refusal.expect("refused").message().contains("limit of 67 MB"));
    }
    assert_eq!(range(&client, all_keys()).await.kvs.len(), 8_000);
    assert_eq!(
        whole(&client, pb::RangeRequest { limit: 1, sort_order: 2, ..all_keys() }).await.kvs.len(),
        1
    );
    delete(&client, "k", "l").await;
    let cancelled = watch.message().await.expect("open").expect("open");
    assert!(cancelled.cancel_reason.contains("previous values"), "{}", cancelled.cancel_reason);
}

/// Calls wait for the memory of unread responses, and `doctor` names their client.
#[tokio::test]
async fn transactions_single_values_and_lists_of_long_keys_wait_for_the_budget_of_responses() {
    let directory = Directory::new("response-budget");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member =
        start.flag("--limits=memory-bytes=256MiB,stall-seconds=999").run().expect("ours is there");
    let client = connect(&member).await;
    let put = |key: Vec<u8>| pb::PutRequest { key: key.into(), ..Default::default() };
    for n in 0..8 {
        client.kv().put(put([vec![b'k'; 1 << 20], vec![n]].concat())).await.expect("put");
    }
    let medium = pb::PutRequest { value: vec![1; 1_000_000].into(), ..put("medium".into()) };
    client.kv().put(medium).await.expect("put");
    let keys = pb::RangeRequest { keys_only: true, ..all_keys() };
    let calls = [
        ("KV/Range", keys.encode_to_vec()),
        (
            "KV/Range",
            pb::RangeRequest { key: "medium".into(), ..Default::default() }.encode_to_vec(),
        ),
        ("KV/RangeStream", keys.encode_to_vec()),
        ("KV/Txn", txn(vec![Op::RequestRange(keys)]).encode_to_vec()),
    ];
    let until_waiting = async |wanted: bool| {
        let end = tokio::time::Instant::now() + TIMEOUT;
        while (metric(&member, "mainstay_memory_waiting{account=\"responses\"}") > 0) != wanted {
            assert!(tokio::time::Instant::now() < end, "calls wait: {}", !wanted);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    for (method, request) in calls {
        let unread = begin_calls(&member.endpoint(), method, &request, 200).await;
        until_waiting(true).await;
        let mut doctor = patient::etcdctl(mainstay_interop::our_program("etcdctl"));
        let told =
            doctor.args(["doctor", "--endpoints", &member.endpoint()]).output().expect("it runs");
        let told = String::from_utf8_lossy(&told.stdout);
        assert!(told.contains("The client at 127.0.0.1:"), "{method}: {told}");
        drop(unread);
        until_waiting(false).await;
    }
}

#[tokio::test]
async fn watchers_have_a_limit_in_bytes() {
    let directory = Directory::new("watcher-bytes");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.flag("--limits=memory-bytes=32MiB").run().expect("ours is there");
    let create = |bytes| {
        let key = vec![1; bytes].into();
        RequestUnion::CreateRequest(pb::WatchCreateRequest { key, ..Default::default() })
    };
    let (requests, unsent) = tokio::sync::mpsc::unbounded_channel();
    let responses =
        async { connect(&member).await.watch().watch(UnboundedReceiverStream::new(unsent)).await };
    let send =
        |request| requests.send(pb::WatchRequest { request_union: Some(request) }).expect("open");
    send(create(1));
    let mut responses = responses.await.expect("a stream").into_inner();
    let mut is_refused = async || {
        responses
            .message()
            .await
            .expect("open")
            .expect("open")
            .cancel_reason
            .contains("memory-bytes")
    };
    while !is_refused().await {
        send(create(200 << 10));
    }
    send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }));
    assert!(!is_refused().await);
    send(create(100 << 10));
    assert!(!is_refused().await);
}

#[tokio::test]
async fn users_roles_and_alarms_have_limits() {
    use pb::alarm_request::AlarmAction;
    let directory = Directory::new("auth-bytes");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.flag("--limits=auth-bytes=8KiB,alarms=1").run().expect("ours is there");
    let client = connect(&member).await;
    let mut auth = client.auth();
    let large = "r".repeat(8 << 10);
    let user = |name: &str| pb::AuthUserAddRequest { name: name.into(), ..Default::default() };
    let hash = |bytes| pb::AuthUserChangePasswordRequest {
        name: "first".into(),
        hashed_password: "A".repeat(bytes),
        ..Default::default()
    };
    auth.user_add(user("first")).await.expect("has room");
    auth.role_add(pb::AuthRoleAddRequest { name: large.clone() }).await.expect("has room");
    let grant = pb::AuthUserGrantRoleRequest { user: "first".into(), role: large.clone() };
    for refusal in [
        auth.user_add(user("second")).await.err(),
        auth.user_grant_role(grant).await.err(),
        auth.user_change_password(hash(84)).await.err(),
        auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await.err(),
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest::default()).await.err(),
    ] {
        assert!(refusal.expect("refused").message().contains("--limits=auth-bytes"));
    }
    auth.user_change_password(hash(80)).await.expect("needs no room");
    auth.role_delete(pb::AuthRoleDeleteRequest { role: large }).await.expect("needs no room");
    auth.user_add(user("second")).await.expect("has room again");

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

/// Unread responses fill the budget. Another watcher waits until their client is disconnected.
#[tokio::test]
async fn unread_watch_responses_have_a_limit_in_every_protocol() {
    let directory = Directory::new("watch-responses");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--enable-v2");
    let start = start.flag("--limits=memory-bytes=96MiB,stall-seconds=1");
    let member = start.run().expect("ours is there");
    for n in 0..8 {
        let value = format!("value={}", "v".repeat(1 << 20));
        begin_http(&member, &format!("PUT /v2/keys/{n}"), &value).await;
    }
    let start_revision = delete(&connect(&member).await, "etcd-v2/", "etcd-v20").await;
    let key = "\0".into();
    let range_end = "\0".into();
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let json = format!(
        r#"{{"create_request":{{"key":"AA==","range_end":"AA==","start_revision":{start_revision},"prev_kv":true}}}}"#
    );
    let v2 =
        format!("GET /v2/keys/?wait=true&recursive=true&stream=true&waitIndex={start_revision}");
    member.stop();
    for protocol in ["gRPC", "JSON", "websocket", "v2"] {
        let member = start.run().expect("ours is there");
        let mut unread: Vec<Box<dyn std::any::Any>> = Vec::new();
        for _ in 0..if protocol == "gRPC" { 2 } else { 1 } {
            let sent = || metric(&member, "etcd_debugging_mvcc_events_total");
            let before = sent();
            unread.push(match protocol {
                "gRPC" => {
                    let mut calls =
                        begin_calls(&member.endpoint(), "Watch/Watch", &request.encode_to_vec(), 1)
                            .await;
                    Box::new(calls.remove(0).await.expect("created"))
                }
                "JSON" => Box::new(begin_http(&member, "POST /v3/watch", &json).await),
                "websocket" => Box::new(begin_websocket(&member, &json).await),
                _ => Box::new(begin_http(&member, &v2, "").await),
            });
            until("the stream has its response", || sent() > before);
        }
        assert_eq!(refusals(&member, "stall-seconds"), 0, "{protocol}: nobody waits");
        let responses =
            connect(&member).await.watch().watch(tokio_stream::iter([request.clone()])).await;
        let mut responses = responses.expect("a stream").into_inner();
        assert!(responses.message().await.expect("open").expect("open").created);
        let response = tokio::time::timeout(TIMEOUT, responses.message()).await.expect(protocol);
        assert!(response.expect("open").expect("open").encoded_len() > 8 << 20);
        assert!(refusals(&member, "stall-seconds") > 0, "{protocol} has reserved nothing");
        member.kill();
    }
}

fn metric(member: &Member, name: &str) -> u64 {
    let metrics = member.http_get("/metrics").expect("metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)).expect(name);
    value.trim().parse().expect("a count")
}

fn refusals(member: &Member, limit: &str) -> u64 {
    metric(member, &format!("mainstay_refusals_total{{reason=\"{limit}\"}}"))
}

/// Sends an HTTP/1 request, and reads one byte of the response.
async fn begin_http(member: &Member, line: &str, body: &str) -> TcpStream {
    let head = "host: m\r\ncontent-type: application/x-www-form-urlencoded\r\ncontent-length";
    begin_request(member, &format!("{line} HTTP/1.1\r\n{head}: {}\r\n\r\n{body}", body.len())).await
}

/// Opens a websocket for watches, and sends a message of at most 125 bytes.
async fn begin_websocket(member: &Member, message: &str) -> TcpStream {
    let head = "GET /v3/watch HTTP/1.1\r\nhost: m\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
        sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    let mut socket = begin_request(member, head).await;
    let masked_text = [0x81, 0x80 | message.len() as u8, 0, 0, 0, 0];
    socket.write_all(&[&masked_text, message.as_bytes()].concat()).await.expect("sent");
    socket
}

async fn begin_request(member: &Member, request: &str) -> TcpStream {
    let address = member.endpoint().replace("http://", "");
    let mut socket = TcpStream::connect(address).await.expect("connects");
    socket.write_all(request.as_bytes()).await.expect("sent");
    socket.read_u8().await.expect("answered");
    socket
}

/// Asks for all keys several times on one connection.
async fn begin_lists(member: &Member, count: usize) -> Vec<h2::client::ResponseFuture> {
    begin_calls(&member.endpoint(), "KV/Range", &all_keys().encode_to_vec(), count).await
}

/// Makes a call such as `KV/Range` several times on one connection.
pub(crate) async fn begin_calls(
    endpoint: &str,
    method: &str,
    request: &[u8],
    count: usize,
) -> Vec<h2::client::ResponseFuture> {
    let address = endpoint.replace("http://", "");
    let socket = TcpStream::connect(&address).await.expect("connects");
    let handshake =
        h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(socket);
    let (mut sender, connection) = handshake.await.expect("HTTP/2");
    tokio::spawn(connection);
    let mut message = vec![0];
    message.put_u32(request.len() as u32);
    message.extend(request);
    let mut lists = Vec::new();
    for _ in 0..count {
        let head = http::Request::post(format!("http://{address}/etcdserverpb.{method}"));
        let head = head.header("content-type", "application/grpc").body(()).expect("valid");
        sender = sender.ready().await.expect("open");
        let (response, mut body) = sender.send_request(head, false).expect("sent");
        body.send_data(Bytes::from(message.clone()), true).expect("sent");
        lists.push(response);
    }
    lists
}

async fn read_list(mut body: h2::RecvStream) -> pb::RangeResponse {
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.expect("the list goes on");
        body.flow_control().release_capacity(data.len()).expect("open");
        message.extend_from_slice(&data);
    }
    assert_eq!(body.trailers().await.expect("ends").expect("there")["grpc-status"], "0");
    pb::RangeResponse::decode(&message[5..]).expect("complete")
}

/// Returns all keys without a header, and the number of those with the lease.
async fn state(member: &Member, lease: i64) -> (pb::RangeResponse, usize) {
    let client = connect(member).await;
    let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
    let attached =
        client.lease().lease_time_to_live(request).await.expect("there").into_inner().keys;
    (pb::RangeResponse { header: None, ..range(&client, all_keys()).await }, attached.len())
}

#[tokio::test]
async fn a_start_uses_the_checkpoint_of_the_index_unless_etcd_has_run_since() {
    let directory = Directory::new("index-checkpoint");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let ours = start.clone().flag("--initial-cluster-version=3.5");
    let member = ours.run().expect("ours is there");
    let client = connect(&member).await;
    let lease = grant(&client, 5).await;
    fill(&client, 0..1_000, 9, lease).await;
    let early = delete(&client, "k0000010", "k0000020").await;
    fill(&client, 500..200_000, 9, 0).await;
    let checkpoint = directory.path().join("m.etcd/member/mainstay/index");
    until("a checkpoint is written", || checkpoint.exists());
    compact(&client, early + 1).await;
    fill(&client, 400..700, 5, lease).await;
    delete(&client, "k0000030", "k0000040").await;
    let before = state(&member, lease).await;
    let keys = pb::RangeRequest { keys_only: true, ..all_keys() };
    assert!(range(&client, keys.clone()).await == whole(&client, keys).await);
    member.kill();

    let member = ours.run().expect("ours is there");
    assert!(member.log().contains("loaded the key index checkpoint"), "{}", member.log());
    assert!(state(&member, lease).await == before);
    member.stop();

    let Some(member) = start.with_kind(Kind::Real).run() else { return };
    delete(&connect(&member).await, "k0000050", "k0000060").await;
    let before = state(&member, lease).await;
    member.stop();
    let member = ours.run().expect("ours is there");
    assert!(member.log().contains("ignoring the key index checkpoint"), "{}", member.log());
    assert!(state(&member, lease).await == before);
}
