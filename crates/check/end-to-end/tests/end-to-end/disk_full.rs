//! Tests of a full disk that holds all files of a member: db, log and snapshots.
//!
//! A single member serves reads, and rejects writes that would grow the store. Deletions and
//! compactions still succeed. It can restart on the full disk, and recovers by itself once space is
//! freed. In a three-member cluster, the member exits once it cannot keep up. No acknowledged data
//! is lost. Upstream exits, and does not start until space is freed.
//!
//! The *disk reserve* is a preallocated file, which a member releases to gain space when its disk
//! is full.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::disk_slow::current_thread_runtime;
use crate::fault::SmallDisk;
use crate::long_timeouts;
use mainstay_client::Client;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, until};

/// Message that a member logs when its WAL writes are waiting for disk space.
const WAL_FULL_MESSAGE: &str = "no space on the disk for the log";

/// The error for writes that are rejected because a member's disk is full.
const NO_SPACE_ERROR: &str = "etcdserver: no space left on device: the disk of a member is full";
/// Size of the small disk. It fits two WAL segments, a db, and the disk reserve (1/16 of the disk).
const DISK_SIZE_MIB: u64 = 256;

/// Makes a call, and returns the error message, or an empty string on success.
fn try_call<T, F>(member: &StandaloneMember, call: impl FnOnce(Client) -> F) -> String
where
    F: Future<Output = Result<T, tonic::Status>>,
{
    let call_future = async {
        let client = Client::connect(&member.endpoint(), &long_timeouts::options())
            .await
            .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let mut call = std::pin::pin!(call(client));

        let start_time = Instant::now();
        loop {
            if let Ok(response) = tokio::time::timeout(Duration::from_secs(2), &mut call).await {
                return response.map(drop);
            }
            // Unless the member reports a full WAL, assume that the machine is just slow.
            if member.log().contains(WAL_FULL_MESSAGE) || start_time.elapsed() > TIMEOUT {
                return Err(tonic::Status::deadline_exceeded("no answer"));
            }
        }
    };

    let result = current_thread_runtime().block_on(call_future);
    result.err().map(|status| status.message().to_owned()).unwrap_or_default()
}

/// Sends a put whose condition is never true, and returns the error message, if any.
fn probe_write(member: &StandaloneMember) -> String {
    let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
    let put_op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let false_condition = pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Version as i32,
        key: "probe".into(),
        target_union: Some(pb::compare::TargetUnion::Version(1)),
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![false_condition],
        success: vec![put_op],
        failure: Vec::new(),
    };
    try_call(member, |client| async move { client.kv().txn(txn).await })
}

/// Deletes a missing key, which only adds a log entry. Returns the error message, if any.
fn delete_missing_key(member: &StandaloneMember, key_len: usize) -> String {
    let key = vec![b'z'; key_len].into();
    let request = pb::DeleteRangeRequest { key, ..Default::default() };
    try_call(member, |client| async move { client.kv().delete_range(request).await })
}

fn count_alarms(member: &StandaloneMember) -> usize {
    let mut alarm_count = 0;
    try_call(member, |client| {
        let alarm_count = &mut alarm_count;
        async move {
            let request = pb::AlarmRequest::default();
            *alarm_count = client.maintenance().alarm(request).await?.into_inner().alarms.len();
            Ok(())
        }
    });
    alarm_count
}

/// Makes `data_dir` a symlink to a new directory on `disk`. The member's log output is written
/// next to the symlink, and so stays off the small disk.
fn link_data_dir(disk: &SmallDisk, data_dir: &Path) -> PathBuf {
    let target_dir = disk.path().join("m.etcd");
    fs::create_dir_all(&target_dir).expect("the directory is accessible");
    symlink(target_dir, data_dir).expect("the symlink is created");
    data_dir.to_owned()
}

fn scrape_metric(member: &StandaloneMember, name: &str) -> f64 {
    let metrics = member.http_get("/metrics").expect("the member accepts connections");
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name}")).parse().expect("a number")
}

#[test]
#[ignore = "needs root and mkfs.ext4"]
fn single_member_resumes_writes_after_full_disk_is_freed() {
    let directory = TestDirectory::new("disk-full");
    let disk = SmallDisk::ext4(directory.path(), DISK_SIZE_MIB);
    let data_dir = link_data_dir(&disk, &directory.path().join("m.etcd"));
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &data_dir).flag("--snapshot-count=500");
    let member = spec.run();
    let load = Load::new(LoadOptions::bursts(11, 8));
    member.run_load(&load, 100);
    assert!(scrape_metric(&member, "mainstay_disk_reserve_bytes") > 8e6);
    assert_eq!(scrape_metric(&member, "mainstay_disk_full"), 0.0);

    disk.fill();
    until("writes are refused", || probe_write(&member) == NO_SPACE_ERROR);
    member.verify_load(&load, "while the disk is full");
    assert_eq!(scrape_metric(&member, "mainstay_disk_full"), 1.0);
    assert_eq!(delete_missing_key(&member, 10), "", "deletions must succeed");
    until("the alarm is raised", || count_alarms(&member) == 1);

    member.kill();
    let member = spec.run();
    member.verify_load(&load, "started while the disk is full");
    assert_eq!(probe_write(&member), NO_SPACE_ERROR);

    disk.free_space();
    until("writes are accepted again", || probe_write(&member).is_empty());
    assert_eq!(count_alarms(&member), 0);
    member.run_load(&load, 100);
    member.verify_load(&load, "after space is freed");

    member.stop();
    let member = spec.run();
    member.verify_load(&load, "after a restart");
}

/// Deletions are allowed on a full disk, so they can use up the WAL's space and then the disk
/// reserve. The member then waits for space, and still serves requests that need no log entry.
#[test]
#[ignore = "needs root and mkfs.ext4"]
fn single_member_waits_for_wal_space_without_losing_data() {
    let directory = TestDirectory::new("disk-brim");
    let disk = SmallDisk::ext4(directory.path(), DISK_SIZE_MIB);
    let data_dir = link_data_dir(&disk, &directory.path().join("m.etcd"));
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &data_dir);
    let member = spec.run();
    let load = Load::new(LoadOptions::bursts(12, 8));
    member.run_load(&load, 100);

    disk.fill();
    until("writes are refused", || probe_write(&member) == NO_SPACE_ERROR);

    let mut deleted_mib = 0;
    let final_error = loop {
        let error = delete_missing_key(&member, 1 << 20);
        if !error.is_empty() {
            break error;
        }
        deleted_mib += 1;
        assert!(deleted_mib < DISK_SIZE_MIB, "the WAL is not full after {deleted_mib} MiB");
    };
    eprintln!("{deleted_mib} MiB of deletions passed; then: {final_error}");
    assert!(
        deleted_mib > 64 && final_error != NO_SPACE_ERROR,
        "{deleted_mib} MiB, then {final_error}"
    );

    assert_eq!(scrape_metric(&member, "mainstay_disk_reserve_bytes"), 0.0, "reserve not released");
    for message in ["released the reserve", WAL_FULL_MESSAGE, "free-bytes", ".wal"] {
        member.wait_for_log(message);
    }
    member.verify_load(&load, "while the WAL is full");

    // After SIGKILL, the member starts on the full disk.
    member.kill();
    let member = spec.run();
    member.verify_load(&load, "after a restart with a full WAL");

    disk.free_space();
    until("writes are accepted again", || probe_write(&member).is_empty());
    until("the reserve is back", || scrape_metric(&member, "mainstay_disk_reserve_bytes") > 8e6);
    member.run_load(&load, 100);
    member.verify_load(&load, "after space is freed");

    member.stop();
    let member = spec.run();
    member.verify_load(&load, "after a restart");
}

/// Starts a cluster whose third member runs Mainstay on a small disk and is the leader. The disk
/// must be dropped after the cluster.
fn start_with_small_disk(
    peer_kind: EtcdKind,
    directory: &TestDirectory,
) -> (SmallDisk, ProcessCluster) {
    let mut cluster =
        ClusterSpec::new("disk-full-3", &[peer_kind, peer_kind, EtcdKind::Mainstay]).start();
    cluster.wait_all_healthy();

    let disk = SmallDisk::ext4(directory.path(), DISK_SIZE_MIB);
    cluster.stop(2);
    let data_dir = cluster.directory().join("m3.etcd");
    let target_dir = disk.path().join("m3.etcd");
    let copy_status =
        Command::new("cp").arg("-a").arg(&data_dir).arg(&target_dir).stdin(Stdio::null()).status();
    assert!(copy_status.expect("cp runs").success());
    fs::remove_dir_all(&data_dir).expect("the directory exists");
    symlink(&target_dir, &data_dir).expect("the symlink is created");

    cluster.restart(2);
    cluster.wait_all_healthy();
    cluster.move_leader(2);
    (disk, cluster)
}

fn try_put(cluster: &ProcessCluster, node_index: usize) -> anyhow::Result<()> {
    let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
    cluster.query(node_index, |client| async move { client.kv().put(put).await }).map(drop)
}

/// Returns the body of an HTTP GET to the member with the small disk.
fn http_get_from_small_disk_member(cluster: &ProcessCluster, path: &str) -> String {
    cluster.http_get(2, path).expect("the member responds")
}

/// Fills the third member's disk, and waits until its readiness check reports that.
fn fill_disk(disk: &SmallDisk, cluster: &ProcessCluster) {
    disk.fill();
    let reason = "[-]disk_space failed: etcdserver: the disk of this member is full";
    until("the member is not ready", || {
        http_get_from_small_disk_member(cluster, "/readyz").contains(reason)
    });
    assert_eq!(http_get_from_small_disk_member(cluster, "/livez"), "ok\n");
}

#[test]
#[ignore = "needs root and mkfs.ext4"]
fn full_disk_blocks_cluster_writes_only_if_member_is_needed_for_quorum() {
    let directory = TestDirectory::new("disk-full-of-3");
    let (disk, mut cluster) = start_with_small_disk(EtcdKind::Mainstay, &directory);
    let load = cluster.start_load(5, false);
    for node_index in 0..3 {
        load.allow_failures(node_index);
    }

    // Writes continue while the other two members form a quorum.
    fill_disk(&disk, &cluster);
    cluster.wait_for_writes(&load, 300);
    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:?}");

    // Once the quorum needs the member with the full disk, writes fail but reads still succeed.
    let is_put_rejected = |cluster: &ProcessCluster, node_index| {
        try_put(cluster, node_index).is_err_and(|error| error.to_string().contains(NO_SPACE_ERROR))
    };
    cluster.stop(0);
    until("writes are refused everywhere", || {
        (1..3).all(|node_index| is_put_rejected(&cluster, node_index))
    });
    cluster.eventually("both remaining members serve reads", |cluster| {
        (cluster.read_linearizable_revision(1).is_ok()
            && cluster.read_linearizable_revision(2).is_ok())
        .then_some(())
    });
    until("the healthy member logs the cause", || {
        cluster.nodes[1].log().contains("disks are full")
    });

    cluster.restart(0);
    until("writes are accepted again", || {
        (0..3).all(|node_index| try_put(&cluster, node_index).is_ok())
    });

    disk.free_space();
    until("the member is ready", || http_get_from_small_disk_member(&cluster, "/readyz") == "ok\n");
    cluster.check_equal_hashes();
}

#[test]
#[ignore = "needs root, upstream etcd and mkfs.ext4"]
fn member_with_full_wal_exits_while_upstream_peers_keep_serving() {
    let directory = TestDirectory::new("disk-full-beside-go");
    let (disk, mut cluster) = start_with_small_disk(EtcdKind::Upstream, &directory);
    fill_disk(&disk, &cluster);

    // Deleting a missing key uses space in the WAL, but not in the db.
    let request = pb::DeleteRangeRequest { key: vec![b'z'; 1 << 20].into(), ..Default::default() };
    while !cluster.nodes[2].log().contains(WAL_FULL_MESSAGE) {
        let request = request.clone();
        let result =
            cluster.query(0, |client| async move { client.kv().delete_range(request).await });
        assert!(!result.is_err_and(|error| error.to_string().contains("space")));
    }

    until("a write succeeds", || try_put(&cluster, 0).is_ok());
    assert!(!cluster.wait_for_exit(2).success());
    assert!(cluster.nodes[2].log().contains("cannot keep up"));

    disk.free_space();
    cluster.restart(2);
    until("the member serves again", || try_put(&cluster, 2).is_ok());
    cluster.check_equal_hashes();
}

/// A reserve file on tmpfs would use memory, and count against the container's memory limit.
#[test]
#[ignore = "needs root"]
fn disk_reserve_is_not_allocated_on_tmpfs() {
    let directory = TestDirectory::new("disk-in-memory");
    let disk = SmallDisk::tmpfs(directory.path(), DISK_SIZE_MIB);
    let data_dir = link_data_dir(&disk, &directory.path().join("m.etcd"));
    let member = LaunchSpec::new(EtcdKind::Mainstay, &data_dir).run();
    member.run_load(&Load::new(LoadOptions::bursts(14, 8)), 100);
    assert_eq!(scrape_metric(&member, "mainstay_disk_reserve_bytes"), 0.0);
}

/// Documents how upstream etcd handles a full disk. Startup on the full disk is not tested,
/// because upstream may then keep running, for example on the free pages of its db.
#[test]
#[ignore = "needs root and upstream etcd"]
fn upstream_exits_on_full_disk_and_recovers_data_after_space_is_freed() {
    let directory = TestDirectory::new("disk-full-etcd");
    let disk = SmallDisk::tmpfs(directory.path(), DISK_SIZE_MIB);
    let data_dir = link_data_dir(&disk, &directory.path().join("m.etcd"));
    let spec = LaunchSpec::new(EtcdKind::Upstream, &data_dir);
    let member = spec.run();
    let load = Load::new(LoadOptions::bursts(13, 8));
    member.run_load(&load, 100);

    disk.fill();
    let result = load.run_burst(&member.endpoint(), usize::MAX, || {});
    let log = member.log();
    let status = member.wait_for_exit();
    let fatal_lines: Vec<&str> =
        log.lines().filter(|line| line.contains("panic") || line.contains("fatal")).collect();
    eprintln!("{result:?}; exited with {status}: {fatal_lines:?}");
    assert!(!status.success());

    disk.free_space();
    let member = spec.run();
    member.verify_load(&load, "after space is freed");
}
