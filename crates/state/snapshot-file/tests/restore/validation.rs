//! Tests of how snapshot files and restore destinations are validated.

use std::assert_matches;
use std::path::Path;

use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_snapshot_file::{
    RestoreOptions, SnapshotFileError, read_latest_revision, read_status,
};

use crate::support::{
    DATA_DIR, SNAPSHOT_PATH, SampleSnapshot, assert_restored_wal, disk_with_snapshot,
    initial_members, open_restored_db, read_files, restore_options, run_restore,
};

/// Asserts that a restore fails without changing any file, and returns the error message.
fn assert_restore_rejected(disk: &SimDisk, options: &RestoreOptions<'_>) -> String {
    let initial_files = read_files(disk);
    let error = run_restore(disk, options).expect_err("the restore must be rejected");
    assert_eq!(read_files(disk), initial_files, "{error}");
    error.to_string()
}

#[test]
fn restore_rejects_occupied_data_dir_or_wal_dir() {
    let members = initial_members();
    let default_options = restore_options(&members);
    let snapshot_bytes = SampleSnapshot::default().build_file();

    let disk = disk_with_snapshot(&snapshot_bytes);
    disk.install(format!("{DATA_DIR}/member/snap/db"), b"somebody's");
    assert_eq!(
        assert_restore_rejected(&disk, &default_options),
        "data-dir \"/var/m\" not empty or could not be read"
    );

    let disk = disk_with_snapshot(&snapshot_bytes);
    disk.install(DATA_DIR, b"a file");
    assert_eq!(
        assert_restore_rejected(&disk, &default_options),
        "data-dir \"/var/m\" not empty or could not be read"
    );

    let disk = disk_with_snapshot(&snapshot_bytes);
    disk.install(format!("{DATA_DIR}/proxy/cluster"), b"of a v2 proxy");
    assert_eq!(
        assert_restore_rejected(&disk, &default_options),
        "data-dir \"/var/m\" not empty or could not be read"
    );

    let separate_wal_options = RestoreOptions { wal_dir: Some(Path::new("/w")), ..default_options };
    for existing_file in ["/w", "/w/0000000000000007-0000000000000100.wal"] {
        let disk = disk_with_snapshot(&snapshot_bytes);
        disk.install(existing_file, b"somebody's");
        let error = assert_restore_rejected(&disk, &separate_wal_options);
        assert_eq!(error, "wal-dir \"/w\" exists");
    }

    for wal_dir in ["/var", "/var/m", "/"] {
        let options = RestoreOptions { wal_dir: Some(Path::new(wal_dir)), ..default_options };
        assert!(
            assert_restore_rejected(&disk, &options).ends_with("must not contain the data-dir"),
            "{wal_dir}"
        );
    }
}

/// The root of a volume may contain files created by the file system or its tools.
#[test]
fn restore_preserves_unrelated_files_in_destination() {
    let members = initial_members();
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());
    let unrelated_files = ["/var/m/.nfs0001", "/var/m/.snapshot/hourly", "/w/notes"];
    for path in unrelated_files {
        disk.install(path, b"somebody's");
    }
    disk.create_dir_all(Path::new("/var/m/member")).unwrap();

    let options = RestoreOptions { wal_dir: Some(Path::new("/w")), ..restore_options(&members) };
    run_restore(&disk, &options).unwrap();

    for path in unrelated_files {
        assert_eq!(disk.contents(path).as_deref(), Some(b"somebody's".as_slice()), "{path}");
    }
    assert_restored_wal(&disk, "/w", 2);
    open_restored_db(&disk);
}

#[test]
fn failed_restore_into_empty_member_directory_leaves_no_staging_files() {
    let mut corrupt_file = SampleSnapshot::default().build_file();
    *corrupt_file.last_mut().unwrap() ^= 1;
    let disk = disk_with_snapshot(&corrupt_file);
    disk.create_dir_all(&Path::new(DATA_DIR).join("member")).unwrap();

    let error = assert_restore_rejected(&disk, &restore_options(&initial_members()));
    assert!(error.starts_with("expected sha256 ["), "{error}");
    assert_eq!(disk.list(Path::new(DATA_DIR)).unwrap(), ["member"]);
}

/// A path like `.` or `/` has no file name from which to derive a sibling staging directory.
#[test]
fn restore_accepts_dot_or_root_as_data_dir() {
    let members = initial_members();
    let default_options = restore_options(&members);
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());
    disk.create_dir_all(Path::new("/empty")).unwrap();

    let dot_options = RestoreOptions { data_dir: Path::new("/empty/."), ..default_options };
    run_restore(&disk, &dot_options).unwrap();
    assert!(disk.contents("/empty/member/snap/db").is_some());

    let root_options = RestoreOptions { data_dir: Path::new("/"), ..default_options };
    run_restore(&disk, &root_options).unwrap();
    assert!(disk.contents("/member/snap/db").is_some());
}

#[test]
fn restore_rejects_missing_truncated_or_corrupt_snapshot() {
    let members = initial_members();
    let default_options = restore_options(&members);
    let skip_hash_options = RestoreOptions { skip_hash_check: true, ..default_options };
    let snapshot_bytes = SampleSnapshot::default().build_file();

    let missing_file_options =
        RestoreOptions { snapshot: Path::new("/nowhere"), ..default_options };
    let error =
        assert_restore_rejected(&disk_with_snapshot(&snapshot_bytes), &missing_file_options);
    assert_eq!(error, "open /nowhere: no such file or directory");

    // A plain copy of a database has no checksum.
    let db = &snapshot_bytes[..snapshot_bytes.len() - 32];
    let error = assert_restore_rejected(&disk_with_snapshot(db), &default_options);
    assert_eq!(error, "snapshot missing hash but --skip-hash-check=false");
    run_restore(&disk_with_snapshot(db), &skip_hash_options).expect("the checksum is not verified");

    // The checksum does not match.
    let mut corrupt_file = snapshot_bytes.clone();
    *corrupt_file.last_mut().unwrap() ^= 1;
    assert!(
        assert_restore_rejected(&disk_with_snapshot(&corrupt_file), &default_options)
            .starts_with("expected sha256 [")
    );
    run_restore(&disk_with_snapshot(&corrupt_file), &skip_hash_options)
        .expect("the checksum is not verified");

    // The file is truncated. Some of these lengths make its tail look like a checksum.
    for len in [0, 32, 512, 544, 4096 + 32, snapshot_bytes.len() - 512, snapshot_bytes.len() - 1] {
        assert_restore_rejected(&disk_with_snapshot(&snapshot_bytes[..len]), &default_options);
        if len != snapshot_bytes.len() - 1 {
            assert_restore_rejected(
                &disk_with_snapshot(&snapshot_bytes[..len]),
                &skip_hash_options,
            );
        }
    }

    assert_eq!(
        assert_restore_rejected(&disk_with_snapshot(&[7; 4096]), &skip_hash_options),
        "invalid database"
    );
}

#[test]
fn restore_rejects_bolt_file_without_meta_bucket() {
    let disk = disk_with_snapshot(b"");
    let path = Path::new("/other.db");
    let mut bolt =
        mainstay_bolt::Bolt::open(&disk, path, mainstay_bolt::BoltOptions::default()).unwrap();
    let mut batch = mainstay_bolt::WriteBatch::new();
    batch.create_bucket(b"key");
    bolt.commit(batch).unwrap();
    drop(bolt);

    let members = initial_members();
    let options =
        RestoreOptions { snapshot: path, skip_hash_check: true, ..restore_options(&members) };
    let error = run_restore(&disk, &options).expect_err("the meta bucket is missing");
    assert_matches!(&error, SnapshotFileError::NotEtcd(name) if name == "meta");
}

#[test]
fn restore_rejects_revision_bump_beyond_maximum() {
    let members = initial_members();
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());
    for increment in [u64::MAX, 1 << 63, (1 << 62) - 1] {
        let options = RestoreOptions { bump_revision: increment, ..restore_options(&members) };
        assert!(
            assert_restore_rejected(&disk, &options).contains("cannot be raised"),
            "{increment}"
        );
    }
}

#[test]
fn snapshot_status_reports_revision_keys_size_and_version() {
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());
    let summary = read_status(&disk, Path::new(SNAPSHOT_PATH)).unwrap();
    assert_eq!(summary.revision, 41);
    assert_eq!(summary.total_keys, 5);
    assert_eq!(summary.version, "3.7.0");
    assert_eq!(summary.total_size, SampleSnapshot::default().build_db().len() as u64);
    assert_eq!(read_latest_revision(&disk, Path::new(SNAPSHOT_PATH)).unwrap(), 41);

    let old_snapshot = SampleSnapshot { storage_version: None, ..SampleSnapshot::default() };
    disk.install(SNAPSHOT_PATH, &old_snapshot.build_db());
    let summary = read_status(&disk, Path::new(SNAPSHOT_PATH)).unwrap();
    assert_eq!(summary.version, "");
}

#[test]
fn snapshot_status_rejects_missing_or_invalid_file() {
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());

    let error = read_status(&disk, Path::new("/nowhere")).expect_err("the file does not exist");
    assert_eq!(error.to_string(), "stat /nowhere: no such file or directory");

    disk.install(SNAPSHOT_PATH, &[1; 8192]);
    let error =
        read_status(&disk, Path::new(SNAPSHOT_PATH)).expect_err("the file is not a database");
    assert_eq!(error.to_string(), "invalid database");
}
