//! Raft snapshot files, named `TERM-INDEX.snap` with sixteen hex digits each.
//!
//! A file is a `snappb.Snapshot`: a CRC-32C and an encoded `raftpb.Snapshot`. Upstream writes the
//! file in place. This module writes and renames a temporary file, so that a crash leaves no
//! partial snapshot. The temporary name starts with `tmp`, so upstream removes it at startup.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_env::{Disk, OpenMode};
use mainstay_proto::{Message, raftpb, snappb};
use mainstay_raft::Snapshot;
use mainstay_types::{DataDir, Index, Term, crc32c};

use crate::convert;
use crate::error::{IoContext, WalError};
use crate::name::parse_padded_hex;
use crate::record::SnapshotRecord;

/// The name of a `.snap` file, ordered by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapName {
    /// The term of the entry at `index`.
    pub term: Term,
    /// The last index that the snapshot covers.
    pub index: Index,
}

impl SnapName {
    fn parse(name: &str) -> Option<SnapName> {
        let (term, index) = name.strip_suffix(".snap")?.split_once('-')?;
        Some(SnapName {
            term: Term(parse_padded_hex(term)?),
            index: Index(parse_padded_hex(index)?),
        })
    }
}

impl std::fmt::Display for SnapName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{:016x}.snap", self.term.0, self.index.0)
    }
}

/// A `.snap` file that could not be read and was renamed.
#[derive(Debug)]
pub struct BrokenSnapFile {
    /// The new path, which ends in `.broken`.
    pub path: PathBuf,
    /// The reason why the file could not be read.
    pub error: WalError,
}

/// Saves a snapshot and returns its path. The file is then durable, but valid only after
/// [`crate::Wal::save_snapshot`] has recorded it in the log.
///
/// # Errors
/// Fails if the snapshot is empty, or on an I/O error.
pub fn save(disk: &dyn Disk, dir: &Path, snapshot: &Snapshot) -> Result<PathBuf, WalError> {
    if snapshot.index.0 == 0 {
        return Err(WalError::Invalid("an empty snapshot".into()));
    }

    let data = convert::snapshot_to_pb(snapshot).encode_to_vec();
    let crc = crc32c(&data);
    let envelope = snappb::Snapshot { crc: Some(crc), data: Some(data.into()) };
    let name = SnapName { term: snapshot.term, index: snapshot.index };
    write_atomically(disk, dir, &name.to_string(), &envelope.encode_to_vec())
}

/// Writes a file so that after a crash it is either complete or absent.
fn write_atomically(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    bytes: &[u8],
) -> Result<PathBuf, WalError> {
    let temp_path = dir.join(format!("tmp.{name}"));
    if disk.metadata(&temp_path).context("look at", &temp_path)?.is_some() {
        disk.remove_file(&temp_path).context("remove", &temp_path)?;
    }

    let file = disk.open(&temp_path, OpenMode::CreateNew).context("create", &temp_path)?;
    let result = file
        .write_at(0, bytes)
        .context("write", &temp_path)
        .and_then(|()| file.sync().context("sync", &temp_path));
    if let Err(error) = result {
        // Best effort: the next save replaces a leftover file.
        let _ = disk.remove_file(&temp_path);
        return Err(error);
    }

    let path = dir.join(name);
    disk.rename(&temp_path, &path).context("rename", &temp_path)?;
    disk.sync_dir(dir).context("sync", dir)?;
    Ok(path)
}

/// Returns the `.snap` files of a directory, oldest first. A missing directory has none.
///
/// # Errors
/// Fails on an I/O error.
pub fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<SnapName>, WalError> {
    let names = match disk.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        names => names.context("list", dir)?,
    };
    let mut snaps: Vec<SnapName> = names.iter().filter_map(|name| SnapName::parse(name)).collect();
    snaps.sort_unstable();
    Ok(snaps)
}

/// The `errno` value for a read from a bad sector.
const EIO: i32 = 5;

/// Reads and verifies one `.snap` file.
///
/// # Errors
/// Fails if the file is damaged, if its content does not match its name, or on an I/O error.
pub fn load(disk: &dyn Disk, dir: &Path, name: SnapName) -> Result<Snapshot, WalError> {
    let path = dir.join(name.to_string());
    let file = disk.open(&path, OpenMode::Read).context("open", &path)?;
    let mut bytes = vec![0; file.len().context("measure", &path)? as usize];
    let corruption_error = |expected: &str, found: String| WalError::Corrupt {
        file: path.clone(),
        offset: 0,
        expected: expected.into(),
        found,
    };

    match file.read_exact_at(0, &mut bytes) {
        Err(error) if error.raw_os_error() == Some(EIO) => {
            return Err(corruption_error("a snapshot", format!("an unreadable sector: {error}")));
        }
        result => result.context("read", &path)?,
    }
    if bytes.is_empty() {
        return Err(corruption_error("a snapshot", "an empty file".into()));
    }

    let envelope = snappb::Snapshot::decode(Bytes::from(bytes))
        .map_err(|error| corruption_error("a snapshot with its crc", error.to_string()))?;
    // Upstream treats a checksum of 0 as an incomplete file.
    let (Some(crc @ 1..), Some(data)) = (envelope.crc, envelope.data) else {
        return Err(corruption_error("a crc and data", "one of them missing".into()));
    };
    let computed_crc = crc32c(&data);
    if computed_crc != crc {
        return Err(corruption_error(
            &format!("data with crc {crc:#010x}"),
            format!("crc {computed_crc:#010x}"),
        ));
    }

    let message = raftpb::Snapshot::decode(data)
        .map_err(|error| corruption_error("a raft snapshot", error.to_string()))?;
    let snapshot = convert::snapshot_from_pb(message);
    let actual_name = SnapName { term: snapshot.term, index: snapshot.index };
    if actual_name != name {
        return Err(corruption_error(&format!("the snapshot {name}"), format!("{actual_name}")));
    }
    Ok(snapshot)
}

/// Loads the newest readable `.snap` file among `snapshot_records`, which
/// [`crate::valid_snapshots`] returns. Damaged newer files are renamed to `NAME.snap.broken` and
/// returned as well.
///
/// # Errors
/// Fails on an I/O error.
pub fn load_newest(
    disk: &dyn Disk,
    dir: &Path,
    snapshot_records: &[SnapshotRecord],
) -> Result<(Option<Snapshot>, Vec<BrokenSnapFile>), WalError> {
    let mut broken_files = Vec::new();
    let mut newest_snapshot = None;
    for name in list(disk, dir)?.into_iter().rev() {
        match load(disk, dir, name) {
            Ok(snapshot) => {
                let matches_file = |snapshot_record: &SnapshotRecord| {
                    (snapshot_record.index, snapshot_record.term) == (name.index, name.term)
                };
                if snapshot_records.iter().any(matches_file) {
                    newest_snapshot = Some(snapshot);
                    break;
                }
            }
            Err(error @ WalError::Corrupt { .. }) => {
                let path = dir.join(format!("{name}.broken"));
                let old_path = dir.join(name.to_string());
                disk.rename(&old_path, &path).context("rename", &old_path)?;
                broken_files.push(BrokenSnapFile { path, error });
            }
            Err(error) => return Err(error),
        }
    }

    if !broken_files.is_empty() {
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok((newest_snapshot, broken_files))
}

/// Prepares the directory for a log that restarts at `snapshot`: saves its file, and renames newer
/// ones, which that log will not record, to `NAME.snap.broken`.
///
/// # Errors
/// Fails on an I/O error.
pub fn reset_to_snapshot(disk: &dyn Disk, dir: &Path, snapshot: &Snapshot) -> Result<(), WalError> {
    let name = SnapName { term: snapshot.term, index: snapshot.index };
    if snapshot.index > Index(0) && load(disk, dir, name).is_err() {
        save(disk, dir, snapshot)?;
    }

    for newer_name in list(disk, dir)?.iter().filter(|other| other.index > snapshot.index) {
        let path = dir.join(newer_name.to_string());
        disk.rename(&path, &dir.join(format!("{newer_name}.broken"))).context("rename", &path)?;
    }
    disk.sync_dir(dir).context("sync", dir)
}

/// Removes the oldest `.snap` files until `keep_count` remain, but always keeps one. Returns the
/// number of files removed. `recorded_index` is the index of the newest snapshot in the log. Newer
/// files, left by a crash, are neither counted nor removed.
///
/// # Errors
/// Fails on an I/O error.
pub fn purge(
    disk: &dyn Disk,
    dir: &Path,
    recorded_index: Index,
    keep_count: usize,
) -> Result<usize, WalError> {
    let mut names = list(disk, dir)?;
    names.retain(|name| name.index <= recorded_index);
    let excess_count = names.len().saturating_sub(keep_count.max(1));

    for name in &names[..excess_count] {
        let path = dir.join(name.to_string());
        disk.remove_file(&path).context("remove", &path)?;
    }
    if excess_count > 0 {
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok(excess_count)
}

/// Removes received databases (`INDEX.snap.db`) that are older than the snapshot at `index`.
/// Returns the number of files removed.
///
/// # Errors
/// Fails on an I/O error.
pub fn purge_received_dbs(disk: &dyn Disk, dir: &Path, index: Index) -> Result<usize, WalError> {
    remove_received_dbs(disk, dir, |db_index| db_index < index)
}

/// Removes the `.snap` files and received databases after the snapshot at `index`, before a forced
/// new cluster changes history. A crash may have left their records in the log. Such a record
/// becomes valid once the new history reaches its index, and the next startup would then install
/// the old cluster's database.
///
/// # Errors
/// Fails on an I/O error.
pub fn remove_after(disk: &dyn Disk, dir: &Path, index: Index) -> Result<(), WalError> {
    for name in list(disk, dir)?.iter().filter(|name| name.index > index) {
        let path = dir.join(name.to_string());
        disk.remove_file(&path).context("remove", &path)?;
    }
    disk.sync_dir(dir).context("sync", dir)?;
    remove_received_dbs(disk, dir, |db_index| db_index > index).map(drop)
}

fn remove_received_dbs(
    disk: &dyn Disk,
    dir: &Path,
    should_remove: impl Fn(Index) -> bool,
) -> Result<usize, WalError> {
    let mut removed_count = 0;
    for name in disk.list(dir).context("list", dir)? {
        if DataDir::received_db_index(&name).is_some_and(&should_remove) {
            let path = dir.join(name);
            match disk.remove_in_background(&path) {
                // Raft also removes the databases of superseded snapshots, so it may be gone.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                result => result.context("remove", &path)?,
            }
            removed_count += 1;
        }
    }

    if removed_count > 0 {
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok(removed_count)
}
