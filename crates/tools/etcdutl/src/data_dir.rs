//! Access to the files of a data directory, and the file locks between servers and tools.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::bolt::{Bolt, ChecksumLocation, ChecksumState, Options, Reader};
use mainstay_cli::args::NoArguments;
use mainstay_cli::json::Object;
use mainstay_cli::quote::quote;
use mainstay_env::{Clock as _, File, LockKind, OpenMode};
pub(crate) use mainstay_types::DataDir;
use mainstay_wal::{SnapshotMark, valid_snapshots};

use crate::{Context, Failure};

/// Interval between two attempts to get a lock (bbolt, `flockRetryTimeout`).
const LOCK_RETRY: Duration = Duration::from_millis(50);
/// Waiting time after which the user gets a message.
const LOCK_MESSAGE_DELAY: Duration = Duration::from_secs(1);

/// Returns whether a db that has `applied` entries is too old for a log that begins at `mark`.
/// A start would replace the db by the one that came with a leader's snapshot.
pub(crate) fn is_db_behind(
    run: &Context<'_>,
    dir: &DataDir,
    applied: u64,
    mark: &SnapshotMark,
) -> bool {
    applied < mark.index.0 && matches!(run.disk.metadata(&dir.received_db(mark.index)), Ok(None))
}

/// Returns the newest valid snapshot record, or the beginning of the log.
pub(crate) fn newest_mark(run: &Context<'_>, dir: &DataDir) -> Result<SnapshotMark, Failure> {
    let marks = valid_snapshots(&*run.disk, &dir.wal).map_err(to_failure)?;
    Ok(marks.into_iter().max_by_key(|mark| mark.index).unwrap_or_default())
}

/// Converts an error of another crate.
pub(crate) fn to_failure(error: impl std::fmt::Display) -> Failure {
    Failure::error(error.to_string())
}

/// Formats an error about a path as Go does: call, path, reason.
pub(crate) fn path_error(call: &str, path: &Path, error: &io::Error) -> Failure {
    let why = match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    };
    Failure::error(format!("{call} {}: {why}", path.display()))
}

/// Returns an error if there is no file at `path`.
pub(crate) fn must_exist(run: &Context<'_>, path: &Path) -> Result<(), Failure> {
    must_exist_or(run, path, || path_error("stat", path, &io::ErrorKind::NotFound.into()))
}

/// Checks like [`must_exist`], with the caller's error for a missing file.
pub(crate) fn must_exist_or(
    run: &Context<'_>,
    path: &Path,
    missing: impl FnOnce() -> Failure,
) -> Result<(), Failure> {
    match run.disk.metadata(path) {
        Ok(Some(found)) if !found.is_dir => Ok(()),
        Ok(Some(_)) => Err(Failure::error(format!("{}: is a directory", path.display()))),
        Ok(None) => Err(missing()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing()),
        Err(error) => Err(path_error("stat", path, &error)),
    }
}

/// Opens a db file and takes bbolt's lock, waiting for up to `--timeout`. The lock lasts until the
/// result is dropped.
pub(crate) fn lock_db(run: &mut Context<'_>, path: &Path) -> Result<Vec<Box<dyn File>>, Failure> {
    must_exist(run, path)?;
    let timeout = run.lock_timeout;
    let began = run.clock.now();
    let mut has_warned = false;
    loop {
        if let Some(locks) = try_lock_db(run, path)? {
            return Ok(locks);
        }
        let waited = run.clock.now().saturating_sub(began);
        if timeout > Duration::ZERO && waited >= timeout {
            return Err(in_use(path));
        }
        if !has_warned && waited >= LOCK_MESSAGE_DELAY {
            has_warned = true;
            let fields = Object::default().text("path", &path.display().to_string());
            run.info(
                "waiting for another process to release the lock on the database file",
                fields,
            );
        }
        std::thread::sleep(LOCK_RETRY.min(timeout.max(LOCK_RETRY)));
    }
}

/// Makes one attempt of [`lock_db`]. A running member replaces its db at times, so each attempt
/// opens the file anew: the lock of a replaced file is free, and protects nothing.
fn try_lock_db(run: &Context<'_>, path: &Path) -> Result<Option<Vec<Box<dyn File>>>, Failure> {
    let mut locks = Vec::new();
    // Our members also lock the directory, where the file system allows that.
    if let Some(directory) = path.parent().filter(|_| DataDir::is_member_db(path))
        && let Ok(directory) = run.disk.open(directory, OpenMode::Read)
    {
        if matches!(directory.try_lock(LockKind::Flock), Ok(false)) {
            return Ok(None);
        }
        locks.push(directory);
    }
    let inode = || std::fs::metadata(path).ok().map(|found| found.ino());
    let opened = inode();
    let file = run.disk.open(path, OpenMode::Read).map_err(|e| path_error("open", path, &e))?;
    let is_locked = file.try_lock(LockKind::Flock).map_err(|e| path_error("flock", path, &e))?;
    locks.push(file);
    Ok((is_locked && inode() == opened).then_some(locks))
}

/// Locks all segments of a log, so that no member can open it.
pub(crate) fn lock_wal(run: &Context<'_>, wal: &Path) -> Result<Vec<Box<dyn File>>, Failure> {
    let mut locks = Vec::new();
    let names = run.disk.list(wal).map_err(|e| path_error("open", wal, &e))?;
    for name in names.iter().filter(|name| name.ends_with(".wal")) {
        let path = wal.join(name);
        let file =
            run.disk.open(&path, OpenMode::ReadWrite).map_err(|e| path_error("open", &path, &e))?;
        let locked = file.try_lock(LockKind::OpenFileDescription);
        if !locked.map_err(|e| path_error("lock", &path, &e))? {
            return Err(in_use(&path));
        }
        locks.push(file);
    }
    Ok(locks)
}

fn in_use(path: &Path) -> Failure {
    Failure::error(format!(
        "timeout: {} is locked by another process, perhaps a running etcd; stop it first",
        path.display()
    ))
}

/// Opens a db file for reading. If a server may use the file, the caller must have locked it.
pub(crate) fn open_db(run: &Context<'_>, path: &Path) -> Result<Reader, Failure> {
    Reader::open(&*run.disk, path).map_err(to_failure)
}

/// Opens a db like [`open_db`], and compares its pages with the member's checksums if they belong
/// to this file.
pub(crate) fn open_member_db(run: &Context<'_>, path: &Path) -> Result<Reader, Failure> {
    check_damage_marker(run, path)?;
    let checksums = checksum_path(path);
    match ChecksumLocation::open_existing(Arc::clone(&run.disk), &checksums) {
        Some(at) => {
            let (reader, _) =
                Reader::open_with_checksums(&*run.disk, path, &at).map_err(to_failure)?;
            Ok(reader)
        }
        None => open_db(run, path),
    }
}

/// Opens a db like [`open_member_db`] for changes. Every page is checked first, and the checksums
/// are kept up to date. Without checksums, later readers could not detect damaged pages.
pub(crate) fn open_member_db_for_changes(run: &Context<'_>, path: &Path) -> Result<Bolt, Failure> {
    check_damage_marker(run, path)?;
    let checksums = ChecksumLocation::open_existing(Arc::clone(&run.disk), &checksum_path(path));
    Bolt::open_with_checksums(&*run.disk, path, Options::default(), checksums, b"", &mut |_, _| {})
        .map_err(to_failure)
}

/// Compares the pages of a db with the checksums of its member, if it lies in a data directory.
pub(crate) fn compare_pages(
    run: &mut Context<'_>,
    db: &Path,
) -> Result<(), mainstay_backend::bolt::Error> {
    let Some(at) = ChecksumLocation::open_existing(Arc::clone(&run.disk), &checksum_path(db))
    else {
        return Ok(());
    };
    run.start_progress("comparing the pages with their checksums", db, 1);
    Reader::open_with_checksums(&*run.disk, db, &at)?.0.scrub(0, u64::MAX).map(drop)
}

/// Refuses a db in which its member has found damage, unless the checksums can show the damage too.
/// After a full disk or a power cut they may be outdated.
pub(crate) fn check_damage_marker(run: &Context<'_>, db: &Path) -> Result<(), Failure> {
    let checksums = checksum_path(db);
    let marker = DataDir::from_db(db).damage_marker();
    if !db.ends_with("db") || !matches!(run.disk.metadata(&marker), Ok(Some(_))) {
        return Ok(());
    }
    if let Some(at) = ChecksumLocation::open_existing(Arc::clone(&run.disk), &checksums)
        && let (_, ChecksumState::Valid) =
            Reader::open_with_checksums(&*run.disk, db, &at).map_err(to_failure)?
    {
        return Ok(());
    }
    Err(Failure::error(format!(
        "{}: its member detected damage, and no checksums remain to locate it. Use another \
         member or a backup. To accept values that may be wrong, copy the data directory and \
         then remove {}",
        db.display(),
        marker.display()
    )))
}

/// Returns the file with the page checksums of a member's db.
fn checksum_path(db: &Path) -> PathBuf {
    DataDir::from_db(db).checksums()
}

/// Removes the page checksums of a member's db, before another file replaces the db. Rewritten
/// files restart their transaction count, so old checksums could seem to match.
pub(crate) fn remove_checksums(run: &Context<'_>, db: &Path) -> Result<(), Failure> {
    let checksums = checksum_path(db);
    if run.disk.metadata(&checksums).map_err(|e| path_error("stat", &checksums, &e))?.is_none() {
        return Ok(());
    }
    run.disk.remove_file(&checksums).map_err(|e| path_error("remove", &checksums, &e))?;
    let directory = directory_of(&checksums);
    run.disk.sync_dir(directory).map_err(|e| path_error("sync", directory, &e))
}

/// Returns the only argument of a command.
pub(crate) fn one_argument(args: &[OsString]) -> Result<&OsStr, Failure> {
    match args {
        [one] => Ok(one),
        more => Err(arguments(1, more.len())),
    }
}

/// Returns cobra's error about the number of arguments.
pub(crate) fn arguments(wanted: usize, given: usize) -> Failure {
    Failure::error(format!("accepts {wanted} arg(s), received {given}"))
}

/// Refuses arguments of a command that takes none.
pub(crate) fn no_arguments(name: &str, line: &NoArguments) -> Result<(), Failure> {
    match line.args.first() {
        None => Ok(()),
        Some(first) => {
            let first = quote(first.as_bytes());
            Err(Failure::error(format!("unknown command {first} for \"etcdutl {name}\"")))
        }
    }
}

/// Returns the directory that contains a file.
pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
