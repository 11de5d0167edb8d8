//! Tests of a full disk that holds all files of a member: db, log and snapshots.
//!
//! A lone member serves reads, and refuses writes that would grow the store. Deletions and
//! compactions still succeed. It can restart on the full disk, and goes on by itself when there is
//! space. A member of three exits once it cannot keep up. All acknowledged data is there afterwards.
//! The real etcd exits, and does not start until there is space.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::fault::SmallDisk;
use crate::patient;
use mainstay_client::Client;
use mainstay_interop::cluster::{Cluster, Implementation, Load as Loads, Plan};
use mainstay_interop::{Directory, Kind, Load, Member, Start};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, until};

/// Log line of a member whose entries wait for space.
const LOG_WAITS: &str = "no space on the disk for the log";

/// The error of a cluster that cannot go on.
const NO_SPACE: &str = "etcdserver: no space left on device: the disk of a member is full";
/// Size of the disk: two segments of the log, a sixteenth as reserve, and a db.
const MEGABYTES: u64 = 256;

struct LoadOnMember {
    load: Load,
    runtime: tokio::runtime::Runtime,
}

impl LoadOnMember {
    fn new(seed: u64) -> LoadOnMember {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        LoadOnMember { load: Load::new(seed, 8), runtime: runtime.expect("an event loop") }
    }

    fn verify(&mut self, member: &Member, when: &str) {
        let verified = self.runtime.block_on(self.load.verify(&member.endpoint()));
        let figures =
            verified.unwrap_or_else(|why| panic!("{when}: {why}; it logged:\n{}", member.log()));
        eprintln!("{when}: {figures:?}");
    }

    fn write(&mut self, member: &Member, count: usize) {
        let ran = self.runtime.block_on(self.load.run(&member.endpoint(), count, || {}));
        let ran = ran.unwrap_or_else(|why| panic!("{why}; it logged:\n{}", member.log()));
        eprintln!("{ran:?}");
    }

    /// Returns the error of a call; empty on success.
    fn call_error<T, F>(&self, member: &Member, call: impl FnOnce(Client) -> F) -> String
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let asked = async {
            let client = Client::connect(&member.endpoint(), &patient::options()).await;
            let client = client.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
            let mut call = std::pin::pin!(call(client));
            let begun = Instant::now();
            loop {
                if let Ok(answer) = tokio::time::timeout(Duration::from_secs(2), &mut call).await {
                    return answer.map(drop);
                }
                // Without that line, the machine is only slow.
                if member.log().contains(LOG_WAITS) || begun.elapsed() > TIMEOUT {
                    return Err(tonic::Status::deadline_exceeded("no answer"));
                }
            }
        };
        let told = self.runtime.block_on(asked);
        told.err().map(|status| status.message().to_owned()).unwrap_or_default()
    }

    /// Returns the error for a put whose condition is never true, so that it changes nothing.
    fn probe(&self, member: &Member) -> String {
        let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
        let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let never = pb::Compare {
            result: pb::compare::CompareResult::Equal as i32,
            target: pb::compare::CompareTarget::Version as i32,
            key: "probe".into(),
            target_union: Some(pb::compare::TargetUnion::Version(1)),
            ..Default::default()
        };
        let txn = pb::TxnRequest { compare: vec![never], success: vec![put], failure: Vec::new() };
        self.call_error(member, |client| async move { client.kv().txn(txn).await })
    }

    /// Deletes a missing key with this length, which only adds an entry to the log.
    fn delete(&self, member: &Member, bytes: usize) -> String {
        let key = vec![b'z'; bytes].into();
        let delete = pb::DeleteRangeRequest { key, ..Default::default() };
        self.call_error(member, |client| async move { client.kv().delete_range(delete).await })
    }

    fn alarms(&self, member: &Member) -> usize {
        let mut found = 0;
        self.call_error(member, |client| {
            let found = &mut found;
            async move {
                let none = pb::AlarmRequest::default();
                *found = client.maintenance().alarm(none).await?.into_inner().alarms.len();
                Ok(())
            }
        });
        found
    }
}

/// Returns a data directory on the disk, behind a symbolic link, so that the member's own log file
/// is on another disk.
fn data_dir_on(disk: &SmallDisk, dir: &Path) -> PathBuf {
    let there = disk.path().join("m.etcd");
    fs::create_dir_all(&there).expect("a directory");
    symlink(there, dir).expect("a link");
    dir.to_owned()
}

fn metric(member: &Member, name: &str) -> f64 {
    let page = member.http_get("/metrics").expect("it serves");
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name}")).parse().expect("a number")
}

#[test]
fn a_lone_member_goes_on_by_itself_when_there_is_room() {
    let directory = Directory::new("disk-full");
    let Some(disk) = SmallDisk::ext4(directory.path(), MEGABYTES) else { return };
    let dir = data_dir_on(&disk, &directory.path().join("m.etcd"));
    let start = Start::new(Kind::Ours, &dir).flag("--snapshot-count=500");
    let member = start.run().expect("ours is there");
    let mut world = LoadOnMember::new(11);
    world.write(&member, 100);
    assert!(metric(&member, "mainstay_disk_reserve_bytes") > 8e6);
    assert_eq!(metric(&member, "mainstay_disk_full"), 0.0);

    disk.fill();
    until("writes are refused", || world.probe(&member) == NO_SPACE);
    world.verify(&member, "while it is full");
    assert_eq!(metric(&member, "mainstay_disk_full"), 1.0);
    assert_eq!(world.delete(&member, 10), "", "deletions get through");
    until("the alarm is raised", || world.alarms(&member) == 1);
    member.kill();
    let member = start.run().expect("ours is there");
    world.verify(&member, "started while it is full");
    assert_eq!(world.probe(&member), NO_SPACE);

    disk.free_space();
    until("writes are taken again", || world.probe(&member).is_empty());
    assert_eq!(world.alarms(&member), 0);
    world.write(&member, 100);
    world.verify(&member, "with room again");
    member.stop();
    let member = start.run().expect("ours is there");
    world.verify(&member, "in its next life");
}

/// Requests that are always allowed fill the log and then the reserve, until no space is left. The
/// member then waits, and serves all requests that need no log entry.
#[test]
fn a_lone_member_whose_log_has_no_room_waits_and_loses_nothing() {
    let directory = Directory::new("disk-brim");
    let Some(disk) = SmallDisk::ext4(directory.path(), MEGABYTES) else { return };
    let dir = data_dir_on(&disk, &directory.path().join("m.etcd"));
    let start = Start::new(Kind::Ours, &dir);
    let member = start.run().expect("ours is there");
    let mut world = LoadOnMember::new(12);
    world.write(&member, 100);
    disk.fill();
    until("writes are refused", || world.probe(&member) == NO_SPACE);
    let mut passed = 0;
    let stuck = loop {
        match world.delete(&member, 1 << 20) {
            told if told.is_empty() => passed += 1,
            told => break told,
        }
        assert!(passed < MEGABYTES, "the log never ends; {passed} MiB");
    };
    eprintln!("{passed} MiB of deletions passed; then: {stuck}");
    assert!(passed > 64 && stuck != NO_SPACE, "{passed} MiB, then {stuck}");
    assert_eq!(metric(&member, "mainstay_disk_reserve_bytes"), 0.0, "it was given up");
    let log = member.log();
    for words in ["released the reserve", LOG_WAITS, "free-bytes", ".wal"] {
        assert!(log.contains(words), "{words:?} must be in\n{log}");
    }
    world.verify(&member, "while its log waits");
    // After SIGKILL, the member starts on the full disk.
    member.kill();
    let member = start.run().expect("ours is there");
    world.verify(&member, "started without room for its log");
    disk.free_space();
    until("writes are taken again", || world.probe(&member).is_empty());
    until("the reserve is back", || metric(&member, "mainstay_disk_reserve_bytes") > 8e6);
    world.write(&member, 100);
    world.verify(&member, "with room again");
    member.stop();
    let member = start.run().expect("ours is there");
    world.verify(&member, "in its next life");
}

/// Starts a cluster whose third member is ours and leads, with its files on a small disk. The disk
/// has to be dropped last.
fn start_with_small_disk(
    others: Implementation,
    directory: &Directory,
) -> Option<(SmallDisk, Cluster)> {
    let mut cluster = Plan::new("disk-full-3", &[others, others, Implementation::Ours]).start()?;
    cluster.wait_all_healthy();
    let disk = SmallDisk::ext4(directory.path(), MEGABYTES)?;
    cluster.stop(2);
    let dir = cluster.directory().join("m3.etcd");
    let there = disk.path().join("m3.etcd");
    let copied = Command::new("cp").arg("-a").arg(&dir).arg(&there).stdin(Stdio::null()).status();
    assert!(copied.expect("cp runs").success());
    fs::remove_dir_all(&dir).expect("it is there");
    symlink(&there, &dir).expect("a link");
    cluster.restart(2);
    cluster.wait_all_healthy();
    cluster.move_leader(2);
    Some((disk, cluster))
}

fn put(cluster: &Cluster, n: usize) -> anyhow::Result<()> {
    let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
    cluster.query(n, |client| async move { client.kv().put(put).await }).map(drop)
}

fn page(cluster: &Cluster, path: &str) -> String {
    cluster.http_get(2, path).expect("the member answers")
}

/// Fills the disk of the third member, and waits until that member says so.
fn fill(disk: &SmallDisk, cluster: &Cluster) {
    disk.fill();
    let reason = "[-]disk_space failed: etcdserver: the disk of this member is full";
    until("the member is not ready", || page(cluster, "/readyz").contains(reason));
    assert_eq!(page(cluster, "/livez"), "ok\n");
}

#[test]
fn the_alarm_for_a_full_member_of_three_is_raised_only_while_it_is_needed() {
    let directory = Directory::new("disk-full-of-3");
    let Some((disk, mut cluster)) = start_with_small_disk(Implementation::Ours, &directory) else {
        return;
    };
    let load = Loads::start(5, &mut cluster, false);
    (0..3).for_each(|n| load.allow_failures(n));
    fill(&disk, &cluster);
    load.wait_for(&mut cluster, 300);
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{report:?}");
    let is_refused =
        |cluster: &Cluster, n| put(cluster, n).is_err_and(|why| why.to_string().contains(NO_SPACE));
    cluster.stop(0);
    until("writes are refused everywhere", || (1..3).all(|n| is_refused(&cluster, n)));
    cluster.eventually("two of three, one full, read", |cluster| {
        (cluster.linearizable(1).is_ok() && cluster.linearizable(2).is_ok()).then_some(())
    });
    until("the sound member says why", || cluster.nodes[1].log().contains("disks are full"));
    cluster.restart(0);
    until("writes are taken again", || (0..3).all(|n| put(&cluster, n).is_ok()));
    disk.free_space();
    until("the member is ready", || page(&cluster, "/readyz") == "ok\n");
    cluster.check_equal_hashes();
}

#[test]
fn a_member_whose_log_has_no_room_exits_so_that_its_clients_move_to_go_members() {
    let directory = Directory::new("disk-full-beside-go");
    let Some((disk, mut cluster)) = start_with_small_disk(Implementation::Go, &directory) else {
        return;
    };
    fill(&disk, &cluster);
    // A deletion of a missing key takes room in the log only.
    let delete = pb::DeleteRangeRequest { key: vec![b'z'; 1 << 20].into(), ..Default::default() };
    while !cluster.nodes[2].log().contains(LOG_WAITS) {
        let delete = delete.clone();
        let deleted =
            cluster.query(0, |client| async move { client.kv().delete_range(delete).await });
        assert!(!deleted.is_err_and(|why| why.to_string().contains("space")));
    }
    until("a write passes", || put(&cluster, 0).is_ok());
    assert!(!cluster.wait_ended(2).success());
    assert!(cluster.nodes[2].log().contains("cannot keep up"));
    disk.free_space();
    cluster.restart(2);
    until("the member serves again", || put(&cluster, 2).is_ok());
    cluster.check_equal_hashes();
}

/// Space on tmpfs is memory, which counts against the limit of the member's container.
#[test]
fn a_file_system_in_memory_gets_no_reserve() {
    let directory = Directory::new("disk-in-memory");
    let Some(disk) = SmallDisk::tmpfs(directory.path(), MEGABYTES) else { return };
    let dir = data_dir_on(&disk, &directory.path().join("m.etcd"));
    let member = Start::new(Kind::Ours, &dir).run().expect("ours is there");
    LoadOnMember::new(14).write(&member, 100);
    assert_eq!(metric(&member, "mainstay_disk_reserve_bytes"), 0.0);
}

/// The real etcd 3.5.16 in the same situation. A start on the full disk is not tried: etcd may
/// then keep running, for example on the free pages of its db.
#[test]
fn etcd_ends_and_has_its_data_when_there_is_room() {
    let directory = Directory::new("disk-full-etcd");
    let Some(disk) = SmallDisk::tmpfs(directory.path(), MEGABYTES) else { return };
    let dir = data_dir_on(&disk, &directory.path().join("m.etcd"));
    let start = Start::new(Kind::Real, &dir);
    let Some(member) = start.run() else { return };
    let mut world = LoadOnMember::new(13);
    world.write(&member, 100);
    disk.fill();
    let ran = world.runtime.block_on(world.load.run(&member.endpoint(), usize::MAX, || {}));
    let log = member.log();
    let status = member.ended();
    let said: Vec<&str> =
        log.lines().filter(|line| line.contains("panic") || line.contains("fatal")).collect();
    eprintln!("{ran:?}; it ended with {status}: {said:?}");
    assert!(!status.success());
    disk.free_space();
    let member = start.run().expect("it is there");
    world.verify(&member, "with room again");
}
