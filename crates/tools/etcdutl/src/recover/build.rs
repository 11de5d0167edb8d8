//! Builds the directory of a cluster with one member from that of a survivor.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::{Metadata, SnapshotMark, Wal};

use super::Survivor;
use crate::data_dir::{DataDir, directory_of, path_error, to_failure};
use crate::repair::copy;
use crate::{Context, Failure};

/// Copies the survivor's db and log, and appends committed entries of `term` that remove all other
/// members. One rename then gives the directory its final name.
pub(super) fn cluster_of_one(
    run: &mut Context<'_>,
    best: &Survivor,
    others: &[MemberId],
    term: u64,
    to: &Path,
) -> Result<(), Failure> {
    if run.disk.metadata(to).map_err(|e| path_error("stat", to, &e))?.is_some() {
        return Err(to_failure(format!("{} already exists", to.display())));
    }
    let building = building_path(to);
    if run.disk.metadata(&building).map_err(|e| path_error("stat", &building, &e))?.is_some() {
        run.disk.remove_dir_all(&building).map_err(|e| path_error("remove", &building, &e))?;
    }
    let made = build(run, best, others, term, &building);
    if let Err(failure) = made {
        // Best effort: the next run removes a leftover directory.
        let _ = run.disk.remove_dir_all(&building);
        return Err(failure);
    }
    run.disk.rename(&building, to).map_err(|e| path_error("rename", &building, &e))?;
    let parent = directory_of(to);
    run.disk.sync_dir(parent).map_err(|e| path_error("sync", parent, &e))
}

fn building_path(to: &Path) -> PathBuf {
    let mut name = to.file_name().unwrap_or_default().to_owned();
    name.push(".recover.tmp");
    to.with_file_name(name)
}

fn build(
    run: &mut Context<'_>,
    best: &Survivor,
    others: &[MemberId],
    term: u64,
    building: &Path,
) -> Result<(), Failure> {
    let from = DataDir::new(&best.root);
    let target = DataDir::new(building);
    run.disk.create_dir_all(building).map_err(|e| path_error("mkdir", building, &e))?;
    // The member's user must own the new directory, wherever it lies. All files in it follow.
    if let Ok(old) = std::fs::metadata(&from.snap) {
        // Some file systems have no owners, and only root may change them.
        let _ = lchown(building, Some(old.uid()), Some(old.gid()));
    }
    run.disk.create_dir_all(&target.snap).map_err(|e| path_error("mkdir", &target.snap, &e))?;
    run.start_progress("copying", &from.snap, 1);
    for name in run.disk.list(&from.snap).map_err(|e| path_error("open", &from.snap, &e))? {
        let is_left = name.contains(".tmp") || name.ends_with(".broken") || name.starts_with("tmp");
        let path = from.snap.join(&name);
        let copied = target.snap.join(&name);
        let found = run.disk.metadata(&path).map_err(|e| path_error("stat", &path, &e))?;
        if let Some(found) = found.filter(|found| !found.is_dir && !is_left) {
            copy(run, &path, &copied, found.len)?;
        }
    }
    mainstay_wal::snap::remove_after(&*run.disk, &target.snap, best.mark.index)
        .map_err(to_failure)?;
    write_log(run, best, others, term, &target.wal)?;
    for made in [&*target.snap, &target.wal, directory_of(&target.wal), building] {
        run.disk.sync_dir(made).map_err(|e| path_error("sync", made, &e))?;
    }
    Ok(())
}

/// Writes the log anew. The old one may have the record of a leader's snapshot that never counted,
/// and that would count once later entries are committed.
fn write_log(
    run: &Context<'_>,
    best: &Survivor,
    others: &[MemberId],
    term: u64,
    to: &Path,
) -> Result<(), Failure> {
    let metadata = Metadata { member: best.member, cluster: best.cluster };
    let mut wal = Wal::create(run.disk.clone(), to, metadata).map_err(to_failure)?;
    if best.mark.index.0 > 0 {
        // Logs of etcd 3.4 have no members in their records.
        let conf_state =
            best.mark.conf_state.clone().or_else(|| Some(best.configuration.conf_state.clone()));
        let mark = SnapshotMark { conf_state, ..best.mark.clone() };
        wal.save_received(&mark, Some(best.state)).map_err(to_failure)?;
    }
    let mut index = best.last().1;
    let mut entries = best.entries.clone();
    for other in others {
        index += 1;
        let change = ConfChange {
            id: 0,
            kind: ConfChangeKind::RemoveNode,
            node: *other,
            context: Bytes::new(),
        };
        entries.push(Entry {
            term: Term(term),
            index: Index(index),
            kind: EntryKind::ConfChange,
            data: change.encode(),
        });
    }
    let state = HardState { term: Term(term), vote: best.member, commit: Index(index) };
    wal.save(Some(&state), &entries, true).map_err(to_failure)?;
    wal.close().map_err(to_failure)
}
