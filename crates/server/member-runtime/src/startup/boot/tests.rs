//! Power cuts at every step of a start and of writes: the next start must know everything
//! acknowledged.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_apply::Machine;
use mainstay_env::Disk;
use mainstay_env_sim::{SimDisk, Unsynced};
use mainstay_membership::{Change, Member};
use mainstay_proto::Message as _;
use mainstay_raft::{ConfState, Entry, EntryKind, HardState, Snapshot};
use mainstay_types::{ClusterId, Index, MemberId, Term};
use mainstay_wal::{Metadata, SnapshotMark, Wal, WalOptions, snap};

use super::{BootError, BootHooks, Booted, boot};
use crate::Options;
use crate::startup::force_new_cluster::{LoadedLog, rewrite_log};
use crate::startup::log::OpenedLog;
use crate::startup::test_member::{SmallSegments, TestMember};
use crate::storage::snapshot_receiver::received_db_path;

fn options(data_dir: &str) -> Options {
    Options {
        data_dir: data_dir.into(),
        snapshot_count: 8,
        snapshot_catchup_entries: 2,
        max_snapshots: 1,
        max_wals: 1,
        backend_batch_interval: Duration::from_millis(5),
        backend_batch_interval_max: Duration::from_millis(5),
        ..Options::default()
    }
}

fn start(disk: &SimDisk, options: &Options) -> Booted {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    boot(&disk, options, 1, &mut SmallSegments).expect("starts")
}

/// The possible disks after a power cut before some step.
struct CrashStates {
    step: String,
    /// Last entry that was applied and acknowledged before the step.
    acknowledged: u64,
    disks: Vec<SimDisk>,
}

/// Puts `times` values into a lone member on `disk`, with a power cut before every step.
fn cut_at_every_step(disk: &SimDisk, options: &Options, times: usize) -> Vec<CrashStates> {
    let acknowledged = Arc::new(AtomicU64::new(0));
    let left = Arc::new(Mutex::new(Vec::new()));
    let known = Arc::clone(&acknowledged);
    let found = Arc::clone(&left);
    disk.observe(move |disk, step| {
        let acknowledged = known.load(Ordering::Acquire);
        let crash = |way| disk.crash_with(way, step.number);
        let disks = Unsynced::ALL.into_iter().map(crash).collect();
        let step = format!("{} {:?} of {}", step.number, step.kind, step.path.display());
        found.lock().expect("no panic holds it").push(CrashStates { step, acknowledged, disks });
    });
    let mut member = TestMember::start(disk, options);
    for number in 0..times {
        member.put(number);
        acknowledged.store(member.handle().raft_status().applied.0, Ordering::Release);
    }
    member.stop();
    std::mem::take(&mut left.lock().expect("no panic holds it"))
}

/// With one `.snap` file kept, the previous one must stay until the log has recorded the new one
/// (09a7417). Until then only the previous file counts.
#[test]
fn a_power_cut_at_any_step_leaves_a_member_that_starts() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    let left = cut_at_every_step(&disk, &options, 60);
    let first = disk.list(&options.wal_path()).expect("a log")[0].clone();
    assert!(!first.ends_with("-0000000000000000.wal"), "old segments are given up: {first}");
    assert!(left.len() > 150, "{} steps", left.len());
    for CrashStates { step, acknowledged, disks } in &left {
        for (way, disk) in Unsynced::ALL.iter().zip(disks) {
            let disk: Arc<dyn Disk> = Arc::new(disk.clone());
            let booted = boot(&disk, &options, 1, &mut SmallSegments);
            let booted = booted.unwrap_or_else(|why| panic!("cut at {step}, {way:?}: {why}"));
            let last = booted.member.status().last.0;
            let lost = format!("cut at {step}, {way:?}: {acknowledged} was acknowledged");
            assert!(last >= *acknowledged, "{lost}, the log ends at {last}");
        }
    }
}

/// etcd 3.7 starts without `.snap` files, and 3.8 writes none.
#[test]
fn a_member_without_snap_files_starts_from_the_record_in_its_log() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    cut_at_every_step(&disk, &options, 60);
    let disk = disk.crash_with(Unsynced::Lost, 1);
    let before = start(&disk.crash_with(Unsynced::Lost, 1), &options);
    let files = snap::list(&disk, &options.snap_path()).expect("a directory");
    assert!(!files.is_empty(), "there is a snapshot");
    for name in &files {
        disk.remove_file(&options.snap_path().join(name.to_string())).expect("removes it");
    }
    let after = start(&disk, &options);
    assert_eq!(after.identity, before.identity);
    assert_eq!(after.applied, before.applied);
    assert_eq!(after.machine.conf_state(), before.machine.conf_state());
    let is = after.member.status();
    let was = before.member.status();
    assert_eq!((is.last, is.term, is.commit), (was.last, was.term, was.commit));
}

/// A leader's snapshot covered entries that the log of this member never had. A late committer of
/// an earlier version has recorded an older snapshot after it.
#[test]
fn a_received_snapshot_without_its_file_is_started_from() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let metadata = Metadata { member: MemberId(1), cluster: ClusterId(2) };
    let mut wal = Wal::create(Arc::clone(&shared), &options.wal_path(), metadata).expect("a log");
    let entry = |index| Entry { index: Index(index), term: Term(1), ..Entry::default() };
    let state = |commit| HardState { term: Term(1), commit: Index(commit), ..HardState::default() };
    wal.save(Some(&state(2)), &[entry(1), entry(2)], true).expect("saves");
    let voters = ConfState { voters: vec![MemberId(1)], ..ConfState::default() };
    let mark = SnapshotMark { index: Index(9), term: Term(1), conf_state: Some(voters.clone()) };
    wal.save_received(&mark, Some(state(9))).expect("saves");
    wal.save(Some(&state(10)), &[entry(10)], true).expect("saves");
    wal.save_snapshot(&SnapshotMark { index: Index(2), ..mark }).expect("saves");
    drop(wal);
    disk.create_dir_all(&options.snap_path()).expect("makes it");
    let log =
        OpenedLog::open(&shared, &options, WalOptions::default(), &mut |_| {}).expect("opens");
    let snapshot = log.snapshot.expect("the one of the record");
    assert_eq!((snapshot.index, snapshot.term, snapshot.conf_state), (Index(9), Term(1), voters));
    assert_eq!(log.replay.entries, [entry(10)]);
}

fn empty_machine() -> Machine {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    boot(&disk, &options("/m"), 1, &mut SmallSegments).expect("starts").machine
}

#[test]
fn a_forced_new_cluster_follows_what_the_changes_in_the_log_really_do() {
    let voter = MemberId(1);
    let me = MemberId(2);
    let add = |id: MemberId, is_learner| {
        let peer_urls = vec![format!("http://{id}:2380")];
        Change::Add(Member { id, peer_urls, is_learner, ..Member::default() })
    };
    let entry = |(index, change): (u64, Change)| {
        let data = change.encode(0).encode_to_vec().into();
        Entry { index: Index(index), term: Term(1), kind: EntryKind::ConfChange, data }
    };
    // The removal is refused, and the db does not know the learner yet.
    let changes = [add(voter, false), Change::Remove(voter), add(me, true)];
    let mut entries: Vec<Entry> = (1..).zip(changes).map(entry).collect();
    let metadata = Metadata { member: me, cluster: ClusterId(2) };
    let wal = Wal::create(Arc::new(SimDisk::new(1)), &options("/m").wal_path(), metadata);
    let mut wal = wal.expect("a log");
    let machine = empty_machine();
    let state = HardState { term: Term(1), commit: Index(3), ..HardState::default() };
    wal.save(Some(&state), &entries, true).expect("saves");
    let mut log = LoadedLog { wal: &mut wal, entries: &mut entries, snapshot_index: Index(0) };
    rewrite_log(&mut log, me, (&machine, &ConfState::default()), state).expect("rewritten");
    let after = machine.membership_after(&entries).expect("changes");
    assert_eq!((after.voters(), after.learners()), (vec![me], vec![]));
}

#[test]
fn a_log_without_its_committed_end_is_not_forced_into_a_new_cluster() {
    let disk = SimDisk::new(1);
    let path = options("/m").wal_path();
    let metadata = Metadata { member: MemberId(1), cluster: ClusterId(2) };
    let mut wal = Wal::create(Arc::new(disk.clone()), &path, metadata).expect("a log");
    let mut entries = vec![Entry { index: Index(1), term: Term(1), ..Entry::default() }];
    let state = HardState { term: Term(1), commit: Index(2), ..HardState::default() };
    let mut log = LoadedLog { wal: &mut wal, entries: &mut entries, snapshot_index: Index(0) };
    let before = disk.steps();
    let refused =
        rewrite_log(&mut log, MemberId(1), (&empty_machine(), &ConfState::default()), state);
    let refused = refused.expect_err("entry 2 is missing").to_string();
    assert!(refused.contains("entries up to 2 are committed"), "{refused}");
    assert_eq!(disk.steps(), before, "nothing is written");
}

/// A log that ends before its db gets no changes of members behind a gap (as etcd from 3.6.17 and
/// 3.7.4 on).
#[test]
fn a_db_ahead_of_its_log_is_not_forced_into_a_new_cluster() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    let left = cut_at_every_step(&disk, &options, 12);
    let disk = disk.crash_with(Unsynced::Lost, 1);
    let old = left.iter().find(|left| left.acknowledged == 6).expect("a step between two puts");
    let wal = options.wal_path();
    let files = |disk: &SimDisk| {
        let names = disk.list(&wal).expect("a log").into_iter();
        names.map(|name| (name.clone(), disk.contents(wal.join(name)))).collect::<Vec<_>>()
    };
    for (name, _) in files(&disk) {
        disk.remove_file(&wal.join(name)).expect("removes it");
    }
    for (name, bytes) in files(&old.disks[0]) {
        disk.install(wal.join(name), &bytes.expect("a file"));
    }
    let before = files(&disk);
    let forced = Options { force_new_cluster: true, ..options.clone() };
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let refused =
        boot(&shared, &forced, 1, &mut SmallSegments).err().expect("the log is too short");
    assert!(matches!(refused, BootError::LogCut { .. }), "{refused}");
    assert!(files(&disk) == before, "the log was written to");
}

/// `--wal-dir` may be a mount point with other files in it.
#[test]
fn a_log_in_a_directory_that_is_there_survives_a_power_cut_at_any_step() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    let notes = Path::new("/log/notes.txt");
    let options = Options { wal_dir: Some("/log".into()), ..options };
    disk.create_dir_all(Path::new("/log/lost+found")).expect("makes it");
    disk.install(notes, b"mine");
    for CrashStates { step, acknowledged, disks } in cut_at_every_step(&disk, &options, 10) {
        for (way, disk) in Unsynced::ALL.iter().zip(disks) {
            assert_eq!(disk.contents(notes).as_deref(), Some(b"mine".as_slice()), "{step}");
            let shared: Arc<dyn Disk> = Arc::new(disk);
            let booted = boot(&shared, &options, 1, &mut SmallSegments);
            let booted = booted.unwrap_or_else(|why| panic!("cut at {step}, {way:?}: {why}"));
            assert!(booted.member.status().last.0 >= acknowledged, "cut at {step}, {way:?}");
        }
    }
}

/// Rewrites the db whenever that frees anything.
struct AlwaysDefragment;

impl BootHooks for AlwaysDefragment {
    fn wal_options(&mut self, options: &mut WalOptions) {
        SmallSegments.wal_options(options);
    }
    fn defrag_threshold(&mut self, _: u64) -> u64 {
        1
    }
}

/// A db may open with a state older than its log, for example when its newest meta page is damaged.
/// If a start rewrote such a db before refusing it, the newer data would be lost for good (sim seed
/// 11).
#[test]
fn a_start_that_refuses_a_db_has_not_rewritten_it() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    let left = cut_at_every_step(&disk, &options, 60);
    let early = left.iter().find(|left| left.acknowledged > 12).expect("there are many");
    let old = early.disks[0].contents(options.db_path()).expect("a db");
    disk.install(options.db_path(), &old);
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let refused = boot(&shared, &options, 1, &mut AlwaysDefragment).err().expect("it is too old");
    assert!(matches!(refused, BootError::DbBehind { .. }), "{refused}");
    assert!(disk.contents(options.db_path()) == Some(old), "the db was written anew");
}

#[test]
fn a_full_disk_has_no_room_to_defragment_and_the_member_starts() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    cut_at_every_step(&disk, &options, 60);
    disk.set_capacity(Some(disk.used()));
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    boot(&shared, &options, 1, &mut AlwaysDefragment).expect("starts");
    let left = disk.list(&options.snap_path()).expect("a directory");
    assert!(!left.iter().any(|name| name.starts_with("db.tmp")), "{left:?}");
}

/// Such a db would take the space of the next snapshot, without which the member may never catch
/// up.
#[test]
fn a_start_removes_received_dbs_that_the_log_cannot_need() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    TestMember::start(&disk, &options).stop();
    let directory = options.snap_path();
    let applied = start(&disk, &options).applied;
    let paths = [applied, Index(500), Index(600)].map(|index| received_db_path(&directory, index));
    paths.iter().for_each(|path| disk.install(path, b"a db"));
    // The log may have a record of this snapshot, which counts once its index is committed.
    let recorded = Snapshot { index: Index(600), term: Term(2), ..Snapshot::default() };
    snap::save(&disk, &directory, &recorded).expect("saves");
    start(&disk, &options);
    assert_eq!(paths.each_ref().map(|path| disk.contents(path).is_some()), [false, false, true]);
    // A forced new cluster reaches that index with another history.
    start(&disk, &Options { force_new_cluster: true, ..options });
    assert!(disk.contents(&paths[2]).is_none());
    assert!(
        snap::list(&disk, &directory).expect("a directory").iter().all(|name| name.index.0 != 600)
    );
}

/// The data directory and all above it that a start has made have durable names.
#[test]
fn a_new_directory_does_not_vanish() {
    let beside = [None, Some("/log/of/m"), Some("log")];
    for (data_dir, wal_dir) in ["/m", "/var/lib/etcd/m", "m"].into_iter().zip(beside) {
        let options = Options { wal_dir: wal_dir.map(Into::into), ..options(data_dir) };
        let disk = SimDisk::new(1);
        let identity = start(&disk, &options).identity;
        let left = disk.crash_with(Unsynced::Lost, 1);
        assert!(mainstay_wal::exists(&left, &options.wal_path()).expect("readable"), "{data_dir}");
        assert_eq!(start(&left, &options).identity, identity);
        // Here a start was killed after making the directory, and before making a log.
        let disk = SimDisk::new(1);
        disk.create_dir_all(Path::new(data_dir)).expect("makes it");
        start(&disk, &options);
        let left = disk.crash_with(Unsynced::Lost, 1);
        assert!(mainstay_wal::exists(&left, &options.wal_path()).expect("readable"), "{data_dir}");
    }
}

/// A killed start leaves names that are only in the cache of the system. The next start relies on
/// them.
#[test]
fn a_killed_first_start_and_a_later_power_cut_leave_a_member_that_starts() {
    let whole = SimDisk::new(1);
    let options = options("/m");
    start(&whole, &options);
    for step in 1..=whole.steps() {
        let disk = SimDisk::new(1);
        disk.cut_at(step);
        drop(boot(&(Arc::new(disk.clone()) as Arc<dyn Disk>), &options, 1, &mut SmallSegments));
        disk.revive();
        start(&disk, &options);
        let left: Arc<dyn Disk> = Arc::new(disk.crash_with(Unsynced::Lost, 1));
        if let Err(why) = boot(&left, &options, 1, &mut SmallSegments) {
            panic!("killed at step {step}: {why}");
        }
    }
}

/// A late watcher reads from the newest view, so its stream must know of new users before.
#[test]
fn streams_are_told_of_the_users_of_a_snapshot_before_its_view_is_published() {
    let mut member = TestMember::start(&SimDisk::new(1), &options("/m"));
    let shared = Arc::clone(&member.handle().shared);
    let other_view = shared.view.load_full();
    member.put(1);
    let changes = shared.auth_changes.subscribe();
    std::thread::scope(|scope| {
        // The borrow stalls the publisher at its notification.
        let _stall = changes.borrow();
        scope.spawn(|| shared.publish_auth_with_view(&shared.auth.load(), Arc::clone(&other_view)));
        let is_published = || Arc::ptr_eq(&shared.view.load(), &other_view);
        mainstay_testing::until("the stall", || shared.installing.is_locked() || is_published());
        assert!(!is_published());
    });
}

#[test]
fn a_start_from_a_checkpoint_does_not_repeat_a_failed_sync() {
    let disk = SimDisk::new(1);
    let options = options("/m");
    TestMember::start(&disk, &options).stop();
    let Booted { machine, identity, .. } = start(&disk.copy(), &options);
    let mut bytes = Vec::new();
    let mut append = |block: &[u8]| std::io::Write::write_all(&mut bytes, block);
    machine.index_checkpoint().encode(&mut append).expect("in memory");
    disk.install(options.index_path(), &bytes);
    disk.fail(mainstay_env_sim::FailingCall::Sync, 1);
    let resumed = super::resume_machine(&(Arc::new(disk) as _), &options, identity, 1);
    assert!(resumed.is_err_and(|error| error.to_string().contains("sync")));
}

#[test]
fn a_learner_that_etcd_3_5_has_updated_gets_no_vote() {
    let voter = MemberId(1);
    let learner = MemberId(2);
    let members = [voter, learner].map(|id| Member { id, ..Member::default() });
    let snapshot = Snapshot {
        data: mainstay_membership::Membership::new(members).to_v2_json().into(),
        conf_state: ConfState {
            voters: vec![voter],
            learners: vec![learner],
            ..ConfState::default()
        },
        ..Snapshot::default()
    };
    let mut machine = empty_machine();
    super::complete_membership(&mut machine, Some(&snapshot), &[]).expect("completed");
    assert_eq!(machine.conf_state(), snapshot.conf_state);
}
