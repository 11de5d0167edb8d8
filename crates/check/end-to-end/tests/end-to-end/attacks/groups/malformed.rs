//! Attacks with oversized or malformed requests, and a check of file permissions.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use mainstay_end_to_end::EtcdKind;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use mainstay_testing::grpc::{GrpcClient, block_on_with_timeout, grpc_frame};
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;

use super::report_if;
use crate::attacks::Vulnerabilities;
use crate::attacks::client::{CommonCalls as _, put_request};
use crate::attacks::sockets;
use crate::attacks::target::AttackTarget;

const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

fn request_op(op: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(op) }
}

/// Sends requests that exceed the limits, at the top level and in nested transactions.
pub(crate) fn exceed_request_limits(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::without_auth(kind, "large", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let client = target.connect().await;

        let put_ops = |count: usize| -> Vec<_> {
            (0..count)
                .map(|n| request_op(Op::RequestPut(put_request(&format!("k{n}"), "v"))))
                .collect()
        };
        let inner_txn = pb::TxnRequest { success: put_ops(129), ..Default::default() };
        let mut deep_txn = pb::TxnRequest { success: put_ops(1), ..Default::default() };
        for _ in 0..200 {
            deep_txn = pb::TxnRequest {
                success: vec![request_op(Op::RequestTxn(deep_txn))],
                ..Default::default()
            };
        }
        let duplicate_key_txn =
            pb::TxnRequest { success: [put_ops(1), put_ops(1)].concat(), ..Default::default() };
        let many_compares_txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "k".into(), ..Default::default() }; 129],
            ..Default::default()
        };

        let txns = [
            ("129 puts", pb::TxnRequest { success: put_ops(129), ..Default::default() }),
            (
                "129 puts in a nested transaction",
                pb::TxnRequest {
                    success: vec![request_op(Op::RequestTxn(inner_txn))],
                    ..Default::default()
                },
            ),
            ("129 compares", many_compares_txn),
            ("a duplicate key", duplicate_key_txn),
            ("two hundred levels", deep_txn),
        ];
        for (description, txn) in &txns {
            let response = client.call("/etcdserverpb.KV/Txn", txn).await;
            // Upstream also accepts deep nesting, so the member only has to survive it.
            let is_vulnerable = response.is_ok() && *description != "two hundred levels";
            report_if(&mut findings, is_vulnerable, || {
                format!("a txn with {description} is accepted")
            });
        }

        for (description, key, value) in [
            ("an empty key", String::new(), "v".to_owned()),
            ("two megabytes", "k".to_owned(), "v".repeat(2 << 20)),
            ("a key of two megabytes", "k".repeat(2 << 20), "v".to_owned()),
        ] {
            let response = client.put(&key, &value).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("a put with {description} is accepted")
            });
        }

        findings.extend(target.check_responsive("after the attack", TIMEOUT));
        findings
    })
}

/// Sends random data to the peer endpoints, with a wrong and with the correct cluster id.
pub(crate) fn send_garbage_to_peer_port(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::without_auth(kind, "nonsense", &[]);
    let endpoint = format!("127.0.0.1:{}", target.member.spec().ports.peer);
    let members = target.member.http_get("/v3/cluster/member/list").unwrap_or_default();
    drop(members);

    // Generate reproducible ASCII garbage with xorshift64.
    let mut random_bytes = vec![0_u8; 100_000];
    let mut rng_state = 88_172_645_463_325_252_u64;
    for byte in &mut random_bytes {
        rng_state ^= rng_state << 13;
        rng_state ^= rng_state >> 7;
        rng_state ^= rng_state << 17;
        *byte = rng_state as u8;
    }
    let garbage: String = random_bytes.iter().map(|byte| char::from(byte & 127)).collect();

    let cluster_id = fetch_cluster_id(&target);
    for path in [
        "/raft",
        "/raft/snapshot",
        "/raft/stream/msgapp/1",
        "/raft/stream/message/1",
        "/leases",
        "/leases/internal",
        "/members/hashkv",
        "/members/promote/1",
        "/downgrade/enabled",
        "/raft/probing",
        "/raft/mainstay/db",
        "/raft/mainstay/term",
    ] {
        for id in ["1", cluster_id.as_str()] {
            for method in ["POST", "GET", "PUT"] {
                let head = format!(
                    "{method} {path} HTTP/1.1\r\nHost: m\r\nX-Etcd-Cluster-ID: {id}\r\n\
                     X-Server-From: 1\r\nX-Raft-To: 1\r\nX-Server-Version: 3.5.0\r\n\
                     X-Min-Cluster-Version: 3.0.0"
                );
                sockets::send_http_request(&endpoint, &head, &garbage);
            }
        }
    }

    let mut findings = Vec::new();
    findings.extend(target.check_responsive("after garbage on the peer port", TIMEOUT));
    report_if(&mut findings, target.member.log().contains("panic"), || {
        "the member panicked".to_owned()
    });
    findings
}

fn fetch_cluster_id(target: &AttackTarget) -> String {
    block_on_with_timeout(async {
        let client = target.connect().await;
        let request = pb::MemberListRequest::default();
        let response: pb::MemberListResponse =
            client.call("/etcdserverpb.Cluster/MemberList", &request).await.ok();
        format!("{:x}", response.header.expect("a header").cluster_id)
    })
}

/// Sends names that are not UTF-8, although protobuf requires it for string fields.
pub(crate) fn send_invalid_utf8_names(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "text", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;

        for (method, message) in [
            // Field 1 with three bytes that are not UTF-8.
            ("Auth/UserAdd", vec![0x0a, 3, 0xff, 0xfe, 0x80]),
            ("Auth/RoleAdd", vec![0x0a, 3, 0xff, 0xfe, 0x80]),
            ("Auth/Authenticate", vec![0x0a, 3, 0xff, 0xfe, 0x80]),
            ("Cluster/MemberAdd", vec![0x0a, 3, 0xff, 0xfe, 0x80]),
        ] {
            let response =
                root.call_with_body(&format!("/etcdserverpb.{method}"), grpc_frame(&message)).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("{method} accepts a name that is not UTF-8")
            });
        }

        let add_request = pb::AuthUserAddRequest { name: "a\0b".into(), ..Default::default() };
        root.call("/etcdserverpb.Auth/UserAdd", &add_request).await;
        let user_list = root.call("/etcdserverpb.Auth/UserList", &pb::AuthUserListRequest {}).await;
        report_if(&mut findings, !user_list.is_ok(), || {
            format!("the list of users is broken: {user_list:?}")
        });

        findings.extend(target.check_responsive("after the attack", TIMEOUT));
        findings
    })
}

/// Sends extreme values as revisions, limits, TTLs and ids.
pub(crate) fn send_extreme_integers(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::without_auth(kind, "numbers", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let client = target.connect().await;
        assert!(client.put("k", "v").await.is_ok());

        let kv_service = "/etcdserverpb.KV";
        let lease_service = "/etcdserverpb.Lease";
        for number in [i64::MIN, -1, 0, 1, i64::MAX] {
            let range = pb::RangeRequest {
                key: "k".into(),
                revision: number,
                limit: number,
                ..Default::default()
            };
            let response = client.call(&format!("{kv_service}/Range"), &range).await;
            // Revisions below 1 select the newest revision, so only the future one must fail.
            report_if(&mut findings, response.is_ok() && number == i64::MAX, || {
                format!("a range at revision {number}")
            });

            let request = pb::CompactionRequest { revision: number, physical: true };
            let response = client.call(&format!("{kv_service}/Compact"), &request).await;
            report_if(&mut findings, response.is_ok() && number > 2, || {
                format!("a compaction at {number}")
            });

            let request = pb::HashKvRequest { revision: number };
            let response = client.call("/etcdserverpb.Maintenance/HashKV", &request).await;
            report_if(&mut findings, response.is_ok() && number > 2, || {
                format!("a hash at {number}")
            });

            for ttl in [i64::MIN, -1, 0, i64::MAX] {
                let request = pb::LeaseGrantRequest { ttl, id: number };
                let response = client.call(&format!("{lease_service}/LeaseGrant"), &request).await;
                report_if(&mut findings, response.is_ok() && ttl == i64::MAX, || {
                    format!("a lease of {ttl} s")
                });
            }

            let duplicate_grant = pb::LeaseGrantRequest { ttl: 3600, id: 4711 };
            client.call(&format!("{lease_service}/LeaseGrant"), &duplicate_grant).await;
            let response =
                client.call(&format!("{lease_service}/LeaseGrant"), &duplicate_grant).await;
            report_if(&mut findings, response.is_ok(), || "a lease is granted twice".to_owned());

            let request = pb::LeaseRevokeRequest { id: number };
            client.call(&format!("{lease_service}/LeaseRevoke"), &request).await;
            findings.extend(watch_with_extreme_integer(&client, number).await);
        }

        findings.extend(target.check_responsive("after the attack", TIMEOUT));
        findings
    })
}

/// Creates watches with `number` as the start revision and as the id. Reports a vulnerability
/// if the first one gets no response.
async fn watch_with_extreme_integer(client: &GrpcClient, number: i64) -> Option<String> {
    let watch_request = |start_revision, watch_id| {
        let create_request = pb::WatchCreateRequest {
            key: "k".into(),
            start_revision,
            watch_id,
            ..Default::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) }
    };

    let mut stream =
        client.start_stream("/etcdserverpb.Watch/Watch", &watch_request(number, 0)).await;
    if stream.next_within(TIMEOUT).await.is_none() {
        return Some(format!("a watch from revision {number} gets no response"));
    }

    let second_request = grpc_frame(&watch_request(0, number).encode_to_vec());
    // The member may have closed the stream, which is acceptable.
    let _ = stream.request_stream.send_data(second_request, false);
    stream.next_within(REPLY_TIMEOUT).await;
    None
}

/// Reports files in the data directory that other users of the machine can access.
pub(crate) fn check_file_permissions(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::without_auth(kind, "files", &["--snapshot-count=5"]);
    block_on_with_timeout(async {
        let client = target.connect().await;
        for n in 0..40 {
            assert!(client.put(&format!("k{n}"), "v").await.is_ok());
        }
    });

    let mut findings = Vec::new();
    let data_dir = target.member.spec().data_dir.clone();
    assert!(data_dir.join("member/snap/db").is_file());
    // Check the files too: a private directory protects them, but backups may copy their modes.
    record_exposed_files(&data_dir, &mut findings);
    findings
}

fn record_exposed_files(path: &Path, findings: &mut Vulnerabilities) {
    let metadata = match fs::symlink_metadata(path) {
        // The running member may rename or remove snapshots at any time.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
        result => result.expect("the metadata is readable"),
    };
    let mode = metadata.permissions().mode() & 0o077;
    report_if(findings, mode != 0, || format!("{} has {mode:03o} for others", path.display()));

    if metadata.is_dir() {
        for entry in fs::read_dir(path).expect("the directory is readable") {
            record_exposed_files(&entry.expect("the entry is readable").path(), findings);
        }
    }
}
