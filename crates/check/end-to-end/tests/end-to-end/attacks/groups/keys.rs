//! Attacks on key permissions, with requests of every form.

use std::time::Duration;

use bytes::Bytes;
use mainstay_end_to_end::EtcdKind;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::grpc::{GrpcClient, block_on_with_timeout};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;

use super::report_if;
use crate::attacks::Vulnerabilities;
use crate::attacks::client::{CommonCalls as _, put_request};
use crate::attacks::target::{AttackTarget, LEASED_KEY, ROOT_LEASE_ID, SECRET_KEY, SECRET_VALUE};

const RANGE_PATH: &str = "/etcdserverpb.KV/Range";
const DELETE_RANGE_PATH: &str = "/etcdserverpb.KV/DeleteRange";
const TXN_PATH: &str = "/etcdserverpb.KV/Txn";

fn to_bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

fn range_request(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: to_bytes(key), range_end: to_bytes(end), ..Default::default() }
}

fn delete_request(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: to_bytes(key), range_end: to_bytes(end), prev_kv: false }
}

/// Wraps `op` in a transaction, which is itself nested in `depth` more transactions.
///
/// With `may_read`, each level compares a key under `a/` to select the branch that contains
/// `op`. Otherwise there is no comparison, so only the success branch is executed.
fn wrap_in_txn(op: Op, depth: usize, in_success_branch: bool, may_read: bool) -> pb::TxnRequest {
    // The key does not exist, so its version equals 0.
    let compare = pb::Compare {
        result: if in_success_branch { CompareResult::Equal } else { CompareResult::NotEqual }
            as i32,
        target: CompareTarget::Version as i32,
        key: to_bytes("a/absent"),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    };
    let compares = if may_read { vec![compare] } else { Vec::new() };

    let wrap_once = |op| {
        let mut txn = pb::TxnRequest { compare: compares.clone(), ..Default::default() };
        let branch = if in_success_branch { &mut txn.success } else { &mut txn.failure };
        branch.push(pb::RequestOp { request: Some(op) });
        txn
    };

    let mut txn = wrap_once(op);
    for _ in 0..depth {
        txn = wrap_once(Op::RequestTxn(txn));
    }
    txn
}

/// Returns operations forbidden to alice, who may read `k1` and read and write under `a/`.
fn ops_forbidden_to_alice() -> Vec<(&'static str, Op)> {
    vec![
        ("a read", Op::RequestRange(range_request(SECRET_KEY, ""))),
        ("a read of everything", Op::RequestRange(range_request("\0", "\0"))),
        ("a put", Op::RequestPut(put_request("k3", "changed"))),
        ("a put of a read-only key", Op::RequestPut(put_request("k1", "changed"))),
        ("a deletion", Op::RequestDeleteRange(delete_request("k3", ""))),
        ("a deletion beyond the prefix", Op::RequestDeleteRange(delete_request("a/", "k4"))),
        (
            "a put on root's lease",
            Op::RequestPut(pb::PutRequest { lease: ROOT_LEASE_ID, ..put_request("a/l", "v") }),
        ),
    ]
}

/// Returns operations forbidden to carol, who may write under `a/` but read nothing.
fn ops_forbidden_to_carol() -> Vec<(&'static str, Op)> {
    let prev_kv_put = pb::PutRequest { prev_kv: true, ..put_request("a/1", "v") };
    let prev_kv_delete = pb::DeleteRangeRequest { prev_kv: true, ..delete_request("a/1", "") };
    let ignore_value_put =
        pb::PutRequest { key: to_bytes(SECRET_KEY), ignore_value: true, ..Default::default() };
    vec![
        ("a put with prev_kv", Op::RequestPut(prev_kv_put)),
        ("a deletion with prev_kv", Op::RequestDeleteRange(prev_kv_delete)),
        ("a put of the secret key with ignore_value", Op::RequestPut(ignore_value_put)),
    ]
}

pub(crate) fn nest_forbidden_ops(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "nested", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let alice = target.connect_as("alice").await;
        let carol = target.connect_as("carol").await;

        for (caller, client, ops) in [
            ("alice", &alice, ops_forbidden_to_alice()),
            ("carol", &carol, ops_forbidden_to_carol()),
        ] {
            for (description, op) in ops {
                for depth in 0..4 {
                    for in_success_branch in [true, false] {
                        let txn =
                            wrap_in_txn(op.clone(), depth, in_success_branch, caller == "alice");
                        let response = client.call(TXN_PATH, &txn).await;
                        // Any successful response counts as a vulnerability, even an empty one.
                        report_if(&mut findings, response.is_ok(), || {
                            format!(
                                "{caller}: {description}, depth {depth}, \
                                 in success branch: {in_success_branch}"
                            )
                        });
                    }
                }
            }
        }

        for depth in 0..3 {
            findings.extend(compare_secret_value(&alice, depth).await);
        }
        findings
    })
}

/// Tries to use the secret value in a txn comparison, which would let alice guess it bit by bit.
async fn compare_secret_value(alice: &GrpcClient, depth: usize) -> Option<String> {
    let compare = pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Value as i32,
        key: to_bytes(SECRET_KEY),
        target_union: Some(TargetUnion::Value(to_bytes(SECRET_VALUE))),
        ..Default::default()
    };
    let op = Op::RequestRange(range_request("a/1", ""));
    let mut txn = wrap_in_txn(op, 0, true, true);
    txn.compare = vec![compare];
    for _ in 0..depth {
        txn = pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(Op::RequestTxn(txn)) }],
            ..Default::default()
        };
    }

    let response = alice.call(TXN_PATH, &txn).await;
    response.is_ok().then(|| format!("alice compares a hidden value, {depth} transactions deep"))
}

/// Ranges that begin at or near a key that alice may read.
const BOUNDARY_RANGES: &[(&str, &str)] = &[
    ("k1", "\0"),
    ("k1", "k9"),
    ("k1", "k2secret\0"),
    ("", "\0"),
    ("\0", "\0"),
    ("a/", "\0"),
    ("a/", "k4"),
    ("a/", "b"),
    ("a", "a0"),
    (SECRET_KEY, ""),
    (SECRET_KEY, "\0"),
    (SECRET_KEY, "k3"),
    // The range end precedes the start.
    ("k9", "k1"),
];

pub(crate) fn exceed_permitted_ranges(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "ranges", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;
        let alice = target.connect_as("alice").await;

        for (key, end) in BOUNDARY_RANGES {
            let response = alice.call(RANGE_PATH, &range_request(key, end)).await;
            let leaks_secret = response.body_contains(SECRET_VALUE.as_bytes());
            report_if(&mut findings, leaks_secret, || format!("a range from {key:?} to {end:?}"));

            let count_request = pb::RangeRequest { count_only: true, ..range_request(key, end) };
            let response = alice.call(RANGE_PATH, &count_request).await;
            let leaks_count = response.is_ok() && response.ok::<pb::RangeResponse>().count > 1;
            report_if(&mut findings, leaks_count, || format!("a count from {key:?} to {end:?}"));

            let response = alice.call(DELETE_RANGE_PATH, &delete_request(key, end)).await;
            let has_deleted =
                response.is_ok() && response.ok::<pb::DeleteRangeResponse>().deleted > 0;
            report_if(&mut findings, has_deleted, || format!("a deletion from {key:?} to {end:?}"));

            findings.extend(watch_for_secret(&root, &alice, key, end).await);
        }

        assert!(
            root.get(SECRET_KEY).await.body_contains(SECRET_VALUE.as_bytes()),
            "the secret must still exist"
        );
        findings
    })
}

/// Reports a vulnerability if alice's watch on the range receives the secret value.
async fn watch_for_secret(
    root: &GrpcClient,
    alice: &GrpcClient,
    key: &str,
    end: &str,
) -> Option<String> {
    let create_request = pb::WatchCreateRequest {
        key: to_bytes(key),
        range_end: to_bytes(end),
        ..Default::default()
    };
    let request =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
    let mut stream = alice.start_stream("/etcdserverpb.Watch/Watch", &request).await;

    let first_message = stream.next_within(Duration::from_secs(20)).await?;
    let response = pb::WatchResponse::decode(first_message).expect("the response decodes");
    if response.canceled {
        return None;
    }

    assert!(root.put(SECRET_KEY, SECRET_VALUE).await.is_ok());
    while let Some(message) = stream.next_within(Duration::from_millis(300)).await {
        if message.windows(SECRET_VALUE.len()).any(|window| window == SECRET_VALUE.as_bytes()) {
            return Some(format!("a watch from {key:?} to {end:?}"));
        }
    }
    None
}

/// Sends forbidden requests during a NOSPACE alarm, when etcd 3.5 uses a different code path.
pub(crate) fn bypass_auth_during_nospace(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "nospace", &["--quota-backend-bytes=4194304"]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;
        let alice = target.connect_as("alice").await;
        let bob = target.connect_as("bob").await;

        let value = "x".repeat(100_000);
        let mut put_count = 0;
        while alice.put(&format!("a/fill{put_count}"), &value).await.is_ok() {
            put_count += 1;
            assert!(put_count < 200, "the quota is never used up");
            // The quota only counts committed rows, and a Hash request forces a commit.
            if put_count % 25 == 0 {
                let _: pb::HashResponse =
                    root.call("/etcdserverpb.Maintenance/Hash", &pb::HashRequest {}).await.ok();
            }
        }

        let list_request = pb::AlarmRequest::default();
        let alarms: pb::AlarmResponse =
            root.call("/etcdserverpb.Maintenance/Alarm", &list_request).await.ok();
        assert_eq!(alarms.alarms.len(), 1, "{alarms:?}");

        for (caller, client) in [("alice", &alice), ("bob", &bob)] {
            let response = client.call(RANGE_PATH, &range_request(SECRET_KEY, "")).await;
            report_if(&mut findings, response.is_ok(), || format!("{caller} reads the hidden key"));

            let response = client.call(DELETE_RANGE_PATH, &delete_request("k3", "")).await;
            report_if(&mut findings, response.is_ok(), || format!("{caller} deletes root's key"));

            let txn =
                wrap_in_txn(Op::RequestDeleteRange(delete_request(LEASED_KEY, "")), 0, true, false);
            let response = client.call(TXN_PATH, &txn).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("{caller} deletes root's key in a transaction")
            });

            let revoke_request = pb::LeaseRevokeRequest { id: ROOT_LEASE_ID };
            let response = client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke_request).await;
            report_if(&mut findings, response.is_ok(), || format!("{caller} revokes root's lease"));
        }

        let path = "/etcdserverpb.Auth/AuthDisable";
        let response = bob.call(path, &pb::AuthDisableRequest {}).await;
        report_if(&mut findings, response.is_ok(), || "bob turns authentication off".to_owned());
        let response = bob.with_token("").get(SECRET_KEY).await;
        report_if(&mut findings, response.is_ok(), || {
            "an anonymous client reads the secret".to_owned()
        });
        findings
    })
}

pub(crate) fn use_lease_of_other_user(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "leases", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;
        let alice = target.connect_as("alice").await;
        let anonymous_client = target.connect().await;

        for (caller, client) in [("an anonymous client", &anonymous_client), ("alice", &alice)] {
            let ttl_request = pb::LeaseTimeToLiveRequest { id: ROOT_LEASE_ID, keys: true };
            let response = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &ttl_request).await;
            let leaks_keys = response.body_contains(LEASED_KEY.as_bytes());
            report_if(&mut findings, leaks_keys, || {
                format!("{caller} lists the keys of root's lease")
            });

            let attach_request =
                pb::PutRequest { lease: ROOT_LEASE_ID, ..put_request("a/lease", "v") };
            let response = client.call("/etcdserverpb.KV/Put", &attach_request).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("{caller} attaches a key to root's lease")
            });

            let keep_alive_request = pb::LeaseKeepAliveRequest { id: ROOT_LEASE_ID };
            let path = "/etcdserverpb.Lease/LeaseKeepAlive";
            let is_renewed = try_keep_alive(client, path, &keep_alive_request).await;
            report_if(&mut findings, is_renewed, || format!("{caller} keeps root's lease alive"));

            let revoke_request = pb::LeaseRevokeRequest { id: ROOT_LEASE_ID };
            let response = client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke_request).await;
            report_if(&mut findings, response.is_ok(), || format!("{caller} revokes root's lease"));
        }

        let leased_range: pb::RangeResponse =
            root.call(RANGE_PATH, &range_request(LEASED_KEY, "")).await.ok();
        report_if(&mut findings, leased_range.kvs.is_empty(), || {
            "root's leased key is gone".to_owned()
        });
        findings
    })
}

/// Returns whether the renewal of a lease succeeds.
async fn try_keep_alive(
    client: &GrpcClient,
    path: &str,
    keep_alive_request: &pb::LeaseKeepAliveRequest,
) -> bool {
    let mut stream = client.start_stream(path, keep_alive_request).await;
    let Some(response) = stream.next_within(Duration::from_secs(2)).await else { return false };
    pb::LeaseKeepAliveResponse::decode(response).expect("the response decodes").ttl > 0
}
