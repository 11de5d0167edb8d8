//! Tests the unmodified `etcd-client` crate against the member at `TEST_ENDPOINT`.
//!
//! `tests/end-to-end/rust_client.rs` in `mainstay-end-to-end` starts the member and runs these tests. It
//! checks how many of them passed, so update it when you add one.

use std::time::{Duration, Instant};

use etcd_client::{
    Client, CompactionOptions, Compare, CompareOp, DeleteOptions, Error, EventType, GetOptions,
    LeaseGrantOptions, LeaseTimeToLiveOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp,
    TxnOpResponse, WatchFilterType, WatchOptions, WatchStream,
};

type TestResult = Result<(), Error>;

async fn connect() -> Result<Client, Error> {
    let endpoint = std::env::var("TEST_ENDPOINT").expect("the harness sets TEST_ENDPOINT");
    Client::connect([endpoint], None).await
}

#[derive(Debug, PartialEq)]
struct ReceivedEvent {
    kind: EventType,
    key: String,
    value: String,
}

impl ReceivedEvent {
    fn new(kind: EventType, key: &str, value: &str) -> ReceivedEvent {
        ReceivedEvent { kind, key: key.to_owned(), value: value.to_owned() }
    }
}

/// Reads watch responses until at least `count` events have arrived. Panics if the stream stalls.
async fn read_events(stream: &mut WatchStream, count: usize) -> Result<Vec<ReceivedEvent>, Error> {
    let mut events = Vec::new();
    while events.len() < count {
        let response = tokio::time::timeout(Duration::from_secs(20), stream.message())
            .await
            .expect("an event arrives before the timeout")?
            .expect("the stream is open");
        for event in response.events() {
            let kv = event.kv().expect("every event has a key-value pair");
            events.push(ReceivedEvent::new(event.event_type(), kv.key_str()?, kv.value_str()?));
        }
    }
    Ok(events)
}

/// Returns the error message of a call that is expected to fail.
fn error_message<T>(result: Result<T, Error>) -> String {
    match result {
        Ok(_) => panic!("the request should have been rejected"),
        Err(Error::GRpcStatus(status)) => status.message().to_owned(),
        Err(other) => other.to_string(),
    }
}

#[tokio::test]
async fn get_and_delete_return_values_written_by_put() -> TestResult {
    let mut client = connect().await?;
    client.put("/rust/kv/a", "1", None).await?;
    let put_response =
        client.put("/rust/kv/a", "2", Some(PutOptions::new().with_prev_key())).await?;
    assert_eq!(put_response.prev_key().expect("prev_kv was requested").value(), b"1");

    let response = client.get("/rust/kv/a", None).await?;
    let kv = &response.kvs()[0];
    assert_eq!((kv.value(), kv.version()), (&b"2"[..], 2));
    assert!(kv.create_revision() < kv.mod_revision());

    let historical_options =
        GetOptions::new().with_revision(kv.create_revision()).with_serializable();
    assert_eq!(client.get("/rust/kv/a", Some(historical_options)).await?.kvs()[0].value(), b"1");

    let delete_options = DeleteOptions::new().with_prefix().with_prev_key();
    let delete_response = client.delete("/rust/kv/", Some(delete_options)).await?;
    assert_eq!((delete_response.deleted(), delete_response.prev_kvs()[0].value()), (1, &b"2"[..]));
    assert_eq!(client.get("/rust/kv/a", None).await?.count(), 0);
    Ok(())
}

#[tokio::test]
async fn range_honors_limit_sort_keys_only_and_count_only() -> TestResult {
    let mut client = connect().await?;
    for n in 0..30 {
        client.put(format!("/rust/range/{n:02}"), format!("{}", 99 - n), None).await?;
    }

    let prefix_options = || GetOptions::new().with_prefix();
    let page = client.get("/rust/range/", Some(prefix_options().with_limit(7))).await?;
    assert_eq!((page.kvs().len(), page.more(), page.count()), (7, true, 30));

    let sort_options =
        prefix_options().with_sort(SortTarget::Value, SortOrder::Ascend).with_limit(1);
    assert_eq!(
        client.get("/rust/range/", Some(sort_options)).await?.kvs()[0].key(),
        b"/rust/range/29"
    );

    let keys_response = client.get("/rust/range/", Some(prefix_options().with_keys_only())).await?;
    assert!(
        keys_response.kvs().len() == 30
            && keys_response.kvs().iter().all(|kv| kv.value().is_empty())
    );

    let count_response =
        client.get("/rust/range/", Some(prefix_options().with_count_only())).await?;
    assert_eq!((count_response.count(), count_response.kvs().len()), (30, 0));

    let range_options = GetOptions::new().with_range("/rust/range/05");
    assert_eq!(client.get("/rust/range/02", Some(range_options)).await?.count(), 3);
    Ok(())
}

#[tokio::test]
async fn txn_selects_branch_by_compares_and_supports_nesting() -> TestResult {
    let mut client = connect().await?;
    let key = "/rust/txn/a";
    let nested_key = "/rust/txn/b";
    client.delete(key, None).await?;

    let create_or_delete_txn = || {
        Txn::new()
            .when([Compare::create_revision(key, CompareOp::Equal, 0)])
            .and_then([TxnOp::put(key, "new", None), TxnOp::get(key, None)])
            .or_else([TxnOp::get(key, None), TxnOp::delete(key, None)])
    };

    let first_response = client.txn(create_or_delete_txn()).await?;
    assert!(first_response.succeeded());
    let [TxnOpResponse::Put(_), TxnOpResponse::Get(get_response)] =
        &first_response.op_responses()[..]
    else {
        panic!("expected a put and a get response: {first_response:?}")
    };
    assert_eq!(get_response.kvs()[0].value(), b"new");

    let inner_txn = Txn::new()
        .when([Compare::value(key, CompareOp::Greater, "mew")])
        .and_then([TxnOp::put(nested_key, "nested", None)]);
    let outer_txn = Txn::new()
        .when([
            Compare::value(key, CompareOp::Equal, "new"),
            Compare::version(key, CompareOp::Equal, 1),
            Compare::lease(key, CompareOp::Equal, 0),
            Compare::mod_revision("/rust/txn/", CompareOp::Greater, 1).with_prefix(),
        ])
        .and_then([TxnOp::txn(inner_txn)]);
    assert!(client.txn(outer_txn).await?.succeeded());
    assert_eq!(client.get(nested_key, None).await?.kvs()[0].value(), b"nested");

    let second_response = client.txn(create_or_delete_txn()).await?;
    assert!(!second_response.succeeded() && second_response.op_responses().len() == 2);
    assert_eq!(client.get(key, None).await?.count(), 0);
    Ok(())
}

#[tokio::test]
async fn watch_stream_delivers_events_progress_and_cancellation() -> TestResult {
    let mut client = connect().await?;
    let mut stream = client
        .watch("/rust/watch/", Some(WatchOptions::new().with_prefix().with_prev_key()))
        .await?;
    client.put("/rust/watch/a", "1", None).await?;
    client.put("/rust/watch/b", "2", None).await?;
    client.delete("/rust/watch/a", None).await?;
    assert_eq!(
        read_events(&mut stream, 3).await?,
        [
            ReceivedEvent::new(EventType::Put, "/rust/watch/a", "1"),
            ReceivedEvent::new(EventType::Put, "/rust/watch/b", "2"),
            ReceivedEvent::new(EventType::Delete, "/rust/watch/a", ""),
        ]
    );

    stream.request_progress().await?;
    let progress = stream.message().await?.expect("the stream is open");
    assert!(progress.events().is_empty() && !progress.created());

    stream.watch("/rust/other", Some(WatchOptions::new().with_watch_id(77))).await?;
    let create_response = stream.message().await?.expect("the stream is open");
    assert_eq!((create_response.created(), create_response.watch_id()), (true, 77));

    stream.cancel(77).await?;
    assert!(stream.message().await?.expect("the stream is open").canceled());
    Ok(())
}

#[tokio::test]
async fn watch_from_past_revision_replays_history() -> TestResult {
    let mut client = connect().await?;
    let first_put = client.put("/rust/past/a", "0", None).await?;
    let start_revision = first_put.header().expect("every response has a header").revision();
    for n in 1..60 {
        client.put("/rust/past/a", n.to_string(), None).await?;
    }
    client.delete("/rust/past/a", None).await?;

    let replay_options = || WatchOptions::new().with_start_revision(start_revision);
    let mut stream = client.watch("/rust/past/a", Some(replay_options())).await?;
    let events = read_events(&mut stream, 61).await?;
    assert!((0..60).all(|n| events[n].value == n.to_string()));
    assert_eq!(events[60].kind, EventType::Delete);

    let delete_only_options = replay_options().with_filters([WatchFilterType::NoPut]);
    let mut stream = client.watch("/rust/past/a", Some(delete_only_options)).await?;
    assert_eq!(read_events(&mut stream, 1).await?[0].kind, EventType::Delete);
    Ok(())
}

#[tokio::test]
async fn lease_expires_only_after_keep_alives_stop() -> TestResult {
    let mut client = connect().await?;
    let id = client.lease_grant(2, None).await?.id();
    client.put("/rust/lease/a", "1", Some(PutOptions::new().with_lease(id))).await?;

    let ttl_response =
        client.lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!(
        (ttl_response.granted_ttl(), ttl_response.keys()),
        (2, &[b"/rust/lease/a".to_vec()][..])
    );
    assert!(client.leases().await?.leases().iter().any(|lease| lease.id() == id));

    let (mut keeper, mut responses) = client.lease_keep_alive(id).await?;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(4) {
        keeper.keep_alive().await?;
        assert_eq!(responses.message().await?.expect("the stream is open").ttl(), 2);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(
        client.get("/rust/lease/a", None).await?.count(),
        1,
        "keep-alives must extend the lease beyond its TTL"
    );

    let mut stream = client.watch("/rust/lease/a", None).await?;
    assert_eq!(read_events(&mut stream, 1).await?[0].kind, EventType::Delete);
    assert_eq!(client.lease_time_to_live(id, None).await?.ttl(), -1);
    Ok(())
}

#[tokio::test]
async fn lease_revoke_deletes_attached_keys() -> TestResult {
    let mut client = connect().await?;
    let id = client.lease_grant(600, Some(LeaseGrantOptions::new().with_id(88_002))).await?.id();
    assert_eq!(id, 88_002);
    client.put("/rust/revoked", "1", Some(PutOptions::new().with_lease(id))).await?;

    client.lease_revoke(id).await?;
    assert_eq!(client.get("/rust/revoked", None).await?.count(), 0);
    assert!(error_message(client.lease_revoke(id).await).contains("requested lease not found"));
    Ok(())
}

#[tokio::test]
async fn member_list_and_maintenance_calls_succeed() -> TestResult {
    let mut client = connect().await?;
    let status = client.status().await?;
    assert!(status.version().starts_with("3.") && status.db_size() > 0);

    let members = client.member_list().await?;
    assert_eq!((members.members().len(), members.members()[0].name()), (1, "m1"));
    assert_eq!(members.members()[0].id(), status.leader());

    assert!(client.hash_kv(0).await?.hash() > 0);
    client.defragment().await?;

    let mut stream = client.snapshot().await?;
    let mut snapshot_len = 0;
    while let Some(chunk) = stream.message().await? {
        snapshot_len += chunk.blob().len();
    }
    // A snapshot consists of whole database pages followed by a 32-byte SHA-256 checksum.
    assert_eq!(snapshot_len % 512, 32);
    Ok(())
}

#[tokio::test]
async fn invalid_requests_return_etcd_error_messages() -> TestResult {
    let mut client = connect().await?;
    let put_response = client.put("/rust/errors/a", "1", None).await?;
    let current_revision = put_response.header().expect("every response has a header").revision();

    let future_options = GetOptions::new().with_revision(current_revision + 100_000);
    let message = error_message(client.get("/rust/errors/a", Some(future_options)).await);
    assert!(message.contains("required revision is a future revision"), "{message}");

    let message = error_message(client.put("", "x", None).await);
    assert!(message.contains("key is not provided"), "{message}");

    let unknown_lease_options = PutOptions::new().with_lease(12_345_678);
    let message =
        error_message(client.put("/rust/errors/a", "x", Some(unknown_lease_options)).await);
    assert!(message.contains("requested lease not found"), "{message}");

    let message = error_message(client.put("/rust/errors/a", vec![0; 1_600_000], None).await);
    assert!(message.contains("request is too large"), "{message}");

    let duplicate_key_txn =
        Txn::new().and_then([TxnOp::put("k", "1", None), TxnOp::put("k", "2", None)]);
    let message = error_message(client.txn(duplicate_key_txn).await);
    assert!(message.contains("duplicate key given in txn request"), "{message}");

    // Revision 2 is old enough that compacting it does not disturb the concurrent tests.
    client.compact(2, Some(CompactionOptions::new().with_physical())).await?;
    let message = error_message(client.get("a", Some(GetOptions::new().with_revision(1))).await);
    assert!(message.contains("required revision has been compacted"), "{message}");

    let mut watch = client.watch("a", Some(WatchOptions::new().with_start_revision(1))).await?;
    let mut response = watch.message().await?.expect("the stream is open");
    if response.created() && !response.canceled() {
        response = watch.message().await?.expect("the stream is open");
    }
    assert_eq!((response.canceled(), response.compact_revision()), (true, 2));
    assert_eq!(client.get("/rust/errors/a", None).await?.kvs()[0].value(), b"1");
    Ok(())
}
