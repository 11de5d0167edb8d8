//! Raft snapshot files, named `TERM-INDEX.snap` with sixteen hex digits each.
//!
//! A file is snappb.Snapshot{crc, data}: a CRC-32C and an encoded raftpb.Snapshot. etcd writes the
//! file in place. Here, a temporary file is written and renamed, so that a crash leaves no partial
//! file. The temporary name starts with `tmp`, which Go removes at startup.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_env::{Disk, OpenMode};
use mainstay_proto::{Message, raftpb, snappb};
use mainstay_raft::Snapshot;
use mainstay_types::{DataDir, Index, Term};

use crate::convert;
use crate::error::{IoContext, WalError};
use crate::record::SnapshotMark;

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
        let number = |text: &str| {
            let plain = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            plain.then(|| u64::from_str_radix(text, 16).ok()).flatten()
        };
        Some(SnapName { term: Term(number(term)?), index: Index(number(index)?) })
    }
}

impl std::fmt::Display for SnapName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{:016x}.snap", self.term.0, self.index.0)
    }
}

/// A `.snap` file that could not be read and was renamed.
#[derive(Debug)]
pub struct Broken {
    /// The new path, which ends in `.broken`.
    pub path: PathBuf,
    /// The error of the file.
    pub why: WalError,
}

/// Saves a snapshot and returns its path. The file is then durable, but valid only after
/// [`crate::Wal::save_snapshot`] has recorded it in the log.
///
/// # Errors
/// When the snapshot is empty, or the disk fails.
pub fn save(disk: &dyn Disk, dir: &Path, snapshot: &Snapshot) -> Result<PathBuf, WalError> {
    if snapshot.index.0 == 0 {
        return Err(WalError::Invalid("an empty snapshot".into()));
    }
    let data = convert::snapshot_to_pb(snapshot).encode_to_vec();
    let crc = crc32c::crc32c(&data);
    let file = snappb::Snapshot { crc: Some(crc), data: Some(data.into()) };
    let name = SnapName { term: snapshot.term, index: snapshot.index };
    write(disk, dir, &name.to_string(), &file.encode_to_vec())
}

/// Writes a file atomically: complete, or not at all.
fn write(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<PathBuf, WalError> {
    let temporary = dir.join(format!("tmp.{name}"));
    if disk.metadata(&temporary).context("look at", &temporary)?.is_some() {
        disk.remove_file(&temporary).context("remove", &temporary)?;
    }
    let file = disk.open(&temporary, OpenMode::CreateNew).context("create", &temporary)?;
    let written = file.write_at(0, bytes).context("write", &temporary);
    let written = written.and_then(|()| file.sync().context("sync", &temporary));
    if let Err(error) = written {
        // Best effort: the next save replaces a leftover file.
        let _ = disk.remove_file(&temporary);
        return Err(error);
    }
    let path = dir.join(name);
    disk.rename(&temporary, &path).context("rename", &temporary)?;
    disk.sync_dir(dir).context("sync", dir)?;
    Ok(path)
}

/// Returns the `.snap` files of a directory, oldest first. A missing directory has none.
///
/// # Errors
/// When the disk fails.
pub fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<SnapName>, WalError> {
    let names = match disk.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        names => names.context("list", dir)?,
    };
    let mut snaps: Vec<SnapName> = names.iter().filter_map(|name| SnapName::parse(name)).collect();
    snaps.sort_unstable();
    Ok(snaps)
}

/// The error number of a read from a bad sector.
const EIO: i32 = 5;

/// Reads one `.snap` file.
///
/// # Errors
/// When the file is damaged or contains another snapshot than its name says, or the disk fails.
pub fn load(disk: &dyn Disk, dir: &Path, name: SnapName) -> Result<Snapshot, WalError> {
    let path = dir.join(name.to_string());
    let file = disk.open(&path, OpenMode::Read).context("open", &path)?;
    let mut bytes = vec![0; file.len().context("measure", &path)? as usize];
    let corrupt = |expected: &str, found: String| WalError::Corrupt {
        file: path.clone(),
        offset: 0,
        expected: expected.into(),
        found,
    };
    match file.read_exact_at(0, &mut bytes) {
        Err(error) if error.raw_os_error() == Some(EIO) => {
            return Err(corrupt("a snapshot", format!("an unreadable sector: {error}")));
        }
        read => read.context("read", &path)?,
    }
    if bytes.is_empty() {
        return Err(corrupt("a snapshot", "an empty file".into()));
    }
    let outer = snappb::Snapshot::decode(Bytes::from(bytes))
        .map_err(|error| corrupt("a snapshot with its crc", error.to_string()))?;
    // In etcd, a crc of 0 marks an incomplete file.
    let (Some(crc @ 1..), Some(data)) = (outer.crc, outer.data) else {
        return Err(corrupt("a crc and data", "one of them missing".into()));
    };
    let is = crc32c::crc32c(&data);
    if is != crc {
        return Err(corrupt(&format!("data with crc {crc:#010x}"), format!("crc {is:#010x}")));
    }
    let snapshot = raftpb::Snapshot::decode(data)
        .map_err(|error| corrupt("a raft snapshot", error.to_string()))?;
    let snapshot = convert::snapshot_from_pb(snapshot);
    let inside = SnapName { term: snapshot.term, index: snapshot.index };
    if inside != name {
        return Err(corrupt(&format!("the snapshot {name}"), format!("{inside}")));
    }
    Ok(snapshot)
}

/// Loads the newest readable `.snap` file among `marks`, which [`crate::valid_snapshots`] returns.
/// Damaged newer files are renamed to `NAME.snap.broken` and returned as well.
///
/// # Errors
/// When the disk fails.
pub fn load_newest(
    disk: &dyn Disk,
    dir: &Path,
    marks: &[SnapshotMark],
) -> Result<(Option<Snapshot>, Vec<Broken>), WalError> {
    let mut broken = Vec::new();
    let mut newest = None;
    for name in list(disk, dir)?.into_iter().rev() {
        match load(disk, dir, name) {
            Ok(snapshot) => {
                let known =
                    |mark: &SnapshotMark| (mark.index, mark.term) == (name.index, name.term);
                if marks.iter().any(known) {
                    newest = Some(snapshot);
                    break;
                }
            }
            Err(why @ WalError::Corrupt { .. }) => {
                let path = dir.join(format!("{name}.broken"));
                let from = dir.join(name.to_string());
                disk.rename(&from, &path).context("rename", &from)?;
                broken.push(Broken { path, why });
            }
            Err(error) => return Err(error),
        }
    }
    if !broken.is_empty() {
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok((newest, broken))
}

/// Prepares the directory for a log that restarts at `snapshot`: saves its file, and renames newer
/// ones, which that log will not record, to `NAME.snap.broken`.
///
/// # Errors
/// When the disk fails.
pub fn restart_at(disk: &dyn Disk, dir: &Path, snapshot: &Snapshot) -> Result<(), WalError> {
    let name = SnapName { term: snapshot.term, index: snapshot.index };
    if snapshot.index > Index(0) && load(disk, dir, name).is_err() {
        save(disk, dir, snapshot)?;
    }
    for newer in list(disk, dir)?.iter().filter(|other| other.index > snapshot.index) {
        let path = dir.join(newer.to_string());
        disk.rename(&path, &dir.join(format!("{newer}.broken"))).context("rename", &path)?;
    }
    disk.sync_dir(dir).context("sync", dir)
}

/// Removes the oldest `.snap` files until `keep` are left, at least one. Returns the number of
/// removed files. `recorded` is the index of the newest snapshot in the log. Newer files, left by a
/// crash, are neither counted nor removed.
///
/// # Errors
/// When the disk fails.
pub fn purge(disk: &dyn Disk, dir: &Path, recorded: Index, keep: usize) -> Result<usize, WalError> {
    let mut names = list(disk, dir)?;
    names.retain(|name| name.index <= recorded);
    let excess = names.len().saturating_sub(keep.max(1));
    for name in &names[..excess] {
        let path = dir.join(name.to_string());
        disk.remove_file(&path).context("remove", &path)?;
    }
    if excess > 0 {
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok(excess)
}

/// Removes received databases (`INDEX.snap.db`) that are older than the snapshot at `index`.
/// Returns their number.
///
/// # Errors
/// When the disk fails.
pub fn purge_received(disk: &dyn Disk, dir: &Path, index: Index) -> Result<usize, WalError> {
    remove_received(disk, dir, |received| received < index)
}

/// Removes the `.snap` files and received databases after the snapshot at `index`, before a forced
/// new cluster changes history. A crash may have left their records in the log. A record counts once
/// the new history reaches its index, and a start would then install the db of the old cluster.
///
/// # Errors
/// When the disk fails.
pub fn remove_after(disk: &dyn Disk, dir: &Path, index: Index) -> Result<(), WalError> {
    for name in list(disk, dir)?.iter().filter(|name| name.index > index) {
        let path = dir.join(name.to_string());
        disk.remove_file(&path).context("remove", &path)?;
    }
    disk.sync_dir(dir).context("sync", dir)?;
    remove_received(disk, dir, |received| received > index).map(drop)
}

fn remove_received(
    disk: &dyn Disk,
    dir: &Path,
    is_chosen: impl Fn(Index) -> bool,
) -> Result<usize, WalError> {
    let mut removed = 0;
    for name in disk.list(dir).context("list", dir)? {
        if DataDir::received_db_index(&name).is_some_and(&is_chosen) {
            let path = dir.join(name);
            match disk.remove_in_background(&path) {
                // Raft removes the db of a replaced snapshot too.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                done => done.context("remove", &path)?,
            }
            removed += 1;
        }
    }
    if removed > 0 {
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok(removed)
}
