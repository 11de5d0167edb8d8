//! Tests that KV calls need memory only for what they return, and only while they return it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_limits::ClientLimits;
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryBudget, MemoryReservation};
use mainstay_member_runtime::RequestField;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response;
use tokio::net::TcpStream;

use super::client::{
    GrpcClient, grpc_frame, next_message, put_request, range_all_request, read_response, run,
    send_http1, wait_until,
};
use super::member::{TestMember, local_config};
use crate::serve::ServerConfig;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const MEMORY_LIMIT_BYTES: usize = 8 << 20;
const KEY_COUNT: usize = 90;
const VALUE_BYTES: usize = 100_000;

/// A member that has more data than memory.
struct Fixture {
    member: TestMember,
    budget: Arc<MemoryBudget>,
    client: GrpcClient,
    kvs: Vec<KeyValue>,
}

impl Fixture {
    async fn start() -> Fixture {
        let budget =
            Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), MEMORY_LIMIT_BYTES));
        let member =
            TestMember::start_with(ServerConfig { budget: Arc::clone(&budget), ..local_config() });
        let mut kvs = Vec::new();
        for n in 0..KEY_COUNT as i64 {
            let kv = KeyValue {
                key: format!("k{n:02}").into(),
                value: vec![(n % 7) as u8; VALUE_BYTES].into(),
                create_revision: n + 2,
                mod_revision: n + 2,
                version: 1,
                lease: 0,
            };
            member.put(kv.key.clone(), kv.value.clone()).await;
            kvs.push(kv);
        }
        let client = GrpcClient::connect(&member.address()).await;
        Fixture { member, budget, client, kvs }
    }

    /// Returns the key-value pairs of each operation.
    async fn txn(&self, request: &pb::TxnRequest) -> Vec<Vec<KeyValue>> {
        let response = self.client.call(TXN, request).await;
        let txn: pb::TxnResponse = response.ok();
        assert!(txn.encode_to_vec() == response.messages[0], "the encoding is canonical");
        kvs_by_op(txn)
    }

    /// Takes all memory for large responses, as another client's unread responses would.
    fn use_up_memory(&self) -> MemoryReservation {
        let bytes = self.budget.free_bytes();
        ClientBudget::new(&self.budget, "other").force_reserve(MemoryAccount::Responses, bytes)
    }
}

fn kvs_by_op(txn: pb::TxnResponse) -> Vec<Vec<KeyValue>> {
    let to_kvs = |op: pb::ResponseOp| match op.response.expect("a response") {
        Response::ResponseRange(range) => vec![range.kvs],
        Response::ResponsePut(put) => vec![put.prev_kv.into_iter().collect()],
        Response::ResponseDeleteRange(delete) => vec![delete.prev_kvs],
        Response::ResponseTxn(txn) => kvs_by_op(txn),
    };
    txn.responses.into_iter().flat_map(to_kvs).collect()
}

fn txn_of(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Returns a transaction that creates the key `lock`, or lists all keys if it exists.
fn lock_or_list() -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![pb::Compare { key: "lock".into(), ..Default::default() }],
        failure: txn_of([Op::RequestRange(range_all_request())]).success,
        ..txn_of([Op::RequestPut(put_request("lock", ""))])
    }
}

fn delete_from(key: &'static str, prev_kv: bool) -> Op {
    Op::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key.into(),
        range_end: "l".into(),
        prev_kv,
    })
}

fn sorted_by(target: SortTarget, order: SortOrder, limit: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        limit,
        ..range_all_request()
    }
}

#[test]
fn small_responses_are_served_from_more_data_than_fits_into_memory() {
    run(async {
        let fixture = Fixture::start().await;
        let newest_revision = fixture.kvs[KEY_COUNT - 1].mod_revision;
        for (request, key_count) in [
            (pb::RangeRequest { min_mod_revision: newest_revision, ..range_all_request() }, 1),
            (pb::RangeRequest { max_create_revision: 1, ..range_all_request() }, 0),
            (pb::RangeRequest { revision: 3, ..range_all_request() }, 2),
            (pb::RangeRequest { keys_only: true, ..range_all_request() }, KEY_COUNT),
            (pb::RangeRequest { count_only: true, ..range_all_request() }, 0),
            (sorted_by(SortTarget::Mod, SortOrder::Descend, 1), 1),
            (sorted_by(SortTarget::Value, SortOrder::Descend, 1), 1),
        ] {
            let range: pb::RangeResponse = fixture.client.call(RANGE, &request).await.ok();
            assert_eq!(range.kvs.len(), key_count, "{request:?}");

            let read = txn_of([Op::RequestRange(request)]);
            let write = txn_of([Op::RequestTxn(read.clone())]);
            for txn in [read, write] {
                assert!(fixture.txn(&txn).await[0] == range.kvs, "{txn:?}");
            }
        }

        assert_eq!(fixture.txn(&lock_or_list()).await, [[]]);
        let delete_and_list =
            txn_of([delete_from("k", false), Op::RequestRange(range_all_request())]);
        assert_eq!(fixture.txn(&delete_and_list).await[1].len(), 1, "only the lock remains");
    });
}

#[test]
fn sort_by_value_orders_more_data_than_fits_into_memory() {
    run(async {
        let fixture = Fixture::start().await;
        for (order, direction) in [(SortOrder::Ascend, 1), (SortOrder::Descend, -1)] {
            let request = sorted_by(SortTarget::Value, order, 0);
            let range: pb::RangeResponse = fixture.client.call(RANGE, &request).await.ok();

            let mut expected_kvs = fixture.kvs.clone();
            expected_kvs.sort_by_key(|kv| direction * i32::from(kv.value[0]));
            assert!(range.kvs == expected_kvs, "{order:?}");
        }
    });
}

#[test]
fn deferred_reads_see_their_place_in_the_txn_even_after_a_compaction() {
    run(async {
        let fixture = Fixture::start().await;
        let list = || Op::RequestRange(pb::RangeRequest { limit: 3, ..range_all_request() });
        let put = Op::RequestPut(pb::PutRequest { prev_kv: true, ..put_request("k00", "new") });
        let txn = txn_of([
            list(),
            Op::RequestTxn(txn_of([put, list()])),
            delete_from("k02", true),
            list(),
        ]);
        let revision = fixture.member.local.revision() + 1;

        let other_responses = fixture.use_up_memory();
        let compact_while_response_waits = async {
            wait_until(|| fixture.budget.waiter_count(MemoryAccount::Responses) > 0).await;
            fixture.member.put("k01", "later").await;
            let compaction = pb::CompactionRequest { revision: revision + 1, physical: true };
            fixture.member.propose(RequestField::Compaction, &compaction).await;
            drop(other_responses);
        };
        let (kvs, ()) = tokio::join!(fixture.txn(&txn), compact_while_response_waits);

        let old_kvs = &fixture.kvs;
        let mut new_kvs = old_kvs.clone();
        new_kvs[0] = KeyValue {
            value: "new".into(),
            mod_revision: revision,
            version: 2,
            ..old_kvs[0].clone()
        };
        assert!(kvs == [&old_kvs[..3], &old_kvs[..1], &new_kvs[..3], &old_kvs[2..], &new_kvs[..2]]);
    });
}

#[test]
fn write_releases_its_view_while_its_response_waits_for_memory() {
    run(async {
        let fixture = Fixture::start().await;
        let txn = txn_of([
            Op::RequestPut(put_request("lock", "")),
            Op::RequestRange(pb::RangeRequest { limit: 3, ..range_all_request() }),
        ]);

        let other_responses = fixture.use_up_memory();
        let write_while_response_waits = async {
            wait_until(|| fixture.budget.waiter_count(MemoryAccount::Responses) > 0).await;
            fixture.member.put("k01", "later").await;
            let handle = &fixture.member.handle;
            handle.commit_backend().await.unwrap();
            // Each put publishes a view of the latest commit, so only the response can keep an
            // older one open.
            while handle.backend().open_reader_count() > 1 {
                fixture.member.put("k02", "later").await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            drop(other_responses);
        };
        let (kvs, ()) = tokio::join!(fixture.txn(&txn), write_while_response_waits);

        assert!(kvs[1] == fixture.kvs[..3]);
    });
}

/// When they are proposed, all transactions would get the lock.
#[test]
fn writes_reserve_nothing_during_disk_stall_and_survive_a_change_of_branch() {
    const CALLS: usize = 4;
    run(async {
        let fixture = Fixture::start().await;
        let txn = lock_or_list();

        let stall = fixture.member.stall_disk();
        let check_while_stalled = async {
            wait_until(|| fixture.member.handle.proposals_pending() >= CALLS).await;
            assert_eq!(fixture.budget.used_bytes(MemoryAccount::Responses), 0);
            drop(stall);
        };
        let (responses, ()) =
            tokio::join!(join_all((0..CALLS).map(|_| fixture.txn(&txn))), check_while_stalled);

        let key_count: usize = responses.iter().map(|kvs| kvs[0].len()).sum();
        assert_eq!(key_count, (CALLS - 1) * (KEY_COUNT + 1));
    });
}

#[test]
fn lists_reserve_nothing_while_they_wait_for_the_read_pool() {
    run(async {
        let fixture = Fixture::start().await;
        let stall = fixture.member.stall_read_pool();
        let mut responses = Vec::new();
        for limit in [0, 20, 20] {
            let request = pb::RangeRequest { limit, serializable: true, ..range_all_request() };
            let (response, mut stream) = fixture.client.open(fixture.client.request(RANGE)).await;
            stream.send_data(grpc_frame(&request.encode_to_vec()), true).expect("the call is open");
            responses.push(read_response(response));
        }

        fixture.client.assert_read_waits(RANGE, &range_all_request()).await;
        assert_eq!(fixture.budget.used_bytes(MemoryAccount::Responses), 0);
        drop(stall);
        for response in join_all(responses).await {
            response.ok::<pb::RangeResponse>();
        }
    });
}

#[test]
fn started_response_finishes_while_no_memory_is_free() {
    run(async {
        let fixture = Fixture::start().await;
        let (response, mut stream) = fixture.client.open(fixture.client.request(RANGE)).await;
        let request = grpc_frame(&range_all_request().encode_to_vec());
        stream.send_data(request, true).expect("the call is open");
        let mut body = response.await.expect("the response starts").into_body();

        // A queued reservation keeps the response from taking back the memory that it frees.
        let _other_responses = fixture.use_up_memory();
        let other_client = ClientBudget::new(&fixture.budget, "waiting");
        let _waiter = other_client.reserve(MemoryAccount::Responses, MEMORY_LIMIT_BYTES / 4 * 3);

        let message = next_message(&mut body, &mut Default::default()).await.expect("a message");
        assert!(pb::RangeResponse::decode(message).expect("a response").kvs == fixture.kvs);
        assert_eq!(fixture.budget.waiter_count(MemoryAccount::Responses), 1);
    });
}

#[test]
fn json_write_whose_response_cannot_fit_reports_that_it_was_executed() {
    run(async {
        let fixture = Fixture::start().await;
        let body = r#"{"key":"AA==","range_end":"AA==","prev_kv":true}"#;
        let head = "POST /v3/kv/deleterange HTTP/1.1\r\nhost: m\r\nconnection: close\r\n";
        let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        let socket =
            TcpStream::connect(fixture.member.address()).await.expect("the server listens");

        let response = send_http1(socket, &request).await;
        assert_eq!(response.status, 429);
        assert!(response.body.contains("the request was executed"), "{response:?}");
        assert!(fixture.member.handle.view().unwrap().is_empty());
    });
}

#[test]
fn deletion_that_cannot_fit_is_refused_and_succeeds_in_parts() {
    run(async {
        let fixture = Fixture::start().await;
        for n in 0..50 {
            fixture
                .member
                .put(format!("kk{n:02}{}", "x".repeat(20_000)), "x".repeat(100_000))
                .await;
        }
        let index_bytes = fixture.budget.free_bytes() - 1_500_000;
        let _index = ClientBudget::new(&fixture.budget, "index")
            .force_reserve(MemoryAccount::Index, index_bytes);

        let response = fixture.client.call(TXN, &txn_of([delete_from("kk", false)])).await;
        assert_eq!(response.code, Some(mainstay_grpc::Code::ResourceExhausted as u8));

        // Keys in overlapping ranges count once.
        for start in ["kk40", "kk30", "kk20", "kk10", "kk00"] {
            let request = txn_of(vec![delete_from(start, false); 10]);
            let txn: pb::TxnResponse = fixture.client.call(TXN, &request).await.ok();
            assert!(matches!(
                &txn.responses[0].response,
                Some(Response::ResponseDeleteRange(response)) if response.deleted == 10
            ));
        }
    });
}
