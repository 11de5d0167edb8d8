//! Files that are not snapshots, and directories that must not be restored to.

use std::path::Path;

use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_snapshot_file::{BackupError, Restore, revision, status};

use crate::support::{
    DATA, FILE, Sample, check_log, disk_with, files, initial_members, open, restore_options,
    run_restore,
};

/// Checks that a restore is refused and leaves nothing behind. Returns the error.
fn assert_refused(disk: &SimDisk, wanted: &Restore<'_>) -> String {
    let before = files(disk);
    let error = run_restore(disk, wanted).expect_err("it must be refused");
    assert_eq!(files(disk), before, "{error}");
    error.to_string()
}

#[test]
fn directories_that_are_there_are_kept() {
    let founders = initial_members();
    let usual = restore_options(&founders);
    let file = Sample::default().file();
    let disk = disk_with(&file);
    disk.install(format!("{DATA}/member/snap/db"), b"somebody's");
    assert_eq!(assert_refused(&disk, &usual), "data-dir \"/var/m\" not empty or could not be read");
    let disk = disk_with(&file);
    disk.install(DATA, b"a file");
    assert_eq!(assert_refused(&disk, &usual), "data-dir \"/var/m\" not empty or could not be read");
    let disk = disk_with(&file);
    disk.install(format!("{DATA}/proxy/cluster"), b"of a v2 proxy");
    assert_eq!(assert_refused(&disk, &usual), "data-dir \"/var/m\" not empty or could not be read");
    let elsewhere = Restore { wal_dir: Some(Path::new("/w")), ..usual };
    for in_the_way in ["/w", "/w/0000000000000007-0000000000000100.wal"] {
        let disk = disk_with(&file);
        disk.install(in_the_way, b"somebody's");
        let refused = assert_refused(&disk, &elsewhere);
        assert_eq!(refused, "wal-dir \"/w\" exists");
    }
    for wal_dir in ["/var", "/var/m", "/"] {
        let around = Restore { wal_dir: Some(Path::new(wal_dir)), ..usual };
        assert!(
            assert_refused(&disk, &around).ends_with("must not contain the data-dir"),
            "{wal_dir}"
        );
    }
}

/// The root of a volume holds files of the file system and of its tools.
#[test]
fn files_of_others_are_left_where_they_are() {
    let founders = initial_members();
    let disk = disk_with(&Sample::default().file());
    let others = ["/var/m/.nfs0001", "/var/m/.snapshot/hourly", "/w/notes"];
    others.iter().for_each(|path| disk.install(path, b"somebody's"));
    disk.create_dir_all(Path::new("/var/m/member")).unwrap();
    let wanted = Restore { wal_dir: Some(Path::new("/w")), ..restore_options(&founders) };
    run_restore(&disk, &wanted).unwrap();
    for path in others {
        assert_eq!(disk.contents(path).as_deref(), Some(b"somebody's".as_slice()), "{path}");
    }
    check_log(&disk, "/w", 2);
    open(&disk);
}

/// An existing directory may have no name beside which a directory could be built.
#[test]
fn directories_without_a_name_are_taken() {
    let founders = initial_members();
    let usual = restore_options(&founders);
    let disk = disk_with(&Sample::default().file());
    disk.create_dir_all(Path::new("/empty")).unwrap();
    let unnamed = Restore { data_dir: Path::new("/empty/."), ..usual };
    run_restore(&disk, &unnamed).unwrap();
    assert!(disk.contents("/empty/member/snap/db").is_some());
    let root = Restore { data_dir: Path::new("/"), ..usual };
    run_restore(&disk, &root).unwrap();
    assert!(disk.contents("/member/snap/db").is_some());
}

#[test]
fn files_that_are_no_snapshots_are_refused() {
    let founders = initial_members();
    let usual = restore_options(&founders);
    let skipping = Restore { skip_hash_check: true, ..usual };
    let file = Sample::default().file();
    let nowhere = Restore { snapshot: Path::new("/nowhere"), ..usual };
    let error = assert_refused(&disk_with(&file), &nowhere);
    assert_eq!(error, "open /nowhere: no such file or directory");
    // A copy of a db has no checksum.
    let db = &file[..file.len() - 32];
    let error = assert_refused(&disk_with(db), &usual);
    assert_eq!(error, "snapshot missing hash but --skip-hash-check=false");
    run_restore(&disk_with(db), &skipping).expect("but with the flag it is taken");
    // Another checksum.
    let mut other = file.clone();
    *other.last_mut().unwrap() ^= 1;
    assert!(assert_refused(&disk_with(&other), &usual).starts_with("expected sha256 ["));
    run_restore(&disk_with(&other), &skipping).expect("but with the flag it is taken");
    // Cut off, with and without an end that looks like a checksum.
    for len in [0, 32, 512, 544, 4096 + 32, file.len() - 512, file.len() - 1] {
        assert_refused(&disk_with(&file[..len]), &usual);
        if len != file.len() - 1 {
            assert_refused(&disk_with(&file[..len]), &skipping);
        }
    }
    assert_eq!(assert_refused(&disk_with(&[7; 4096]), &skipping), "invalid database");
}

#[test]
fn a_bolt_file_of_another_program_is_refused() {
    let disk = disk_with(b"");
    let path = Path::new("/other.db");
    let mut bolt =
        mainstay_bolt::Bolt::open(&disk, path, mainstay_bolt::Options::default()).unwrap();
    let mut batch = mainstay_bolt::WriteBatch::new();
    batch.create_bucket(b"key");
    bolt.commit(batch).unwrap();
    drop(bolt);
    let founders = initial_members();
    let other = Restore { snapshot: path, skip_hash_check: true, ..restore_options(&founders) };
    let error = run_restore(&disk, &other).expect_err("no bucket meta");
    assert!(matches!(&error, BackupError::NotEtcd(name) if name == "meta"), "{error}");
}

#[test]
fn a_revision_that_nobody_counts_to_is_refused() {
    let founders = initial_members();
    let disk = disk_with(&Sample::default().file());
    for by in [u64::MAX, 1 << 63, (1 << 62) - 1] {
        let high = Restore { bump_revision: by, ..restore_options(&founders) };
        assert!(assert_refused(&disk, &high).contains("cannot be raised"), "{by}");
    }
}

#[test]
fn status_tells_what_a_file_holds() {
    let disk = disk_with(&Sample::default().file());
    let told = status(&disk, Path::new(FILE)).unwrap();
    assert_eq!((told.revision, told.total_keys), (41, 5));
    assert_eq!(told.version, "3.7.0");
    assert_eq!(told.total_size, Sample::default().db().len() as u64);
    assert_eq!(revision(&disk, Path::new(FILE)).unwrap(), 41);
    let old = Sample { storage_version: None, ..Sample::default() };
    disk.install(FILE, &old.db());
    let told = status(&disk, Path::new(FILE)).unwrap();
    assert_eq!(told.version, "");
    let error = status(&disk, Path::new("/nowhere")).expect_err("no file");
    assert_eq!(error.to_string(), "stat /nowhere: no such file or directory");
    disk.install(FILE, &[1; 8192]);
    let error = status(&disk, Path::new(FILE)).expect_err("no db");
    assert_eq!(error.to_string(), "invalid database");
}
