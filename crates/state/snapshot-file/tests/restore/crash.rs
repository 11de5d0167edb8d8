//! Tests that an interrupted restore leaves a complete directory or none, and can be retried.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{anyhow, bail};
use mainstay_env::Disk;
use mainstay_env_sim::{CrashEffect, FailingCall, SimDisk};
use mainstay_snapshot_file::{RestoreOptions, STAGING_DIR, STAGING_SUFFIX, SnapshotFileError};

use crate::support::{
    DATA_DIR, SampleSnapshot, assert_restored_wal, disk_with_snapshot, initial_members,
    open_restored_db, read_files, restore_options, run_restore,
};

type FileContents = BTreeMap<String, Vec<u8>>;

/// The state of the directories before a restore.
#[derive(Clone, Copy, Debug)]
struct DirectoryLayout {
    /// Whether the data directory exists, like the root of a volume.
    data_dir_exists: bool,
    wal_dir: Option<&'static str>,
    /// Whether the WAL directory exists.
    wal_dir_exists: bool,
}

const DEFAULT_LAYOUT: DirectoryLayout =
    DirectoryLayout { data_dir_exists: false, wal_dir: None, wal_dir_exists: false };
const LAYOUTS: [DirectoryLayout; 8] = [
    DEFAULT_LAYOUT,
    DirectoryLayout { data_dir_exists: true, ..DEFAULT_LAYOUT },
    DirectoryLayout { wal_dir: Some("/log/deep/wal"), ..DEFAULT_LAYOUT },
    DirectoryLayout { data_dir_exists: true, wal_dir: Some("/log/wal"), ..DEFAULT_LAYOUT },
    DirectoryLayout { wal_dir: Some("/var/m/wal"), ..DEFAULT_LAYOUT },
    DirectoryLayout { data_dir_exists: true, wal_dir: Some("/var/m/wal"), ..DEFAULT_LAYOUT },
    DirectoryLayout { wal_dir: Some("/log"), wal_dir_exists: true, ..DEFAULT_LAYOUT },
    DirectoryLayout { data_dir_exists: true, wal_dir: Some("/var/m/wal"), wal_dir_exists: true },
];

impl DirectoryLayout {
    fn create_disk(self, snapshot_bytes: &[u8]) -> SimDisk {
        let disk = disk_with_snapshot(snapshot_bytes);
        let data_dir = self.data_dir_exists.then_some(DATA_DIR);
        for dir in data_dir.into_iter().chain(self.wal_dir.filter(|_| self.wal_dir_exists)) {
            let dir = Path::new(dir);
            disk.create_dir_all(&dir.join("lost+found")).unwrap();
            for ancestor in dir.ancestors() {
                disk.sync_dir(ancestor).unwrap();
            }
        }
        disk
    }

    fn wal_path(self) -> String {
        self.wal_dir.map_or_else(|| format!("{DATA_DIR}/member/wal"), str::to_owned)
    }

    fn options_with_wal_dir<'a>(self, default_options: &RestoreOptions<'a>) -> RestoreOptions<'a> {
        RestoreOptions { wal_dir: self.wal_dir.map(Path::new), ..*default_options }
    }

    /// Checks that the data directory is either complete, or absent and restorable by a retry.
    /// Returns whether it was complete.
    fn check_recovery(
        self,
        disk: &SimDisk,
        expected_files: &FileContents,
        default_options: &RestoreOptions<'_>,
    ) -> anyhow::Result<bool> {
        let options = self.options_with_wal_dir(default_options);
        let actual_files: FileContents = without_staging_files(&read_files(disk));
        let is_restored = actual_files.keys().any(|path| path.starts_with("/var/m/member/"));

        if is_restored {
            let is_identical = |path: &String| actual_files.get(path) == expected_files.get(path);
            if let Some(path) =
                expected_files.keys().chain(actual_files.keys()).find(|path| !is_identical(path))
            {
                bail!("the data directory exists, but {path} differs");
            }
            assert_restored_wal(disk, &self.wal_path(), 2);
            return match run_restore(disk, &options) {
                Err(SnapshotFileError::DataDirNotEmpty(_)) => Ok(true),
                other => Err(anyhow!("a second restore must be refused: {other:?}")),
            };
        }

        run_restore(disk, &options)
            .map_err(|error| anyhow!("the data directory is absent, but a retry fails: {error}"))?;
        if read_files(disk) != *expected_files {
            bail!("the retry produced different files");
        }
        Ok(false)
    }
}

/// Returns the files outside of staging directories.
fn without_staging_files(files: &FileContents) -> FileContents {
    let is_staged =
        |path: &str| path.contains(STAGING_SUFFIX) || path.contains(&format!("/{STAGING_DIR}/"));
    let final_files = files.iter().filter(|(path, _)| !is_staged(path));
    final_files.map(|(path, bytes)| (path.clone(), bytes.clone())).collect()
}

#[test]
fn restore_is_atomic_under_power_loss_at_every_step() {
    let snapshot_bytes = SampleSnapshot::default().build_file();
    let members = initial_members();
    for layout in LAYOUTS {
        let default_options = restore_options(&members);
        let disk = layout.create_disk(&snapshot_bytes);
        run_restore(&disk, &layout.options_with_wal_dir(&default_options)).unwrap();
        let expected_files = read_files(&disk);
        assert_eq!(
            expected_files,
            without_staging_files(&expected_files),
            "no staging files remain"
        );
        assert_restored_wal(&disk, &layout.wal_path(), 2);
        open_restored_db(&disk);

        let disk = layout.create_disk(&snapshot_bytes);
        let recorded_crashes = Arc::new(Mutex::new(Vec::new()));
        let crash_sink = Arc::clone(&recorded_crashes);
        disk.observe(move |disk, step| {
            for crash_mode in CrashEffect::ALL {
                let context =
                    format!("before step {} ({:?}), {crash_mode:?}", step.number, step.kind);
                crash_sink
                    .lock()
                    .unwrap()
                    .push((context, disk.crash_with(crash_mode, step.number)));
            }
        });
        run_restore(&disk, &layout.options_with_wal_dir(&default_options)).unwrap();

        let mut restored_count = 0;
        let crashes = std::mem::take(&mut *recorded_crashes.lock().unwrap());
        assert!(crashes.len() > 100, "only {} crashes", crashes.len());
        for (context, disk) in &crashes {
            let is_restored = layout
                .check_recovery(disk, &expected_files, &default_options)
                .unwrap_or_else(|error| panic!("{layout:?}, crash {context}: {error}"));
            restored_count += u64::from(is_restored);
        }
        assert!(restored_count > 0, "{layout:?}: a late crash must leave a complete directory");
    }
}

#[test]
fn completed_restore_survives_power_loss() {
    let snapshot_bytes = SampleSnapshot::default().build_file();
    let members = initial_members();
    for layout in LAYOUTS {
        let disk = layout.create_disk(&snapshot_bytes);
        run_restore(&disk, &layout.options_with_wal_dir(&restore_options(&members))).unwrap();
        let expected_files = read_files(&disk);

        assert_eq!(
            without_staging_files(&read_files(&disk.crash_with(CrashEffect::Lost, 1))),
            expected_files,
            "{layout:?}"
        );
    }
}

#[test]
fn restore_is_atomic_under_disk_errors() {
    let snapshot_bytes = SampleSnapshot::default().build_file();
    let members = initial_members();
    let default_options = restore_options(&members);
    for layout in LAYOUTS {
        let disk = layout.create_disk(&snapshot_bytes);
        run_restore(&disk, &layout.options_with_wal_dir(&default_options)).unwrap();
        let expected_files = read_files(&disk);

        for call in [FailingCall::Read, FailingCall::Write, FailingCall::Sync, FailingCall::SyncDir]
        {
            let mut failures = 0;
            let mut successes = 0;
            for call_number in 1.. {
                let disk = layout.create_disk(&snapshot_bytes);
                disk.fail(call, call_number);
                if run_restore(&disk, &layout.options_with_wal_dir(&default_options)).is_ok() {
                    // Either the failure came after the rename was durable, or the restore makes
                    // fewer calls than this.
                    successes += 1;
                    if successes > 4 {
                        break;
                    }
                    continue;
                }

                failures += 1;
                let context = format!("{layout:?}, {call:?} {call_number}");
                let remaining_files = read_files(&disk);
                let is_restored =
                    remaining_files.keys().any(|path| path.starts_with("/var/m/member/"));
                assert!(
                    is_restored || remaining_files.is_empty(),
                    "{context}: {:?}",
                    remaining_files.keys()
                );
                let result = layout.check_recovery(&disk, &expected_files, &default_options);
                assert_eq!(
                    result.unwrap_or_else(|error| panic!("{context}: {error}")),
                    is_restored
                );
            }
            assert!(failures > 2, "{call:?}: {failures} failures");
        }
    }
}

#[test]
fn restore_on_full_disk_leaves_no_files() {
    let snapshot_bytes = SampleSnapshot::default().build_file();
    let members = initial_members();
    let default_options = restore_options(&members);
    let disk = LAYOUTS[0].create_disk(&snapshot_bytes);
    run_restore(&disk, &default_options).unwrap();
    let expected_files = read_files(&disk);

    let required_bytes: usize =
        expected_files.values().map(Vec::len).sum::<usize>() + snapshot_bytes.len();
    for capacity in (snapshot_bytes.len()..required_bytes).step_by(700) {
        let disk = LAYOUTS[0].create_disk(&snapshot_bytes);
        disk.set_capacity(Some(capacity as u64));
        run_restore(&disk, &default_options).expect_err("the disk is full");
        assert_eq!(read_files(&disk), FileContents::new(), "capacity of {capacity} bytes");

        disk.set_capacity(None);
        run_restore(&disk, &default_options).unwrap();
        assert_eq!(read_files(&disk), expected_files);
    }
}

#[test]
fn concurrent_restore_is_rejected_without_disturbing_first_restore() {
    let snapshot_bytes = SampleSnapshot::default().build_file();
    let members = initial_members();
    let default_options = restore_options(&members);
    let disk = LAYOUTS[0].create_disk(&snapshot_bytes);
    run_restore(&disk, &default_options).unwrap();
    let expected_files = read_files(&disk);

    let disk = LAYOUTS[0].create_disk(&snapshot_bytes);
    let second_disk = disk.clone();
    let first_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut rejections = 0;
    mainstay_snapshot_file::restore(&first_disk, &default_options, &mut |_| {
        let second_result = run_restore(&second_disk, &default_options);
        assert_matches!(second_result, Err(SnapshotFileError::Busy(_)));
        rejections += 1;
    })
    .unwrap();

    assert!(rejections > 3);
    assert_eq!(read_files(&disk), expected_files);
}

/// Only an unmodified WAL from the same restore may be cleaned up as a leftover.
#[test]
fn restore_does_not_remove_modified_wal_or_wal_of_other_cluster() {
    let snapshot_bytes = SampleSnapshot::default().build_file();
    let members = initial_members();
    let layout = LAYOUTS[2];
    let default_options = restore_options(&members);

    // Capture the disk between the renames of the WAL and of the data directory.
    let disk = layout.create_disk(&snapshot_bytes);
    let captured_disk = Arc::new(Mutex::new(None));
    let disk_sink = Arc::clone(&captured_disk);
    disk.observe(move |disk, _| {
        let is_wal_renamed = disk.paths().iter().any(|path| path.starts_with("/log/deep/wal/"));
        if is_wal_renamed && !disk.paths().iter().any(|path| path.starts_with("/var/m/")) {
            disk_sink.lock().unwrap().get_or_insert_with(|| disk.copy());
        }
    });
    run_restore(&disk, &layout.options_with_wal_dir(&default_options)).unwrap();
    let interrupted_disk = captured_disk.lock().unwrap().take().expect("the WAL is renamed first");
    let segment = "/log/deep/wal/0000000000000000-0000000000000000.wal";
    assert!(interrupted_disk.contents(segment).is_some());

    // The owner file matches, but the WAL has been modified.
    let modified_disk = interrupted_disk.copy();
    let mut bytes = modified_disk.contents(segment).unwrap();
    bytes[200] ^= 1;
    modified_disk.install(segment, &bytes);
    let result = run_restore(&modified_disk, &layout.options_with_wal_dir(&default_options));
    assert_matches!(result, Err(SnapshotFileError::WalDirExists(_)));
    assert_eq!(modified_disk.contents(segment), Some(bytes));

    // The WAL is unmodified, but belongs to a restore with different members.
    let urls_by_name = BTreeMap::from([("x".to_owned(), vec!["http://10.0.0.9:1".to_owned()])]);
    let other_members =
        mainstay_snapshot_file::InitialMembers::new(&urls_by_name, "token", "x").unwrap();
    let result = run_restore(
        &interrupted_disk.copy(),
        &layout.options_with_wal_dir(&restore_options(&other_members)),
    );
    assert_matches!(result, Err(SnapshotFileError::WalDirExists(_)));

    // Retrying the original restore succeeds.
    run_restore(&interrupted_disk, &layout.options_with_wal_dir(&default_options)).unwrap();
}
