//! Tests of failing and full disks under a running member.
//!
//! A failed write or sync is final: the member logs etcd's error, exits with a failure, and
//! acknowledges no more writes. A full disk is no failure: the member refuses writes with etcd's
//! error, serves reads, can restart, and accepts writes again when there is space. In every case,
//! all acknowledged data is there afterwards.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::fault::{Injection, SmallDisk};
use crate::patient;
use mainstay_bolt::{Bolt, WriteBatch};
use mainstay_env_os::OsDisk;
use mainstay_interop::cluster::{Implementation, Plan};
use mainstay_interop::{Directory, Figures, Kind, Load, Member, RealProgram, Start, real_program};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;

struct LoadOnMember {
    load: Load,
    runtime: tokio::runtime::Runtime,
}

impl LoadOnMember {
    fn new(seed: u64) -> LoadOnMember {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        LoadOnMember { load: Load::new(seed, 8), runtime: runtime.expect("an event loop") }
    }

    fn verify(&mut self, member: &Member, when: &str) -> Figures {
        let verified = self.runtime.block_on(self.load.verify(&member.endpoint()));
        verified.unwrap_or_else(|why| panic!("{when}: {why}; it logged:\n{}", member.log()))
    }

    fn write(&mut self, member: &Member, count: usize) {
        let ran = self.runtime.block_on(self.load.run(&member.endpoint(), count, || {}));
        let ran = ran.unwrap_or_else(|why| panic!("{why}; it logged:\n{}", member.log()));
        eprintln!("{ran:?}");
    }
}

/// File with the fault.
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

/// Writes data, makes `call` fail on the file, and expects the member to end with `words` in its
/// log. Afterwards, all acknowledged data must be there.
fn check_failing_call(name: &str, call: &str, place: FaultyFile, words: &str) {
    let directory = Directory::new(name);
    let start =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--snapshot-count=500");
    let member = start.run().expect("ours is there");
    let mut world = LoadOnMember::new(7);
    world.write(&member, 100);
    world.verify(&member, "before the fault");
    let path = place.path(&start.data_dir);
    let Some(injection) = Injection::into(member.pid(), call, "EIO", &path) else { return };
    // Writes from before may meet the fault first. Then the load cannot connect any more.
    let ran = world.runtime.block_on(world.load.run(&member.endpoint(), usize::MAX, || {}));
    eprintln!("{ran:?}");
    let log = start.data_dir.with_extension("Ours.log");
    let status = member.ended();
    drop(injection);
    let log = fs::read_to_string(log).unwrap_or_default();
    assert!(status.code().is_some_and(|code| code != 0), "{name}: ended with {status}:\n{log}");
    assert!(log.contains(words), "{name}: {words:?} must be in\n{log}");
    let member = start.run().expect("ours is there");
    let figures = world.verify(&member, "after the fault");
    eprintln!("{name}: {figures:?}");
    world.write(&member, 100);
    world.verify(&member, "in its next life");
}

#[test]
fn a_log_that_cannot_be_synced_stops_the_member() {
    let words = "failed to save Raft hard state and entries";
    check_failing_call("log-fdatasync", "fdatasync", FaultyFile::Log, words);
}

#[test]
fn a_log_that_cannot_be_written_stops_the_member() {
    let words = "failed to save Raft hard state and entries";
    check_failing_call("log-pwrite", "pwrite64", FaultyFile::Log, words);
}

#[test]
fn a_db_that_cannot_be_synced_stops_the_member() {
    check_failing_call("db-fdatasync", "fdatasync", FaultyFile::Db, "failed to commit tx");
}

#[test]
fn a_db_that_cannot_be_written_stops_the_member() {
    check_failing_call("db-pwrite", "pwrite64", FaultyFile::Db, "failed to commit tx");
}

#[test]
fn a_directory_that_cannot_be_synced_stops_the_member() {
    check_failing_call(
        "directory-fsync",
        "fsync",
        FaultyFile::Directory,
        "failed to save snapshot",
    );
}

/// If the db of a single member is damaged, reads of the damaged keys fail with `DataLoss`, also in
/// etcd's client. All other reads succeed.
#[test]
fn a_damaged_page_is_data_loss_and_the_rest_is_served() {
    let directory = Directory::new("rotten-page");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is there");
    let world = LoadOnMember::new(1);
    let endpoint = member.endpoint();
    let options = patient::options();
    let client = mainstay_client::Client::connect(&endpoint, &options);
    let client = world.runtime.block_on(client).expect("it serves");
    let value = |n: u64| format!("value-{n:04}-{}", "x".repeat(500));
    let put = |n: u64| pb::PutRequest {
        key: format!("k{n:04}").into(),
        value: value(n).into(),
        ..Default::default()
    };
    let get = |n: u64| {
        let range = pb::RangeRequest { key: format!("k{n:04}").into(), ..Default::default() };
        world.runtime.block_on(client.kv().range(range)).map(|answer| answer.into_inner().kvs)
    };
    for n in 0..100 {
        world.runtime.block_on(client.kv().put(put(n))).expect("put");
    }
    let snapshot = || {
        world.runtime.block_on(async {
            let mut maintenance = client.maintenance();
            let mut pieces = maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner();
            while pieces.message().await?.is_some() {}
            Ok::<(), tonic::Status>(())
        })
    };
    // A snapshot contains all data, so afterwards all rows are in the file.
    snapshot().expect("a snapshot");
    let db = fs::OpenOptions::new().write(true).open(start.data_dir.join("member/snap/db"));
    let bytes = fs::read(start.data_dir.join("member/snap/db")).expect("a db");
    let rotten = value(7);
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(rotten.as_bytes()) {
            db.as_ref().expect("opens").write_all_at(b"V", at as u64).expect("writes");
        }
    }
    // Rows stay in memory until their commit is complete and something else is written.
    until("the damaged page is read", || {
        world.runtime.block_on(client.kv().put(put(100))).expect("put");
        get(7).is_err()
    });
    let refused = get(7).expect_err("it is damaged");
    assert_eq!(refused.code(), tonic::Code::DataLoss, "{refused}");
    assert!(refused.message().contains("member/snap/db: page "), "{refused}");
    assert_eq!(get(99).expect("it is sound")[0].value, value(99));
    let refused = snapshot().expect_err("it would hold the damage");
    assert_eq!(refused.code(), tonic::Code::DataLoss, "{refused}");
    let Some(theirs) = real_program(RealProgram::Etcdctl) else { return };
    let asked = patient::etcdctl(theirs)
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &member.endpoint(), "get", "k0007"])
        .output()
        .expect("it runs");
    let told = String::from_utf8_lossy(&asked.stderr);
    assert!(!asked.status.success() && told.contains("code = DataLoss"), "{told}");
    assert!(asked.stdout.is_empty(), "something was served");
}

/// The marker would keep a cluster down whose shared device has failed for a moment.
#[test]
fn a_page_that_cannot_be_read_ends_a_member_without_a_marker_and_without_a_checkpoint() {
    let Some(mut cluster) = Plan::new("bad-sector", &[Implementation::Ours; 3]).start() else {
        return;
    };
    let node = &cluster.nodes[0];
    let files = node.dir().join("member/mainstay");
    let endpoint = node.endpoint();
    fs::write(files.join("index"), "a checkpoint").expect("writes");
    let pid = node.pid().expect("it runs");
    let db = FaultyFile::Db.path(node.dir());
    let Some(injection) = Injection::into(pid, "pread64", "EIO", &db) else { return };
    // Another read may end the member first.
    let _ = LoadOnMember::new(1).runtime.block_on(async {
        let client = mainstay_client::Client::connect(&endpoint, &patient::options()).await.ok()?;
        let mut pieces = client.maintenance().snapshot(pb::SnapshotRequest {}).await.ok()?;
        while pieces.get_mut().message().await.ok()?.is_some() {}
        Some(())
    });
    assert!(!cluster.wait_ended(0).success());
    drop(injection);
    assert!(cluster.nodes[0].log().contains("The next start reads every page"));
    assert!(!files.join("index").exists() && !files.join("damaged").exists());
    cluster.spawn(0, &[]);
    cluster.wait_healthy(0);
}

fn commit_megabytes(bolt: &mut Bolt, key: usize, count: usize) -> Result<(), mainstay_bolt::Error> {
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"key");
    batch.put(b"key", key.to_string().into(), vec![7; count << 20].into());
    bolt.commit(batch).map(drop)
}

/// etcd lengthens its db without allocating blocks.
#[test]
fn a_commit_into_a_hole_of_the_db_can_be_repeated_after_a_full_disk() {
    let directory = Directory::new("db-with-hole");
    let Some(disk) = SmallDisk::tmpfs(directory.path(), 16) else { return };
    let db = disk.path().join("db");
    let open = || Bolt::open(&OsDisk, &db, Default::default()).expect("opens");
    drop(open());
    fs::File::options().write(true).open(&db).and_then(|it| it.set_len(8 << 20)).expect("grows");
    let mut bolt = open();
    disk.fill();
    let refused = commit_megabytes(&mut bolt, 1, 2);
    assert!(matches!(refused, Err(mainstay_bolt::Error::Full { .. })), "{refused:?}");
    disk.free_space();
    commit_megabytes(&mut bolt, 1, 2).expect("there is room");
    assert_eq!(bolt.check().expect("reads"), []);
}

#[test]
#[ignore = "soak: needs a loop device, and XFS in the kernel"]
fn a_db_grows_beyond_half_of_a_disk_with_xfs() {
    let directory = Directory::new("xfs");
    let Some(disk) = SmallDisk::xfs(directory.path(), 320) else { return };
    let mut bolt = Bolt::open(&OsDisk, &disk.path().join("db"), Default::default()).expect("opens");
    let mut key = 0;
    while bolt.reader().size() < 190 << 20 {
        key += 1;
        commit_megabytes(&mut bolt, key, 1).expect("there is room");
    }
}

/// The error of a cluster that cannot go on.
const NO_SPACE: &str = "etcdserver: no space left on device: the disk of a member is full";

/// Fills the disk on which `place` puts some files, and expects refused writes but no exit. Then
/// frees space, and expects accepted writes.
fn check_full_disk(name: &str, megabytes: u64, place: impl Fn(Start, &Path) -> Start) {
    let directory = Directory::new(name);
    let Some(disk) = SmallDisk::tmpfs(directory.path(), megabytes) else { return };
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let start = place(start, disk.path()).flag("--snapshot-count=500");
    let member = start.run().expect("ours is there");
    let mut world = LoadOnMember::new(11);
    world.write(&member, 100);
    world.verify(&member, "with room");
    let refused = |world: &LoadOnMember, member: &Member, bytes| {
        world.runtime.block_on(write_error(&member.endpoint(), bytes))
    };
    let fill = |world: &mut LoadOnMember, member: &Member| {
        disk.fill();
        // Fill the log with entries that change nothing, and the db with rows.
        until("the full disk is told", || {
            world.write(member, 200);
            world.verify(member, "while it fills");
            (0..8).any(|_| refused(world, member, 1 << 20) == NO_SPACE)
        });
        world.verify(member, "while it is full");
    };
    fill(&mut world, &member);
    disk.free_space();
    until("writes are taken again", || refused(&world, &member, 0).is_empty());
    world.write(&member, 100);
    world.verify(&member, "with room again");
    fill(&mut world, &member);
    until("the alarm is raised", || !world.runtime.block_on(alarms(&member.endpoint())).is_empty());
    member.kill();
    let member = start.run().expect("ours is there");
    world.verify(&member, "started while it is full");
    assert_eq!(refused(&world, &member, 0), NO_SPACE, "the alarm outlives a restart");
    disk.free_space();
    until("writes are taken after a disarm", || {
        world.runtime.block_on(disarm(&member.endpoint()));
        refused(&world, &member, 0).is_empty()
    });
    world.write(&member, 100);
    world.verify(&member, "with room once more");
    member.stop();
    let member = start.run().expect("ours is there");
    world.verify(&member, "in its next life");
}

async fn connect(endpoint: &str) -> mainstay_client::Client {
    mainstay_client::Client::connect(endpoint, &patient::options()).await.expect("it serves")
}

/// Returns the NOSPACE alarms.
async fn alarms(endpoint: &str) -> Vec<pb::AlarmMember> {
    let list = pb::AlarmRequest { alarm: pb::AlarmType::Nospace as i32, ..Default::default() };
    connect(endpoint).await.maintenance().alarm(list).await.expect("answers").into_inner().alarms
}

/// Clears the alarms, as an operator does after freeing space.
async fn disarm(endpoint: &str) {
    let client = connect(endpoint).await;
    for alarm in alarms(endpoint).await {
        let action = pb::alarm_request::AlarmAction::Deactivate as i32;
        let off = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        client.maintenance().alarm(off).await.expect("answers");
    }
}

/// Returns the member's error for a write; empty on success. The write is a put whose condition is
/// never true, so that it changes nothing.
async fn write_error(endpoint: &str, bytes: usize) -> String {
    let value = vec![b'x'; bytes].into();
    let put = pb::PutRequest { key: "probe".into(), value, ..Default::default() };
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let never = pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Version as i32,
        key: "probe".into(),
        target_union: Some(pb::compare::TargetUnion::Version(1)),
        ..Default::default()
    };
    let txn = pb::TxnRequest { compare: vec![never], success: vec![put], failure: Vec::new() };
    let asked = async {
        let options = patient::options();
        let client = mainstay_client::Client::connect(endpoint, &options).await;
        let client = client.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
        client.kv().txn(txn).await
    };
    asked.await.err().map(|status| status.message().to_owned()).unwrap_or_default()
}

#[test]
fn a_full_disk_under_the_db_refuses_writes_until_there_is_room() {
    check_full_disk("db-full", 24, |start, disk| {
        // Puts the log on another disk.
        let wal = start.data_dir.with_extension("wal");
        let wal = format!("--wal-dir={}", wal.display());
        Start { data_dir: disk.join("m.etcd"), ..start }.flag(&wal)
    });
}

#[test]
fn snapshots_go_on_after_a_full_disk_has_failed_the_removal_of_a_received_db() {
    let directory = mainstay_interop::Directory::new("purge");
    let start =
        mainstay_interop::Start::new(mainstay_interop::Kind::Ours, &directory.path().join("m"));
    let member = start.clone().flag("--snapshot-count=5").run().unwrap();
    let stale = start.data_dir.join("member/snap/0000000000000001.snap.db");
    let calls = "?unlink,?unlinkat";
    let path = stale.to_str().unwrap();
    let Some(_strace) = Injection::of(member.pid(), calls, "error=ENOSPC:when=1", path) else {
        return;
    };
    std::fs::write(&stale, "db").unwrap();
    let client = mainstay_testing::http::Client::tcp(&member.endpoint(), mainstay_testing::TIMEOUT);
    mainstay_testing::until("three snapshots", || {
        client.request("POST", "/v3/kv/put", &[], br#"{"key": "a2V5"}"#).unwrap();
        !stale.exists() && member.log().matches("saved snapshot").count() > 3
    });
}
