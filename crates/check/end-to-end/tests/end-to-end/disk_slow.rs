//! Tests of members on a disk whose syncs take seconds, or never complete.
//!
//! These tests spend most of their time waiting. Tests start in alphabetical order, and this
//! module's name sorts early, so the waiting overlaps with other tests.

use std::time::{Duration, Instant};

use crate::fault::SyscallFault;
use crate::long_timeouts;
use mainstay_client::Client;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_proto::etcdserverpb as pb;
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
#[ignore = "needs strace"]
fn slow_wal_sync_delays_writes_but_not_reads() {
    const SYNC_DELAY: Duration = Duration::from_secs(5);
    let directory = TestDirectory::new("slow-log");
    // The request timeout grows with the election timeout, and must far exceed the sync delay.
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--election-timeout=10000");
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

    let wal_segment = spec.data_dir.join("member/wal/0000000000000000-0000000000000000.wal");
    let strace_action = format!("delay_exit={}", SYNC_DELAY.as_micros());
    let path = wal_segment.display().to_string();
    let syscall_fault = SyscallFault::inject(member.pid(), "fdatasync", &strace_action, &path);
    runtime.block_on(async {
        let client = Client::connect(&member.endpoint(), &long_timeouts::options())
            .await
            .expect("the member accepts connections");
        let start_time = Instant::now();
        client.kv().txn(noop_txn()).await.expect("the write succeeds");
        assert!(
            start_time.elapsed() >= SYNC_DELAY,
            "acknowledged after {:?}",
            start_time.elapsed()
        );

        let kv_client = client.kv();
        let pending_write =
            tokio::spawn(async move { kv_client.clone().txn(noop_txn()).await.map(drop) });
        // If reads waited for the sync, the write would finish before this series of reads.
        for serializable in [true, false, true, false] {
            assert!(read_test_key(&client, serializable).await.kvs.is_empty());
        }
        assert!(!pending_write.is_finished(), "reads must not wait for the disk");
        pending_write.await.expect("the task does not panic").expect("the write succeeds");
    });
    write_and_verify(&member, 16, "while every sync takes five seconds");

    member.kill();
    drop(syscall_fault);
    let member = spec.run();
    write_and_verify(&member, 100, "after a restart");
}

/// A leader whose disk hangs loses its leadership to a member with a working disk.
#[test]
#[ignore = "needs strace"]
fn leader_with_stuck_wal_sync_loses_leadership() {
    let mut cluster = ClusterSpec::new("stuck-log", &[EtcdKind::Mainstay; 3]).start();
    let leader = cluster.wait_for_leader();
    let node = &cluster.nodes[leader];
    let wal_segment = node.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let pid = node.pid().expect("the process runs");
    let path = wal_segment.display().to_string();
    let syscall_fault = SyscallFault::inject(pid, "fdatasync", "delay_exit=600000000", &path);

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
    drop(syscall_fault);
}
