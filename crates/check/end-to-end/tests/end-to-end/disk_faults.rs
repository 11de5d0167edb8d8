//! Tests of failing and full disks under a running member.
//!
//! A failed write or sync is fatal: the member logs etcd's error, exits with a failure, and
//! acknowledges no more writes. A full disk is not fatal: the member rejects writes with etcd's
//! error, serves reads, can restart, and accepts writes again once space is freed. No acknowledged
//! data is lost in either case.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::disk_slow::current_thread_runtime;
use crate::fault::{SmallDisk, SyscallFault};
use crate::long_timeouts;
use mainstay_bolt::{Bolt, WriteBatch};
use mainstay_end_to_end::cluster::ClusterSpec;
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamBinary, mainstay_binary,
    require_upstream_binary,
};
use mainstay_env_os::OsDisk;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;

/// The file on which an I/O error is injected.
#[derive(Clone, Copy)]
enum FaultyFile {
    Log,
    Db,
    Directory,
}

impl FaultyFile {
    fn path(self, data_dir: &Path) -> String {
        let path = match self {
            FaultyFile::Log => "member/wal/0000000000000000-0000000000000000.wal",
            FaultyFile::Db => "member/snap/db",
            FaultyFile::Directory => "member/snap",
        };
        data_dir.join(path).display().to_string()
    }
}

/// Makes `syscall` fail on `file` under load, and checks that the member logs `message` and
/// exits. All acknowledged data must exist after a restart.
fn assert_io_error_stops_member(name: &str, syscall: &str, file: FaultyFile, message: &str) {
    let directory = TestDirectory::new(name);
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=500");
    let member = spec.run();
    let load = Load::new(LoadOptions::bursts(7, 8));
    member.run_load(&load, 100);
    member.verify_load(&load, "before the fault");

    let path = file.path(&spec.data_dir);
    let syscall_fault = SyscallFault::inject_error(member.pid(), syscall, "EIO", &path);
    // Earlier writes may hit the fault first, in which case the load cannot even connect.
    let result = load.run_burst(&member.endpoint(), usize::MAX, || {});
    eprintln!("{result:?}");

    let log_path = spec.data_dir.with_extension(format!("{:?}.log", spec.kind));
    let status = member.wait_for_exit();
    drop(syscall_fault);
    let log = fs::read_to_string(log_path).unwrap_or_default();
    assert!(status.code().is_some_and(|code| code != 0), "{name}: exited with {status}:\n{log}");
    assert!(log.contains(message), "{name}: {message:?} must be in\n{log}");

    let member = spec.run();
    let report = member.verify_load(&load, "after the fault");
    eprintln!("{name}: {report:?}");
    member.run_load(&load, 100);
    member.verify_load(&load, "after a restart");
}

#[test]
#[ignore = "needs strace"]
fn wal_sync_error_stops_member_without_data_loss() {
    let message = "failed to save Raft hard state and entries";
    assert_io_error_stops_member("log-fdatasync", "fdatasync", FaultyFile::Log, message);
}

#[test]
#[ignore = "needs strace"]
fn wal_write_error_stops_member_without_data_loss() {
    let message = "failed to save Raft hard state and entries";
    assert_io_error_stops_member("log-pwrite", "pwrite64", FaultyFile::Log, message);
}

#[test]
#[ignore = "needs strace"]
fn db_sync_error_stops_member_without_data_loss() {
    assert_io_error_stops_member(
        "db-fdatasync",
        "fdatasync",
        FaultyFile::Db,
        "failed to commit tx",
    );
}

#[test]
#[ignore = "needs strace"]
fn db_write_error_stops_member_without_data_loss() {
    assert_io_error_stops_member("db-pwrite", "pwrite64", FaultyFile::Db, "failed to commit tx");
}

#[test]
#[ignore = "needs strace"]
fn snap_directory_sync_error_stops_member_without_data_loss() {
    assert_io_error_stops_member(
        "directory-fsync",
        "fsync",
        FaultyFile::Directory,
        "failed to save snapshot",
    );
}

/// Corrupts the first byte of every copy of `value` in the db file.
fn corrupt_value(db_path: &Path, value: &str) {
    let db = fs::OpenOptions::new().write(true).open(db_path).expect("the db opens");
    let bytes = fs::read(db_path).expect("the db is readable");
    for offset in 0..bytes.len() {
        if bytes[offset..].starts_with(value.as_bytes()) {
            db.write_all_at(b"V", offset as u64).expect("the file is writable");
        }
    }
}

/// If a single member's db is damaged, reads of the damaged keys fail with `DataLoss`, which
/// `etcdctl` reports as `expected_error`. All other reads succeed.
fn check_reads_with_damaged_db_page(etcdctl: &Path, expected_error: &str) {
    let directory = TestDirectory::new("rotten-page");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let runtime = current_thread_runtime();
    let endpoint = member.endpoint();
    let options = long_timeouts::options();
    let client = runtime
        .block_on(mainstay_client::Client::connect(&endpoint, &options))
        .expect("the member accepts connections");

    let value_for = |n: u64| format!("value-{n:04}-{}", "x".repeat(500));
    let put_request = |n: u64| pb::PutRequest {
        key: format!("k{n:04}").into(),
        value: value_for(n).into(),
        ..Default::default()
    };
    let read_key = |n: u64| {
        let range = pb::RangeRequest { key: format!("k{n:04}").into(), ..Default::default() };
        runtime.block_on(client.kv().range(range)).map(|response| response.into_inner().kvs)
    };

    for n in 0..100 {
        runtime.block_on(client.kv().put(put_request(n))).expect("the write succeeds");
    }
    let download_snapshot = || {
        runtime.block_on(async {
            let mut maintenance = client.maintenance();
            let mut chunks = maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner();
            while chunks.message().await?.is_some() {}
            Ok::<(), tonic::Status>(())
        })
    };

    // Taking a snapshot forces all rows into the db file.
    download_snapshot().expect("the snapshot succeeds");
    corrupt_value(&spec.data_dir.join("member/snap/db"), &value_for(7));
    // Reads are served from memory until the commit has finished and another write follows, so
    // keep writing until the read reaches the damaged page.
    until("the damaged page is read", || {
        runtime.block_on(client.kv().put(put_request(100))).expect("the write succeeds");
        read_key(7).is_err()
    });

    let status = read_key(7).expect_err("the page is damaged");
    assert_eq!(status.code(), tonic::Code::DataLoss, "{status}");
    assert!(status.message().contains("member/snap/db: page "), "{status}");
    assert_eq!(read_key(99).expect("the page is intact")[0].value, value_for(99));

    let status = download_snapshot().expect_err("the snapshot would contain the damaged page");
    assert_eq!(status.code(), tonic::Code::DataLoss, "{status}");

    let output = long_timeouts::etcdctl(etcdctl)
        .args(["--endpoints", &member.endpoint(), "get", "k0007"])
        .output()
        .expect("the process runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(expected_error), "{stderr}");
    assert!(output.stdout.is_empty(), "damaged data was served");
}

#[test]
fn damaged_db_page_returns_data_loss_while_other_keys_are_served() {
    check_reads_with_damaged_db_page(&mainstay_binary("etcdctl"), "member/snap/db: page ");
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_etcdctl_reports_data_loss_for_damaged_db_page() {
    let etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    check_reads_with_damaged_db_page(&etcdctl, "code = DataLoss");
}

/// Marking the db as damaged would keep a whole cluster down after a brief failure of a shared
/// device. Instead the member deletes its index checkpoint, so the next startup reads every page.
#[test]
#[ignore = "needs strace"]
fn db_read_error_stops_member_without_marking_db_as_damaged() {
    let mut cluster = ClusterSpec::new("bad-sector", &[EtcdKind::Mainstay; 3]).start();
    let node = &cluster.nodes[0];
    let mainstay_dir = node.data_dir().join("member/mainstay");
    let endpoint = node.endpoint();
    fs::write(mainstay_dir.join("index"), "a checkpoint").expect("the file is writable");

    let pid = node.pid().expect("the process runs");
    let db_path = FaultyFile::Db.path(node.data_dir());
    let syscall_fault = SyscallFault::inject_error(pid, "pread64", "EIO", &db_path);
    // Read every page. Errors are ignored, because another read may stop the member first.
    let _ = current_thread_runtime().block_on(async {
        let client =
            mainstay_client::Client::connect(&endpoint, &long_timeouts::options()).await.ok()?;
        let mut chunks = client.maintenance().snapshot(pb::SnapshotRequest {}).await.ok()?;
        while chunks.get_mut().message().await.ok()?.is_some() {}
        Some(())
    });

    assert!(!cluster.wait_for_exit(0).success());
    drop(syscall_fault);
    assert!(cluster.nodes[0].log().contains("The next start reads every page"));
    assert!(!mainstay_dir.join("index").exists());
    assert!(!mainstay_dir.join("damaged").exists());

    cluster.spawn(0, &[]);
    cluster.wait_healthy(0);
}

fn commit_large_value(
    bolt: &mut Bolt,
    key: usize,
    size_mib: usize,
) -> Result<(), mainstay_bolt::Error> {
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"key");
    batch.put(b"key", key.to_string().into(), vec![7; size_mib << 20].into());
    bolt.commit(batch).map(drop)
}

/// Upstream grows its db without allocating blocks, so even a write within the file's current
/// size can fail on a full disk.
#[test]
#[ignore = "needs root"]
fn commit_into_sparse_db_can_be_retried_after_full_disk() {
    let directory = TestDirectory::new("db-with-hole");
    let disk = SmallDisk::tmpfs(directory.path(), 16);
    let db_path = disk.path().join("db");
    let open_db = || Bolt::open(&OsDisk, &db_path, Default::default()).expect("the db opens");
    drop(open_db());
    fs::File::options()
        .write(true)
        .open(&db_path)
        .and_then(|file| file.set_len(8 << 20))
        .expect("the file is writable");
    let mut bolt = open_db();

    disk.fill();
    let result = commit_large_value(&mut bolt, 1, 2);
    assert_matches!(result, Err(mainstay_bolt::Error::Full { .. }));

    disk.free_space();
    commit_large_value(&mut bolt, 1, 2).expect("the disk has free space");
    assert_eq!(bolt.check().expect("the db is readable"), []);
}

#[test]
#[ignore = "soak: needs a loop device, and XFS in the kernel"]
fn soak_db_can_use_more_than_half_of_xfs_disk() {
    let directory = TestDirectory::new("xfs");
    let disk = SmallDisk::xfs(directory.path(), 320);
    let mut bolt =
        Bolt::open(&OsDisk, &disk.path().join("db"), Default::default()).expect("the db opens");
    let mut key = 0;
    while bolt.reader().size() < 190 << 20 {
        key += 1;
        commit_large_value(&mut bolt, key, 1).expect("the disk has free space");
    }
}

/// The error for writes that are rejected because a member's disk is full.
const NO_SPACE_ERROR: &str = "etcdserver: no space left on device: the disk of a member is full";

/// Checks that a member rejects writes while a disk is full, and accepts them again once space is
/// freed. `place_files` configures which of the member's files are on that disk.
fn assert_survives_full_disk(
    name: &str,
    megabytes: u64,
    place_files: impl Fn(LaunchSpec, &Path) -> LaunchSpec,
) {
    let directory = TestDirectory::new(name);
    let disk = SmallDisk::tmpfs(directory.path(), megabytes);
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let spec = place_files(spec, disk.path()).flag("--snapshot-count=500");
    let member = spec.run();
    let load = Load::new(LoadOptions::bursts(11, 8));
    member.run_load(&load, 100);
    member.verify_load(&load, "before the disk is full");

    let runtime = current_thread_runtime();
    let try_write = |member: &StandaloneMember, value_len| {
        runtime.block_on(probe_write(&member.endpoint(), value_len))
    };
    let fill_disk = |member: &StandaloneMember| {
        disk.fill();
        // Fill the log with entries that change nothing, and the db with rows.
        until("the full disk is reported", || {
            member.run_load(&load, 200);
            member.verify_load(&load, "while the disk fills");
            (0..8).any(|_| try_write(member, 1 << 20) == NO_SPACE_ERROR)
        });
        member.verify_load(&load, "while the disk is full");
    };

    fill_disk(&member);
    disk.free_space();
    until("writes are accepted again", || try_write(&member, 0).is_empty());
    member.run_load(&load, 100);
    member.verify_load(&load, "after space is freed");

    // Fill the disk again, and this time restart the member while the disk is full.
    fill_disk(&member);
    until("the alarm is raised", || {
        !runtime.block_on(list_nospace_alarms(&member.endpoint())).is_empty()
    });
    member.kill();
    let member = spec.run();
    member.verify_load(&load, "started while the disk is full");
    assert_eq!(try_write(&member, 0), NO_SPACE_ERROR, "the alarm outlives a restart");

    disk.free_space();
    until("writes are accepted after a disarm", || {
        runtime.block_on(disarm_alarms(&member.endpoint()));
        try_write(&member, 0).is_empty()
    });
    member.run_load(&load, 100);
    member.verify_load(&load, "after the alarm is disarmed");

    member.stop();
    let member = spec.run();
    member.verify_load(&load, "after a restart");
}

async fn connect(endpoint: &str) -> mainstay_client::Client {
    mainstay_client::Client::connect(endpoint, &long_timeouts::options())
        .await
        .expect("the member accepts connections")
}

/// Returns the NOSPACE alarms.
async fn list_nospace_alarms(endpoint: &str) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest { alarm: pb::AlarmType::Nospace as i32, ..Default::default() };
    connect(endpoint)
        .await
        .maintenance()
        .alarm(request)
        .await
        .expect("the member responds")
        .into_inner()
        .alarms
}

/// Clears the alarms, as an operator does after freeing space.
async fn disarm_alarms(endpoint: &str) {
    let client = connect(endpoint).await;
    for alarm in list_nospace_alarms(endpoint).await {
        let action = pb::alarm_request::AlarmAction::Deactivate as i32;
        let request = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        client.maintenance().alarm(request).await.expect("the member responds");
    }
}

/// Attempts a write, and returns the error message, or an empty string on success. The write is
/// a put whose condition is never true, so it changes nothing.
async fn probe_write(endpoint: &str, value_len: usize) -> String {
    let value = vec![b'x'; value_len].into();
    let put = pb::PutRequest { key: "probe".into(), value, ..Default::default() };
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

    let txn_future = async {
        let options = long_timeouts::options();
        let client = mainstay_client::Client::connect(endpoint, &options)
            .await
            .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        client.kv().txn(txn).await
    };
    txn_future.await.err().map(|status| status.message().to_owned()).unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn full_db_disk_rejects_writes_until_space_is_freed() {
    assert_survives_full_disk("db-full", 24, |spec, disk| {
        // Keep the WAL off the small disk.
        let wal_dir = spec.data_dir.with_extension("wal");
        let wal_flag = format!("--wal-dir={}", wal_dir.display());
        LaunchSpec { data_dir: disk.join("m.etcd"), ..spec }.flag(&wal_flag)
    });
}

#[test]
#[ignore = "needs strace"]
fn snapshots_continue_after_purge_fails_with_enospc() {
    let directory = TestDirectory::new("purge");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m"));
    let member = spec.clone().flag("--snapshot-count=5").run();

    let stale_db = spec.data_dir.join("member/snap/0000000000000001.snap.db");
    let syscalls = "?unlink,?unlinkat";
    let path = stale_db.to_str().unwrap();
    let _strace = SyscallFault::inject(member.pid(), syscalls, "error=ENOSPC:when=1", path);
    std::fs::write(&stale_db, "db").unwrap();

    let client =
        mainstay_testing::http::TestHttpClient::tcp(&member.endpoint(), mainstay_testing::TIMEOUT);
    mainstay_testing::until("three snapshots", || {
        client.request("POST", "/v3/kv/put", &[], br#"{"key": "a2V5"}"#).unwrap();
        !stale_db.exists() && member.log().matches("saved snapshot").count() > 3
    });
}
