//! A member that cannot serve fails each kind of call with the same code as upstream etcd. Clients
//! decide by that code whether to repeat a call.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_client::Client;
use mainstay_end_to_end::cluster::ProcessCluster;
use mainstay_end_to_end::{EtcdKind, long_timeouts};
use mainstay_proto::{etcdserverpb as pb, v3lockpb};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::Code;

use super::{FAULTY, HEALTHY, LEADER, hang_faulty_disk, put, start_cluster_on_volumes};

const LEASE_ID: i64 = 7;
/// How long a call may take before it counts as hanging. The request timeout is 7 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the calls are repeated if Mainstay's ticks may have been late.
const REPETITIONS_MAX: usize = 3;

/// The calls that a member answers without writing anything.
const LOCAL_CALLS: [&str; 4] = ["renew", "serializable range", "status", "time to live"];

/// The code of each call, or `None` if the call hangs.
type CallCodes = BTreeMap<&'static str, Option<Code>>;

/// Sends all calls concurrently, as a client that is not Go's.
async fn send_calls(endpoint: String) -> CallCodes {
    let client = Client::connect(&endpoint, &long_timeouts::options()).await.expect("a connection");
    let mut calls = JoinSet::new();
    macro_rules! send {
        ($name:literal, |$client:ident| $call:expr) => {
            let $client = client.clone();
            calls.spawn(async move {
                let result = tokio::time::timeout(CALL_TIMEOUT, async { $call }).await;
                ($name, result.ok().map(|result| result.map_or_else(|s| s.code(), |_| Code::Ok)))
            });
        };
    }

    let put = || pb::PutRequest { key: "key".into(), ..Default::default() };
    let range = || pb::RangeRequest { key: "key".into(), ..Default::default() };
    let txn = |request| {
        let success = vec![pb::RequestOp { request: Some(request) }];
        pb::TxnRequest { success, ..Default::default() }
    };
    let write_txn = txn(pb::request_op::Request::RequestPut(put()));
    let read_txn = txn(pb::request_op::Request::RequestRange(range()));
    let serializable_range = pb::RangeRequest { serializable: true, ..range() };
    let delete = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    let compaction = pb::CompactionRequest { revision: 1, physical: false };
    let grant = pb::LeaseGrantRequest { id: 0, ttl: 100 };
    let time_to_live = pb::LeaseTimeToLiveRequest { id: LEASE_ID, keys: false };
    let renewals = tokio_stream::once(pb::LeaseKeepAliveRequest { id: LEASE_ID })
        .chain(tokio_stream::pending());
    let role = pb::AuthRoleAddRequest { name: "role".into() };
    let lock = v3lockpb::LockRequest { name: "lock".into(), lease: LEASE_ID };
    let member_list = pb::MemberListRequest { linearizable: true };

    send!("put", |client| client.kv().put(put()).await);
    send!("delete", |client| client.kv().delete_range(delete).await);
    send!("write txn", |client| client.kv().txn(write_txn).await);
    send!("read txn", |client| client.kv().txn(read_txn).await);
    send!("range", |client| client.kv().range(range()).await);
    send!("serializable range", |client| client.kv().range(serializable_range).await);
    send!("compact", |client| client.kv().compact(compaction).await);
    send!("grant", |client| client.lease().lease_grant(grant).await);
    send!("revoke", |client| client.lease().lease_revoke(pb::LeaseRevokeRequest { id: 8 }).await);
    send!("time to live", |client| client.lease().lease_time_to_live(time_to_live).await);
    send!("renew", |client| client
        .lease()
        .lease_keep_alive(renewals)
        .await?
        .into_inner()
        .message()
        .await);
    send!("member list", |client| client.cluster().member_list(member_list).await);
    send!("alarm", |client| client.maintenance().alarm(pb::AlarmRequest::default()).await);
    send!("status", |client| client.maintenance().status(pb::StatusRequest {}).await);
    send!("auth status", |client| client.auth().auth_status(pb::AuthStatusRequest {}).await);
    send!("role add", |client| client.auth().role_add(role).await);
    send!("login", |client| client.auth().authenticate(pb::AuthenticateRequest::default()).await);
    send!("lock", |client| client.lock().lock(lock).await);
    calls.join_all().await.into_iter().collect()
}

/// Compares the codes after `inject_fault`, whose result is kept during the calls.
fn compare_codes<T>(name: &'static str, inject_fault: fn(&mut ProcessCluster) -> T) {
    let collect_codes = |kind| {
        let mut cluster = start_cluster_on_volumes(name, kind);
        let grant = pb::LeaseGrantRequest { id: LEASE_ID, ttl: 1000 };
        let result =
            cluster.query(FAULTY, |client| async move { client.lease().lease_grant(grant).await });
        result.expect("the grant succeeds");

        let _fault = inject_fault(&mut cluster);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(send_calls(cluster.nodes[FAULTY].endpoint()))
    };

    std::thread::scope(|scope| {
        let upstream_codes = scope.spawn(|| collect_codes(EtcdKind::Upstream));
        let mut codes = collect_codes(EtcdKind::Mainstay);
        let mut expected_codes = upstream_codes.join().expect("the upstream cluster works");
        // Upstream's local calls hang too if the stall catches it in a commit of its database.
        for call in LOCAL_CALLS {
            expected_codes.entry(call).and_modify(|code| *code = code.or(Some(Code::Ok)));
        }

        // Only Raft knows that a write was never proposed. If a busy machine delays its ticks by
        // half a second in total, the request times out first, with an unknown outcome.
        for _ in 0..REPETITIONS_MAX {
            let may_be_late = expected_codes.iter().any(|(call, expected)| {
                *expected == Some(Code::DeadlineExceeded) && codes[call] == Some(Code::Unavailable)
            });
            if may_be_late {
                codes = collect_codes(EtcdKind::Mainstay);
            }
        }
        assert_eq!(codes, expected_codes);
    });
}

#[test]
#[ignore = "needs upstream etcd and root"]
fn calls_without_leader_fail_with_upstream_codes() {
    compare_codes("codes-isolated", |cluster| {
        cluster.partition(&[FAULTY], &[LEADER, HEALTHY]);
        cluster.eventually("the member has no leader", |cluster| {
            (cluster.status(FAULTY).ok()?.leader == 0).then_some(())
        });
    });
}

#[test]
#[ignore = "needs upstream etcd and root"]
fn calls_on_stalled_disk_fail_with_upstream_codes() {
    compare_codes("codes-stalled", |cluster| {
        let hang = hang_faulty_disk(cluster);
        put(cluster, HEALTHY, "second");
        hang
    });
}
