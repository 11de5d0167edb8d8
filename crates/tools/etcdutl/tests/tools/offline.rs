//! Tests of `defrag`, `hashkv`, `migrate`, `verify`, `check`, `version` and `completion`.

use std::fs;
use std::sync::Arc;

use mainstay_backend::{Backend, BackendOptions};
use mainstay_env::{Disk as _, LockKind, OpenMode};
use mainstay_env_os::OsDisk;
use mainstay_mvcc::StoreLoader;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::Version;

use crate::fixture::{
    DataDirSpec, FailedCommand, TempDir, dir_with_damaged_leaf, read_all_files, run_etcdutl,
};

#[test]
fn version_prints_etcdutl_and_api_versions() {
    let dir = TempDir::new();
    assert_eq!(
        run_etcdutl(&dir, "version").expect_success(),
        "etcdutl version: 3.7.5\nAPI version: 3.7\n"
    );
}

#[test]
fn completion_generates_script_for_each_shell() {
    let dir = TempDir::new();

    for shell in ["bash", "zsh", "fish", "powershell"] {
        let script = run_etcdutl(&dir, &format!("completion {shell}")).expect_success();
        assert!(script.contains("etcdutl") && script.contains("hashkv"), "{script}");
    }
}

#[test]
fn empty_command_line_prints_help() {
    let dir = TempDir::new();

    assert!(run_etcdutl(&dir, "").expect_success().contains("Commands:"));
}

#[test]
fn usage_errors_report_message_and_exit_code() {
    let dir = TempDir::new();

    let FailedCommand { code, message, .. } = run_etcdutl(&dir, "nonsense").expect_failure();
    assert_eq!((code, message.as_str()), (1, "unknown command \"nonsense\" for \"etcdutl\""));

    let FailedCommand { code, message, .. } = run_etcdutl(&dir, "defrag").expect_failure();
    assert_eq!((code, message.as_str()), (1, "required flag(s) \"data-dir\" not set"));

    assert_eq!(run_etcdutl(&dir, "version -w yaml").expect_failure().code, 4);
}

#[test]
fn defrag_preserves_rows_and_removes_leftover_temp_file() {
    let dir = DataDirSpec {
        entry_count: 400,
        applied_index: 400,
        value_bytes: 300,
        ..DataDirSpec::default()
    }
    .create();
    let db = dir.join("member/snap/db");
    let original_hash = run_etcdutl(&dir, "dump-db hash $S").expect_success();
    let original_size = fs::metadata(&db).expect("open the database").len();
    fs::write(dir.join("member/snap/db.tmp.0"), "left behind").expect("write the file");

    run_etcdutl(&dir, "defrag --data-dir $D").expect_success();

    assert_eq!(run_etcdutl(&dir, "dump-db hash $S").expect_success(), original_hash);
    assert!(
        fs::metadata(&db).expect("open the database").len() <= original_size,
        "defrag enlarged the file"
    );
    assert!(!dir.join("member/snap/db.tmp.0").exists());
    assert_eq!(run_etcdutl(&dir, "bbolt check $S").expect_success(), "OK\n");
}

#[test]
fn defrag_fails_on_damaged_db_without_changing_files() {
    let dir = dir_with_damaged_leaf();
    let files_before = read_all_files(&dir);

    let FailedCommand { code, message, .. } =
        run_etcdutl(&dir, "defrag --data-dir $D").expect_failure();
    assert_eq!(code, 1);
    assert!(message.starts_with("Failed to defragment etcd data["), "{message}");
    assert_eq!(read_all_files(&dir), files_before);
}

#[test]
fn defrag_fails_on_missing_db_without_creating_one() {
    let empty_dir = TempDir::new();
    let message = run_etcdutl(&empty_dir, "defrag --data-dir $D").expect_failure().message;
    assert!(message.contains("no such file or directory"), "{message}");
    assert!(read_all_files(&empty_dir).is_empty(), "defrag created a file");
}

#[test]
fn lock_timeout_error_contains_db_path() {
    let dir = DataDirSpec::default().create();
    let db = dir.join("member/snap/db");
    let locked_file = OsDisk::new().open(&db, OpenMode::Read).expect("open the database");
    assert!(locked_file.try_lock(LockKind::Flock).expect("lock the database"));

    for command in [
        "defrag --data-dir $D --timeout 100ms",
        "hashkv $S --timeout 100ms",
        "migrate --data-dir $D --target-version 3.6 --timeout 100ms",
        "verify --data-dir $D --timeout 100ms",
        "repair --data-dir $D --timeout 100ms",
        "dump-db hash $D --timeout 100ms",
    ] {
        let FailedCommand { code, message, .. } = run_etcdutl(&dir, command).expect_failure();
        assert!(code == 1 && message.contains(&*db.to_string_lossy()), "{command}: {message}");
        assert!(message.contains("locked"), "{command}: {message}");
    }
}

#[test]
fn offline_hashkv_matches_server_hash() {
    let dir = DataDirSpec::default().create();
    let db = dir.join("member/snap/db");
    let server_hashes = {
        let mut loader = StoreLoader::default();
        let backend = Backend::open(
            Arc::new(OsDisk::new()),
            &db,
            BackendOptions::default(),
            &mut |revision, tombstone, value| loader.add_row(revision, tombstone, value),
        );
        let store =
            loader.finish(&backend.expect("open the database")).expect("load the store").store;
        let hash_at = |revision| store.view().hash_kv(revision).expect("compute the hash");
        [hash_at(0), hash_at(7)]
    };
    let expected_line = |index: usize| {
        format!(
            "{}, {}, {}\n",
            server_hashes[index].hash,
            server_hashes[index].revision,
            server_hashes[index].compact_revision
        )
    };

    assert_eq!(run_etcdutl(&dir, "hashkv $S").expect_success(), expected_line(0));
    assert_eq!(run_etcdutl(&dir, "hashkv $S --rev 7").expect_success(), expected_line(1));

    let json = run_etcdutl(&dir, "hashkv $S -w json").expect_success();
    let hash = server_hashes[0].hash;
    assert_eq!(json, format!("{{\"hash\":{hash},\"hashRevision\":40,\"compactRevision\":-1}}\n"));
    let fields = run_etcdutl(&dir, "hashkv $S -w fields").expect_success();
    assert!(fields.contains("\"Hash revision\" : 40\n"), "{fields}");
    assert!(run_etcdutl(&dir, "hashkv $S -w table").expect_success().contains("COMPACT REVISION"));
    assert_eq!(run_etcdutl(&dir, "hashkv $S -w protobuf").expect_failure().code, 4);

    let message = run_etcdutl(&dir, "hashkv $S --rev 41").expect_failure().message;
    assert_eq!(message, "mvcc: required revision is a future revision");
    assert_eq!(
        run_etcdutl(&dir, "hashkv").expect_failure().message,
        "accepts 1 arg(s), received 0"
    );
}

#[test]
fn migrate_rejects_outdated_member_rows_unless_forced() {
    use mainstay_backend::bolt::{Bolt, WriteBatch};

    let dir = DataDirSpec { voters: 2, ..DataDirSpec::default() }.create();
    let mut batch = WriteBatch::new();
    batch.put(b"members", "2".into(), r#"{"id":2,"peerURLs":[],"isLearner":true}"#.into());
    let db = Bolt::open(&OsDisk::new(), &dir.join("member/snap/db"), Default::default());
    db.expect("open the database").commit(batch).expect("commit the batch");

    let command = "migrate --data-dir $D --target-version 3.6";
    let message = run_etcdutl(&dir, command).expect_failure().message;
    assert!(message.contains("outdated membership data"), "{message}");
    run_etcdutl(&dir, &format!("{command} --force")).expect_success();
}

#[test]
fn migrate_changes_storage_version_only_to_valid_targets() {
    let dir = DataDirSpec { snapshots: vec![30], ..DataDirSpec::default() }.create();
    let dump_meta_bucket = || run_etcdutl(&dir, "dump-db iterate-bucket $D meta").expect_success();

    run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.7").expect_success();
    assert!(
        dump_meta_bucket().contains("key=\"storageVersion\", value=\"3.7.0\""),
        "{}",
        dump_meta_bucket()
    );

    let output = run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.7");
    assert!(output.stderr.contains("storage version up-to-date"), "{}", output.stderr);

    run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.6").expect_success();
    assert!(dump_meta_bucket().contains("3.6.0"));

    run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.5").expect_success();
    assert!(!dump_meta_bucket().contains("storageVersion"));

    for (target, code) in [("3.4", 128), ("3.6.1", 128), ("x.y", 128), ("3.8", 1), ("4.0", 1)] {
        let command = format!("migrate --data-dir $D --target-version {target}");
        assert_eq!(run_etcdutl(&dir, &command).expect_failure().code, code, "{target}");
    }
}

#[test]
fn migrate_rejects_downgrade_with_newer_wal_entries_unless_forced() {
    let request = pb::InternalRaftRequest {
        downgrade_version_test: Some(pb::DowngradeVersionTestRequest { ver: "3.7.0".into() }),
        ..Default::default()
    };
    let storage = Some(Version::major_minor(3, 7));
    let dir = DataDirSpec {
        last_request: Some(request),
        applied_index: 39,
        storage,
        ..DataDirSpec::default()
    }
    .create();

    let message =
        run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.6").expect_failure().message;
    assert!(message.contains("WAL contains newer entries"), "{message}");

    let output = run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.6 --force");
    assert!(output.stderr.contains("forcefully set storage version"), "{}", output.stderr);
    assert!(run_etcdutl(&dir, "dump-db iterate-bucket $D meta").expect_success().contains("3.6.0"));
}

#[test]
fn verify_accepts_consistent_dir_and_rejects_db_ahead_of_log() {
    let dir = DataDirSpec { snapshots: vec![10, 30], ..DataDirSpec::default() }.create();
    let output = run_etcdutl(&dir, "verify --data-dir $D");
    assert!(
        output.stderr.contains("verification of persisted state successful"),
        "{}",
        output.stderr
    );
    output.expect_success();

    let short_log_dir =
        DataDirSpec { entry_count: 30, applied_index: 30, ..DataDirSpec::default() }.create();
    fs::copy(dir.join("member/snap/db"), short_log_dir.join("member/snap/db"))
        .expect("copy the database");
    let message = run_etcdutl(&short_log_dir, "verify --data-dir $D").expect_failure().message;
    assert!(message.contains("backend.ConsistentIndex (40) must be <="), "{message}");
}

#[test]
fn verify_fails_on_missing_db() {
    let empty_dir = TempDir::new();
    let message = run_etcdutl(&empty_dir, "verify --data-dir $D").expect_failure().message;
    assert!(message.contains("nothing was verified"), "{message}");
}

#[test]
fn check_v2store_passes_without_v2_keys() {
    let dir = DataDirSpec { snapshots: vec![30], ..DataDirSpec::default() }.create();
    let expected = "No custom content found in v2store.\n";
    assert_eq!(run_etcdutl(&dir, "check v2store --data-dir $D").expect_success(), expected);
}

#[test]
fn check_v2store_fails_on_missing_wal_dir() {
    let empty_dir = TempDir::new();
    let message = run_etcdutl(&empty_dir, "check v2store --data-dir $D").expect_failure().message;
    assert!(message.ends_with("member/wal: no such file or directory"), "{message}");
}
