//! Damaged, mixed-up and foreign data directories.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use mainstay_bolt::{Bolt, Options, WriteBatch};
use mainstay_env_os::OsDisk;
use mainstay_interop::{Directory, InteractiveProcess, Kind, Member, Start, our_program};

use crate::bad_input::stopped_member::{StoppedMember, refused};
use crate::repair::last_byte_of_a_record;

/// Flips one bit.
fn flip(path: &Path, offset: u64) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).expect("the file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("it is that long");
    byte[0] ^= 4;
    file.write_all_at(&byte, offset).expect("a writable file");
}

fn truncate(path: &Path, len: u64) {
    let file = fs::OpenOptions::new().write(true).open(path).expect("the file");
    file.set_len(len).expect("a writable file");
}

#[test]
fn a_log_that_is_gone_is_missed() {
    let rest = StoppedMember::new("no-log");
    fs::remove_dir_all(rest.path("wal")).expect("it was there");
    rest.assert_refused(&["has no log", "snap/db", "member/wal"]);
}

#[test]
fn missing_db_is_recreated_from_a_complete_log() {
    let rest = StoppedMember::new("no-db");
    fs::remove_file(rest.path("snap/db")).expect("it was there");
    let log = rest.assert_serves().log();
    assert!(log.contains("snap/db) of the backend is missing"), "{log}");
}

/// The db contains the effect of the damaged entries, so the member replaces its log.
#[test]
fn a_bit_in_the_log_is_named() {
    flipped_in_the_log("log-bit", |bytes| last_byte_of_a_record(bytes, 1000));
}

/// The last record may be a vote, which is stored nowhere else. The checksum reveals the flipped
/// bit.
#[test]
fn a_bit_in_the_last_record_of_the_log_is_turned_back() {
    let last = |bytes: &[u8]| mainstay_wal::used_len(bytes) - 1;
    flipped_in_the_log("last-bit", last);
}

fn flipped_in_the_log(name: &str, place: impl Fn(&[u8]) -> usize) {
    let rest = StoppedMember::new(name);
    let segment = rest.newest("wal", ".wal");
    let name = segment.file_name().expect("a file").to_string_lossy().into_owned();
    flip(&segment, place(&fs::read(&segment).expect("a segment")) as u64);
    let member = rest.assert_serves();
    let log = member.log();
    for expected in ["is damaged at offset", &name, "bit 2 is flipped", "the log was restarted"] {
        assert!(log.contains(expected), "{log}");
    }
    assert!(!log.contains("may be lost"), "{log}");
    assert!(Path::new(&format!("{}.broken", segment.display())).exists(), "it is put aside");
    member.stop();
    rest.assert_serves().stop();
}

#[test]
fn a_segment_of_garbage_is_named_and_other_files_are_passed_over() {
    let rest = StoppedMember::new("log-garbage");
    fs::write(rest.path("wal/notes.txt"), "not a segment").expect("a writable directory");
    fs::write(rest.path("snap/notes.txt"), "not a snapshot").expect("a writable directory");
    rest.assert_serves().stop();
    let garbage = rest.path("wal/0000000000000001-0000000000000100.wal");
    fs::write(&garbage, [0x5a; 4096]).expect("a writable directory");

    // Upstream etcd also takes an invalid length in the newest segment for the end of the log.
    let log = rest.assert_serves().log();
    assert!(log.contains("0000000000000001-0000000000000100.wal is damaged at offset 0"), "{log}");
    assert!(log.contains("acknowledged writes may be lost"), "{log}");
    assert!(garbage.with_extension("wal.lost").exists());
}

#[test]
fn a_damaged_db_is_named() {
    let rest = StoppedMember::new("db-damage");
    let db = rest.path("snap/db");
    let sound = fs::read(&db).expect("the db");
    for meta in [0, 4096] {
        flip(&db, meta + 20);
    }
    rest.assert_refused(&["snap/db", "meta"]);
    fs::write(&db, &sound[..sound.len() / 2]).expect("a writable file");
    rest.assert_refused(&["snap/db", "pages of 4096 bytes"]);
    fs::write(&db, b"").expect("a writable file");
    fs::write(&db, &sound).expect("a writable file");
    rest.assert_serves().stop();
    // Damage the header of every page behind the metas.
    for page in 2..sound.len() / 4096 {
        flip(&db, page as u64 * 4096);
    }
    rest.assert_refused(&["snap/db", "page", "offset"]);
}

#[test]
fn an_older_snapshot_serves_when_the_newest_is_damaged() {
    for damage in [
        |path: &Path| truncate(path, 20),
        |path: &Path| flip(path, 30),
        |path: &Path| truncate(path, 0),
    ] {
        let rest = StoppedMember::new("snap-damage");
        let snap = rest.newest("snap", ".snap");
        damage(&snap);
        let member = rest.assert_serves();
        let log = member.log();
        assert!(log.contains("renamed a damaged snapshot file"), "{log}");
        assert!(Path::new(&format!("{}.broken", snap.display())).exists(), "it is put aside");
        member.stop();
    }
}

#[test]
fn a_newer_version_is_not_opened() {
    let rest = StoppedMember::new("newer");
    let disk = OsDisk;
    let mut bolt = Bolt::open(&disk, &rest.path("snap/db"), Options::default()).expect("the db");
    let mut batch = WriteBatch::new();
    batch.put(b"meta", Bytes::from_static(b"storageVersion"), Bytes::from_static(b"3.8.0"));
    bolt.commit(batch).expect("a sound disk");
    drop(bolt);
    rest.assert_refused(&["3.8.0", "3.7"]);
}

/// Starts ours on the directory of a running member, which is writing temporary files.
fn assert_second_start_is_refused(running: &Member) {
    let data_dir = &running.start().data_dir;
    let temporary = ["tmp.1.snap", "db.tmp.1"].map(|name| data_dir.join("member/snap").join(name));
    for path in &temporary {
        fs::write(path, "in progress").expect("a writable directory");
    }
    let second = Start::new(Kind::Ours, data_dir).command().expect("ours is never missing");
    let refusal = refused(second, &data_dir.with_extension("second.log"));
    refusal.assert_log_contains(&["another process"]);
    assert!(temporary.iter().all(|path| path.exists()), "the second start removed files");
}

#[test]
fn a_directory_in_use_is_not_opened_twice() {
    let rest = StoppedMember::new("in-use");
    let member = rest.assert_serves();
    assert_second_start_is_refused(&member);
    member.stop();
    rest.assert_serves().stop();
}

#[test]
fn a_directory_in_use_since_its_creation_is_left_alone() {
    for kind in [Kind::Ours, Kind::Real] {
        let directory = Directory::new("in-first-use");
        let Some(member) = Start::new(kind, &directory.path().join("m.etcd")).run() else { return };
        assert_second_start_is_refused(&member);
    }
}

fn defrag(data_dir: &Path, timeout: &str) -> InteractiveProcess {
    let mut command = Command::new(our_program("etcdutl"));
    InteractiveProcess::start(command.args(["defrag", timeout, "--data-dir"]).arg(data_dir))
}

/// A member's new db has no lock for a moment after it is renamed.
#[test]
fn etcdutl_leaves_the_unlocked_db_of_a_running_member_alone() {
    let directory = Directory::new("unlocked-db");
    let data_dir = directory.path().join("m.etcd");
    let _member = Start::new(Kind::Ours, &data_dir).run().expect("ours is never missing");
    let db = data_dir.join("member/snap/db");
    let copy = directory.path().join("copy");
    fs::copy(&db, &copy).and_then(|_| fs::rename(&copy, &db)).expect("a writable directory");
    let (code, errors) = defrag(&data_dir, "--timeout=1ms").end();
    assert!(code == Some(1) && errors.contains("another process"), "{errors}");
}

/// Upstream etcd locks no directory, and replaces its db in each defragmentation.
#[test]
fn a_waiting_etcdutl_does_not_take_the_lock_of_a_replaced_db() {
    let rest = StoppedMember::new("replaced-db");
    let db = rest.path("snap/db");
    let copy = rest.path("snap/copy");
    fs::copy(&db, &copy).expect("a writable directory");
    let [old, _new] = [&db, &copy].map(|path| {
        let file = fs::File::open(path).expect("a db");
        file.lock().expect("a free lock");
        file
    });
    let waiting = defrag(&rest.start().data_dir, "--timeout=5s");
    // After a stall, the first line is already the timeout.
    let first = waiting.error();
    assert!(first.contains("another process"), "{first}");
    fs::rename(&copy, &db).expect("a writable directory");
    drop(old);
    assert_eq!(waiting.end().0, Some(1));
}

#[test]
fn a_path_that_is_no_directory_is_named() {
    let rest = StoppedMember::new("no-dir");
    let data_dir = &rest.start().data_dir;
    fs::remove_dir_all(data_dir).expect("at rest");
    fs::write(data_dir, "a file").expect("a writable directory");
    rest.assert_refused(&["m.etcd", "directory"]);
}
