//! Tests of `recover`: compares survivors, and makes a cluster of one from the best.

use std::fs;

use mainstay_env_os::OsDisk;
use mainstay_membership::{Change, Member};
use mainstay_proto::Message as _;
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::{Wal, read, valid_snapshots};

use crate::fixture::{DirSpec, Directory, run, tree};

/// Makes directories of the members 1, 2, … with these numbers of entries.
fn survivors(directory: &Directory, lengths: &[u64], plan: &DirSpec) -> Vec<String> {
    let one = |(n, entries): (usize, &u64)| {
        let me = n as u64 + 1;
        let dir = directory.0.join(format!("m{me}"));
        fs::create_dir_all(&dir).expect("a directory");
        let applied = (*entries).min(plan.applied);
        DirSpec { entries: *entries, applied, me, ..plan.clone() }.make(&dir);
        dir.to_string_lossy().into_owned()
    };
    lengths.iter().enumerate().map(one).collect()
}

#[test]
fn the_longest_log_is_gone_on_with() {
    for snapshots in [vec![], vec![20]] {
        let directory = Directory::new();
        let plan = DirSpec { voters: 3, applied: 35, snapshots, ..DirSpec::default() };
        let dirs = survivors(&directory, &[40, 38], &plan);
        // A crash has left the files of a leader's snapshot, which belong to the old history.
        let left = ["0000000000000002-0000000000000063.snap", "0000000000000063.snap.db"];
        left.iter()
            .for_each(|name| fs::write(format!("{}/member/snap/{name}", dirs[0]), "").unwrap());
        let before = tree(&directory.0);
        let line = format!("recover {} {} --to $D/new", dirs[0], dirs[1]);
        let (code, message, out) = run(&directory.0, &line).failed();
        assert!(code == 1 && message.contains("nothing was changed"), "{message}");
        assert!(out.contains(&format!("{}, 1, 2, 2, 40, 40, 35, 33\n", dirs[0])), "{out}");
        assert!(out.contains(&format!("longest: {}, up to index 40 of term 2", dirs[0])), "{out}");
        assert!(out.contains("missing: nothing else that was acknowledged: 1 of 3"), "{out}");
        assert!(tree(&directory.0) == before, "the dry run changed something");

        let out = run(&directory.0, &format!("{line} --apply")).ok();
        assert!(out.contains("/new and --name m1, and add members"), "{out}");
        let after = tree(&directory.0);
        assert!(before.iter().all(|(path, bytes)| after.get(path) == Some(bytes)));
        let new = directory.0.join("new");
        assert!(left.iter().all(|name| !new.join("member/snap").join(name).exists()));
        run(&new, "verify --data-dir $D").ok();
        let disk = OsDisk::new();
        let wal = new.join("member/wal");
        let marks = valid_snapshots(&disk, &wal).expect("a sound log");
        let mark = marks.into_iter().max_by_key(|mark| mark.index).expect("the first mark");
        let replay = read(&disk, &wal, &mark).expect("a sound log");
        assert_eq!(replay.hard_state.commit, Index(42));
        assert_eq!(replay.hard_state.term.0, 3);
        let log = run(&new, "dump-logs -start-index 41 $D").ok();
        assert!(
            log.contains("   3\t        41\tconf\tmethod=ConfChangeRemoveNode id=2\n"),
            "{log}"
        );
        assert!(
            log.contains("   3\t        42\tconf\tmethod=ConfChangeRemoveNode id=3\n"),
            "{log}"
        );
        let kinds = replay.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
        assert!(kinds.count() >= 2);
        let (_, message, _) = run(&directory.0, &format!("{line} --apply")).failed();
        assert!(message.ends_with("already exists"), "{message}");
    }
}

#[test]
fn possibly_missing_entries_are_reported() {
    let directory = Directory::new();
    let plan = DirSpec { voters: 3, applied: 35, ..DirSpec::default() };
    let dirs = survivors(&directory, &[40], &plan);
    let (_, _, out) = run(&directory.0, &format!("recover {} -w table", dirs[0])).failed();
    assert!(out.contains("LAST INDEX"), "{out}");
    assert!(out.contains("missing: possibly entries after index 40: 2 of 3"), "{out}");
}

#[test]
fn directories_that_do_not_belong_together_are_refused() {
    let directory = Directory::new();
    let plan = DirSpec { voters: 3, ..DirSpec::default() };
    let dirs = survivors(&directory, &[40, 40], &plan);
    let other = directory.0.join("other");
    fs::create_dir_all(&other).expect("a directory");
    plan.make(&other);
    let line = format!("recover {} {}", dirs[0], other.display());
    assert!(run(&directory.0, &line).failed().1.contains("belong to the same member"));
    assert_eq!(run(&directory.0, "recover").failed().0, 128);
    assert_eq!(run(&directory.0, &format!("recover {} --apply", dirs[0])).failed().0, 128);
    fs::remove_dir_all(directory.0.join("m2/member/wal")).expect("removed");
    let line = format!("recover {} {}", dirs[0], dirs[1]);
    assert!(run(&directory.0, &line).failed().1.contains("no such file or directory"));
}

#[test]
fn a_removal_that_is_not_committed_rules_out_no_missing_entries() {
    let directory = Directory::new();
    let dirs = survivors(&directory, &[40], &DirSpec { voters: 3, ..DirSpec::default() });
    let disk = std::sync::Arc::new(OsDisk::new());
    let path = directory.0.join("m1/member/wal");
    let (mut wal, _) = Wal::open(disk, &path, &Default::default()).expect("a sound log");
    let data = Change::Remove(MemberId(3)).encode(1).encode_to_vec().into();
    let removal = Entry { term: Term(2), index: Index(41), kind: EntryKind::ConfChange, data };
    wal.save(None, &[removal], true).expect("saved");
    wal.close().expect("closed");
    let (_, _, out) = run(&directory.0, &format!("recover {}", dirs[0])).failed();
    assert!(out.contains("missing: possibly entries"), "{out}");
}

#[test]
fn a_survivor_that_has_lost_the_end_of_its_log_proves_nothing() {
    let directory = Directory::new();
    let plan = DirSpec { voters: 3, applied: 35, ..DirSpec::default() };
    let dirs = survivors(&directory, &[40, 38], &plan);
    fs::create_dir_all(format!("{}/member/mainstay", dirs[1])).expect("a directory");
    fs::write(format!("{}/member/mainstay/forgotten", dirs[1]), "").expect("a file");
    let (_, _, out) = run(&directory.0, &format!("recover {} {}", dirs[0], dirs[1])).failed();
    assert!(out.contains("missing: possibly entries after index 40: 2 of 3"), "{out}");
}

#[test]
fn the_configuration_from_before_a_restore_does_not_count() {
    use mainstay_backend::bolt::{Bolt, WriteBatch};
    for old in [r#"{"voters":[1]}"#, r#"{"voters":[7,8,9]}"#] {
        let directory = Directory::new();
        let dirs = survivors(&directory, &[40], &DirSpec { voters: 3, ..DirSpec::default() });
        let mut batch = WriteBatch::new();
        let path = directory.0.join("m1/member/snap/db");
        batch.put(b"meta", "confState".into(), old.into());
        let db = Bolt::open(&OsDisk::new(), &path, Default::default());
        db.expect("a db").commit(batch).expect("written");
        let (_, _, out) = run(&directory.0, &format!("recover {}", dirs[0])).failed();
        assert!(out.contains("missing: possibly entries after index 40: 2 of 3"), "{out}");
    }
}

#[test]
fn half_of_the_voters_may_have_committed_alone_just_after_a_change() {
    for (is_added, expected) in [(false, "nothing else that was"), (true, "possibly entries")] {
        let directory = Directory::new();
        let voters = if is_added { 3 } else { 4 };
        let dirs = survivors(&directory, &[40, 40], &DirSpec { voters, ..DirSpec::default() });
        if is_added {
            let path = directory.0.join("m1/member/wal");
            let opened = Wal::open(std::sync::Arc::new(OsDisk::new()), &path, &Default::default());
            let (mut wal, replay) = opened.expect("a sound log");
            let member = Member { id: MemberId(4), ..Member::default() };
            let data = Change::Add(member).encode(1).encode_to_vec().into();
            let entry =
                Entry { term: Term(2), index: Index(41), kind: EntryKind::ConfChange, data };
            let state = HardState { commit: entry.index, ..replay.hard_state };
            wal.save(Some(&state), &[entry], true).expect("saved");
            wal.close().expect("closed");
        }
        let (_, _, out) = run(&directory.0, &format!("recover {} {}", dirs[0], dirs[1])).failed();
        assert!(out.contains(&format!("missing: {expected}")) && out.contains("2 of 4"), "{out}");
    }
}
