//! Tests for the checks, headers and errors of the services.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mainstay_grpc::Code;
use mainstay_grpc::errors::{self, EtcdError};
use mainstay_grpc::method::{Kind, METHODS, Rpc};
use mainstay_limits::memory::{Account, Budget};
use mainstay_proto::{Message as _, etcdserverpb as pb, health};
use mainstay_types::MemberId;
use sha2::{Digest as _, Sha256};

use super::client::{Answer, Client, eventually, frame, run};
use super::fake::{MEMBER, Running};

#[track_caller]
fn assert_error(answer: &Answer, known: EtcdError) {
    answer.assert_refused(known.code, known.text);
}

#[test]
fn requests_are_checked_before_they_are_proposed() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let range = "/etcdserverpb.KV/Range";
        assert_error(&client.call(range, &pb::RangeRequest::default()).await, errors::EMPTY_KEY);
        let wrong = pb::RangeRequest { key: "k".into(), sort_order: 9, ..Default::default() };
        assert_error(&client.call(range, &wrong).await, errors::INVALID_SORT_OPTION);
        let future = pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() };
        assert_error(&client.call(range, &future).await, errors::FUTURE_REV);
        let put = pb::PutRequest {
            key: "k".into(),
            value: "v".into(),
            ignore_value: true,
            ..Default::default()
        };
        let answer = client.call("/etcdserverpb.KV/Put", &put).await;
        assert_error(&answer, errors::VALUE_PROVIDED);
        let compares = vec![pb::Compare { key: "k".into(), ..Default::default() }; 129];
        let txn = pb::TxnRequest { compare: compares, ..Default::default() };
        let answer = client.call("/etcdserverpb.KV/Txn", &txn).await;
        assert_error(&answer, errors::TOO_MANY_OPS);
    });
}

#[test]
fn a_header_without_a_revision_gets_the_current_one() {
    let server = Running::plain();
    server.member.set("k", "v");
    run(async {
        let client = Client::connect(&server.address()).await;
        let request = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let answer = client.call("/etcdserverpb.KV/DeleteRange", &request).await;
        let reply: pb::DeleteRangeResponse = answer.ok();
        assert_eq!((reply.deleted, reply.header.expect("a header").revision), (1, 2));
        let answer = client
            .call("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest { linearizable: true })
            .await;
        let reply: pb::MemberListResponse = answer.ok();
        assert_eq!(reply.header.expect("a header").revision, 0);
        assert_eq!(reply.members[0].id, MEMBER);
        let answer =
            client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {}).await;
        assert_eq!(answer.ok::<pb::DefragmentResponse>().header, None);
    });
}

#[test]
fn an_error_of_the_member_keeps_its_code_and_text() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let compact = pb::CompactionRequest { revision: 1, physical: false };
        let answer = client.call("/etcdserverpb.KV/Compact", &compact).await;
        assert_error(&answer, errors::COMPACTED);
        let answer =
            client.call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 5 }).await;
        assert_error(&answer, errors::LEASE_NOT_FOUND);
        *server.member.0.read_error.lock() = Some(errors::LEADER_CHANGED.status());
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let answer = client.call("/etcdserverpb.KV/Range", &request).await;
        assert_error(&answer, errors::LEADER_CHANGED);
        let request = pb::RangeRequest { serializable: true, ..request };
        let _: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await.ok();
    });
}

#[test]
fn a_full_store_refuses_puts_and_raises_the_alarm() {
    let server = Running::plain();
    *server.member.0.db_size.lock() = 2 << 30;
    run(async {
        let client = Client::connect(&server.address()).await;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        assert_error(&client.call("/etcdserverpb.KV/Put", &put).await, errors::NO_SPACE);
        let alarms = server.member.0.alarms.lock().clone();
        assert_eq!((alarms.len(), alarms[0].member_id, alarms[0].alarm), (1, MEMBER, 1));
        // Deletions are allowed, because they free space.
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let answer = client.call("/etcdserverpb.KV/DeleteRange", &delete).await;
        let _: pb::DeleteRangeResponse = answer.ok();
    });
}

/// The thread that detected the full disk raises the alarm, not the service.
#[test]
fn a_full_disk_refuses_what_makes_the_store_grow_only_if_the_cluster_needs_it() {
    use mainstay_member_runtime::DiskState;
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        *server.member.0.disk_state.lock() = DiskState::NotNeeded;
        // Rows that cannot be committed make the db look larger than its quota.
        *server.member.0.db_size.lock() = u64::MAX / 2;
        let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.ok();
        *server.member.0.disk_state.lock() = DiskState::Needed;
        let text = "etcdserver: no space left on device: the disk of a member is full";
        let disk_full = errors::EtcdError { text, ..errors::NO_SPACE };
        assert_error(&client.call("/etcdserverpb.KV/Put", &put).await, disk_full);
        let grant = pb::LeaseGrantRequest { ttl: 60, ..Default::default() };
        assert_error(&client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await, disk_full);
        assert!(server.member.0.alarms.lock().is_empty());
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let answer = client.call("/etcdserverpb.KV/DeleteRange", &delete).await;
        let _: pb::DeleteRangeResponse = answer.ok();
    });
}

#[test]
fn hasleader_is_refused_without_a_leader() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let body =
            frame(&pb::RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec());
        let request = |path: &str| {
            let mut request = client.request(path);
            request.headers_mut().insert("hasleader", "true".parse().expect("a value"));
            request
        };
        // An open stream ends when there is no leader.
        let (response, mut stream) = client.open(request("/etcdserverpb.Watch/Watch")).await;
        stream.send_data(frame(b"x"), false).expect("sent");
        let response = response.await.expect("a response");
        server.member.0.raft_status.lock().leader = MemberId::NONE;
        let mut body_of = response.into_body();
        while body_of.data().await.is_some() {}
        let trailers = body_of.trailers().await.expect("readable").expect("trailers");
        assert_eq!(trailers["grpc-status"], "14");
        assert_eq!(trailers["grpc-message"], "etcdserver: no leader");
        // New calls are refused at once, unless they do not require a leader.
        let answer = client.send(request("/etcdserverpb.KV/Range"), body.clone()).await;
        assert_error(&answer, errors::NO_LEADER);
        let answer = client.send(client.request("/etcdserverpb.KV/Range"), body).await;
        let _: pb::RangeResponse = answer.ok();
    });
}

#[test]
fn a_client_version_that_is_no_text_is_refused() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let mut request = client.request("/etcdserverpb.Maintenance/Status");
        let value = http::HeaderValue::from_bytes(b"\xff").expect("a value");
        request.headers_mut().insert("client-api-version", value);
        let answer = client.send(request, frame(b"")).await;
        assert_error(&answer, errors::INVALID_CLIENT_API_VERSION);
    });
}

#[test]
fn a_learner_answers_little() {
    let server = Running::plain();
    server.member.0.raft_status.lock().learner = true;
    run(async {
        let client = Client::connect(&server.address()).await;
        for method in METHODS {
            let range = pb::RangeRequest {
                key: "k".into(),
                serializable: method.name() == "Range",
                ..Default::default()
            };
            let body =
                if method.name() == "Range" { frame(&range.encode_to_vec()) } else { frame(b"") };
            let answer = client.send(client.request(method.path), body).await;
            match method.rpc {
                Rpc::Range | Rpc::Status | Rpc::Snapshot => {
                    assert_eq!(answer.code, 0, "{}", method.path);
                }
                _ if method.service() == "mainstaypb.Insight" => {
                    assert_eq!(answer.code, 0, "{}", method.path);
                }
                _ => assert_error(&answer, errors::NOT_SUPPORTED_FOR_LEARNER),
            }
        }
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let answer = client.call("/etcdserverpb.KV/Range", &range).await;
        assert_error(&answer, errors::NOT_SUPPORTED_FOR_LEARNER);
    });
}

#[test]
fn every_method_of_the_table_answers() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        for method in METHODS.iter().filter(|method| method.kind == Kind::Unary) {
            let answer = client.send(client.request(method.path), frame(b"")).await;
            assert_ne!(answer.text, "routed to the wrong place", "{}", method.path);
            if answer.code == Code::Unimplemented as u8 {
                assert!(answer.text.starts_with("mainstay: "), "{}", answer.text);
            }
        }
    });
}

#[test]
fn auth_is_off_and_says_so() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let answer = client.call("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
        let reply: pb::AuthStatusResponse = answer.ok();
        assert_eq!((reply.enabled, reply.auth_revision), (false, 1));
        let answer = client
            .call("/etcdserverpb.Auth/Authenticate", &pb::AuthenticateRequest::default())
            .await;
        assert_error(&answer, errors::AUTH_NOT_ENABLED);
    });
}

#[test]
fn keepalive_answers_for_known_and_unknown_leases_in_order() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let mut body = Vec::new();
        for id in [2, 3, 1] {
            body.extend_from_slice(&frame(&pb::LeaseKeepAliveRequest { id }.encode_to_vec()));
        }
        let request = client.request("/etcdserverpb.Lease/LeaseKeepAlive");
        let answer = client.send(request, Bytes::from(body)).await;
        assert_eq!(answer.code, 0);
        let replies: Vec<(i64, i64)> = answer
            .messages
            .iter()
            .map(|message| pb::LeaseKeepAliveResponse::decode(message.clone()).expect("a reply"))
            .map(|reply| (reply.id, reply.ttl))
            .collect();
        assert_eq!(replies, [(2, 0), (3, 0), (1, 60)]);
    });
}

#[test]
fn a_snapshot_is_blobs_and_their_sum() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let answer =
            client.call("/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {}).await;
        assert_eq!(answer.code, 0);
        let blobs: Vec<pb::SnapshotResponse> = answer
            .messages
            .iter()
            .map(|message| pb::SnapshotResponse::decode(message.clone()).expect("a blob"))
            .collect();
        let (sum, data) = blobs.split_last().expect("a sum");
        let sizes: Vec<(usize, u64)> =
            data.iter().map(|blob| (blob.blob.len(), blob.remaining_bytes)).collect();
        assert_eq!(sizes, [(32768, 67232), (32768, 34464), (32768, 1696), (1696, 0)]);
        assert_eq!(sum.blob[..], Sha256::digest(vec![0; 100_000])[..]);
        assert_eq!(sum.remaining_bytes, 0);
    });
}

#[test]
fn a_range_stream_ends_with_its_header() {
    let server = Running::plain();
    for n in 0..100 {
        server.member.set(format!("k{n:03}"), "v");
    }
    run(async {
        let client = Client::connect(&server.address()).await;
        let chunks = async |limit: i64| {
            let request = pb::RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                limit,
                ..Default::default()
            };
            let answer = client.call("/etcdserverpb.KV/RangeStream", &request).await;
            assert_eq!(answer.code, 0, "{}", answer.text);
            let parts = answer.messages.iter().map(|message| {
                let part = pb::RangeStreamResponse::decode(message.clone()).expect("a chunk");
                part.range_response.expect("a response")
            });
            parts.collect::<Vec<pb::RangeResponse>>()
        };
        let all = chunks(0).await;
        let sizes: Vec<usize> = all.iter().map(|chunk| chunk.kvs.len()).collect();
        assert_eq!(sizes, [10, 90]);
        let (last, rest) = all.split_last().expect("chunks");
        assert!(rest.iter().all(|chunk| chunk.header.is_none() && chunk.count == 0 && !chunk.more));
        assert_eq!((last.count, last.more), (100, false));
        assert_eq!(last.header.expect("a header").revision, 101);
        let keys: Vec<&Bytes> = all.iter().flat_map(|chunk| &chunk.kvs).map(|kv| &kv.key).collect();
        assert!(keys.is_sorted() && keys.len() == 100);
        let cut = chunks(15).await;
        let last = cut.last().expect("chunks");
        assert_eq!((cut.len(), last.count, last.more), (2, 100, true));
        let sorted = pb::RangeRequest {
            key: "k".into(),
            sort_order: 2,
            sort_target: 3,
            ..Default::default()
        };
        let answer = client.call("/etcdserverpb.KV/RangeStream", &sorted).await;
        let text = "RangeStream does not support custom sort orders";
        answer.assert_refused(Code::Unimplemented, text);
    });
}

#[test]
fn long_reads_go_to_the_pool() {
    use std::sync::atomic::Ordering::SeqCst;
    let server = Running::plain();
    for n in 0..1001 {
        server.member.set(format!("k{n:04}"), "v");
    }
    run(async {
        let client = Client::connect(&server.address()).await;
        let read = async |limit: i64, end: &'static str| {
            let before = server.member.0.pool_jobs.load(SeqCst);
            let request = pb::RangeRequest {
                key: "k0000".into(),
                range_end: end.into(),
                limit,
                ..Default::default()
            };
            let answer = client.call("/etcdserverpb.KV/Range", &request).await;
            let reply: pb::RangeResponse = answer.ok();
            (reply.kvs.len(), server.member.0.pool_jobs.load(SeqCst) - before)
        };
        assert_eq!(read(0, "l").await, (1001, 1));
        assert_eq!(read(500, "l").await, (500, 0));
        assert_eq!(read(0, "k0100").await, (100, 0));
        assert_eq!(read(0, "").await, (1, 0));
    });
}

#[test]
fn health_is_served() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let check = |service: &str| health::HealthCheckRequest { service: service.to_owned() };
        let answer = client.call("/grpc.health.v1.Health/Check", &check("")).await;
        assert_eq!(answer.ok::<health::HealthCheckResponse>().status, 1);
        let answer = client.call("/grpc.health.v1.Health/Check", &check("nope")).await;
        answer.assert_refused(Code::NotFound, "unknown service");
        let answer = client.call("/grpc.health.v1.Health/List", &check("")).await;
        assert_eq!(answer.ok::<health::HealthListResponse>().statuses.len(), 1);
    });
}

#[test]
fn a_lone_member_cannot_hand_over_or_step_down() {
    let server = Running::plain();
    run(async {
        let client = Client::connect(&server.address()).await;
        let path = "/etcdserverpb.Maintenance/MoveLeader";
        let answer = client.call(path, &pb::MoveLeaderRequest { target_id: 99 }).await;
        assert_error(&answer, errors::BAD_LEADER_TRANSFEREE);
        let path = "/etcdserverpb.Maintenance/Downgrade";
        let ask = |version: &str| pb::DowngradeRequest { action: 0, version: version.to_owned() };
        let answer = client.call(path, &ask("x")).await;
        assert_error(&answer, errors::WRONG_DOWNGRADE_VERSION_FORMAT);
        let answer = client.call(path, &ask("3.5")).await;
        assert_error(&answer, errors::INVALID_DOWNGRADE_TARGET_VERSION);
    });
}

#[test]
fn large_requests_wait_for_the_memory_of_hanging_ones_and_small_ones_pass() {
    const RANGE: &str = "/etcdserverpb.KV/Range";
    let budget = std::sync::Arc::new(Budget::new(256 << 20));
    let server =
        Running::start(crate::ServerConfig { budget: budget.clone(), ..super::fake::local() });
    let state = &server.member.0;
    state.reads_hang.store(true, Ordering::SeqCst);
    run(async {
        let client = Client::connect(&server.address()).await;
        let small = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let large = pb::RangeRequest { key: vec![1; 1 << 20].into(), ..small.clone() };
        let _: pb::RangeResponse = client.call(RANGE, &large).await.ok();
        let hanging = pb::RangeRequest { serializable: false, ..large.clone() };
        let mut waiting = tokio::task::JoinSet::new();
        for _ in 0..20 {
            let client = client.clone();
            let hanging = hanging.clone();
            waiting.spawn(async move { client.call(RANGE, &hanging).await.code });
        }
        eventually(|| state.hung.load(Ordering::SeqCst) == 7).await;
        eventually(|| budget.waiting(Account::Requests) == 13).await;
        let _: pb::RangeResponse = client.call(RANGE, &small).await.ok();
        waiting.shutdown().await;
        eventually(|| state.hung.load(Ordering::SeqCst) == 0).await;
        let _: pb::RangeResponse = client.call(RANGE, &large).await.ok();
    });
}

#[test]
fn the_request_of_a_call_that_may_last_leaves_the_account_of_requests() {
    use crate::api::{Call, ClientConn, Protocol};
    use mainstay_grpc::method::Rpc;
    let client = std::rc::Rc::new(ClientConn::default());
    for (rpc, is_moved) in [(Rpc::Put, false), (Rpc::Campaign, true), (Rpc::Observe, true)] {
        let call = Call::new(rpc.method(), http::HeaderMap::new(), &client, Protocol::Grpc);
        let _request = call.keep(client.reservation().finish(vec![0; 1 << 20].into()));
        let held = [Account::Requests, Account::Calls].map(|it| client.memory().held(it) > 0);
        assert_eq!(held, [!is_moved, is_moved], "{rpc:?}");
    }
}
