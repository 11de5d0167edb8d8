//! Tests of startup on data directories that are damaged, incomplete, too new or in use.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use mainstay_bolt::{Bolt, BoltOptions, WriteBatch};
use mainstay_end_to_end::{
    EtcdKind, InteractiveProcess, LaunchSpec, StandaloneMember, TestDirectory, mainstay_binary,
};
use mainstay_env_os::OsDisk;

use crate::bad_input::stopped_member::{StoppedMember, run_failing_startup};
use crate::repair::find_last_record_byte;

/// Flips bit 2 of the byte at `offset`.
fn flip_bit(path: &Path, offset: u64) {
    let file =
        fs::OpenOptions::new().read(true).write(true).open(path).expect("the file is accessible");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("the offset is within the file");
    byte[0] ^= 4;
    file.write_all_at(&byte, offset).expect("a writable file");
}

fn truncate(path: &Path, len: u64) {
    let file = fs::OpenOptions::new().write(true).open(path).expect("the file is accessible");
    file.set_len(len).expect("a writable file");
}

#[test]
fn startup_fails_if_wal_directory_is_missing() {
    let fixture = StoppedMember::new("no-log");
    fs::remove_dir_all(fixture.path("wal")).expect("the path exists");
    fixture.assert_startup_fails(&["has no log", "snap/db", "member/wal"]);
}

#[test]
fn startup_rebuilds_missing_db_from_complete_wal() {
    let fixture = StoppedMember::new("no-db");
    fs::remove_file(fixture.path("snap/db")).expect("the path exists");
    let log = fixture.start_and_verify_keys().startup_log();
    assert!(log.contains("snap/db) of the backend is missing"), "{log}");
}

#[test]
fn startup_rebuilds_empty_db_from_complete_wal() {
    let fixture = StoppedMember::new("empty-db");
    truncate(&fixture.path("snap/db"), 0);
    fixture.start_and_verify_keys().stop();
}

/// The damaged entries are already applied to the db, so the member can start a new log.
#[test]
fn startup_reports_and_recovers_from_bit_flip_in_wal() {
    assert_recovers_from_wal_bit_flip("log-bit", |bytes| find_last_record_byte(bytes, 1000));
}

/// The last record may be a vote, which is stored nowhere else, so it cannot be dropped. The
/// member uses the record's checksum to find the flipped bit.
#[test]
fn startup_corrects_bit_flip_in_last_wal_record() {
    let last_used_offset = |bytes: &[u8]| mainstay_wal::used_len(bytes) - 1;
    assert_recovers_from_wal_bit_flip("last-bit", last_used_offset);
}

fn assert_recovers_from_wal_bit_flip(name: &str, choose_offset: impl Fn(&[u8]) -> usize) {
    let fixture = StoppedMember::new(name);
    let segment = fixture.find_newest_file("wal", ".wal");
    let segment_name =
        segment.file_name().expect("the file is accessible").to_string_lossy().into_owned();
    flip_bit(&segment, choose_offset(&fs::read(&segment).expect("a segment")) as u64);

    let member = fixture.start_and_verify_keys();
    let log = member.startup_log();
    for expected in
        ["is damaged at offset", &segment_name, "bit 2 is flipped", "the log was restarted"]
    {
        assert!(log.contains(expected), "{log}");
    }
    assert!(!log.contains("may be lost"), "{log}");
    assert!(Path::new(&format!("{}.broken", segment.display())).exists(), "the file must be kept");

    member.stop();
    fixture.start_and_verify_keys().stop();
}

#[test]
fn startup_reports_garbage_wal_segment_and_ignores_unrelated_files() {
    let fixture = StoppedMember::new("log-garbage");
    fs::write(fixture.path("wal/notes.txt"), "not a segment").expect("a writable directory");
    fs::write(fixture.path("snap/notes.txt"), "not a snapshot").expect("a writable directory");
    fixture.start_and_verify_keys().stop();

    let garbage_segment = fixture.path("wal/0000000000000001-0000000000000100.wal");
    fs::write(&garbage_segment, [0x5a; 4096]).expect("a writable directory");

    // Upstream also treats an invalid length in the newest segment as the end of the log.
    let log = fixture.start_and_verify_keys().startup_log();
    assert!(log.contains("0000000000000001-0000000000000100.wal is damaged at offset 0"), "{log}");
    assert!(log.contains("acknowledged writes may be lost"), "{log}");
    assert!(garbage_segment.with_extension("wal.lost").exists());
}

#[test]
fn startup_error_describes_db_damage() {
    let fixture = StoppedMember::new("db-damage");
    let db_path = fixture.path("snap/db");
    let intact_db = fs::read(&db_path).expect("the db opens");

    // Damage both meta pages.
    for meta_offset in [0, 4096] {
        flip_bit(&db_path, meta_offset + 20);
    }
    fixture.assert_startup_fails(&["snap/db", "meta"]);

    // Truncate the file.
    fs::write(&db_path, &intact_db[..intact_db.len() / 2]).expect("a writable file");
    fixture.assert_startup_fails(&["snap/db", "pages of 4096 bytes"]);

    // The failed startups have done no harm: the member starts with the intact file.
    fs::write(&db_path, &intact_db).expect("a writable file");
    fixture.start_and_verify_keys().stop();

    // Damage the header of every page after the meta pages.
    for page in 2..intact_db.len() / 4096 {
        flip_bit(&db_path, page as u64 * 4096);
    }
    fixture.assert_startup_fails(&["snap/db", "page", "offset"]);
}

#[test]
fn startup_falls_back_to_older_snap_file_if_newest_is_damaged() {
    for damage_file in [
        |path: &Path| truncate(path, 20),
        |path: &Path| flip_bit(path, 30),
        |path: &Path| truncate(path, 0),
    ] {
        let fixture = StoppedMember::new("snap-damage");
        let snap_path = fixture.find_newest_file("snap", ".snap");
        damage_file(&snap_path);

        let member = fixture.start_and_verify_keys();
        let log = member.startup_log();
        assert!(log.contains("renamed a damaged snapshot file"), "{log}");
        assert!(
            Path::new(&format!("{}.broken", snap_path.display())).exists(),
            "the file must be kept"
        );
        member.stop();
    }
}

#[test]
fn startup_rejects_newer_storage_version() {
    let fixture = StoppedMember::new("newer");
    let disk = OsDisk;
    let mut bolt =
        Bolt::open(&disk, &fixture.path("snap/db"), BoltOptions::default()).expect("the db opens");
    let mut batch = WriteBatch::new();
    batch.put(b"meta", Bytes::from_static(b"storageVersion"), Bytes::from_static(b"3.8.0"));
    bolt.commit(batch).expect("the commit succeeds");
    drop(bolt);

    fixture.assert_startup_fails(&["3.8.0", "3.7"]);
}

/// Checks that Mainstay refuses to start on the data directory of a running member, and does
/// not remove that member's temporary files.
fn assert_second_start_is_refused(running_member: &StandaloneMember) {
    let data_dir = &running_member.spec().data_dir;
    let temp_files = ["tmp.1.snap", "db.tmp.1"].map(|name| data_dir.join("member/snap").join(name));
    for path in &temp_files {
        fs::write(path, "in progress").expect("a writable directory");
    }

    let command = LaunchSpec::new(EtcdKind::Mainstay, data_dir).command();
    let failure = run_failing_startup(command, &data_dir.with_extension("second.log"));
    failure.assert_log_contains(&["another process"]);
    assert!(temp_files.iter().all(|path| path.exists()), "the second start removed files");
}

#[test]
fn startup_rejects_data_dir_in_use_by_restarted_member() {
    let fixture = StoppedMember::new("in-use");
    let member = fixture.start_and_verify_keys();
    assert_second_start_is_refused(&member);
    member.stop();
    fixture.start_and_verify_keys().stop();
}

fn check_new_member_locks_data_dir(kind: EtcdKind) {
    let directory = TestDirectory::new("in-first-use");
    let member = LaunchSpec::new(kind, &directory.path().join("m.etcd")).run();
    assert_second_start_is_refused(&member);
}

#[test]
fn startup_rejects_data_dir_in_use_by_newly_bootstrapped_member() {
    check_new_member_locks_data_dir(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn startup_rejects_data_dir_in_use_by_newly_bootstrapped_upstream_member() {
    check_new_member_locks_data_dir(EtcdKind::Upstream);
}

fn spawn_etcdutl_defrag(data_dir: &Path, timeout_flag: &str) -> InteractiveProcess {
    let mut command = Command::new(mainstay_binary("etcdutl"));
    InteractiveProcess::start(command.args(["defrag", timeout_flag, "--data-dir"]).arg(data_dir))
}

/// When a member replaces its db, the new file is briefly unlocked after the rename. etcdutl must
/// not conclude from this that the member has stopped.
#[test]
fn etcdutl_defrag_rejects_unlocked_db_of_running_member() {
    let directory = TestDirectory::new("unlocked-db");
    let data_dir = directory.path().join("m.etcd");
    let _member = LaunchSpec::new(EtcdKind::Mainstay, &data_dir).run();
    let db_path = data_dir.join("member/snap/db");
    let copy_path = directory.path().join("copy");
    fs::copy(&db_path, &copy_path)
        .and_then(|_| fs::rename(&copy_path, &db_path))
        .expect("a writable directory");

    let (code, stderr) = spawn_etcdutl_defrag(&data_dir, "--timeout=1ms").wait_for_exit();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("another process"), "{stderr}");
}

/// Upstream locks only its db, and replaces that file in each defragmentation. The lock that
/// etcdutl was waiting for may then belong to the old file, and protects nothing.
#[test]
fn etcdutl_defrag_fails_if_db_is_replaced_while_it_waits_for_lock() {
    let fixture = StoppedMember::new("replaced-db");
    let db_path = fixture.path("snap/db");
    let copy_path = fixture.path("snap/copy");
    fs::copy(&db_path, &copy_path).expect("a writable directory");
    let [old_db_lock, _new_db_lock] = [&db_path, &copy_path].map(|path| {
        let file = fs::File::open(path).expect("the db opens");
        file.lock().expect("a free lock");
        file
    });

    let etcdutl = spawn_etcdutl_defrag(&fixture.spec().data_dir, "--timeout=5s");
    // On a stalled machine, the first line is the timeout error instead of the waiting notice.
    let first_line = etcdutl.next_stderr_line();
    assert!(first_line.contains("another process"), "{first_line}");

    fs::rename(&copy_path, &db_path).expect("a writable directory");
    drop(old_db_lock);
    let (exit_code, _) = etcdutl.wait_for_exit();
    assert_eq!(exit_code, Some(1));
}

#[test]
fn startup_rejects_data_dir_that_is_regular_file() {
    let fixture = StoppedMember::new("no-dir");
    let data_dir = &fixture.spec().data_dir;
    fs::remove_dir_all(data_dir).expect("the path exists");
    fs::write(data_dir, "a file").expect("a writable directory");
    fixture.assert_startup_fails(&["m.etcd", "directory"]);
}
