//! Checks every metric of a real member after a workload that uses all features. A metric that
//! is missing from [`EXPECTED_METRICS`] fails the test.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use mainstay_member_runtime::RuntimeOptions;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb as pb;

use super::client::{
    GrpcClient, TIMEOUT, grpc_frame, http_get, next_message, put_request, range_all_request, run,
};
use super::member::{Setup, TestMember, local_config};
use crate::metrics::FeatureGateStatus;
use crate::serve::ServerConfig;

/// The expected value of a metric after the workload.
#[derive(Clone, Copy, Debug)]
enum ExpectedValue {
    /// Greater than zero: a value or a number of observations.
    Positive,
    /// Zero. A comment above the row gives the reason, or the test that covers the metric.
    Zero,
    /// Exactly this number.
    Exactly(f64),
    /// Any value, because it depends on timing or on other tests.
    Any,
}

use ExpectedValue::{Any, Exactly, Positive, Zero};

/// Every metric family, by name.
const EXPECTED_METRICS: &[(&str, ExpectedValue)] = &[
    ("etcd_cluster_version", Positive),
    ("etcd_debugging_auth_revision", Positive),
    ("etcd_debugging_lease_granted_total", Exactly(3.0)),
    ("etcd_debugging_lease_renewed_total", Exactly(1.0)),
    ("etcd_debugging_lease_revoked_total", Exactly(2.0)),
    ("etcd_debugging_lease_ttl_total", Exactly(3.0)),
    ("etcd_debugging_mvcc_compact_revision", Positive),
    ("etcd_debugging_mvcc_current_revision", Positive),
    ("etcd_debugging_mvcc_db_compaction_keys_total", Positive),
    ("etcd_debugging_mvcc_db_compaction_last", Positive),
    ("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", Positive),
    ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", Exactly(1.0)),
    ("etcd_debugging_mvcc_events_total", Positive),
    ("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", Exactly(1.0)),
    ("etcd_debugging_mvcc_keys_total", Positive),
    // No client reads slowly here. The runtime's watch tests cover slow clients.
    ("etcd_debugging_mvcc_pending_events_total", Zero),
    ("etcd_debugging_mvcc_slow_watcher_total", Zero),
    // The workload writes k0=v0 to k9=v9, t1=v and t2=v (in a transaction), w=v and leased=v.
    ("etcd_debugging_mvcc_total_put_size_in_bytes", Exactly(40.0 + 6.0 + 2.0 + 7.0)),
    ("etcd_debugging_mvcc_watch_stream_total", Exactly(1.0)),
    ("etcd_debugging_mvcc_watcher_total", Exactly(1.0)),
    ("etcd_debugging_server_alarms", Exactly(1.0)),
    ("etcd_debugging_server_lease_expired_total", Exactly(1.0)),
    ("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", Positive),
    ("etcd_debugging_server_watch_send_loop_progress_duration_seconds", Positive),
    ("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", Positive),
    ("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", Positive),
    ("etcd_debugging_snap_save_total_duration_seconds", Positive),
    ("etcd_disk_backend_commit_duration_seconds", Positive),
    ("etcd_disk_backend_defrag_duration_seconds", Exactly(1.0)),
    ("etcd_disk_backend_snapshot_duration_seconds", Exactly(1.0)),
    // Defragmentation has already finished.
    ("etcd_disk_defrag_inflight", Zero),
    ("etcd_disk_wal_fsync_duration_seconds", Positive),
    ("etcd_disk_wal_write_bytes_total", Positive),
    ("etcd_disk_wal_write_duration_seconds", Positive),
    ("etcd_mvcc_db_open_read_transactions", Positive),
    ("etcd_mvcc_db_total_size_in_bytes", Positive),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", Positive),
    // One deletion by the client and one by lease expiry. The revoked lease has no key.
    ("etcd_mvcc_delete_total", Exactly(2.0)),
    ("etcd_mvcc_hash_duration_seconds", Exactly(1.0)),
    ("etcd_mvcc_hash_rev_duration_seconds", Exactly(1.0)),
    ("etcd_mvcc_put_total", Exactly(14.0)),
    // The range request, and the range in the transaction.
    ("etcd_mvcc_range_total", Exactly(2.0)),
    ("etcd_mvcc_txn_total", Exactly(1.0)),
    ("etcd_network_client_grpc_received_bytes_total", Positive),
    ("etcd_network_client_grpc_sent_bytes_total", Positive),
    // Only the member itself. Peers are covered by tests/peer_metrics.rs.
    ("etcd_network_known_peers", Exactly(1.0)),
    ("etcd_network_server_stream_failures_total", Exactly(1.0)),
    ("etcd_server_apply_duration_seconds", Positive),
    ("etcd_server_client_requests_total", Positive),
    ("etcd_server_feature_enabled", Exactly(1.0)),
    ("etcd_server_go_version", Exactly(1.0)),
    ("etcd_server_has_leader", Exactly(1.0)),
    ("etcd_server_health_failures", Exactly(1.0)),
    ("etcd_server_health_success", Exactly(1.0)),
    ("etcd_server_healthcheck", Positive),
    ("etcd_server_healthchecks_total", Positive),
    // A single member has no peers to send heartbeats to.
    ("etcd_server_heartbeat_send_failures_total", Zero),
    ("etcd_server_id", Exactly(1.0)),
    ("etcd_server_is_leader", Exactly(1.0)),
    // The member is a voter, and the cluster has no learners.
    ("etcd_server_is_learner", Zero),
    ("etcd_server_leader_changes_seen_total", Positive),
    ("etcd_server_learner_promote_successes", Zero),
    ("etcd_server_proposals_applied_total", Positive),
    ("etcd_server_proposals_committed_total", Positive),
    // All proposals got a reply.
    ("etcd_server_proposals_failed_total", Zero),
    ("etcd_server_proposals_pending", Zero),
    ("etcd_server_quota_backend_bytes", Positive),
    ("etcd_server_range_duration_seconds", Positive),
    // A single voter confirms a read index without contacting any peer.
    ("etcd_server_read_indexes_failed_total", Zero),
    ("etcd_server_request_duration_seconds", Positive),
    // `--warning-apply-duration` is 0 in this test.
    ("etcd_server_slow_apply_total", Positive),
    ("etcd_server_slow_read_indexes_total", Zero),
    // Snapshots come only from other members.
    ("etcd_server_snapshot_apply_in_progress_total", Zero),
    ("etcd_snap_db_fsync_duration_seconds", Zero),
    ("etcd_snap_db_save_total_duration_seconds", Zero),
    ("etcd_server_version", Exactly(1.0)),
    ("etcd_snap_fsync_duration_seconds", Positive),
    ("grpc_server_handled_total", Positive),
    ("grpc_server_handling_seconds", Positive),
    ("grpc_server_msg_received_total", Positive),
    ("grpc_server_msg_sent_total", Positive),
    ("grpc_server_started_total", Positive),
    ("os_fd_limit", Positive),
    ("os_fd_used", Positive),
    ("process_cpu_seconds_total", Positive),
    ("process_max_fds", Positive),
    ("process_network_receive_bytes_total", Positive),
    ("process_network_transmit_bytes_total", Positive),
    ("process_open_fds", Positive),
    ("process_resident_memory_bytes", Positive),
    ("process_start_time_seconds", Positive),
    ("process_virtual_memory_bytes", Positive),
    ("process_virtual_memory_max_bytes", Positive),
    ("promhttp_metric_handler_requests_in_flight", Exactly(1.0)),
    ("promhttp_metric_handler_requests_total", Positive),
    // No file is damaged here. The runtime and end-to-end tests cover damage and full disks.
    ("mainstay_databases_refetched_total", Zero),
    ("mainstay_audit_lost_total", Zero),
    ("mainstay_audit_records_total", Zero),
    // This counter is shared by all tests in the process. tests/hostile.rs checks it.
    ("mainstay_refusals_total", Any),
    ("mainstay_memory_budget_bytes", Positive),
    ("mainstay_memory_bytes", Positive),
    // No call waits for memory here. The end-to-end tests of the memory budget cover that.
    ("mainstay_memory_used_bytes", Positive),
    ("mainstay_memory_waiting", Zero),
    ("mainstay_db_damaged_pages_total", Zero),
    // Scrubbing runs once a day.
    ("mainstay_db_scrub_last_end_seconds", Zero),
    ("mainstay_db_scrubbed_pages_total", Zero),
    ("mainstay_db_scrubs_total", Zero),
    // The runtime's stall tests cover these queues.
    ("mainstay_db_pending_bytes", Any),
    ("mainstay_raft_unapplied_bytes", Any),
    ("mainstay_stuck_threads", Any),
    ("mainstay_unavailable", Any),
    ("mainstay_contained_panics_total", Zero),
    ("mainstay_log_lines_dropped_total", Zero),
    ("mainstay_disk_free_bytes", Positive),
    ("mainstay_disk_full", Zero),
    ("mainstay_disk_reserve_bytes", Positive),
    ("mainstay_logs_restarted_total", Zero),
    ("mainstay_raft_last_log_index", Positive),
    ("mainstay_raft_last_log_term", Positive),
    ("mainstay_server_version", Exactly(1.0)),
    // A single voter never delays writes to batch their replication.
];

/// Returns the sum of the values or observations of each family.
fn sum_by_family(text: &str) -> BTreeMap<&str, f64> {
    let mut families = BTreeMap::new();
    let mut name = "";
    let mut sample_name = String::new();

    for line in text.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            let (family, kind) = declaration.split_once(' ').expect("a name and a type");
            name = family;
            sample_name =
                if kind == "histogram" { format!("{name}_count") } else { name.to_owned() };
            families.insert(name, 0.0);
        } else if !line.starts_with('#') {
            let (sample, value) = line.rsplit_once(' ').expect("a sample and its value");
            if sample.split('{').next() == Some(&sample_name) {
                let value: f64 = value.parse().expect("a number");
                *families.get_mut(name).expect("a preceding TYPE line") += value;
            }
        }
    }
    families
}

#[test]
fn every_metric_has_expected_value_after_workload() {
    let options = RuntimeOptions {
        snapshot_count: 5,
        warning_apply_duration: Duration::ZERO,
        ..RuntimeOptions::default()
    };
    let feature = FeatureGateStatus { name: "AllAlpha", stage: "ALPHA", is_enabled: true };
    let config =
        ServerConfig { extensive_metrics: true, features: vec![feature], ..local_config() };
    let member = Setup { options, ..Setup::with_config(config) }.start();
    run(run_workload_and_check_metrics(&member));
}

/// Describes each difference between the output of `/metrics` and [`EXPECTED_METRICS`].
fn find_mismatches(text: &str) -> Vec<String> {
    let totals = sum_by_family(text);
    let mut mismatches = Vec::new();
    for (name, value) in &totals {
        let row = EXPECTED_METRICS.iter().find(|(family, _)| family == name);
        match row.map(|(_, expected)| *expected) {
            None => mismatches.push(format!("{name} is missing from EXPECTED_METRICS")),
            Some(Positive) if *value <= 0.0 => mismatches.push(format!("{name} is not positive")),
            Some(Zero) if *value != 0.0 => mismatches.push(format!("{name} is {value}, not 0")),
            Some(Exactly(expected)) if *value != expected => {
                mismatches.push(format!("{name} is {value}, not {expected}"));
            }
            Some(_) => {}
        }
    }

    for (name, _) in EXPECTED_METRICS {
        if !totals.contains_key(name) {
            mismatches.push(format!("{name} is missing from /metrics"));
        }
    }
    mismatches
}

/// Uses every feature once, and checks `/metrics` afterwards.
async fn run_workload_and_check_metrics(member: &TestMember) {
    let address = &member.address();
    let client = GrpcClient::connect(address).await;

    let _watch_stream = exercise_watch(&client).await;
    exercise_kv(&client).await;
    exercise_leases(&client, member).await;
    exercise_maintenance(&client).await;
    send_malformed_watch_request(&client).await;

    assert_eq!(http_get(address, "/health").await.status, 200);
    http_get(address, "/readyz").await;
    let alarm_request = pb::AlarmRequest { action: 1, member_id: 7, alarm: 1 };
    let _: pb::AlarmResponse =
        client.call("/etcdserverpb.Maintenance/Alarm", &alarm_request).await.ok();
    assert_eq!(http_get(address, "/health").await.status, 503);

    // Poll, because Raft snapshots, backend commits and some counters are asynchronous.
    let start_time = Instant::now();
    loop {
        let mismatches = find_mismatches(&http_get(address, "/metrics").await.body);
        if mismatches.is_empty() {
            return;
        }
        assert!(start_time.elapsed() < TIMEOUT / 2, "{}", mismatches.join("\n"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Watches the key `w`, and waits for an event and a progress notification. The watcher stays
/// open until the returned streams are dropped.
async fn exercise_watch(client: &GrpcClient) -> (h2::SendStream<bytes::Bytes>, h2::RecvStream) {
    use pb::watch_request::RequestUnion;
    let (response, mut stream) = client.open(client.request("/etcdserverpb.Watch/Watch")).await;
    let mut send_request = |union| {
        let request = pb::WatchRequest { request_union: Some(union) };
        stream.send_data(grpc_frame(&request.encode_to_vec()), false).expect("sent");
    };

    let create_request = pb::WatchCreateRequest { key: "w".into(), ..Default::default() };
    send_request(RequestUnion::CreateRequest(create_request));
    let mut body = response.await.expect("a response").into_body();
    let mut buffer = BytesMut::new();
    let mut next_response = async || {
        let message = next_message(&mut body, &mut buffer).await.expect("a message");
        pb::WatchResponse::decode(message).expect("a watch response")
    };
    assert!(next_response().await.created);

    let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put_request("w", "v")).await.ok();
    assert_eq!(next_response().await.events.len(), 1);

    send_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    assert!(next_response().await.events.is_empty());
    (stream, body)
}

async fn exercise_kv(client: &GrpcClient) {
    for n in 0..10 {
        let put = put_request(&format!("k{n}"), &format!("v{n}"));
        let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.ok();
    }
    let _: pb::RangeResponse =
        client.call("/etcdserverpb.KV/Range", &range_all_request()).await.ok();

    let to_request_op = |request| pb::RequestOp { request: Some(request) };
    let txn = pb::TxnRequest {
        success: vec![
            to_request_op(pb::request_op::Request::RequestPut(put_request("t1", "v"))),
            to_request_op(pb::request_op::Request::RequestPut(put_request("t2", "v"))),
            to_request_op(pb::request_op::Request::RequestRange(range_all_request())),
        ],
        ..Default::default()
    };
    let _: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &txn).await.ok();

    let delete_request = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    let response = client.call("/etcdserverpb.KV/DeleteRange", &delete_request).await;
    let delete_response: pb::DeleteRangeResponse = response.ok();

    let revision = delete_response.header.expect("a header").revision;
    let compact_request = pb::CompactionRequest { revision, physical: true };
    let response = client.call("/etcdserverpb.KV/Compact", &compact_request).await;
    let _: pb::CompactionResponse = response.ok();
}

/// Renews one lease, revokes one, and lets one expire with its key.
async fn exercise_leases(client: &GrpcClient, member: &TestMember) {
    let grant_lease = async |id, ttl| {
        let grant_request = pb::LeaseGrantRequest { id, ttl };
        let response = client.call("/etcdserverpb.Lease/LeaseGrant", &grant_request).await;
        let _: pb::LeaseGrantResponse = response.ok();
    };
    grant_lease(1, 600).await;
    grant_lease(2, 600).await;
    grant_lease(3, 300).await;
    let leased_put = pb::PutRequest { lease: 3, ..put_request("leased", "v") };
    let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &leased_put).await.ok();

    let request = client.request("/etcdserverpb.Lease/LeaseKeepAlive");
    let keepalive_request = pb::LeaseKeepAliveRequest { id: 1 };
    let response = client.send(request, grpc_frame(&keepalive_request.encode_to_vec())).await;
    let _: pb::LeaseKeepAliveResponse = response.ok();

    let revoke_request = pb::LeaseRevokeRequest { id: 2 };
    let response = client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke_request).await;
    let _: pb::LeaseRevokeResponse = response.ok();

    member.advance_clock(Duration::from_secs(300));
    let expiry_metric = "etcd_debugging_lease_revoked_total 2\n";
    while !http_get(&member.address(), "/metrics").await.body.contains(expiry_metric) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn exercise_maintenance(client: &GrpcClient) {
    let method_path = |name: &str| format!("/etcdserverpb.Maintenance/{name}");
    let hash_request = pb::HashKvRequest { revision: 0 };
    let _: pb::HashKvResponse = client.call(&method_path("HashKV"), &hash_request).await.ok();
    let _: pb::HashResponse = client.call(&method_path("Hash"), &pb::HashRequest {}).await.ok();
    let defragment_request = pb::DefragmentRequest {};
    let _: pb::DefragmentResponse =
        client.call(&method_path("Defragment"), &defragment_request).await.ok();
    let response = client.call(&method_path("Snapshot"), &pb::SnapshotRequest {}).await;
    assert_eq!((response.code, response.text.as_str()), (Some(0), ""));
}

/// Sends an invalid message on a watch stream.
async fn send_malformed_watch_request(client: &GrpcClient) {
    let request = client.request("/etcdserverpb.Watch/Watch");
    let response = client.send(request, grpc_frame(&[0xff])).await;
    assert_ne!(response.code, Some(0));
}
