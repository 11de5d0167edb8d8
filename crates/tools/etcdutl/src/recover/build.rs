//! Builds the data directory of a single-member cluster from a survivor's data directory.

use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_env_os::GuardedDisk;
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::{SnapshotRecord, Wal, WalMetadata};

use super::Survivor;
use crate::data_dir::{
    DataDir, create_dir_all, parent_dir, path_error, path_exists, rename, sync_dir, to_failure,
};
use crate::repair::copy_file;
use crate::{EtcdutlContext, EtcdutlFailure};

/// Copies the survivor's database and log, and appends committed entries in `term` that remove all
/// other members. The directory is built under a temporary name and then renamed atomically.
pub(super) fn create_single_member_cluster(
    context: &mut EtcdutlContext<'_>,
    survivor: &Survivor,
    other_members: &[MemberId],
    term: u64,
    target_dir: &Path,
) -> Result<(), EtcdutlFailure> {
    if path_exists(context, target_dir)? {
        return Err(to_failure(format!("{} already exists", target_dir.display())));
    }

    let staging_dir = staging_path(target_dir);
    if path_exists(context, &staging_dir)? {
        context
            .disk
            .remove_dir_all(&staging_dir)
            .map_err(|error| path_error("remove", &staging_dir, &error))?;
    }
    if let Err(failure) = write_data_dir(context, survivor, other_members, term, &staging_dir) {
        // Best effort: the next run removes a leftover directory.
        let _ = context.disk.remove_dir_all(&staging_dir);
        return Err(failure);
    }

    rename(context, &staging_dir, target_dir)?;
    let parent = parent_dir(target_dir);
    sync_dir(context, parent)
}

fn staging_path(target_dir: &Path) -> PathBuf {
    let mut name = target_dir.file_name().unwrap_or_default().to_owned();
    name.push(".recover.tmp");
    target_dir.with_file_name(name)
}

fn write_data_dir(
    context: &mut EtcdutlContext<'_>,
    survivor: &Survivor,
    other_members: &[MemberId],
    term: u64,
    staging_dir: &Path,
) -> Result<(), EtcdutlFailure> {
    let source = DataDir::new(&survivor.root);
    let target = DataDir::new(staging_dir);
    create_dir_all(context, staging_dir)?;
    // The member's user must own the new directory. Files created in it inherit that owner.
    if let Ok(metadata) = std::fs::metadata(&source.snap)
        && let Ok(directory) = GuardedDisk.open_directory(staging_dir)
    {
        // Some file systems have no owners, and only root may change them.
        let _ = fchown(directory, Some(metadata.uid()), Some(metadata.gid()));
    }

    create_dir_all(context, &target.snap)?;
    context.start_progress("copying", &source.snap, 1);
    for name in
        context.disk.list(&source.snap).map_err(|error| path_error("open", &source.snap, &error))?
    {
        let is_leftover =
            name.contains(".tmp") || name.ends_with(".broken") || name.starts_with("tmp");
        let path = source.snap.join(&name);
        let target_path = target.snap.join(&name);
        let metadata =
            context.disk.metadata(&path).map_err(|error| path_error("stat", &path, &error))?;
        if let Some(metadata) = metadata.filter(|metadata| !metadata.is_dir && !is_leftover) {
            copy_file(context, &path, &target_path, metadata.len)?;
        }
    }
    mainstay_wal::snap::remove_after(&*context.disk, &target.snap, survivor.snapshot_record.index)
        .map_err(to_failure)?;

    write_log(context, survivor, other_members, term, &target.wal)?;
    for directory in [&*target.snap, &target.wal, parent_dir(&target.wal), staging_dir] {
        sync_dir(context, directory)?;
    }
    Ok(())
}

/// Writes a new WAL instead of copying the old one. The old one may contain the record of a
/// leader's snapshot that never took effect, but would become valid as the commit index advances.
fn write_log(
    context: &EtcdutlContext<'_>,
    survivor: &Survivor,
    other_members: &[MemberId],
    term: u64,
    wal_dir: &Path,
) -> Result<(), EtcdutlFailure> {
    let metadata = WalMetadata { member: survivor.member, cluster: survivor.cluster };
    let mut wal = Wal::create(context.disk.clone(), wal_dir, metadata).map_err(to_failure)?;
    if survivor.snapshot_record.index.0 > 0 {
        // The snapshot records of etcd 3.4 do not include the configuration.
        let conf_state = survivor
            .snapshot_record
            .conf_state
            .clone()
            .or_else(|| Some(survivor.configuration.conf_state.clone()));
        let snapshot_record = SnapshotRecord { conf_state, ..survivor.snapshot_record.clone() };
        wal.save_received_snapshot(&snapshot_record, Some(survivor.hard_state))
            .map_err(to_failure)?;
    }

    let mut index = survivor.last_index();
    let mut entries = survivor.entries.clone();
    for member_id in other_members {
        index += 1;
        let change = ConfChange {
            id: 0,
            kind: ConfChangeKind::RemoveNode,
            node: *member_id,
            context: Bytes::new(),
        };
        entries.push(Entry {
            term: Term(term),
            index: Index(index),
            kind: EntryKind::ConfChange,
            data: change.encode(),
        });
    }

    let hard_state = HardState { term: Term(term), vote: survivor.member, commit: Index(index) };
    wal.save(Some(&hard_state), &entries, true).map_err(to_failure)?;
    wal.close().map_err(to_failure)
}
