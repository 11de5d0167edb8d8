//! Interrupted restores: the directory is complete or missing, and the next restore works.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{anyhow, bail};
use mainstay_env::Disk;
use mainstay_env_sim::{FailingCall, SimDisk, Unsynced};
use mainstay_snapshot_file::{BackupError, Restore, STAGING_DIR, STAGING_SUFFIX};

use crate::support::{
    DATA, Sample, check_log, disk_with, files, initial_members, open, restore_options, run_restore,
};

type Files = BTreeMap<String, Vec<u8>>;

/// The state of the directories before a restore.
#[derive(Clone, Copy, Debug)]
struct Layout {
    /// Whether the data directory exists, like the root of a volume.
    data_dir_exists: bool,
    wal_dir: Option<&'static str>,
    /// Whether the directory for the log exists.
    wal_dir_exists: bool,
}

const USUAL: Layout = Layout { data_dir_exists: false, wal_dir: None, wal_dir_exists: false };
const SHAPES: [Layout; 8] = [
    USUAL,
    Layout { data_dir_exists: true, ..USUAL },
    Layout { wal_dir: Some("/log/deep/wal"), ..USUAL },
    Layout { data_dir_exists: true, wal_dir: Some("/log/wal"), ..USUAL },
    Layout { wal_dir: Some("/var/m/wal"), ..USUAL },
    Layout { data_dir_exists: true, wal_dir: Some("/var/m/wal"), ..USUAL },
    Layout { wal_dir: Some("/log"), wal_dir_exists: true, ..USUAL },
    Layout { data_dir_exists: true, wal_dir: Some("/var/m/wal"), wal_dir_exists: true },
];

impl Layout {
    fn disk(self, file: &[u8]) -> SimDisk {
        let disk = disk_with(file);
        let data_dir = self.data_dir_exists.then_some(DATA);
        for dir in data_dir.into_iter().chain(self.wal_dir.filter(|_| self.wal_dir_exists)) {
            let dir = Path::new(dir);
            disk.create_dir_all(&dir.join("lost+found")).unwrap();
            for changed in dir.ancestors() {
                disk.sync_dir(changed).unwrap();
            }
        }
        disk
    }

    fn wal(self) -> String {
        self.wal_dir.map_or_else(|| format!("{DATA}/member/wal"), str::to_owned)
    }

    fn wanted<'a>(self, usual: &Restore<'a>) -> Restore<'a> {
        Restore { wal_dir: self.wal_dir.map(Path::new), ..*usual }
    }

    /// Checks that the restored directory is complete or missing, and that the next restore
    /// completes it. Returns whether it was complete.
    fn check(self, disk: &SimDisk, whole: &Files, usual: &Restore<'_>) -> anyhow::Result<bool> {
        let wanted = self.wanted(usual);
        let found: Files = without_staging(&files(disk));
        let is_there = found.keys().any(|path| path.starts_with("/var/m/member/"));
        if is_there {
            let same = |path: &String| found.get(path) == whole.get(path);
            if let Some(path) = whole.keys().chain(found.keys()).find(|path| !same(path)) {
                bail!("there, but {path} is not as it should be");
            }
            check_log(disk, &self.wal(), 2);
            return match run_restore(disk, &wanted) {
                Err(BackupError::DataDirNotEmpty(_)) => Ok(true),
                other => Err(anyhow!("a second restore must be refused: {other:?}")),
            };
        }
        run_restore(disk, &wanted)
            .map_err(|why| anyhow!("not there, but cannot be restored: {why}"))?;
        if files(disk) == *whole { Ok(false) } else { Err(anyhow!("restored otherwise")) }
    }
}

/// Returns the files outside of staging directories.
fn without_staging(files: &Files) -> Files {
    let built =
        |path: &str| path.contains(STAGING_SUFFIX) || path.contains(&format!("/{STAGING_DIR}/"));
    let named = files.iter().filter(|(path, _)| !built(path));
    named.map(|(path, bytes)| (path.clone(), bytes.clone())).collect()
}

#[test]
fn a_power_cut_at_any_step_leaves_nothing_or_everything() {
    let file = Sample::default().file();
    let founders = initial_members();
    for shape in SHAPES {
        let usual = restore_options(&founders);
        let disk = shape.disk(&file);
        run_restore(&disk, &shape.wanted(&usual)).unwrap();
        let whole = files(&disk);
        assert_eq!(whole, without_staging(&whole), "nothing is left behind");
        check_log(&disk, &shape.wal(), 2);
        open(&disk);

        let disk = shape.disk(&file);
        let cut = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&cut);
        disk.observe(move |disk, step| {
            for way in Unsynced::ALL {
                let what = format!("before step {} ({:?}), {way:?}", step.number, step.kind);
                seen.lock().unwrap().push((what, disk.crash_with(way, step.number)));
            }
        });
        run_restore(&disk, &shape.wanted(&usual)).unwrap();
        let mut there = 0;
        let cuts = std::mem::take(&mut *cut.lock().unwrap());
        assert!(cuts.len() > 100, "{} cuts", cuts.len());
        for (what, disk) in &cuts {
            let judged = shape.check(disk, &whole, &usual);
            there += u64::from(judged.unwrap_or_else(|why| panic!("{shape:?}, cut {what}: {why}")));
        }
        assert!(there > 0, "{shape:?}: a cut at the end must have found it there");
    }
}

/// A restore that has returned survives a power cut.
#[test]
fn a_finished_restore_is_durable() {
    let file = Sample::default().file();
    let founders = initial_members();
    for shape in SHAPES {
        let disk = shape.disk(&file);
        run_restore(&disk, &shape.wanted(&restore_options(&founders))).unwrap();
        let whole = files(&disk);
        assert_eq!(
            without_staging(&files(&disk.crash_with(Unsynced::Lost, 1))),
            whole,
            "{shape:?}"
        );
    }
}

#[test]
fn a_disk_that_fails_leaves_nothing_or_everything() {
    let file = Sample::default().file();
    let founders = initial_members();
    let usual = restore_options(&founders);
    for shape in SHAPES {
        let disk = shape.disk(&file);
        run_restore(&disk, &shape.wanted(&usual)).unwrap();
        let whole = files(&disk);
        for call in [FailingCall::Read, FailingCall::Write, FailingCall::Sync, FailingCall::SyncDir]
        {
            let mut failures = 0;
            let mut passed = 0;
            for nth in 1.. {
                let disk = shape.disk(&file);
                disk.fail(call, nth);
                if run_restore(&disk, &shape.wanted(&usual)).is_ok() {
                    // The failing call came after the name was durable, or there are not so many
                    // calls.
                    passed += 1;
                    if passed > 4 {
                        break;
                    }
                    continue;
                }
                failures += 1;
                let what = format!("{shape:?}, {call:?} {nth}");
                let left = files(&disk);
                let is_there = left.keys().any(|path| path.starts_with("/var/m/member/"));
                assert!(is_there || left.is_empty(), "{what}: {:?}", left.keys());
                let judged = shape.check(&disk, &whole, &usual);
                assert_eq!(judged.unwrap_or_else(|why| panic!("{what}: {why}")), is_there);
            }
            assert!(failures > 2, "{call:?}: {failures} failures");
        }
    }
}

#[test]
fn a_full_disk_leaves_nothing() {
    let file = Sample::default().file();
    let founders = initial_members();
    let usual = restore_options(&founders);
    let disk = SHAPES[0].disk(&file);
    run_restore(&disk, &usual).unwrap();
    let whole = files(&disk);
    let needed: usize = whole.values().map(Vec::len).sum::<usize>() + file.len();
    for room in (file.len()..needed).step_by(700) {
        let disk = SHAPES[0].disk(&file);
        disk.set_capacity(Some(room as u64));
        run_restore(&disk, &usual).expect_err("no room");
        assert_eq!(files(&disk), Files::new(), "room for {room} bytes");
        disk.set_capacity(None);
        run_restore(&disk, &usual).unwrap();
        assert_eq!(files(&disk), whole);
    }
}

/// Of two restores at one time, the second is refused and disturbs nothing.
#[test]
fn two_restores_do_not_mix() {
    let file = Sample::default().file();
    let founders = initial_members();
    let usual = restore_options(&founders);
    let disk = SHAPES[0].disk(&file);
    run_restore(&disk, &usual).unwrap();
    let whole = files(&disk);
    let disk = SHAPES[0].disk(&file);
    let other = disk.clone();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut refused = 0;
    mainstay_snapshot_file::restore(&shared, &usual, &mut |_| {
        let second = run_restore(&other, &usual);
        assert!(matches!(second, Err(BackupError::Busy(_))), "{second:?}");
        refused += 1;
    })
    .unwrap();
    assert!(refused > 3);
    assert_eq!(files(&disk), whole);
}

/// A log to which entries were added does not belong to an interrupted restore.
#[test]
fn a_log_that_was_added_to_is_not_removed() {
    let file = Sample::default().file();
    let founders = initial_members();
    let shape = SHAPES[2];
    let usual = restore_options(&founders);
    let disk = shape.disk(&file);
    let left = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&left);
    disk.observe(move |disk, _| {
        let renamed = disk.paths().iter().any(|path| path.starts_with("/log/deep/wal/"));
        if renamed && !disk.paths().iter().any(|path| path.starts_with("/var/m/")) {
            seen.lock().unwrap().get_or_insert_with(|| disk.copy());
        }
    });
    run_restore(&disk, &shape.wanted(&usual)).unwrap();
    let left = left.lock().unwrap().take().expect("the log gets its name first");
    let segment = "/log/deep/wal/0000000000000000-0000000000000000.wal";
    assert!(left.contents(segment).is_some());
    // The file has the right name, but the note describes another log.
    let used = left.copy();
    let mut bytes = used.contents(segment).unwrap();
    bytes[200] ^= 1;
    used.install(segment, &bytes);
    let refused = run_restore(&used, &shape.wanted(&usual));
    assert!(matches!(refused, Err(BackupError::WalDirExists(_))), "{refused:?}");
    assert_eq!(used.contents(segment), Some(bytes));
    // For a restore with other members, the log is not its own either.
    let by_name = BTreeMap::from([("x".to_owned(), vec!["http://10.0.0.9:1".to_owned()])]);
    let others = mainstay_snapshot_file::InitialMembers::new(&by_name, "token", "x").unwrap();
    let refused = run_restore(&left.copy(), &shape.wanted(&restore_options(&others)));
    assert!(matches!(refused, Err(BackupError::WalDirExists(_))), "{refused:?}");
    run_restore(&left, &shape.wanted(&usual)).unwrap();
}
