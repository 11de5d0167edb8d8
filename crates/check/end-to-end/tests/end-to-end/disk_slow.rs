//! Tests of members on a volume whose operations take a second, or never complete.
//!
//! These tests spend most of their time waiting. Tests start in alphabetical order, and this
//! module's name sorts early, so the waiting overlaps with other tests.

use std::time::{Duration, Instant};

use crate::long_timeouts;
use mainstay_client::Client;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, create_data_dir_on_volume,
};
use mainstay_env_os::OsDisk;
use mainstay_proto::etcdserverpb as pb;
use mainstay_volume::{FileSystem, Volume};
use tokio::runtime::Runtime;

pub(crate) fn current_thread_runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("the runtime starts")
}

pub(crate) fn put_request(number: usize) -> pb::PutRequest {
    let value = number.to_string().into();
    pb::PutRequest { key: "k".into(), value, ..Default::default() }
}

/// Returns a transaction that adds a log entry without any change: a put whose condition is never
/// true.
fn noop_txn() -> pb::TxnRequest {
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put_request(0))) };
    let false_condition = pb::Compare {
        result: pb::compare::CompareResult::Greater as i32,
        target: pb::compare::CompareTarget::Version as i32,
        key: "k".into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![false_condition], success: vec![put], failure: Vec::new() }
}

pub(crate) async fn read_test_key(client: &Client, serializable: bool) -> pb::RangeResponse {
    let range = pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    client.kv().range(range).await.expect("the read succeeds").into_inner()
}

/// With a slow disk, a write is acknowledged only after its sync, and reads do not wait for the
/// disk.
#[test]
#[ignore = "needs root"]
fn slow_disk_delays_writes_but_not_reads() {
    const LATENCY: Duration = Duration::from_secs(1);
    let directory = TestDirectory::new("slow-log");
    // The request timeout grows with the election timeout, and must far exceed the latency.
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--election-timeout=10000");
    let volume = create_data_dir_on_volume(&spec.data_dir);
    let member = spec.run();

    let runtime = current_thread_runtime();
    let load = Load::new(LoadOptions::bursts(13, 8));
    let write_and_verify = |member: &StandaloneMember, count, phase: &str| {
        member.run_load(&load, count);

        // Writes that timed out may still be waiting for the disk. Verification needs an idle
        // store, so wait until a later entry has been applied.
        mainstay_testing::until("a later entry is applied", || {
            runtime.block_on(async {
                let client = Client::connect(&member.endpoint(), &long_timeouts::options()).await;
                client.expect("the member accepts connections").kv().txn(noop_txn()).await.is_ok()
            })
        });

        member.verify_load(&load, phase);
    };
    write_and_verify(&member, 100, "before the delay");

    volume.set_latency(LATENCY);
    runtime.block_on(async {
        let client = Client::connect(&member.endpoint(), &long_timeouts::options())
            .await
            .expect("the member accepts connections");
        let start_time = Instant::now();
        client.kv().txn(noop_txn()).await.expect("the write succeeds");
        assert!(start_time.elapsed() >= LATENCY, "acknowledged after {:?}", start_time.elapsed());

        let hang = volume.hang_until_dropped();
        let kv_client = client.kv();
        let pending_write =
            tokio::spawn(async move { kv_client.clone().txn(noop_txn()).await.map(drop) });
        for serializable in [true, false, true, false] {
            assert!(read_test_key(&client, serializable).await.kvs.is_empty());
        }
        assert!(!pending_write.is_finished(), "the write must wait for the disk");
        drop(hang);
        pending_write.await.expect("the task does not panic").expect("the write succeeds");
    });
    write_and_verify(&member, 16, "while every operation takes a second");

    member.kill();
    volume.set_latency(Duration::ZERO);
    let member = spec.run();
    write_and_verify(&member, 100, "after a restart");
}

/// A sync that waited for the journal, or read a page of zeros back, would take more operations.
#[test]
#[ignore = "needs root, mkfs.ext4 and mkfs.xfs"]
fn sync_of_log_on_slow_disk_takes_one_operation() {
    for file_system in [FileSystem::Ext4, FileSystem::Xfs] {
        let volume = Volume::require(file_system, 1 << 30);
        let directory = TestDirectory::new("one-operation");
        let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
            .flag(&format!("--wal-dir={}/wal", volume.path().display()))
            .run();
        volume.set_latency(Duration::from_millis(20));

        let runtime = current_thread_runtime();
        let client = runtime
            .block_on(Client::connect(&member.endpoint(), &long_timeouts::options()))
            .expect("the member accepts connections");
        let count_operations_of_put = || {
            let request = pb::PutRequest { value: vec![1; 20_000].into(), ..put_request(0) };
            let old_count = volume.operation_count();
            runtime.block_on(client.kv().put(request)).expect("the put succeeds");
            volume.operation_count() - old_count
        };

        let mut counts: Vec<u64> = (0..30).map(|_| count_operations_of_put()).collect();
        volume.evict_cached_pages().expect("the cache is dropped");
        counts.extend((0..50).map(|_| count_operations_of_put()));
        counts.sort_unstable();
        assert_eq!(counts[counts.len() / 2], 1, "{file_system:?}: {counts:?}");
    }
}

/// Starting a segment already delays writes, so the next sync must not also wait for the journal.
#[test]
#[ignore = "needs root and mkfs.ext4"]
fn first_sync_in_new_segment_takes_one_operation() {
    let volume = Volume::require(FileSystem::Ext4, 1 << 30);
    let directory = TestDirectory::new("new-segment");
    let wal_dir = volume.path().join("wal");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag(&format!("--wal-dir={}", wal_dir.display()))
        .run();

    let runtime = current_thread_runtime();
    let client = runtime
        .block_on(Client::connect(&member.endpoint(), &long_timeouts::options()))
        .expect("the member accepts connections");
    let put = |value_len| {
        let request = pb::PutRequest { value: vec![1; value_len].into(), ..put_request(0) };
        runtime.block_on(client.kv().put(request)).expect("the put succeeds");
    };
    let count_segments =
        || mainstay_wal::list_segments(&OsDisk, &wal_dir).expect("list the segments").len();

    // A periodic commit of the journal can coincide with a put, but not with three in a row.
    let mut counts = Vec::new();
    while counts.len() < 3 && !counts.contains(&1) {
        let segment_count = count_segments();
        while count_segments() == segment_count {
            put(1_000_000);
        }
        // This put waits until the segment after the new one has been prepared.
        put(1);

        let old_count = volume.operation_count();
        put(20_000);
        counts.push(volume.operation_count() - old_count);
    }
    assert!(counts.contains(&1), "{counts:?}");
}

/// A leader whose disk hangs loses its leadership to a member with a working disk.
#[test]
#[ignore = "needs root"]
fn leader_with_hung_disk_loses_leadership() {
    let mut cluster = ClusterSpec::new("stuck-log", &[EtcdKind::Mainstay; 3]).on_volumes().start();
    let leader = cluster.wait_for_leader();
    let _hang = cluster.nodes[leader].volume().hang_until_dropped();

    let follower = (leader + 1) % 3;
    let put_via_follower = |cluster: &ProcessCluster| {
        cluster.query(
            follower,
            |client| async move { client.kv().put(put_request(1)).await.map(drop) },
        )
    };
    cluster.eventually("a write commits without the leader's disk", |cluster| {
        let result = put_via_follower(cluster);
        // On a stalled machine, the write may time out or coincide with the leader change.
        assert!(result.is_ok() || !mainstay_testing::is_soak(), "{result:?}");
        result.ok()
    });

    cluster.eventually("another member is the leader", |cluster| {
        let leader_id = cluster.status(follower).ok()?.leader;
        (leader_id != 0 && leader_id != cluster.nodes[leader].id).then_some(())
    });
    cluster.eventually("the new leader accepts writes", |cluster| put_via_follower(cluster).ok());
}
