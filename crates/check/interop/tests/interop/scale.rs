//! Members with much data: lists that leave in pieces, and starts from a checkpoint of the index.

use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use mainstay_client::Client;
use mainstay_interop::{Directory, Kind, Member, Start};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::until;

use crate::patient;

async fn connect(member: &Member) -> Client {
    Client::connect(&member.endpoint(), &patient::options()).await.expect("connects")
}

/// Puts keys in transactions. Values differ in length, and every third key has `lease`.
async fn fill(client: &Client, keys: std::ops::Range<usize>, value_bytes: usize, lease: i64) {
    let put = |n: usize| {
        let (key, value) = (format!("k{n:07}").into(), vec![n as u8; n % (value_bytes + 1)].into());
        let lease = if n.is_multiple_of(3) { lease } else { 0 };
        let put = pb::PutRequest { key, value, lease, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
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

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

async fn range(client: &Client, request: pb::RangeRequest) -> pb::RangeResponse {
    client.kv().range(request).await.expect("read").into_inner()
}

/// Reads with a filter that every key passes, so that the response is built as a whole.
async fn whole(client: &Client, request: pb::RangeRequest) -> pb::RangeResponse {
    range(client, pb::RangeRequest { min_create_revision: 1, ..request }).await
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
    let expected = whole(&client, all_keys()).await;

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
    let member =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours is there");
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
    let member = start.flag("--limits=slow-reader-seconds=4").run().expect("ours is there");
    let client = connect(&member).await;
    fill(&client, 0..8_000, 4_000, 0).await;
    let mut bodies = Vec::new();
    for list in begin_lists(&member, 170).await {
        bodies.push(list.await.expect("answered").into_body());
    }
    let mut steady = bodies.remove(0);
    compact(&client, delete(&client, "k", "l").await).await;
    // A slow link: the list takes longer than the old view and a paused client are tolerated.
    let (begun, mut bytes) = (tokio::time::Instant::now(), 0);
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
async fn a_member_that_stops_lets_a_slow_client_finish_its_list() {
    let directory = Directory::new("list-at-stop");
    let member =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours is there");
    fill(&connect(&member).await, 0..4_000, 4_000, 0).await;
    let list = begin_lists(&member, 1).await.remove(0).await.expect("answered").into_body();
    let stopped = tokio::task::spawn_blocking(|| member.stop());
    // The client pauses for longer than a stop waits for small requests.
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    assert_eq!(read_list(list).await.kvs.len(), 4_000);
    stopped.await.expect("stops");
}

/// Asks for all keys several times on one connection.
async fn begin_lists(member: &Member, count: usize) -> Vec<h2::client::ResponseFuture> {
    let address = member.endpoint().replace("http://", "");
    let socket = tokio::net::TcpStream::connect(&address).await.expect("connects");
    let handshake =
        h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(socket);
    let (mut sender, connection) = handshake.await.expect("HTTP/2");
    tokio::spawn(connection);
    let mut message = vec![0];
    message.put_u32(all_keys().encoded_len() as u32);
    message.extend(all_keys().encode_to_vec());
    let mut lists = Vec::new();
    for _ in 0..count {
        let head = http::Request::post(format!("http://{address}/etcdserverpb.KV/Range"));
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
    assert!(member.log().contains("loaded the checkpoint of the key index"), "{}", member.log());
    assert!(state(&member, lease).await == before);
    member.stop();

    let Some(member) = start.with_kind(Kind::Real).run() else { return };
    delete(&connect(&member).await, "k0000050", "k0000060").await;
    let before = state(&member, lease).await;
    member.stop();
    let member = ours.run().expect("ours is there");
    assert!(member.log().contains("ignoring the checkpoint of the key index"), "{}", member.log());
    assert!(state(&member, lease).await == before);
}
