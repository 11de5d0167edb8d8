//! Executes the steps of a repair: keeps the originals, and writes new files before it renames
//! them.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_env::{Clock as _, OpenMode};
use mainstay_wal::snap::{self, SnapName};
use mainstay_wal::{Wal, WalError};

use super::wal::Restart;
use super::{Plan, Step, db};
use crate::data_dir::{
    DataDir, checksum_path, damage_marker_path, directory_of, path_error, to_failure,
};
use crate::{Context, Failure, wal_scan};

/// Size of the copy buffer, in bytes.
const CHUNK: usize = 1 << 20;
/// Name of new files and directories in the log's directory until they are complete. Members ignore
/// `.tmp`.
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
            Step::RebuildDb => rebuild_db(run, dir, &kept)?,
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
    let own_dir = directory_of(&dir.snap).join("mainstay");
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

fn rebuild_db(run: &mut Context<'_>, dir: &DataDir, kept: &Path) -> Result<(), Failure> {
    let next = dir.db.with_file_name(TEMPORARY_DB_NAME);
    if run.disk.metadata(&next).map_err(|e| path_error("stat", &next, &e))?.is_some() {
        run.disk.remove_file(&next).map_err(|e| path_error("remove", &next, &e))?;
    }
    if let Err(failure) = db::rebuild(run, dir, &next) {
        // Best effort: a member removes a leftover file.
        let _ = run.disk.remove_file(&next);
        return Err(failure);
    }
    copy(run, &dir.db, &kept.join("db"), length(run, &dir.db)?)?;
    rename(run, &next, &dir.db)?;
    sync(run, &dir.snap)?;
    // Checksums and marker describe the old db. Without them it would pass for intact, so they go
    // last.
    for (path, name) in
        [(checksum_path(&dir.db), "pages"), (damage_marker_path(&dir.db), "damaged")]
    {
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
    rename(run, &next, segment)?;
    sync(run, directory_of(segment))
}

/// Replaces the log. The new segments are added first, with higher numbers than the old ones. While
/// an old segment exists, the checksums do not match from one segment to the next, and no member
/// starts.
fn restart_log(
    run: &mut Context<'_>,
    dir: &DataDir,
    restart: &Restart,
    kept: &Path,
) -> Result<(), Failure> {
    let name = SnapName { term: restart.mark.term, index: restart.mark.index };
    if snap::load(&*run.disk, &dir.snap, name).is_err() {
        snap::save(&*run.disk, &dir.snap, &restart.snapshot).map_err(to_failure)?;
    }
    let (old, _) = wal_scan::names(run, &dir.wal)?;
    let directory = dir.wal.join(TEMPORARY_NAME);
    remove_directory(run, &directory)?;
    write_log(run, &directory, restart).map_err(to_failure)?;
    let next = 1 + old
        .last()
        .map_or(0, |name| u64::from_str_radix(name.get(..16).unwrap_or_default(), 16).unwrap_or(0));
    let (new, _) = wal_scan::names(run, &directory)?;
    for (n, name) in new.iter().enumerate().rev() {
        let first = if n == 0 { restart.mark.index.0 } else { wal_scan::first_index(name) };
        let to = dir.wal.join(format!("{:016x}-{first:016x}.wal", next + n as u64));
        let from = directory.join(name);
        rename(run, &from, &to)?;
    }
    remove_directory(run, &directory)?;
    sync(run, &dir.wal)?;
    let is_moved = kept.join("wal");
    run.disk.create_dir_all(&is_moved).map_err(|e| path_error("mkdir", &is_moved, &e))?;
    sync(run, kept)?;
    for name in &old {
        // Copy instead of renaming: the log may be on another disk. After a power failure, a rename
        // between directories may also leave the file in neither.
        let from = dir.wal.join(name);
        copy(run, &from, &is_moved.join(name), length(run, &from)?)?;
    }
    for name in &old {
        let from = dir.wal.join(name);
        run.disk.remove_file(&from).map_err(|e| path_error("remove", &from, &e))?;
    }
    sync(run, &dir.wal)
}

fn remove_directory(run: &Context<'_>, directory: &Path) -> Result<(), Failure> {
    match run.disk.metadata(directory).map_err(|e| path_error("stat", directory, &e))? {
        Some(_) => {
            run.disk.remove_dir_all(directory).map_err(|e| path_error("remove", directory, &e))
        }
        None => Ok(()),
    }
}

fn write_log(run: &Context<'_>, directory: &Path, restart: &Restart) -> Result<(), WalError> {
    let mut wal = Wal::create(run.disk.clone(), directory, restart.metadata)?;
    wal.save_snapshot(&restart.mark)?;
    wal.save(Some(&restart.state), &restart.entries, true)?;
    wal.close()
}
