//! Tests of `repair` for each kind of damage: its output, that it changes nothing without
//! `--apply`, and that the result is valid.

use std::fs;
use std::path::Path;

use mainstay_env_os::OsDisk;
use mainstay_types::Index;
use mainstay_wal::{read, valid_snapshots};

use crate::fixture::{DirSpec, Directory, find, flip, overwrite, run, segments, tree};

/// Runs `repair` without `--apply`, which must report damage, change nothing, and fail. Returns the
/// output.
fn dry_run(dir: &Path) -> String {
    let before = tree(dir);
    let (code, message, out) = run(dir, "repair --data-dir $D").failed();
    assert_eq!(code, 1);
    assert!(message.contains("nothing was changed"), "{message}");
    assert!(out.starts_with("damaged: "), "{out}");
    assert!(tree(dir) == before, "the dry run changed something");
    out
}

/// Runs `repair --apply`. Afterwards no damage is left, and the originals still exist.
fn apply(dir: &Path) -> String {
    let before = tree(dir);
    let out = run(dir, "repair --data-dir $D --apply").ok();
    assert!(out.ends_with("repaired\n"), "{out}");
    assert_eq!(run(dir, "repair --data-dir $D").ok(), "nothing is damaged\n");
    run(dir, "verify --data-dir $D").ok();
    let after = tree(dir);
    for (path, bytes) in &before {
        let name = path.file_name();
        let kept = |(other, is): (&std::path::PathBuf, &Vec<u8>)| {
            is == bytes
                && (other == path
                    || other.file_name() == name
                    || other.extension().is_some_and(|e| e == "broken"))
        };
        assert!(after.iter().any(kept), "{} is gone", path.display());
    }
    out
}

/// Returns the newest snapshot's index, and the indexes of the entries behind it.
fn log(dir: &Path) -> (u64, Vec<u64>) {
    let disk = OsDisk::new();
    let wal = dir.join("member/wal");
    let marks = valid_snapshots(&disk, &wal).expect("a sound log");
    let mark = marks.into_iter().max_by_key(|mark| mark.index).expect("the first mark");
    let replay = read(&disk, &wal, &mark).expect("a sound log");
    assert!(replay.hard_state.commit >= mark.index);
    (mark.index.0, replay.entries.iter().map(|entry| entry.index.0).collect())
}

#[test]
fn undamaged_directories_are_not_changed() {
    for plan in
        [DirSpec::default(), DirSpec { snapshots: vec![10, 30], applied: 35, ..DirSpec::default() }]
    {
        let directory = Directory::new();
        plan.make(&directory.0);
        let before = tree(&directory.0);
        for line in ["repair --data-dir $D", "repair --data-dir $D --apply"] {
            assert_eq!(run(&directory.0, line).ok(), "nothing is damaged\n");
        }
        assert!(tree(&directory.0) == before);
    }
}

#[test]
fn a_torn_tail_is_cut() {
    let directory = Directory::new();
    DirSpec { applied: 38, ..DirSpec::default() }.make(&directory.0);
    let segment = segments(&directory.0).pop().expect("a segment");
    // The second half of the last save never reached the disk.
    let at = find(&segment, b"key00040").expect("it is there");
    let len = fs::metadata(&segment).expect("a file").len() as usize;
    overwrite(&segment, at, &vec![0; len - at]);
    let out = dry_run(&directory.0);
    assert!(out.contains("a write of") && out.contains("lost: nothing"), "{out}");
    apply(&directory.0);
    assert_eq!(log(&directory.0).1.last(), Some(&39));
}

#[test]
fn a_log_damaged_before_what_the_db_has_loses_nothing() {
    for (storage, voters) in [(None, 1), (Some(mainstay_types::Version::major_minor(3, 7)), 3)] {
        let directory = Directory::new();
        let plan =
            DirSpec { applied: 30, snapshots: vec![25], storage, voters, ..DirSpec::default() };
        plan.make(&directory.0);
        let segment = &segments(&directory.0)[0];
        overwrite(segment, find(segment, b"key00020").expect("it is there"), b"KEY");
        let out = dry_run(&directory.0);
        assert!(out.contains("start a new log after index 30"), "{out}");
        assert!(out.contains("with 10 entries") && out.contains("lost: nothing"), "{out}");
        apply(&directory.0);
        assert_eq!(log(&directory.0), (30, (31..=40).collect()));
    }
}

#[test]
fn one_flipped_bit_loses_nothing() {
    let directory = Directory::new();
    DirSpec { applied: 30, voters: 3, ..DirSpec::default() }.make(&directory.0);
    let segment = &segments(&directory.0)[0];
    flip(segment, find(segment, b"key00035").expect("it is there") + 4, 1);
    let out = dry_run(&directory.0);
    assert!(out.contains("1 records of the log have one flipped bit"), "{out}");
    assert!(out.contains("with 10 entries") && out.contains("lost: nothing"), "{out}");
    apply(&directory.0);
    assert_eq!(log(&directory.0), (30, (31..=40).collect()));
    let log = run(&directory.0, "dump-logs $D").ok();
    assert!(log.contains("put:<key:\"key00035\" "), "{log}");
}

#[test]
fn a_log_damaged_behind_what_the_db_has_says_what_is_lost() {
    for (voters, kept) in [(3, 34), (1, 34)] {
        let directory = Directory::new();
        DirSpec { applied: 30, voters, ..DirSpec::default() }.make(&directory.0);
        let segment = &segments(&directory.0)[0];
        overwrite(segment, find(segment, b"key00035").expect("it is there"), b"KEY");
        let out = dry_run(&directory.0);
        assert!(out.contains("lost: entries 35 to 40 of the log"), "{out}");
        let warned = out.contains("warning: this is one of 3 voting members");
        assert_eq!(warned, voters == 3, "{out}");
        apply(&directory.0);
        assert_eq!(log(&directory.0), (30, (31..=kept).collect()));
        assert_eq!(directory.0.join("member/mainstay/forgotten").exists(), voters == 3);
    }
}

#[test]
fn a_last_entry_with_a_damaged_kind_and_value_is_reported_as_lost() {
    let directory = Directory::new();
    DirSpec { applied: 39, ..DirSpec::default() }.make(&directory.0);
    let segment = segments(&directory.0).pop().expect("a segment");
    let key = find(&segment, b"key00040").expect("it is there");
    let bytes = fs::read(&segment).expect("a file");
    let begins =
        |at: &usize, kind| at.is_multiple_of(8) && bytes[*at..].starts_with(&[8, kind, 16]);
    let entry = (0..key).rfind(|at| begins(at, 2)).expect("the record of the entry");
    overwrite(&segment, entry + 1, &[5]);
    overwrite(&segment, key, b"KEY");
    // The commit index must not give the entry away.
    let state = (key..bytes.len()).find(|at| begins(at, 3)).expect("the last hard state");
    overwrite(&segment, state + 3, &[bytes[state + 3] ^ 0x15]);
    let out = dry_run(&directory.0);
    assert!(out.contains("acknowledged entries from index 40 on"), "{out}");
}

#[test]
fn a_length_field_that_is_nonsense_is_passed_over() {
    let directory = Directory::new();
    DirSpec { applied: 39, ..DirSpec::default() }.make(&directory.0);
    let segment = &segments(&directory.0)[0];
    // Overwrite the header of entry 20, some twenty bytes before its key.
    let at = find(segment, b"key00020").expect("it is there") - 48;
    overwrite(segment, at - at % 8, &[0xff; 40]);
    let out = dry_run(&directory.0);
    assert!(out.contains("with 1 entries") && out.contains("lost: nothing"), "{out}");
    apply(&directory.0);
    assert_eq!(log(&directory.0), (39, vec![40]));
}

#[test]
fn a_missing_segment_is_no_end() {
    let directory = Directory::new();
    DirSpec { entries: 400, applied: 390, value_bytes: 200, ..DirSpec::default() }
        .make(&directory.0);
    let all = segments(&directory.0);
    assert!(all.len() > 3, "{} segments", all.len());
    fs::remove_file(&all[1]).expect("removed");
    let out = dry_run(&directory.0);
    assert!(out.contains("with 10 entries") && out.contains("lost: nothing"), "{out}");
    apply(&directory.0);
    assert_eq!(log(&directory.0), (390, (391..=400).collect()));
}

#[test]
fn the_db_ahead_of_a_log_that_was_cut_goes_on() {
    let directory = Directory::new();
    DirSpec { entries: 400, applied: 400, value_bytes: 200, ..DirSpec::default() }
        .make(&directory.0);
    fs::remove_file(segments(&directory.0).pop().expect("a segment")).expect("removed");
    let out = dry_run(&directory.0);
    assert!(out.contains("after index 400") && out.contains("lost: the end of the log"), "{out}");
    apply(&directory.0);
    assert_eq!(log(&directory.0), (400, vec![]));
}

#[test]
fn a_damaged_snap_is_put_aside() {
    let directory = Directory::new();
    DirSpec { snapshots: vec![10, 30], ..DirSpec::default() }.make(&directory.0);
    let name = format!("member/snap/{:016x}-{:016x}.snap", 2, 30);
    flip(&directory.0.join(&name), 40, 5);
    let out = dry_run(&directory.0);
    assert!(out.contains(&format!("{name} at offset 0: expected data with crc")), "{out}");
    assert!(out.contains(".broken") && out.contains("lost: nothing"), "{out}");
    apply(&directory.0);
    assert!(directory.0.join(name + ".broken").exists());
}

#[test]
fn the_only_snap_is_made_anew_from_the_db() {
    let directory = Directory::new();
    DirSpec {
        entries: 400,
        applied: 390,
        snapshots: vec![300],
        value_bytes: 200,
        ..DirSpec::default()
    }
    .make(&directory.0);
    // Remove the oldest segments, so that the log no longer reaches back to its beginning.
    for segment in &segments(&directory.0)[..2] {
        fs::remove_file(segment).expect("removed");
    }
    let name = format!("member/snap/{:016x}-{:016x}.snap", 2, 300);
    fs::remove_file(directory.0.join(name)).expect("removed");
    let out = dry_run(&directory.0);
    assert!(out.contains("after index 390") && out.contains("lost: nothing"), "{out}");
    apply(&directory.0);
    assert_eq!(log(&directory.0), (390, (391..=400).collect()));
    assert!(directory.0.join(format!("member/snap/{:016x}-{:016x}.snap", 2, 390)).exists());
}

#[test]
fn damaged_pages_of_the_db_are_left_out() {
    let directory = Directory::new();
    DirSpec { entries: 400, applied: 400, value_bytes: 200, ..DirSpec::restored() }
        .make(&directory.0);
    let pages = run(&directory.0, "bbolt pages $S").ok();
    let leaf = |line: &&str| line.contains("leaf") && !line.contains("leaf       10 ");
    let line = pages.lines().filter(leaf).nth(5).expect("a leaf");
    let id: usize = line.split(' ').next().expect("an id").parse().expect("a number");
    let db = directory.0.join("member/snap/db");
    overwrite(&db, id * 4096, &[0xa5; 4096]);
    let out = dry_run(&directory.0);
    assert!(out.contains(&format!("at offset {}: page {id}", id * 4096)), "{out}");
    assert!(out.contains("lost: revisions of the key space from "), "{out}");
    let lost: Vec<&str> = out.lines().filter(|line| line.starts_with("lost: ")).collect();
    let words: Vec<&str> = lost[0].split(' ').collect();
    let number = |at: usize| -> u64 {
        words[at].split('/').next().and_then(|n| n.parse().ok()).unwrap_or_else(|| panic!("{out}"))
    };
    let first = number(7);
    let until = number(9);
    assert!(first < until && until - first < 40, "{out}");
    apply(&directory.0);
    let rows = run(&directory.0, "dump-db iterate-bucket $D key").ok().lines().count() as u64;
    assert_eq!(rows, 399 - (until - first), "what was said is lost, and nothing else");
}

#[test]
fn a_damaged_branch_loses_little_of_what_lies_under_it() {
    let directory = Directory::new();
    DirSpec { entries: 4000, applied: 4000, value_bytes: 200, ..DirSpec::restored() }
        .make(&directory.0);
    let pages = run(&directory.0, "bbolt pages $S").ok();
    let line = pages.lines().find(|line| line.contains("branch")).expect("a branch");
    let id: usize = line.split(' ').next().expect("an id").parse().expect("a number");
    overwrite(&directory.0.join("member/snap/db"), id * 4096 + 8, &[0xff; 8]);
    let out = dry_run(&directory.0);
    let rows = |text: &str| text.lines().count();
    if out.contains("unreferenced pages") {
        apply(&directory.0);
        assert_eq!(rows(&run(&directory.0, "dump-db iterate-bucket $D key").ok()), 3999);
    } else {
        // The bucket's root or last branch is damaged, so the keys behind it are unknown.
        assert!(out.contains("to the last"), "{out}");
    }
}

#[test]
fn irreparable_directories_are_refused() {
    let no_log = Directory::new();
    DirSpec::default().make(&no_log.0);
    fs::remove_dir_all(no_log.0.join("member/wal")).expect("removed");
    let no_db = Directory::new();
    DirSpec::restored().make(&no_db.0);
    fs::remove_file(no_db.0.join("member/snap/db")).expect("removed");
    let no_meta = Directory::new();
    DirSpec::restored().make(&no_meta.0);
    overwrite(&no_meta.0.join("member/snap/db"), 0, &[0; 8192]);
    let old = Directory::new();
    let plan = DirSpec { voters: 3, applied: 10, snapshots: vec![30], ..DirSpec::default() };
    plan.make(&old.0);
    let segment = &segments(&old.0)[0];
    overwrite(segment, find(segment, b"key00020").expect("it is there"), b"KEY");
    for (directory, want) in [
        (no_log, "there is no log"),
        (no_db, "there is no database file"),
        (no_meta, "neither meta page"),
        (old, "the database is older than the snapshot"),
    ] {
        for line in ["repair --data-dir $D", "repair --data-dir $D --apply"] {
            let before = tree(&directory.0);
            let (code, message, out) = run(&directory.0, line).failed();
            assert!(code == 1 && message.contains("cannot be repaired"), "{message}");
            assert!(out.contains("refused: ") && out.contains(want), "{out}");
            assert!(tree(&directory.0) == before, "{want}: something changed");
        }
    }
    let none = Directory::new();
    assert!(run(&none.0, "repair --data-dir $D").failed().1.contains("not a data directory"));
}

#[test]
fn the_log_may_lie_elsewhere() {
    let directory = Directory::new();
    DirSpec { applied: 30, ..DirSpec::default() }.make(&directory.0);
    let elsewhere = Directory::new();
    let wal = elsewhere.0.join("wal");
    let segment = segments(&directory.0).remove(0);
    overwrite(&segment, find(&segment, b"key00020").expect("it is there"), b"KEY");
    fs::rename(directory.0.join("member/wal"), &wal).expect("moved");
    let line = format!("repair --data-dir $D --wal-dir {} --apply", wal.display());
    let out = run(&directory.0, &line).ok();
    assert!(out.contains("lost: nothing"), "{out}");
    let marks = valid_snapshots(&OsDisk::new(), &wal).expect("a sound log");
    assert!(marks.iter().any(|mark| mark.index == Index(30)));
}

/// Returns the paths of the db and of its new page checksums.
fn add_checksums(dir: &Path) -> (std::path::PathBuf, std::path::PathBuf) {
    use mainstay_backend::{Backend, ChecksumConfig, OpenOptions};
    use mainstay_types::{ClusterId, MemberId};
    let db = dir.join("member/snap/db");
    let path = dir.join("member/mainstay/pages");
    let sums =
        ChecksumConfig { path: path.clone(), cluster: ClusterId(1), member: MemberId(1), seed: 0 };
    let options = OpenOptions { checksums: Some(sums), ..OpenOptions::default() };
    let disk = std::sync::Arc::new(OsDisk::new());
    drop(Backend::open(disk, &db, options, &mut |_, _, _| {}).expect("a db"));
    (db, path)
}

#[test]
fn pages_under_a_damaged_branch_are_compared_with_their_checksums() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec { entries: 4000, applied: 4000, value_bytes: 200, ..DirSpec::restored() }.make(dir);
    let (db, _) = add_checksums(dir);
    let bytes = fs::read(&db).expect("a db");
    let is_branch = |id: &usize| bytes[id * 4096 + 8] == 1;
    let first_child =
        |id: usize| usize::from_le_bytes(*bytes[id * 4096 + 24..].first_chunk().expect("a page"));
    // Older versions of the root lie on free pages.
    let roots: Vec<_> = (2..bytes.len() / 4096)
        .filter(is_branch)
        .filter(|id| is_branch(&first_child(*id)))
        .collect();
    let leaf = first_child(first_child(roots[0])) * 4096;
    let value = bytes[leaf..].windows(9).position(|it| it == [b'v'; 9]).expect("a value");
    overwrite(&db, leaf + value, b"rotten");
    // A wrong number of further pages must not hide the next leaves.
    overwrite(&db, leaf + 12, &[64]);
    roots.iter().for_each(|root| overwrite(&db, root * 4096 + 8, &[0xff; 8]));
    assert!(apply(dir).contains("--bump-revision"));
    let rows = run(dir, "dump-db iterate-bucket $D key").ok().lines().count();
    assert_eq!(rows, 3999 - usize::from(bytes[leaf + 10]), "only the rotten leaf is lost");
    assert_eq!(find(&db, b"rotten"), None);
}

#[test]
fn repair_restarts_the_log_at_a_db_older_than_the_snapshot() {
    for voters in [1, 3] {
        let directory = Directory::new();
        let dir = &directory.0;
        DirSpec { applied: 10, snapshots: vec![30], voters, ..DirSpec::default() }.make(dir);
        let (_, message, _) = run(dir, "recover $D").failed();
        assert!(message.contains("older than its log"), "{message}");

        assert!(dry_run(dir).contains("lost: nothing"));
        apply(dir);
        assert_eq!(log(dir), (10, (11..=40).collect()));
    }
}

#[test]
fn repair_replays_a_complete_log_if_the_snap_directory_is_missing() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec { snapshots: vec![30], ..DirSpec::default() }.make(dir);
    fs::remove_dir_all(dir.join("member/snap")).expect("removed");

    assert!(dry_run(dir).contains("lost: nothing"));
    apply(dir);
    assert_eq!(log(dir), (0, (1..=40).collect()));
}

/// A changed value still looks valid. Only the member's page checksums reveal the damage, and all
/// tools that would copy the value check them.
#[test]
fn a_flipped_value_is_found_by_the_checksums_of_its_page() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec { applied: 38, value_bytes: 700, ..DirSpec::restored() }.make(dir);
    let (db, path) = add_checksums(dir);
    run(dir, "verify --data-dir $D").ok();
    assert_eq!(run(dir, "repair --data-dir $D").ok(), "nothing is damaged\n");
    let at = find(&db, &[b'v'; 300]).expect("a value");
    flip(&db, at + 100, 1);
    for line in [
        "verify --data-dir $D",
        "defrag --data-dir $D",
        "recover $D",
        "migrate --data-dir $D --target-version 3.6",
        "snapshot restore $S --skip-hash-check --data-dir $D/restored",
    ] {
        let (_, message, _) = run(dir, line).failed();
        assert!(message.contains("checksum"), "{line}: {message}");
    }
    let out = dry_run(dir);
    assert!(out.contains("checksum") && out.contains("lost: revisions"), "{out}");
    fs::write(dir.join("member/mainstay/damaged"), "").expect("the marker of its member");
    apply(dir);
    // Without checksums the damage cannot be detected.
    flip(&db, find(&db, &[b'v'; 300]).expect("a value") + 100, 1);
    assert!(!path.exists(), "the checksums belonged to the old db");
    run(dir, "verify --data-dir $D").ok();
}

#[test]
fn a_db_with_a_damage_marker_and_without_checksums_is_refused() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec::restored().make(dir);
    fs::create_dir_all(dir.join("member/mainstay")).expect("made");
    fs::write(dir.join("member/mainstay/damaged"), "").expect("written");
    for line in [
        "repair --data-dir $D",
        "defrag --data-dir $D",
        "recover $D",
        "snapshot restore $S --skip-hash-check --data-dir $D/restored",
    ] {
        let (_, message, out) = run(dir, line).failed();
        assert!((out + &message).contains("detected damage"), "{line}: {message}");
    }
    let db = dir.join("member/snap/db");
    flip(&db, find(&db, &[b'v'; 50]).expect("a value") / 4096 * 4096 + 8, 6);
    let (_, message, out) = run(dir, "repair --data-dir $D --apply").failed();
    assert!((out + &message).contains("detected damage"), "beside a broken page header: {message}");
}

#[test]
fn a_log_that_ends_before_its_db_may_have_lost_more() {
    let short = Directory::new();
    let whole = Directory::new();
    DirSpec { entries: 30, applied: 30, voters: 3, ..DirSpec::default() }.make(&short.0);
    DirSpec { applied: 35, voters: 3, ..DirSpec::default() }.make(&whole.0);
    fs::copy(whole.0.join("member/snap/db"), short.0.join("member/snap/db")).expect("copied");
    let out = dry_run(&short.0);
    assert!(out.contains("lost: the end of the log") && out.contains("add it again"), "{out}");
}

/// A member of 3.7 starts without the file, and 3.8 writes none.
#[test]
fn a_directory_of_3_7_needs_no_snap_file() {
    let directory = Directory::new();
    let storage = Some(mainstay_types::Version::major_minor(3, 7));
    let plan =
        DirSpec { entries: 400, applied: 390, value_bytes: 200, storage, ..DirSpec::default() };
    DirSpec { snapshots: vec![300], ..plan }.make(&directory.0);
    for segment in &segments(&directory.0)[..2] {
        fs::remove_file(segment).expect("removed");
    }
    let name = format!("member/snap/{:016x}-{:016x}.snap", 2, 300);
    fs::remove_file(directory.0.join(name)).expect("removed");
    assert_eq!(run(&directory.0, "repair --data-dir $D").ok(), "nothing is damaged\n");
    run(&directory.0, "verify --data-dir $D").ok();
    let out = run(&directory.0, "check v2store --data-dir $D").ok();
    assert_eq!(out, "No custom content found in v2store.\n");
}

#[test]
fn a_value_that_looks_like_a_leaf_gives_no_rows() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec { value_bytes: 20_000, ..DirSpec::restored() }.make(dir);
    let db = dir.join("member/snap/db");
    let pages = run(dir, "bbolt pages $S").ok();
    let mut bytes = fs::read(&db).expect("a db");
    let leaves = pages.lines().filter(|line| line.contains("leaf"));
    let mut ids = leaves.filter_map(|line| line.split(' ').next()?.parse::<usize>().ok());
    let id = ids.find(|id| bytes[id * 4096 + 12] > 1).expect("a leaf of several pages");
    // The second page gets a copy of the first, with only the first row and without its value.
    let first = id * 4096;
    let second = (id + 1) * 4096;
    bytes.copy_within(first..second, second);
    bytes[second..][..8].copy_from_slice(&(id as u64 + 1).to_le_bytes());
    bytes[second + 10..][..6].copy_from_slice(&[1, 0, 0, 0, 0, 0]);
    bytes[second + 28..][..4].fill(0);
    fs::write(&db, bytes).expect("written");
    add_checksums(dir);
    let intact = fs::read(&db).expect("a db");
    flip(&db, first + 2_000, 1);
    for branch in (0..intact.len()).step_by(4096).filter(|at| intact[at + 8] == 1) {
        flip(&db, branch + 4_095, 1);
    }
    let others = 39 - intact[first + 10];
    assert!(dry_run(dir).contains(&format!(" {others} rows of the lost part")));
    fs::write(&db, intact).expect("written");
    overwrite(&db, first, &[0; 16]);
    assert!(!dry_run(dir).contains("unreferenced pages"));
}

#[test]
fn a_db_is_restored_however_the_paths_are_spelled() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec::default().make(dir);
    std::os::unix::fs::symlink(dir, dir.join("link")).expect("a link");
    for paths in ["$D/a/.", "$D/b --wal-dir $D/link/b/wal", "$D/c --wal-dir $D/c/../w"] {
        run(dir, &format!("snapshot restore $S --skip-hash-check --data-dir {paths}")).ok();
    }
    assert!(dir.join("b/wal").exists() && dir.join("w").exists());
}

/// To a CRC, a wrong checksum before a record looks like a flipped bit in its first four bytes.
#[test]
fn a_damaged_checksum_changes_no_record() {
    let directory = Directory::new();
    DirSpec { applied: 30, ..DirSpec::default() }.make(&directory.0);
    let content = |dir: &Path| {
        let disk = OsDisk::new();
        let wal = dir.join("member/wal");
        let mark = valid_snapshots(&disk, &wal).expect("a sound log").pop().expect("a mark");
        let mut replay = read(&disk, &wal, &mark).expect("a sound log");
        replay.entries.retain(|entry| entry.index.0 > 30);
        (replay.metadata, replay.hard_state, replay.entries)
    };
    let wanted = content(&directory.0);
    let segment = &segments(&directory.0)[0];
    let bytes = fs::read(segment).expect("a file");
    let key = find(segment, b"key00035").unwrap();
    let record = |kind| {
        let begins = |at: &usize| at.is_multiple_of(8) && bytes[*at..].starts_with(&[8, kind, 16]);
        (0..key).rfind(begins).expect("a record of this kind")
    };
    // Metadata, an entry, a hard state, and the checksum at the head.
    for (kind, bit) in [1, 2, 3, 4].into_iter().flat_map(|kind| [(kind, 0), (kind, 3)]) {
        let directory = Directory::new();
        DirSpec { applied: 30, ..DirSpec::default() }.make(&directory.0);
        // The checksum at the head has one byte. A flip in the second byte of another one looks like
        // a flip in the value of the next record's first field.
        flip(&segments(&directory.0)[0], record(kind) + if kind == 4 { 3 } else { 4 }, bit + 1);
        assert!(dry_run(&directory.0).contains("lost: nothing"), "kind {kind}");
        apply(&directory.0);
        assert!(content(&directory.0) == wanted, "kind {kind}, bit {bit}");
    }
}

#[test]
fn repair_replays_a_complete_log_if_recorded_damage_cannot_be_located() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec::default().make(dir);
    fs::create_dir_all(dir.join("member/mainstay")).expect("made");
    fs::write(dir.join("member/mainstay/damaged"), "").expect("written");

    assert!(apply(dir).contains("replays the whole log"));
}

#[test]
fn repair_reports_a_truncated_log_that_is_ahead_of_the_db() {
    let directory = Directory::new();
    let dir = &directory.0;
    DirSpec { applied: 20, ..DirSpec::default() }.make(dir);
    let segment = &segments(dir)[0];
    let len = find(segment, b"key00030").expect("it is there");
    fs::write(segment, &fs::read(segment).expect("a file")[..len]).expect("written");

    assert!(dry_run(dir).contains("acknowledged entries from index 30 on"));
    apply(dir);
    assert_eq!(log(dir), (20, (21..=29).collect()));
}
