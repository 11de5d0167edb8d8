//! Repair of damaged members from another one, with a power cut at every step.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_env::Disk;
use mainstay_env_sim::{SimDisk, Unsynced};
use mainstay_membership::{Change, Member, Membership};
use mainstay_raft::{ConfState, Entry, HardState, Message};
use mainstay_types::{ClusterId, Index, MemberId, Term};
use mainstay_wal::SnapshotMark;

use super::*;
use crate::NoPeers;
use crate::peers::transport::{
    DbCopy, DbRequest, FetchError, FetchedDb, PeerCall, PendingAnswer, TermQuery, TermReport,
};
use crate::startup::damage_marker::{Damage, write_marker};
use crate::startup::test_member::{SmallSegments, TestMember};

/// A function that damages a disk.
type DamageFn<'a> = &'a dyn Fn(&SimDisk);

/// A URL at which any member answers.
const NEW_URL: &str = "http://10.0.0.9:2380";

/// A peer that gives one db.
struct Donor {
    db: Vec<u8>,
    index: Index,
    term: Term,
    asked: Mutex<Vec<DbRequest>>,
    /// Answer to a [`TermQuery`]; without one the peer refuses.
    term_report: Option<TermReport>,
}

impl Transport for Donor {
    fn send(&self, _: Vec<Message>) {}
    fn send_snapshot(&self, _: Message, _: Arc<dyn DbCopy>) {}
    fn update_members(&self, _: &Arc<Membership>) {}
    fn connected_for(&self, _: MemberId) -> Option<Duration> {
        None
    }
    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        NoPeers.call(to, call)
    }

    fn fetch_db(
        &self,
        ask: &DbRequest,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<FetchedDb, FetchError> {
        self.asked.lock().expect("no panic holds it").push(ask.clone());
        if ask.min_index > self.index {
            return Err(FetchError::NotYet(format!("only {} is applied", self.index)));
        }
        for piece in self.db.chunks(10_000) {
            sink(piece).map_err(FetchError::Sink)?;
        }
        let bytes = self.db.len() as u64;
        Ok(FetchedDb { from: MemberId(7), index: self.index, term: self.term, bytes })
    }

    fn query_terms(&self, ask: &TermQuery) -> Vec<(MemberId, Result<TermReport, FetchError>)> {
        let none = || FetchError::NotYet("it has no quorum".to_owned());
        let answer = |(id, urls): &(MemberId, Vec<String>)| {
            let is_reached = *id == MemberId(7) || *urls == [NEW_URL];
            (*id, self.term_report.clone().filter(|_| is_reached).ok_or_else(none))
        };
        ask.others.iter().map(answer).collect()
    }
}

fn options() -> Options {
    Options {
        data_dir: "/m".into(),
        // The newest snapshot lies before the end of the log.
        snapshot_count: 17,
        snapshot_catchup_entries: 2,
        max_snapshots: 1,
        max_wals: 2,
        backend_batch_interval: Duration::from_millis(5),
        backend_batch_interval_max: Duration::from_millis(5),
        repair_timeout: Duration::ZERO,
        ..Options::default()
    }
}

/// Runs a voter with a learner beside it, which puts `times` values.
fn run_member(disk: &SimDisk, times: usize) {
    let mut member = TestMember::start(disk, &options());
    let handle = member.handle();
    if handle.membership().member(MemberId(7)).is_none() {
        let peer_urls = vec!["http://10.0.0.2:2380".to_owned()];
        let learner = Member { id: MemberId(7), peer_urls, is_learner: true, ..Member::default() };
        member.block_on(handle.change_membership(&Change::Add(learner))).expect("adds");
    }
    (0..times).for_each(|number| member.put(number));
    member.stop();
}

/// A member's disk, with peers that have applied as much and more.
struct Fixture {
    disk: SimDisk,
    /// An early version of the member's db.
    old: Vec<u8>,
    equal: Donor,
    ahead: Donor,
}

/// Content of a log and a db.
struct State {
    hard_state: HardState,
    last: Index,
    applied: Index,
    revision: i64,
}

#[test]
fn damaged_db_proves_damage_but_unreadable_db_does_not() {
    let intact = SimDisk::new(1);
    run_member(&intact, 3);
    let proves_damage = |disk: SimDisk| {
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let result = boot_with_repair(&disk, &options(), &NoPeers, 1, &mut SmallSegments);
        result.err().expect("no peer helps").proves_damage()
    };

    let damaged = intact.copy();
    damaged.install(options().db_path(), &[0xff; 16384]);
    assert!(proves_damage(damaged));

    // All pages, or all but the two meta pages.
    for start in [0, 8192] {
        let unreadable = intact.copy();
        for offset in (start..db_of(&intact).len() as u64).step_by(4096) {
            unreadable.break_sector(options().db_path(), offset);
        }
        assert!(!proves_damage(unreadable), "from offset {start}");
    }
}

fn db_of(disk: &SimDisk) -> Vec<u8> {
    disk.contents(options().db_path()).expect("a db")
}

fn state_of(disk: &SimDisk) -> State {
    let shared: Arc<dyn Disk> = Arc::new(disk.copy());
    let booted = boot(&shared, &options(), 1, &mut SmallSegments).expect("starts");
    State {
        hard_state: booted.wal.hard_state(),
        last: booted.wal.last_index(),
        applied: booted.applied,
        revision: booted.machine.view().revision(),
    }
}

fn donor(disk: &SimDisk) -> Donor {
    let State { applied, hard_state, .. } = state_of(disk);
    Donor {
        db: db_of(disk),
        index: applied,
        term: hard_state.term,
        asked: Mutex::default(),
        term_report: None,
    }
}

fn fixture() -> Fixture {
    let disk = SimDisk::new(1);
    run_member(&disk, 5);
    let old = db_of(&disk);
    run_member(&disk, 25);
    run_member(&disk, 9);
    let further = disk.copy();
    run_member(&further, 30);
    Fixture { old, equal: donor(&disk), ahead: donor(&further), disk }
}

fn start(disk: &SimDisk, giver: &Donor) -> Result<(Booted, RepairCounts), BootError> {
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    boot_with_repair(&shared, &options(), giver, 1, &mut SmallSegments)
}

/// Starts on a damaged disk, and again after a power cut before each step of that start. Every
/// start must make a member that knows its promises.
fn check_repair(what: &str, disk: &SimDisk, giver: &Donor, before: &State) -> RepairCounts {
    let left = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&left);
    let repaired = disk.copy();
    repaired.observe(move |disk, step| {
        let step_name = format!("{} {:?} of {}", step.number, step.kind, step.path.display());
        let crash = |way| (step_name.clone(), way, disk.crash_with(way, step.number));
        found.lock().expect("no panic holds it").extend(Unsynced::ALL.map(crash));
    });
    let (booted, told) = start(&repaired, giver).unwrap_or_else(|why| panic!("{what}: {why}"));
    check(what, &booted, before);
    let left = std::mem::take(&mut *left.lock().expect("no panic holds it"));
    assert!(left.len() > 10, "{what}: {} steps", left.len());
    for (step, way, disk) in left {
        let what = format!("{what}, cut at {step}, {way:?}");
        let (booted, _) = start(&disk, giver).unwrap_or_else(|why| panic!("{what}: {why}"));
        check(&what, &booted, before);
        drop(booted);
        // No damage is left.
        let (_, repaired) = start(&disk, giver).unwrap_or_else(|why| panic!("{what}: {why}"));
        assert_eq!(repaired, RepairCounts::default(), "{what}");
    }
    told
}

fn check(what: &str, booted: &Booted, before: &State) {
    let was = before.hard_state;
    let is = booted.wal.hard_state();
    assert!(is.term >= was.term, "{what}: term {} became {}", was.term, is.term);
    assert!(is.term > was.term || is.vote == was.vote, "{what}: the vote is forgotten");
    let last = booted.member.status().last;
    assert!(last >= before.last, "{what}: the log ended at {}, and now at {last}", before.last);
    // All entries were committed, and those that are not applied yet will be.
    let behind = last.0 - booted.applied.0;
    let revision = booted.machine.view().revision() + i64::try_from(behind).expect("small");
    assert!(revision >= before.revision, "{what}: revision {revision} of {}", before.revision);
}

fn write(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    disk.install(path, bytes);
}

fn without_db(disk: &SimDisk) {
    let options = options();
    disk.remove_file(&options.db_path()).expect("removes");
    disk.sync_dir(&options.snap_path()).expect("syncs");
}

fn flip_metas(disk: &SimDisk) {
    for page in [0, 4096] {
        disk.flip(options().db_path(), page + 24, 3);
    }
}

/// Flips a bit of the value of `key` in the newest segment that has it.
fn flip_in_log(disk: &SimDisk, key: &str) {
    let wal = options().wal_path();
    let names = disk.list(&wal).expect("a log");
    for name in names.iter().rev().filter(|name| name.ends_with(".wal")) {
        let path = wal.join(name);
        let bytes = disk.contents(&path).expect("it is there");
        let needle = format!("{key}\u{12}");
        let found = bytes.windows(needle.len()).rposition(|part| part == needle.as_bytes());
        if let Some(at) = found {
            // A single flipped bit would be corrected.
            disk.flip(&path, at as u64 + 100, 1);
            return disk.flip(&path, at as u64 + 101, 2);
        }
    }
    panic!("{key} is in no segment");
}

#[test]
fn a_lost_db_comes_back_whatever_the_power_does() {
    let world = fixture();
    let before = state_of(&world.disk);
    assert!(world.ahead.index > before.last && world.equal.index == before.last);
    for (who, giver) in [("equal", &world.equal), ("ahead", &world.ahead)] {
        let damages: [(&str, DamageFn<'_>); 5] = [
            ("no db", &without_db),
            ("no metas", &flip_metas),
            ("half a db", &|disk| {
                let bytes = db_of(disk);
                write(disk, &options().db_path(), &bytes[..bytes.len() / 2]);
            }),
            ("an old db", &|disk| write(disk, &options().db_path(), &world.old)),
            ("a note", &|disk| {
                let file = "/m/member/snap/db".to_owned();
                let owner = mainstay_wal::owner(disk, &options().wal_path()).expect("a log");
                let cluster = owner.cluster;
                let member = owner.member;
                let damage = Damage { cluster, member, file, offset: 0, what: "a page".into() };
                let path = marker_path(&options().member_dir());
                write_marker(disk, &path, &damage).expect("writes");
                let members = options().member_dir();
                disk.sync_dir(&members).expect("syncs");
            }),
        ];
        for (what, damage) in damages {
            let disk = world.disk.copy();
            damage(&disk);
            let told = check_repair(&format!("{what}, {who}"), &disk, giver, &before);
            assert_eq!(told, RepairCounts { dbs: 1, logs: 0 }, "{what}, {who}");
            let asked = giver.asked.lock().expect("no panic holds it");
            let others = asked.last().map(|ask| ask.others.clone()).expect("it was asked");
            assert_eq!(others, [(MemberId(7), vec!["http://10.0.0.2:2380".to_owned()])]);
        }
    }
}

#[test]
fn damage_that_only_checksums_show_is_not_served_after_a_kill_at_any_step() {
    let world = fixture();
    // Every value changes, and every page stays well-formed.
    let mut bytes = db_of(&world.disk);
    while let Some(at) = bytes.windows(300).position(|value| value == [b'v'; 300]) {
        bytes[at] = b'x';
    }
    write(&world.disk, &options().db_path(), &bytes);
    let left = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&left);
    world.disk.observe(move |disk, _| found.lock().unwrap().push(disk.copy()));
    assert_eq!(start(&world.disk, &world.equal).unwrap().1.dbs, 1);
    for disk in std::mem::take(&mut *left.lock().unwrap()) {
        let (booted, _) = start(&disk, &world.equal).unwrap();
        assert_eq!(booted.machine.view().get(b"k0").unwrap().unwrap().value, vec![b'v'; 300]);
    }
}

#[test]
fn a_damaged_entry_comes_back_whatever_the_power_does() {
    let world = fixture();
    let before = state_of(&world.disk);
    for (key, own) in [("k3", true), ("k7", true), ("k3", false), ("k7", false)] {
        let disk = world.disk.copy();
        flip_in_log(&disk, key);
        if !own {
            without_db(&disk);
        }
        let what = format!("{key}, with its own db: {own}");
        let told = check_repair(&what, &disk, &world.ahead, &before);
        assert_eq!(told, RepairCounts { dbs: u64::from(!own), logs: 1 }, "{what}");
    }
    // Another member's db must reach beyond the lost entries.
    let disk = world.disk.copy();
    flip_in_log(&disk, "k7");
    without_db(&disk);
    let young = Donor { index: Index(before.last.0 - 5), ..donor(&world.disk) };
    let refused = start(&disk, &young).map(|_| ()).expect_err("nobody has it");
    assert!(refused.to_string().contains("only"), "{refused}");
}

/// A damaged log ends with a leader's snapshot, and the committer was far behind. No db may replace
/// that log unless it has all acknowledged entries.
#[test]
fn a_db_that_lags_does_not_replace_a_log_that_ends_with_a_snapshot() {
    let disk = SimDisk::new(1);
    run_member(&disk, 2);
    let old = db_of(&disk);
    let mut member = TestMember::start(&disk, &options());
    (100..104).for_each(|number| member.put(number));
    member.stop();
    let lagging = donor(&disk);
    let conf_state = Some(ConfState { voters: vec![MemberId(7)], ..ConfState::default() });
    let mark = SnapshotMark { index: Index(900), term: lagging.term, conf_state };
    let mut wrong = Vec::new();
    for case in ["cut before its commit", "without its .snap file"] {
        let disk = disk.copy();
        let (Booted { mut wal, .. }, _) = start(&disk, &lagging).expect("starts");
        match case {
            "cut before its commit" => wal.save_snapshot(&mark).expect("saves"),
            _ => wal.save_received(&mark, None).expect("saves"),
        }
        drop(wal);
        write(&disk, &options().db_path(), &old);
        flip_in_log(&disk, "k0");
        match start(&disk, &lagging) {
            Ok((booted, _)) => wrong.push((case, booted.member.status().last)),
            Err(why) => assert!(why.to_string().contains("is applied"), "{case}: {why}"),
        }
    }
    assert_eq!(wrong, [], "new ends of a log with {} acknowledged entries", lagging.index);
}

/// Without a snapshot and a db, only the entries before the damage name the other members.
#[test]
fn members_that_joined_before_the_damage_are_asked() {
    let disk = SimDisk::new(1);
    run_member(&disk, 5);
    let snaps = disk.list(&options().snap_path()).expect("a directory");
    assert!(!snaps.iter().any(|name| name.ends_with(".snap")), "{snaps:?}");
    let before = state_of(&disk);
    let giver = donor(&disk);
    flip_in_log(&disk, "k2");
    without_db(&disk);
    let told = check_repair("no snapshot", &disk, &giver, &before);
    assert_eq!(told, RepairCounts { dbs: 1, logs: 1 });

    // The flags may name a member whose entry was damaged. Their ids and URLs may be outdated.
    let named = |id, host| Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://10.0.0.{host}:2380")],
        ..Member::default()
    };
    let initial_cluster = vec![named(20, 2), named(7, 9), named(30, 3)];
    let options = Options { initial_cluster, ..options() };
    let shared: Arc<dyn Disk> = Arc::new(disk);
    boot_with_repair(&shared, &options, &giver, 1, &mut SmallSegments).expect("starts");
    let asked = giver.asked.lock().expect("no panic holds it").pop().expect("it was asked");
    assert_eq!(asked.others, [named(7, 2), named(30, 3)].map(|m| (m.id, m.peer_urls)));
}

/// Returns where the last hard state of the log begins: its kind, after the field of its length.
/// Checksum, term and vote follow.
fn last_state(disk: &SimDisk) -> (PathBuf, u64) {
    let wal = options().wal_path();
    let names = disk.list(&wal).expect("a log");
    let name = names.iter().rev().find(|name| name.ends_with(".wal")).expect("a segment");
    let path = wal.join(name);
    let bytes = disk.contents(&path).expect("it is there");
    let starts = (0..bytes.len() as u64 / 8).rev().map(|at| at * 8);
    let is_state = |at: &u64| bytes[*at as usize..].starts_with(&[8, 3, 0x10]);
    let state = { starts }.find(is_state).expect("a hard state");
    (path, state)
}

/// The content of the last hard state is unknown, and at most a snapshot was recorded after it.
#[test]
fn a_log_that_may_have_lost_a_vote_is_left_alone() {
    let world = fixture();
    let disk = world.disk.copy();
    let (path, state) = last_state(&disk);
    disk.flip(&path, state + 15, 0);
    disk.flip(&path, state + 16, 1);
    let wal = options().wal_path();
    let all = |disk: &SimDisk| -> Vec<Option<Vec<u8>>> {
        let names = disk.list(&wal).expect("a log");
        names.iter().map(|name| disk.contents(wal.join(name))).collect()
    };
    let was = all(&disk);
    let refused = start(&disk, &world.ahead).map(|_| ()).expect_err("it must not go on");
    assert!(refused.to_string().contains("vote"), "{refused}");
    assert_eq!(all(&disk), was, "nothing is changed");
}

/// A log may have lost more of its end than one bit. The member continues with the rest once the
/// other member has said what it may have promised. Until it has caught up it has no vote.
#[test]
fn a_log_that_has_lost_its_end_starts_anew_without_a_vote() {
    let world = fixture();
    let before = state_of(&world.disk);
    let me = mainstay_wal::owner(&world.disk, &options().wal_path()).expect("a log").member;
    let member = |id| Member { id, ..Member::default() };
    let says = |members: &[u64]| {
        let members = members.iter().map(|id| member(MemberId(*id))).collect();
        Some(TermReport { term: Term(9), members })
    };
    let no_db = |disk: &SimDisk| {
        corrupt_log_end(disk);
        without_db(disk);
    };
    let no_segment = |disk: &SimDisk| {
        without_db(disk);
        without_newest_segment(disk);
    };
    let harms: [(&str, DamageFn<'_>, u64); 4] = [
        ("the last records", &corrupt_log_end, 0),
        ("the last records, and no db", &no_db, 1),
        ("the newest segment", &without_newest_segment, 1),
        ("the newest segment, and no db", &no_segment, 1),
    ];
    for (what, harm, dbs) in harms {
        let disk = world.disk.copy();
        harm(&disk);
        let silent = Donor { term_report: None, ..donor(&world.disk) };
        let stranger = Donor { term_report: says(&[7]), ..donor(&world.disk) };
        let more = Donor { term_report: says(&[me.0, 7, 8]), ..donor(&world.disk) };
        for (giver, why) in
            [(silent, "no quorum"), (stranger, "no longer in the cluster"), (more, "no quorum")]
        {
            let left = disk.paths();
            let refused = start(&disk, &giver).map(|_| ()).expect_err("it must not go on");
            assert!(refused.to_string().contains(why), "{what}: {refused}");
            assert_eq!(disk.paths(), left, "{what}: nothing is changed");
        }
        let giver = Donor { term_report: says(&[me.0, 7]), ..donor(&world.disk) };
        let told = check_repair_without_end(what, &disk, &giver, &before);
        assert_eq!(told, RepairCounts { dbs, logs: 1 }, "{what}");
    }
}

/// The log has long dropped the entries that added members, and no `.snap` file names them.
#[test]
fn the_members_in_the_db_are_asked() {
    let world = fixture();
    let me = mainstay_wal::owner(&world.disk, &options().wal_path()).expect("a log").member;
    let members = [me, MemberId(7)].map(|id| Member { id, ..Member::default() }).to_vec();
    let term_report = Some(TermReport { term: Term(9), members });
    let giver = Donor { term_report, ..donor(&world.disk) };
    corrupt_log_end(&world.disk);
    let names = world.disk.list(&options().snap_path()).expect("a directory");
    for name in names.iter().filter(|name| name.ends_with(".snap")) {
        write(&world.disk, &options().snap_path().join(name), b"damaged");
    }
    let (_, told) = start(&world.disk, &giver).expect("member 7 answers");
    assert_eq!(told, RepairCounts { dbs: 0, logs: 1 });
}

/// Does the checks of [`check_repair`] for a member that has lost promises.
fn check_repair_without_end(
    what: &str,
    disk: &SimDisk,
    giver: &Donor,
    before: &State,
) -> RepairCounts {
    let left = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&left);
    let repaired = disk.copy();
    repaired.observe(move |disk, step| {
        let name = format!("{} {:?} of {}", step.number, step.kind, step.path.display());
        let crash = |way| (name.clone(), disk.crash_with(way, step.number));
        found.lock().expect("no panic holds it").extend(Unsynced::ALL.map(crash));
    });
    let check = |what: &str, disk: &SimDisk| {
        let (mut booted, told) = start(disk, giver).unwrap_or_else(|why| panic!("{what}: {why}"));
        let state = booted.wal.hard_state();
        assert_eq!((state.term, state.vote), (Term(10), booted.identity.member), "{what}");
        assert!(booted.member.has_lost_promises(), "{what}: it would vote");
        assert!(booted.applied.0 > 0 && booted.applied <= before.applied, "{what}");
        // A leader that was elected without this member sends the lost entries.
        let last = booted.member.status().last;
        let entry = |term, index| Entry { term, index, ..Entry::default() };
        let entries = [entry(Term(9), last.next()), entry(Term(11), last.next().next())];
        let state = HardState { term: Term(11), vote: MemberId(7), ..state };
        booted.wal.save(Some(&state), &entries, true).expect("a healthy disk");
        told
    };
    let told = check(what, &repaired);
    let caught_up = |what: &str, disk: &SimDisk| {
        let (booted, told) = start(disk, giver).unwrap_or_else(|why| panic!("{what}: {why}"));
        assert_eq!(told, RepairCounts::default(), "{what}");
        assert!(!booted.member.has_lost_promises(), "{what}");
    };
    caught_up(what, &repaired);
    let left = std::mem::take(&mut *left.lock().expect("no panic holds it"));
    for (step, disk) in left {
        let what = format!("{what}, cut at {step}");
        // After the last steps the member has caught up.
        let started = start(&disk, giver).map(|(booted, _)| booted.member.has_lost_promises());
        if started.unwrap_or_else(|why| panic!("{what}: {why}")) {
            check(&what, &disk);
        }
        caught_up(&what, &disk);
    }
    told
}

fn newest_segment(disk: &SimDisk) -> PathBuf {
    let wal = options().wal_path();
    let names = disk.list(&wal).expect("a log");
    wal.join(names.iter().rev().find(|name| name.ends_with(".wal")).expect("a segment"))
}

/// Overwrites the end of the last records.
fn corrupt_log_end(disk: &SimDisk) {
    let path = newest_segment(disk);
    let mut bytes = disk.contents(&path).expect("it is there");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("records") + 1;
    bytes[end - 60..end].fill(0xa5);
    write(disk, &path, &bytes);
}

fn without_newest_segment(disk: &SimDisk) {
    disk.remove_file(&newest_segment(disk)).expect("removes");
    disk.sync_dir(&options().wal_path()).expect("syncs");
}

/// The checksum corrects a single flipped bit, so the member has lost no promise.
#[test]
fn a_flipped_bit_in_the_last_vote_is_turned_back() {
    let world = fixture();
    let (sound, _) = start(&world.disk.copy(), &world.ahead).expect("starts");
    let disk = world.disk.copy();
    let (path, state) = last_state(&disk);
    disk.flip(&path, state + 15, 0);
    let (booted, repaired) = start(&disk, &world.ahead).expect("starts");
    assert_eq!(repaired, RepairCounts { dbs: 0, logs: 1 });
    assert_eq!(booted.wal.hard_state(), sound.wal.hard_state());
    check("the last vote", &booted, &state_of(&world.disk));
}

#[test]
fn a_db_that_does_not_fit_is_refused_and_nothing_is_changed() {
    let world = fixture();
    let refused = |giver: &Donor, options: &Options| {
        let disk = world.disk.copy();
        flip_metas(&disk);
        let db = db_of(&disk);
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let booted = boot_with_repair(&shared, options, giver, 1, &mut ());
        let why = booted.map(|_| ()).expect_err("refused").to_string();
        assert_eq!(db_of(&disk), db, "{why}");
        assert!(
            why.contains("no usable meta page") || why.contains("the database does not match"),
            "{why}"
        );
        why
    };
    let same = || donor(&world.disk);
    let mut flipped = same();
    for page in flipped.db.chunks_mut(4096).skip(2) {
        page[8] ^= 0x40;
    }
    assert!(refused(&flipped, &options()).contains("is invalid"));
    let other = Donor { term: Term(9), ..same() };
    assert!(refused(&other, &options()).contains("announced"));
    let young = Donor { db: world.old.clone(), ..same() };
    assert!(refused(&young, &options()).contains("announced"));
    let off = Options { repair_from_peers: false, ..options() };
    assert!(refused(&same(), &off).contains("--repair-from-peers is false"));
    let forced = Options { force_new_cluster: true, ..options() };
    assert!(refused(&same(), &forced).contains("--force-new-cluster"));
}

/// Two peers, of which the first gives a damaged db and the second a good one.
struct TwoDonors(Donor, Donor);

impl Transport for TwoDonors {
    fn send(&self, _: Vec<Message>) {}
    fn send_snapshot(&self, _: Message, _: Arc<dyn DbCopy>) {}
    fn update_members(&self, _: &Arc<Membership>) {}
    fn connected_for(&self, _: MemberId) -> Option<Duration> {
        None
    }
    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        NoPeers.call(to, call)
    }

    fn fetch_db(
        &self,
        ask: &DbRequest,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<FetchedDb, FetchError> {
        let giver = if ask.unusable.is_empty() { &self.0 } else { &self.1 };
        giver.fetch_db(ask, sink)
    }
}

#[test]
fn after_one_that_is_no_good_another_is_asked() {
    let world = fixture();
    let disk = world.disk.copy();
    without_db(&disk);
    let mut bad = donor(&world.disk);
    bad.db.truncate(4096);
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let options = Options { repair_timeout: Duration::from_secs(10), ..options() };
    let two = TwoDonors(bad, donor(&world.disk));
    let (booted, repaired) =
        boot_with_repair(&shared, &options, &two, 1, &mut SmallSegments).expect("starts");
    check("two givers", &booted, &state_of(&world.disk));
    assert_eq!(repaired, RepairCounts { dbs: 1, logs: 0 });
    assert_eq!(two.0.asked.lock().expect("no panic holds it").len(), 1);
}

/// A damage marker is ignored in a directory that now belongs to another member.
#[test]
fn a_note_about_another_member_is_dropped() {
    let world = fixture();
    let disk = world.disk.copy();
    let path = marker_path(&options().member_dir());
    let damage = Damage {
        cluster: ClusterId(5),
        member: MemberId(6),
        file: "/other".to_owned(),
        offset: 1,
        what: "a page".to_owned(),
    };
    write_marker(&disk, &path, &damage).expect("writes");
    let (_, repaired) = start(&disk, &world.ahead).expect("starts");
    assert_eq!(repaired, RepairCounts::default());
    assert_eq!(read_marker(&disk, &path).expect("reads"), Marker::None);
}

#[test]
fn a_damaged_db_does_not_hide_that_the_log_has_lost_its_end() {
    let world = fixture();
    write(&world.disk, &options().db_path(), &world.ahead.db);
    write(&world.disk, &marker_path(&options().member_dir()), b"");
    let refused = start(&world.disk, &world.equal).map(drop).expect_err("it must not vote");
    assert!(refused.to_string().contains("must report their term"), "{refused}");
}

#[test]
fn a_member_that_has_moved_is_asked_for_its_term_at_its_new_url() {
    let disk = fixture().disk;
    let at = |id, url: &str| Member {
        id,
        peer_urls: vec![url.into()],
        is_learner: true,
        ..Member::default()
    };
    let mut member = TestMember::start(&disk, &Options { learners_max: 2, ..options() });
    let handle = member.handle();
    let added = Change::Add(at(MemberId(8), "http://10.0.0.8:2380"));
    member.block_on(handle.change_membership(&added)).expect("adds");
    (0..20).for_each(|number| member.put(number));
    let members =
        [handle.identity().member, MemberId(7), MemberId(8)].map(|id| at(id, NEW_URL)).into();
    member.stop();
    let disk = disk.copy();
    let term_report = Some(TermReport { term: Term(9), members });
    let giver = Donor { term_report, ..donor(&disk) };
    without_newest_segment(&disk);
    without_db(&disk);
    assert_eq!(start(&disk, &giver).expect("repaired").1, RepairCounts { dbs: 1, logs: 1 });
}

#[test]
fn replaced_entries_do_not_hide_that_the_log_has_lost_its_end() {
    let world = fixture();
    let mut wal = start(&world.disk, &world.equal).expect("starts").0.wal;
    let term = wal.hard_state().term;
    let kind = mainstay_raft::EntryKind::Normal;
    let entry = |index| Entry { term, index: Index(index), kind, data: Default::default() };
    let replaced: Vec<_> = (wal.last_index().0 + 1..=world.ahead.index.0).map(entry).collect();
    wal.save(None, &replaced, true).expect("saved");
    let disk = world.disk.copy();
    write(&disk, &options().db_path(), &world.ahead.db);
    for what in ["an intact db", "a damage marker"] {
        let refused = start(&disk, &world.equal).map(drop).expect_err(what);
        assert!(refused.to_string().contains("must report their term"), "{what}: {refused}");
        write(&disk, &marker_path(&options().member_dir()), b"");
    }
}

/// Returns a fixture whose db has no term, like one of etcd 3.4.
fn fixture_without_term() -> Fixture {
    let world = fixture();
    let mut batch = mainstay_bolt::WriteBatch::new();
    batch.put(b"meta", "term".into(), vec![0; 8].into());
    let db = mainstay_bolt::Bolt::open(&world.disk, &options().db_path(), Default::default());
    db.expect("a db").commit(batch).expect("written");
    world
}

#[test]
fn a_db_without_a_term_gets_that_of_its_log_before_others_get_the_db() {
    let world = fixture_without_term();
    let backend = start(&world.disk, &world.equal).expect("starts").0.backend;
    backend.commit().expect("commits");
    let state = mainstay_apply::committed_state(&backend).expect("readable");
    assert_eq!(state.snapshot.term, world.equal.term);
}

#[test]
fn a_log_does_not_start_anew_from_a_db_without_a_term() {
    let world = fixture_without_term();
    corrupt_log_end(&world.disk);
    let me = mainstay_wal::owner(&world.disk, &options().wal_path()).expect("a log").member;
    let members = [me, MemberId(7)].map(|id| Member { id, ..Member::default() }).into();
    let giver = Donor { term_report: Some(TermReport { term: Term(9), members }), ..world.equal };
    assert_eq!(start(&world.disk, &giver).expect("repaired").1, RepairCounts { dbs: 1, logs: 1 });
}

#[test]
fn an_uncommitted_change_hides_no_donor() {
    use mainstay_raft::{ConfChange, ConfChangeKind, EntryKind};
    for kind in [ConfChangeKind::RemoveNode, ConfChangeKind::UpdateNode] {
        let world = fixture();
        let mut wal = start(&world.disk, &world.equal).expect("starts").0.wal;
        let context = format!(r#"{{"id":7,"peerURLs":["{NEW_URL}"]}}"#).into();
        let data = ConfChange { id: 1, kind, node: MemberId(7), context }.encode();
        let term = wal.hard_state().term;
        let index = wal.last_index().next();
        let entry = Entry { term, index, kind: EntryKind::ConfChange, data };
        wal.save(None, &[entry], true).expect("saved");
        let disk = world.disk.copy();
        without_db(&disk);
        start(&disk, &world.equal).expect("is repaired");
        let asked = world.equal.asked.lock().expect("no panic holds it").pop().expect("asked");
        assert!(asked.others[0].1.iter().any(|url| url == "http://10.0.0.2:2380"), "{kind:?}");
    }
}

#[test]
fn a_log_does_not_start_anew_from_outdated_rows_of_members() {
    let world = fixture();
    let me = mainstay_wal::owner(&world.disk, &options().wal_path()).expect("a log").member;
    // As etcd 3.5 leaves it after a promotion of member 7.
    let mut batch = mainstay_bolt::WriteBatch::new();
    batch.put(b"meta", "confState".into(), format!(r#"{{"voters":[{},7]}}"#, me.0).into());
    batch.delete(b"meta", "storageVersion".into());
    let db = mainstay_bolt::Bolt::open(&world.disk, &options().db_path(), Default::default());
    db.expect("a db").commit(batch).expect("written");
    corrupt_log_end(&world.disk);
    let members = [me, MemberId(7)].map(|id| Member { id, ..Member::default() }).into();
    let giver = Donor { term_report: Some(TermReport { term: Term(9), members }), ..world.equal };
    assert_eq!(start(&world.disk, &giver).expect("repaired").1, RepairCounts { dbs: 1, logs: 1 });
}

/// Returns the disk of a member that has never had a peer.
fn single_member_disk(puts: usize) -> SimDisk {
    let disk = SimDisk::new(1);
    let mut member = TestMember::start(&disk, &options());
    for number in 0..puts {
        member.put(number);
    }
    member.stop();
    disk
}

#[test]
fn single_member_recovery_survives_a_power_cut_at_every_step() {
    let cases: [(&str, usize, DamageFn<'_>); 3] = [
        ("no db", 5, &without_db),
        ("no newest segment", 36, &without_newest_segment),
        ("a damaged entry", 36, &|disk| flip_in_log(disk, "k35")),
    ];
    for (description, puts, damage) in cases {
        let disk = single_member_disk(puts);
        let before = state_of(&disk);
        let peer = donor(&disk);
        damage(&disk);

        let repairs = check_repair(description, &disk, &peer, &before);
        assert_eq!(repairs, RepairCounts { dbs: 0, logs: 1 }, "{description}");
    }
}

#[test]
fn member_does_not_recover_alone_if_only_its_log_names_a_peer() {
    let disk = single_member_disk(1);
    let db_without_peer = db_of(&disk);
    run_member(&disk, 20);
    let silent_peer = donor(&disk);
    write(&disk, &options().db_path(), &db_without_peer);
    let segment = newest_segment(&disk);
    write(&disk, &segment, b"");

    let error = start(&disk, &silent_peer).map(drop).expect_err("it needs its peer");
    assert!(error.to_string().contains("must report their term"), "{error}");
}
