//! Executes the steps of a repair: keeps the originals, and writes new files before it renames
//! them.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_env::{Clock as _, OpenMode};
use mainstay_member_runtime::{Identity, write_lost_log_marker};
use mainstay_wal::snap::{self, SnapName};

use super::wal::Restart;
use super::{Plan, Step, db};
use crate::data_dir::{DataDir, directory_of, path_error, to_failure};
use crate::{Context, Failure};

/// Size of the copy buffer, in bytes.
const CHUNK: usize = 1 << 20;
/// Name of a truncated segment until it is complete. Members ignore `.tmp`.
const TEMPORARY_NAME: &str = "repair.tmp";
/// Name of the new db until it is complete. A member removes a leftover one.
const TEMPORARY_DB_NAME: &str = "db.tmp.repair";

/// Executes the steps in order.
pub(super) fn apply(run: &mut Context<'_>, dir: &DataDir, plan: &mut Plan) -> Result<(), Failure> {
    let kept = create_originals_dir(run, dir)?;
    run.print_finding("kept", &format!("the damaged originals are in {}", kept.display()));
    plan.originals_dir = Some(kept.clone());
    for step in &plan.steps {
        match step {
            Step::RebuildDb => replace_db(run, dir, &kept, |path| db::rebuild(run, dir, path))?,
            Step::RollBackDb(state) => replace_db(run, dir, &kept, |path| state.write(run, path))?,
            Step::RenameSnap(name) => rename_snap(run, dir, *name)?,
            Step::CutTail { segment, offset } => cut_tail(run, segment, *offset, &kept)?,
            Step::RestartLog(restart) => restart_log(run, dir, restart, &kept)?,
        }
    }
    Ok(())
}

/// Creates the directory for the originals. Upstream etcd warns about unknown names elsewhere in a
/// data directory.
fn create_originals_dir(run: &Context<'_>, dir: &DataDir) -> Result<PathBuf, Failure> {
    let stamp = crate::context::rfc3339(run.clock.wall().as_secs()).replace([':', '-'], "");
    let own_dir = dir.mainstay_dir();
    let mut kept = own_dir.join(format!("damaged-{stamp}"));
    let mut n = 1;
    while run.disk.metadata(&kept).map_err(|e| path_error("stat", &kept, &e))?.is_some() {
        kept = own_dir.join(format!("damaged-{stamp}-{n}"));
        n += 1;
    }
    run.disk.create_dir_all(&kept).map_err(|e| path_error("mkdir", &kept, &e))?;
    for made in [&own_dir, &kept] {
        sync(run, directory_of(made))?;
    }
    Ok(kept)
}

fn sync(run: &Context<'_>, directory: &Path) -> Result<(), Failure> {
    run.disk.sync_dir(directory).map_err(|e| path_error("sync", directory, &e))
}

fn rename(run: &Context<'_>, from: &Path, to: &Path) -> Result<(), Failure> {
    run.disk.rename(from, to).map_err(|e| path_error("rename", from, &e))
}

/// Copies the first `len` bytes of a file, and syncs the copy.
pub(crate) fn copy(run: &Context<'_>, from: &Path, to: &Path, len: u64) -> Result<(), Failure> {
    if run.disk.metadata(to).map_err(|e| path_error("stat", to, &e))?.is_some() {
        run.disk.remove_file(to).map_err(|e| path_error("remove", to, &e))?;
    }
    let source = run.disk.open(from, OpenMode::Read).map_err(|e| path_error("open", from, &e))?;
    let target =
        run.disk.open(to, OpenMode::CreateNew).map_err(|e| path_error("create", to, &e))?;
    let mut buffer = vec![0; CHUNK];
    let mut at = 0;
    while at < len {
        let n = (len - at).min(CHUNK as u64) as usize;
        source.read_exact_at(at, &mut buffer[..n]).map_err(|e| path_error("read", from, &e))?;
        target.write_at(at, &buffer[..n]).map_err(|e| path_error("write", to, &e))?;
        at += n as u64;
    }
    target.sync().map_err(|e| path_error("sync", to, &e))?;
    sync(run, directory_of(to))
}

fn length(run: &Context<'_>, path: &Path) -> Result<u64, Failure> {
    let found = run.disk.metadata(path).map_err(|e| path_error("stat", path, &e))?;
    let missing = || path_error("stat", path, &io::ErrorKind::NotFound.into());
    Ok(found.ok_or_else(missing)?.len)
}

/// Replaces the db with the file that `write` creates.
fn replace_db(
    run: &Context<'_>,
    dir: &DataDir,
    kept: &Path,
    write: impl FnOnce(&Path) -> Result<(), Failure>,
) -> Result<(), Failure> {
    run.disk.create_dir_all(&dir.snap).map_err(|e| path_error("mkdir", &dir.snap, &e))?;
    let next = dir.db.with_file_name(TEMPORARY_DB_NAME);
    if run.disk.metadata(&next).map_err(|e| path_error("stat", &next, &e))?.is_some() {
        run.disk.remove_file(&next).map_err(|e| path_error("remove", &next, &e))?;
    }
    if let Err(failure) = write(&next) {
        // Best effort: a member removes a leftover file.
        let _ = run.disk.remove_file(&next);
        return Err(failure);
    }
    if let Some(old) = run.disk.metadata(&dir.db).map_err(|e| path_error("stat", &dir.db, &e))? {
        copy(run, &dir.db, &kept.join("db"), old.len)?;
    }
    rename(run, &next, &dir.db)?;
    sync(run, &dir.snap)?;
    // Checksums and marker describe the old db. Without them it would pass for intact, so they go
    // last.
    for (path, name) in [(dir.checksums(), "pages"), (dir.damage_marker(), "damaged")] {
        if run.disk.metadata(&path).map_err(|e| path_error("stat", &path, &e))?.is_some() {
            rename(run, &path, &kept.join(name))?;
            sync(run, directory_of(&path))?;
        }
    }
    Ok(())
}

fn rename_snap(run: &mut Context<'_>, dir: &DataDir, name: SnapName) -> Result<(), Failure> {
    let from = dir.snap.join(name.to_string());
    rename(run, &from, &dir.snap.join(format!("{name}.broken")))?;
    sync(run, &dir.snap)
}

fn cut_tail(
    run: &mut Context<'_>,
    segment: &Path,
    offset: u64,
    kept: &Path,
) -> Result<(), Failure> {
    let name = segment.file_name().ok_or_else(|| to_failure("a segment has a name"))?;
    copy(run, segment, &kept.join(name), length(run, segment)?)?;
    let next = segment.with_file_name(TEMPORARY_NAME);
    copy(run, segment, &next, offset)?;
    // A segment without free space would suggest that a later one is missing.
    let len = length(run, segment)?;
    run.disk
        .open(&next, OpenMode::ReadWrite)
        .and_then(|file| file.allocate(len).and_then(|()| file.sync()))
        .map_err(|e| path_error("allocate", &next, &e))?;
    rename(run, &next, segment)?;
    sync(run, directory_of(segment))
}

/// Replaces the log. The new segment is added first, and the old ones are removed last.
fn restart_log(
    run: &mut Context<'_>,
    dir: &DataDir,
    restart: &Restart,
    kept: &Path,
) -> Result<(), Failure> {
    let disk = &*run.disk;
    let backup_dir = kept.join("wal");
    disk.create_dir_all(&backup_dir).map_err(|e| path_error("mkdir", &backup_dir, &e))?;
    sync(run, kept)?;
    for name in mainstay_wal::segments(disk, &dir.wal).map_err(to_failure)? {
        // Copy instead of renaming: the log may be on another disk. After a power failure, a rename
        // between directories may also leave the file in neither.
        let segment = dir.wal.join(name.to_string());
        copy(run, &segment, &backup_dir.join(name.to_string()), length(run, &segment)?)?;
    }

    if restart.has_lost_promises {
        let metadata = restart.log.metadata;
        let owner = Identity { cluster: metadata.cluster, member: metadata.member };
        let path = dir.lost_log_marker();
        write_lost_log_marker(disk, &path, owner, restart.log.hard_state.term)
            .map_err(to_failure)?;
    }

    snap::restart_at(disk, &dir.snap, &restart.snapshot).map_err(to_failure)?;
    for name in restart.log.write(disk, &dir.wal).map_err(to_failure)? {
        let segment = dir.wal.join(name.to_string());
        disk.remove_file(&segment).map_err(|e| path_error("remove", &segment, &e))?;
    }
    sync(run, &dir.wal)
}
