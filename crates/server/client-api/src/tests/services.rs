//! Tests for request validation, response headers and errors of the gRPC services.

use bytes::Bytes;
use futures_util::future::join_all;
use mainstay_grpc::Code;
use mainstay_grpc::errors::{self, EtcdError};
use mainstay_grpc::method::{METHODS, Rpc, RpcKind};
use mainstay_limits::memory::{MemoryAccount, MemoryBudget};
use mainstay_member_runtime::{DiskState, RequestField, RuntimeOptions};
use mainstay_proto::{Message as _, etcdserverpb as pb, health};
use sha2::{Digest as _, Sha256};

use super::client::{GrpcClient, GrpcResponse, create_watcher_frame, grpc_frame, run, wait_until};
use super::member::{LEASE_TTL, MEMBER_ID, Setup, TestMember, local_config};
use super::network::Delivery;

#[track_caller]
fn assert_error(response: &GrpcResponse, expected: EtcdError) {
    response.assert_status(expected.code, expected.message);
}

#[test]
fn kv_service_rejects_invalid_requests() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let range_path = "/etcdserverpb.KV/Range";
        assert_error(
            &client.call(range_path, &pb::RangeRequest::default()).await,
            errors::EMPTY_KEY,
        );
        let invalid_sort =
            pb::RangeRequest { key: "k".into(), sort_order: 9, ..Default::default() };
        assert_error(&client.call(range_path, &invalid_sort).await, errors::INVALID_SORT_OPTION);
        let future_range = pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() };
        assert_error(&client.call(range_path, &future_range).await, errors::FUTURE_REV);

        let put = pb::PutRequest {
            key: "k".into(),
            value: "v".into(),
            ignore_value: true,
            ..Default::default()
        };
        let response = client.call("/etcdserverpb.KV/Put", &put).await;
        assert_error(&response, errors::VALUE_PROVIDED);

        let compares = vec![pb::Compare { key: "k".into(), ..Default::default() }; 129];
        let txn = pb::TxnRequest { compare: compares, ..Default::default() };
        let response = client.call("/etcdserverpb.KV/Txn", &txn).await;
        assert_error(&response, errors::TOO_MANY_OPS);
    });
}

#[test]
fn response_header_has_current_revision_except_for_member_list_and_defragment() {
    let server = TestMember::start();
    run(server.put("k", "v"));

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let request = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let response = client.call("/etcdserverpb.KV/DeleteRange", &request).await;
        let reply: pb::DeleteRangeResponse = response.ok();
        assert_eq!((reply.deleted, reply.header.expect("a header").revision), (1, 3));

        // The applier does not set a revision in this response.
        let response =
            client.call("/etcdserverpb.Maintenance/Alarm", &pb::AlarmRequest::default()).await;
        assert_eq!(response.ok::<pb::AlarmResponse>().header.expect("a header").revision, 3);

        let response = client
            .call("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest { linearizable: true })
            .await;
        let reply: pb::MemberListResponse = response.ok();
        assert_eq!(reply.header.expect("a header").revision, 0);
        assert_eq!(reply.members[0].id, MEMBER_ID);

        let response =
            client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {}).await;
        assert_eq!(response.ok::<pb::DefragmentResponse>().header, None);
    });
}

#[test]
fn member_errors_keep_their_code_and_message() {
    let [_leader, mut server] = TestMember::start_cluster();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let compact_request = pb::CompactionRequest { revision: 1, physical: false };
        server.propose(RequestField::Compaction, &compact_request).await;
        let response = client.call("/etcdserverpb.KV/Compact", &compact_request).await;
        assert_error(&response, errors::COMPACTED);

        let response =
            client.call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 5 }).await;
        assert_error(&response, errors::LEASE_NOT_FOUND);

        server.stop_runtime();
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let response = client.call("/etcdserverpb.KV/Range", &request).await;
        assert_error(&response, errors::STOPPED);

        let request = pb::RangeRequest { serializable: true, ..request };
        let _: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await.ok();
    });
}

#[test]
fn exceeded_quota_rejects_put_and_raises_nospace_alarm() {
    let server =
        Setup::with_options(RuntimeOptions { quota_bytes: 1, ..Default::default() }).start();

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        assert_error(&client.call("/etcdserverpb.KV/Put", &put).await, errors::NO_SPACE);
        let alarms = server.local.alarms();
        assert_eq!((alarms.len(), alarms[0].member_id, alarms[0].alarm), (1, MEMBER_ID, 1));

        // Deletions are allowed, because they free space.
        let delete_request = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let response = client.call("/etcdserverpb.KV/DeleteRange", &delete_request).await;
        let _: pb::DeleteRangeResponse = response.ok();
    });
}

/// The service raises no NOSPACE alarm here. That is left to the thread that detects the full disk.
#[test]
fn puts_and_lease_grants_are_rejected_only_if_cluster_depends_on_full_disk() {
    let options = RuntimeOptions { disk_reserve_mib: 0, ..Default::default() };
    let mut setups = [(); 3].map(|()| Setup::with_options(options.clone()));
    setups[2].options.quota_bytes = 1;
    let [_leader, other_follower, server] = TestMember::start_cluster_with(setups);

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        server.fill_disk(DiskState::FullAndNotNeeded).await;

        // Rows that cannot be committed make the db look larger than its quota. The applier reports
        // that, but the put is executed, and no alarm stops the other members.
        assert_error(&client.call("/etcdserverpb.KV/Put", &put).await, errors::NO_SPACE);
        server.catch_up().await;
        assert_eq!(server.handle.revision(), 2);
        assert_eq!(server.local.alarms(), []);

        other_follower.fill_disk(DiskState::FullAndNeeded).await;
        server.catch_up().await;

        // The service itself must reject these, since no proposal can complete.
        server.link().set_delivery(Delivery::Paused);
        let expected_message = "etcdserver: no space left on device: the disk of a member is full";
        let disk_full_error = errors::EtcdError { message: expected_message, ..errors::NO_SPACE };
        assert_error(&client.call("/etcdserverpb.KV/Put", &put).await, disk_full_error);
        let grant_request = pb::LeaseGrantRequest { ttl: 60, ..Default::default() };
        assert_error(
            &client.call("/etcdserverpb.Lease/LeaseGrant", &grant_request).await,
            disk_full_error,
        );
        server.link().set_delivery(Delivery::Immediate);
        assert_eq!(server.local.alarms(), [mainstay_apply::FULL_DISK_ALARM]);

        let delete_request = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let response = client.call("/etcdserverpb.KV/DeleteRange", &delete_request).await;
        let _: pb::DeleteRangeResponse = response.ok();
    });
}

#[test]
fn calls_that_require_leader_fail_without_one() {
    let [_leader, follower] = TestMember::start_cluster();
    let server = follower.serve_with_short_timeouts();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let body = grpc_frame(&range.encode_to_vec());
        let hasleader_request = |path: &str| {
            let mut request = client.request(path);
            request.headers_mut().insert("hasleader", "true".parse().expect("a value"));
            request
        };

        // An open stream is closed when the leader is lost.
        let (response, mut stream) =
            client.open(hasleader_request("/etcdserverpb.Watch/Watch")).await;
        stream.send_data(create_watcher_frame(), false).expect("sent");
        let response = response.await.expect("a response");
        follower.lose_leader().await;
        let mut response_body = response.into_body();
        while response_body.data().await.is_some() {}
        let trailers = response_body.trailers().await.expect("readable").expect("trailers");
        assert_eq!(trailers["grpc-status"], "14");
        assert_eq!(trailers["grpc-message"], "etcdserver: no leader");

        // New calls are rejected too, unless they do not require a leader.
        let response = client.send(hasleader_request("/etcdserverpb.KV/Range"), body.clone()).await;
        assert_error(&response, errors::NO_LEADER);
        let response = client.send(client.request("/etcdserverpb.KV/Range"), body).await;
        let _: pb::RangeResponse = response.ok();
    });
}

#[test]
fn non_utf8_client_api_version_is_rejected() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let mut request = client.request("/etcdserverpb.Maintenance/Status");
        let value = http::HeaderValue::from_bytes(b"\xff").expect("a value");
        request.headers_mut().insert("client-api-version", value);
        let response = client.send(request, grpc_frame(b"")).await;
        assert_error(&response, errors::INVALID_CLIENT_API_VERSION);
    });
}

#[test]
fn learner_serves_only_allowed_subset_of_rpcs() {
    let leader = TestMember::start();
    run(leader.add_learner(0xb));
    let server = leader.start_learner(0xb, local_config());

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        for method in METHODS {
            let range = pb::RangeRequest {
                key: "k".into(),
                serializable: method.name() == "Range",
                ..Default::default()
            };
            let body = if method.name() == "Range" {
                grpc_frame(&range.encode_to_vec())
            } else {
                grpc_frame(b"")
            };
            let response = client.send(client.request(method.path), body).await;
            match method.rpc {
                Rpc::Range | Rpc::Status | Rpc::Snapshot => {
                    assert_eq!(response.code, Some(0), "{}", method.path);
                }
                _ if method.service() == "mainstaypb.Insight" => {
                    assert_eq!(response.code, Some(0), "{}", method.path);
                }
                _ => assert_error(&response, errors::NOT_SUPPORTED_FOR_LEARNER),
            }
        }

        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let response = client.call("/etcdserverpb.KV/Range", &range).await;
        assert_error(&response, errors::NOT_SUPPORTED_FOR_LEARNER);
    });
}

#[test]
fn every_unary_method_is_routed_to_handler() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let delete_all =
            pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        for method in METHODS.iter().filter(|method| method.kind == RpcKind::Unary) {
            // Campaign would otherwise wait for the key that Lock has created.
            server.propose(RequestField::DeleteRange, &delete_all).await;

            let response = client.send(client.request(method.path), grpc_frame(b"")).await;
            assert_ne!(response.text, "routed to the wrong place", "{}", method.path);
            if response.code == Some(Code::Unimplemented as u8) {
                assert!(response.text.starts_with("mainstay: "), "{}", response.text);
            }
        }
    });
}

#[test]
fn auth_service_reports_disabled_authentication() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let response =
            client.call("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
        let reply: pb::AuthStatusResponse = response.ok();
        assert_eq!((reply.enabled, reply.auth_revision), (false, 1));

        let response = client
            .call("/etcdserverpb.Auth/Authenticate", &pb::AuthenticateRequest::default())
            .await;
        assert_error(&response, errors::AUTH_NOT_ENABLED);
    });
}

#[test]
fn keepalive_responds_in_order_for_known_and_unknown_leases() {
    let server = TestMember::start();
    run(async {
        server.grant_lease(1, "k").await;
        let client = GrpcClient::connect(&server.address()).await;
        let mut body = Vec::new();
        for id in [2, 3, 1] {
            body.extend_from_slice(&grpc_frame(&pb::LeaseKeepAliveRequest { id }.encode_to_vec()));
        }

        let request = client.request("/etcdserverpb.Lease/LeaseKeepAlive");
        let response = client.send(request, Bytes::from(body)).await;
        assert_eq!(response.code, Some(0));

        let replies: Vec<(i64, i64)> = response
            .messages
            .iter()
            .map(|message| pb::LeaseKeepAliveResponse::decode(message.clone()).expect("a reply"))
            .map(|reply| (reply.id, reply.ttl))
            .collect();
        assert_eq!(replies, [(2, 0), (3, 0), (1, LEASE_TTL)]);
    });
}

#[test]
fn snapshot_streams_blobs_followed_by_sha256() {
    let server = TestMember::start();
    run(async {
        server.put("k", vec![7; 100_000]).await;
        let client = GrpcClient::connect(&server.address()).await;
        let response =
            client.call("/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {}).await;
        assert_eq!(response.code, Some(0));

        let blobs: Vec<pb::SnapshotResponse> = response
            .messages
            .iter()
            .map(|message| pb::SnapshotResponse::decode(message.clone()).expect("a blob"))
            .collect();

        let (checksum, data) = blobs.split_last().expect("a checksum");
        let db_bytes: Vec<u8> = data.iter().flat_map(|blob| blob.blob.to_vec()).collect();
        assert!(db_bytes.len() > 100_000);
        let mut remaining_bytes = db_bytes.len();
        for blob in data {
            assert_eq!(blob.blob.len(), remaining_bytes.min(32_768));
            remaining_bytes -= blob.blob.len();
            assert_eq!(blob.remaining_bytes, remaining_bytes as u64);
        }
        assert_eq!(checksum.blob[..], Sha256::digest(db_bytes)[..]);
        assert_eq!(checksum.remaining_bytes, 0);
    });
}

#[test]
fn range_stream_sends_header_and_count_in_last_chunk() {
    let server = TestMember::start();
    run(join_all((0..100).map(|n| server.put(format!("k{n:03}"), "v"))));

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let read_chunks = async |limit: i64| {
            let request = pb::RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                limit,
                ..Default::default()
            };
            let response = client.call("/etcdserverpb.KV/RangeStream", &request).await;
            assert_eq!(response.code, Some(0), "{}", response.text);
            let chunks = response.messages.iter().map(|message| {
                let pb::RangeStreamResponse { range_response } =
                    pb::RangeStreamResponse::decode(message.clone()).expect("a chunk");
                range_response.expect("a response")
            });
            chunks.collect::<Vec<pb::RangeResponse>>()
        };

        let all_chunks = read_chunks(0).await;
        let sizes: Vec<usize> = all_chunks.iter().map(|chunk| chunk.kvs.len()).collect();
        assert_eq!(sizes, [10, 90]);
        let (last_chunk, earlier_chunks) = all_chunks.split_last().expect("chunks");
        assert!(
            earlier_chunks
                .iter()
                .all(|chunk| chunk.header.is_none() && chunk.count == 0 && !chunk.more)
        );
        assert_eq!((last_chunk.count, last_chunk.more), (100, false));
        assert_eq!(last_chunk.header.expect("a header").revision, 101);
        let keys: Vec<&Bytes> =
            all_chunks.iter().flat_map(|chunk| &chunk.kvs).map(|kv| &kv.key).collect();
        assert!(keys.is_sorted() && keys.len() == 100);

        let limited_chunks = read_chunks(15).await;
        let last_chunk = limited_chunks.last().expect("chunks");
        assert_eq!((limited_chunks.len(), last_chunk.count, last_chunk.more), (2, 100, true));
    });
}

#[test]
fn range_stream_rejects_custom_sort_order() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let sorted_range = pb::RangeRequest {
            key: "k".into(),
            sort_order: 2,
            sort_target: 3,
            ..Default::default()
        };
        let response = client.call("/etcdserverpb.KV/RangeStream", &sorted_range).await;
        let expected_message = "RangeStream does not support custom sort orders";
        response.assert_status(Code::Unimplemented, expected_message);
    });
}

#[test]
fn large_range_runs_on_read_pool() {
    const RANGE: &str = "/etcdserverpb.KV/Range";
    let server = TestMember::start();
    run(join_all((0..1001).map(|n| server.put(format!("k{n:04}"), "v"))));

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let range_request = |limit, end: &'static str| pb::RangeRequest {
            key: "k0000".into(),
            range_end: end.into(),
            limit,
            ..Default::default()
        };
        let count_keys =
            async |request| client.call(RANGE, &request).await.ok::<pb::RangeResponse>().kvs.len();

        let stall = server.stall_read_pool();
        assert_eq!(count_keys(range_request(500, "l")).await, 500);
        assert_eq!(count_keys(range_request(0, "k0100")).await, 100);
        assert_eq!(count_keys(range_request(0, "")).await, 1);
        client.assert_read_waits(RANGE, &range_request(0, "l")).await;

        drop(stall);
        assert_eq!(count_keys(range_request(0, "l")).await, 1001);
    });
}

#[test]
fn grpc_health_service_supports_check_and_list() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let check_request =
            |service: &str| health::HealthCheckRequest { service: service.to_owned() };
        let response = client.call("/grpc.health.v1.Health/Check", &check_request("")).await;
        assert_eq!(response.ok::<health::HealthCheckResponse>().status, 1);

        let response = client.call("/grpc.health.v1.Health/Check", &check_request("nope")).await;
        response.assert_status(Code::NotFound, "unknown service");

        let response = client.call("/grpc.health.v1.Health/List", &check_request("")).await;
        assert_eq!(response.ok::<health::HealthListResponse>().statuses.len(), 1);
    });
}

#[test]
fn move_leader_rejects_unknown_target() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let path = "/etcdserverpb.Maintenance/MoveLeader";
        let response = client.call(path, &pb::MoveLeaderRequest { target_id: 99 }).await;
        assert_error(&response, errors::BAD_LEADER_TRANSFEREE);
    });
}

#[test]
fn downgrade_rejects_malformed_or_unsupported_version() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let path = "/etcdserverpb.Maintenance/Downgrade";
        let validate_request =
            |version: &str| pb::DowngradeRequest { action: 0, version: version.to_owned() };
        let response = client.call(path, &validate_request("x")).await;
        assert_error(&response, errors::WRONG_DOWNGRADE_VERSION_FORMAT);
        let response = client.call(path, &validate_request("3.5")).await;
        assert_error(&response, errors::INVALID_DOWNGRADE_TARGET_VERSION);
    });
}

#[test]
fn exhausted_request_memory_pauses_heavy_client_but_not_light_client() {
    const RANGE: &str = "/etcdserverpb.KV/Range";
    let memory_budget = std::sync::Arc::new(MemoryBudget::with_limit(
        mainstay_limits::ClientLimits::for_tests(),
        32 << 20,
    ));
    let setup =
        Setup::with_config(crate::ServerConfig { budget: memory_budget.clone(), ..local_config() });
    let server = setup.start();

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let put = pb::PutRequest {
            key: "k".into(),
            value: vec![1; 1 << 20].into(),
            ..Default::default()
        };

        // The requests keep their memory while they wait for the disk.
        let stall = server.stall_disk();
        let is_paused = || memory_budget.waiter_count(MemoryAccount::Requests) > 0;
        let mut calls = tokio::task::JoinSet::new();
        while !is_paused() {
            let client = client.clone();
            let put = put.clone();
            calls.spawn(async move { client.call("/etcdserverpb.KV/Put", &put).await.code });
            let has_arrived =
                || memory_budget.used_bytes(MemoryAccount::Requests) >> 20 == calls.len();
            wait_until(|| has_arrived() || is_paused()).await;
        }
        assert!(calls.len() > 10);

        let light_client = GrpcClient::connect(&server.address()).await;
        let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let _: pb::RangeResponse = light_client.call(RANGE, &range).await.ok();

        drop(stall);
        assert!(calls.join_all().await.iter().all(|code| *code == Some(0)));
        wait_until(|| memory_budget.used_bytes(MemoryAccount::Requests) == 0).await;
    });
}

#[test]
fn small_request_of_long_lived_call_does_not_keep_read_buffer_in_memory() {
    use crate::api::{ClientConn, Protocol, RpcCall};

    let client = std::rc::Rc::new(ClientConn::default());
    let call = RpcCall::new(Rpc::Lock.method(), http::HeaderMap::new(), &client, Protocol::Grpc);
    let read_buffer = bytes::Bytes::from(vec![0; 32 << 10]);
    let _request = call.retain_request(read_buffer.slice(..10)).unwrap();
    assert!(read_buffer.is_unique());
}

/// The memory is charged to `MemoryAccount::Calls` instead of `MemoryAccount::Requests`.
#[test]
fn requests_of_long_lived_calls_use_separate_memory_account() {
    use crate::api::{ClientConn, Protocol, RpcCall};

    let client = std::rc::Rc::new(ClientConn::default());
    for (rpc, is_long_lived) in [(Rpc::Put, false), (Rpc::Campaign, true), (Rpc::Observe, true)] {
        let call = RpcCall::new(rpc.method(), http::HeaderMap::new(), &client, Protocol::Grpc);
        let _request =
            call.retain_request(client.new_message_reservation().finish(vec![0; 1 << 20].into()));
        let has_reserved_bytes = [MemoryAccount::Requests, MemoryAccount::Calls]
            .map(|account| client.memory_budget().reserved_bytes(account) > 0);
        assert_eq!(has_reserved_bytes, [!is_long_lived, is_long_lived], "{rpc:?}");
    }
}
