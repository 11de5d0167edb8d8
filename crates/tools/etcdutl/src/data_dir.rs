//! Access to the files of a data directory, and the file locks between servers and tools.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::bolt::{Bolt, BoltOptions, BoltReader, ChecksumLocation};
use mainstay_cli::args::ExtraArgs;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_cli::quote::quote;
use mainstay_env::{Clock as _, File, LockKind, OpenMode};
use mainstay_snapshot_file::check_damage_marker;
pub(crate) use mainstay_types::DataDir;
use mainstay_wal::{SnapshotRecord, valid_snapshots};

use crate::{EtcdutlContext, EtcdutlFailure};

/// Interval between attempts to acquire a lock (bbolt, `flockRetryTimeout`).
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a lock before logging a message.
const LOCK_MESSAGE_DELAY: Duration = Duration::from_secs(1);

/// Returns whether a database at `applied_index` is too old for a log that starts at
/// `snapshot_record`.
///
/// It is not too old if the database from a leader's snapshot is waiting next to it, because the
/// member installs that one at startup.
pub(crate) fn is_db_older_than_log(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
    applied_index: u64,
    snapshot_record: &SnapshotRecord,
) -> bool {
    applied_index < snapshot_record.index.0
        && matches!(context.disk.metadata(&dir.received_db(snapshot_record.index)), Ok(None))
}

/// Returns the newest valid snapshot record, or the beginning of the log.
pub(crate) fn read_newest_snapshot_record(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
) -> Result<SnapshotRecord, EtcdutlFailure> {
    let snapshot_records = valid_snapshots(&*context.disk, &dir.wal).map_err(to_failure)?;
    Ok(snapshot_records.into_iter().max_by_key(|record| record.index).unwrap_or_default())
}

/// Wraps an error or a message in a failure with exit code 1.
pub(crate) fn to_failure(error: impl std::fmt::Display) -> EtcdutlFailure {
    EtcdutlFailure::error(error.to_string())
}

/// Formats an I/O error like Go's `PathError`: `operation path: reason`.
pub(crate) fn path_error(operation: &str, path: &Path, error: &io::Error) -> EtcdutlFailure {
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        // The refusal of a planted link has its own message.
        io::ErrorKind::PermissionDenied if error.get_ref().is_none() => {
            "permission denied".to_owned()
        }
        _ => error.to_string(),
    };
    EtcdutlFailure::error(format!("{operation} {}: {reason}", path.display()))
}

pub(crate) fn path_exists(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<bool, EtcdutlFailure> {
    let metadata = context.disk.metadata(path).map_err(|error| path_error("stat", path, &error))?;
    Ok(metadata.is_some())
}

pub(crate) fn remove_file_if_exists(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<(), EtcdutlFailure> {
    if path_exists(context, path)? {
        context.disk.remove_file(path).map_err(|error| path_error("remove", path, &error))?;
    }
    Ok(())
}

pub(crate) fn create_dir_all(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<(), EtcdutlFailure> {
    context.disk.create_dir_all(path).map_err(|error| path_error("mkdir", path, &error))
}

pub(crate) fn sync_dir(context: &EtcdutlContext<'_>, path: &Path) -> Result<(), EtcdutlFailure> {
    context.disk.sync_dir(path).map_err(|error| path_error("sync", path, &error))
}

pub(crate) fn rename(
    context: &EtcdutlContext<'_>,
    from: &Path,
    to: &Path,
) -> Result<(), EtcdutlFailure> {
    context.disk.rename(from, to).map_err(|error| path_error("rename", from, &error))
}

/// Returns an error if there is no file at `path`.
pub(crate) fn require_file(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<(), EtcdutlFailure> {
    require_file_or(context, path, || path_error("stat", path, &io::ErrorKind::NotFound.into()))
}

/// Like [`require_file`], but with a custom error for a missing file.
pub(crate) fn require_file_or(
    context: &EtcdutlContext<'_>,
    path: &Path,
    not_found_error: impl FnOnce() -> EtcdutlFailure,
) -> Result<(), EtcdutlFailure> {
    match context.disk.metadata(path) {
        Ok(Some(metadata)) if !metadata.is_dir => Ok(()),
        Ok(Some(_)) => Err(EtcdutlFailure::error(format!("{}: is a directory", path.display()))),
        Ok(None) => Err(not_found_error()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(not_found_error()),
        Err(error) => Err(path_error("stat", path, &error)),
    }
}

/// Acquires bbolt's lock on a database file, waiting for up to `--timeout`. The lock is held until
/// the returned files are dropped.
pub(crate) fn lock_db(
    context: &mut EtcdutlContext<'_>,
    path: &Path,
) -> Result<Vec<Box<dyn File>>, EtcdutlFailure> {
    require_file(context, path)?;

    let timeout = context.lock_timeout;
    let start = context.clock.now();
    let mut has_warned = false;
    loop {
        if let Some(locks) = try_lock_db(context, path)? {
            return Ok(locks);
        }

        let elapsed = context.clock.now().saturating_sub(start);
        if timeout > Duration::ZERO && elapsed >= timeout {
            return Err(file_locked_error(path));
        }
        if !has_warned && elapsed >= LOCK_MESSAGE_DELAY {
            has_warned = true;
            let fields = JsonObjectBuilder::default().text("path", &path.display().to_string());
            context.info(
                "waiting for another process to release the lock on the database file",
                fields,
            );
        }
        std::thread::sleep(LOCK_RETRY_INTERVAL.min(timeout.max(LOCK_RETRY_INTERVAL)));
    }
}

/// Tries once to lock a database. A running member sometimes replaces the file, so every attempt
/// reopens it: the lock on a replaced file can be acquired, but protects nothing.
fn try_lock_db(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<Option<Vec<Box<dyn File>>>, EtcdutlFailure> {
    let mut locks = Vec::new();
    // Mainstay members also lock the directory if the file system supports it.
    if let Some(directory) = path.parent().filter(|_| DataDir::is_member_db(path))
        && let Ok(directory) = context.disk.open(directory, OpenMode::Read)
    {
        if matches!(directory.try_lock(LockKind::Flock), Ok(false)) {
            return Ok(None);
        }
        locks.push(directory);
    }

    let read_inode = || std::fs::metadata(path).ok().map(|metadata| metadata.ino());
    let original_inode = read_inode();
    let file = context
        .disk
        .open(path, OpenMode::Read)
        .map_err(|error| path_error("open", path, &error))?;
    let is_locked =
        file.try_lock(LockKind::Flock).map_err(|error| path_error("flock", path, &error))?;
    locks.push(file);
    Ok((is_locked && read_inode() == original_inode).then_some(locks))
}

/// Locks all segments of a log, so that no member can open it.
pub(crate) fn lock_wal(
    context: &EtcdutlContext<'_>,
    wal: &Path,
) -> Result<Vec<Box<dyn File>>, EtcdutlFailure> {
    let mut locks = Vec::new();
    let names = context.disk.list(wal).map_err(|error| path_error("open", wal, &error))?;
    for name in names.iter().filter(|name| name.ends_with(".wal")) {
        let path = wal.join(name);
        let file = context
            .disk
            .open(&path, OpenMode::ReadWrite)
            .map_err(|error| path_error("open", &path, &error))?;
        let is_locked = file
            .try_lock(LockKind::OpenFileDescription)
            .map_err(|error| path_error("lock", &path, &error))?;
        if !is_locked {
            return Err(file_locked_error(&path));
        }
        locks.push(file);
    }
    Ok(locks)
}

fn file_locked_error(path: &Path) -> EtcdutlFailure {
    EtcdutlFailure::error(format!(
        "timeout: {} is locked by another process, perhaps a running etcd; stop it first",
        path.display()
    ))
}

/// Opens a database for reading. If a server may be using it, the caller must lock it first.
pub(crate) fn open_db(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<BoltReader, EtcdutlFailure> {
    BoltReader::open(&*context.disk, path).map_err(to_failure)
}

/// Like [`open_db`], but verifies pages against the member's checksums, provided that they belong
/// to this file.
pub(crate) fn open_member_db(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<BoltReader, EtcdutlFailure> {
    check_damage_marker(&context.disk, path).map_err(to_failure)?;
    let checksums = checksum_path(path);
    match ChecksumLocation::open_existing(Arc::clone(&context.disk), &checksums) {
        Some(location) => {
            let (reader, _) = BoltReader::open_with_checksums(&*context.disk, path, &location)
                .map_err(to_failure)?;
            Ok(reader)
        }
        None => open_db(context, path),
    }
}

/// Like [`open_member_db`], but for writing. Every page is verified first, and the checksums are
/// kept up to date so that later readers can still detect damaged pages.
pub(crate) fn open_member_db_for_changes(
    context: &EtcdutlContext<'_>,
    path: &Path,
) -> Result<Bolt, EtcdutlFailure> {
    check_damage_marker(&context.disk, path).map_err(to_failure)?;
    let checksums =
        ChecksumLocation::open_existing(Arc::clone(&context.disk), &checksum_path(path));
    Bolt::open_with_checksums(
        &*context.disk,
        path,
        BoltOptions::default(),
        checksums,
        b"",
        &mut |_, _| {},
    )
    .map_err(to_failure)
}

/// Returns the path of the page checksum file for a member's database.
fn checksum_path(db: &Path) -> PathBuf {
    DataDir::from_db(db).page_checksums_file()
}

/// Removes the page checksums before a database is replaced. Transaction IDs start over in a
/// rewritten file, so the old checksums could appear to belong to it.
pub(crate) fn remove_checksums(
    context: &EtcdutlContext<'_>,
    db: &Path,
) -> Result<(), EtcdutlFailure> {
    let checksums = checksum_path(db);
    if !path_exists(context, &checksums)? {
        return Ok(());
    }

    context
        .disk
        .remove_file(&checksums)
        .map_err(|error| path_error("remove", &checksums, &error))?;
    sync_dir(context, parent_dir(&checksums))
}

/// Returns the only argument of a command.
pub(crate) fn require_one_argument(args: &[OsString]) -> Result<&OsStr, EtcdutlFailure> {
    match args {
        [argument] => Ok(argument),
        _ => Err(argument_count_error(1, args.len())),
    }
}

/// Returns the error that cobra reports for a wrong number of arguments.
pub(crate) fn argument_count_error(expected_count: usize, actual_count: usize) -> EtcdutlFailure {
    EtcdutlFailure::error(format!("accepts {expected_count} arg(s), received {actual_count}"))
}

/// Fails if positional arguments were passed to a command that accepts none.
pub(crate) fn reject_arguments(command: &str, args: &ExtraArgs) -> Result<(), EtcdutlFailure> {
    match args.args.first() {
        None => Ok(()),
        Some(argument) => {
            let argument = quote(argument.as_bytes());
            Err(EtcdutlFailure::error(format!(
                "unknown command {argument} for \"etcdutl {command}\""
            )))
        }
    }
}

/// Returns the directory that contains a file.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
