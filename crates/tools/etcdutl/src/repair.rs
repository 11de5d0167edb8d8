//! Command `repair`: reports the damage in a data directory and what a repair would lose. With
//! `--apply`, it repairs the directory, so that a member can start on it.
//!
//! Nothing is changed without `--apply`. With it, the damaged originals are kept in a separate
//! directory. Each new file is written beside the old one and then renamed. No member starts on the
//! directory before the last rename.
//!
//! - A **torn tail** of the log is cut off, as a normal start does.
//! - A **damaged log**, or one that does not start at or before the db's applied index, is replaced
//!   by one that starts there. It keeps the entries that continue the db without a gap.
//! - A **damaged `.snap`** is renamed. An older one replaces it if the log reaches back to its
//!   index. Otherwise one is made from the db.
//! - A **damaged or missing db** is replaced by an earlier state if the log continues from there.
//!   Otherwise a new file gets the rows of all intact pages.

mod db;
mod execute;
mod replay;
mod report;
mod wal;

use std::path::PathBuf;

use mainstay_cli::etcdutl;
use mainstay_types::Version;
use mainstay_wal::snap::SnapName;
use mainstay_wal::{SnapshotMark, WalError, snap, valid_snapshots};

use crate::data_dir::{DataDir, is_db_behind, lock_db, lock_wal, no_arguments, to_failure};
use crate::{Context, Failure};
use replay::EarlierState;
use wal::Restart;

pub(crate) use db::{Db, describe};
pub(crate) use execute::copy;

/// First storage version whose members start without the `.snap` file of the newest snapshot.
const NO_SNAP_FILES: Version = Version::major_minor(3, 7);

/// Advice for a directory without a usable database.
const BACKUP_ADVICE: &str = "Keep this directory. If other members accept writes without this one, \
    remove it from the cluster and add it again. Otherwise recover from their directories (etcdutl \
    recover), or restore a backup into a new directory (etcdutl snapshot restore)";

/// Damage of the directory, and the steps of the repair.
#[derive(Default)]
struct Plan {
    /// File, offset if known, and description of each damage.
    damaged: Vec<(PathBuf, Option<u64>, String)>,
    lost: Vec<String>,
    warnings: Vec<String>,
    /// Reasons why no repair is possible, with alternatives.
    refused: Vec<String>,
    steps: Vec<Step>,
    /// Directory of the damaged originals, once the repair has begun.
    originals_dir: Option<PathBuf>,
}

impl Plan {
    /// Adds a warning, unless the plan already has it.
    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    fn is_undamaged(&self) -> bool {
        self.damaged.is_empty() && self.refused.is_empty()
    }
}

/// Step of a repair.
enum Step {
    /// Cut a segment off at this offset.
    CutTail { segment: PathBuf, offset: u64 },
    /// Rename a `.snap` file.
    RenameSnap(SnapName),
    /// Write a new db from the valid pages.
    RebuildDb,
    /// Replace the db with an earlier state.
    RollBackDb(EarlierState),
    /// Write a new log that starts at the db's applied index.
    RestartLog(Box<Restart>),
}

impl Step {
    fn describe(&self) -> String {
        match self {
            Step::CutTail { segment, offset } => {
                format!("truncate {} at offset {offset}", segment.display())
            }
            Step::RenameSnap(name) => format!("rename {name} to {name}.broken"),
            Step::RebuildDb => "rebuild the database from its intact pages".to_owned(),
            Step::RollBackDb(EarlierState::PreviousCommit(_)) => {
                "return the database to its previous commit; the member replays the log from there"
                    .to_owned()
            }
            Step::RollBackDb(EarlierState::Empty) => {
                "create an empty database; the member replays the whole log".to_owned()
            }
            Step::RestartLog(restart) => format!(
                "start a new log after index {}, which the database has applied, with {} entries",
                restart.log.mark.index,
                restart.log.entries.len()
            ),
        }
    }
}

/// Checks a data directory and, with `--apply`, repairs it.
pub(crate) fn run(line: &etcdutl::Repair, run: &mut Context<'_>) -> Result<(), Failure> {
    no_arguments("repair", &line.directories.surplus)?;
    run.refuse_protobuf()?;
    let dir = DataDir::at(&line.directories.data_dir, &line.directories.wal_dir);
    let apply = line.apply;
    let disk = run.disk.clone();
    let is_there = |path: &PathBuf| disk.metadata(path).map(|found| found.is_some());
    if !is_there(&dir.snap).map_err(to_failure)? && !is_there(&dir.wal).map_err(to_failure)? {
        let root = line.directories.data_dir.display();
        return Err(Failure::error(format!(
            "{root}: not a data directory (no member/snap, no log)"
        )));
    }
    let _db = match is_there(&dir.db).map_err(to_failure)? {
        true => Some(lock_db(run, &dir.db)?),
        false => None,
    };
    let wals = match is_there(&dir.wal).map_err(to_failure)? {
        true => lock_wal(run, &dir.wal)?,
        false => Vec::new(),
    };
    let mut plan = Plan::default();
    examine(run, &dir, wals.is_empty(), &mut plan)?;
    report::print_plan(run, &plan, apply);
    let done = check_and_execute(run, &dir, &mut plan, apply);
    report::print_result(run, &plan, &done);
    done
}

fn check_and_execute(
    run: &mut Context<'_>,
    dir: &DataDir,
    plan: &mut Plan,
    apply: bool,
) -> Result<(), Failure> {
    if plan.is_undamaged() {
        return Ok(());
    }
    if !plan.refused.is_empty() {
        return Err(Failure::error("this directory cannot be repaired; nothing was changed"));
    }
    if !apply {
        return Err(Failure::error(
            "damage was found; nothing was changed (pass --apply to repair it)",
        ));
    }
    execute::apply(run, dir, plan)
}

fn examine(
    run: &mut Context<'_>,
    dir: &DataDir,
    no_log: bool,
    plan: &mut Plan,
) -> Result<(), Failure> {
    if no_log {
        plan.refused.push(format!(
            "{}: there is no log, so the ID and the vote of this member are unknown. Pass \
             --wal-dir if the log is elsewhere. {}",
            dir.wal.display(),
            restore_advice(dir)
        ));
        return Ok(());
    }
    let db = choose_db(run, dir, plan)?;
    let broken = snaps(run, dir, plan)?;
    log(run, dir, db.as_ref(), &broken, plan)?;
    if let Some(db) = db.filter(|db| db.voters() > 1)
        && !plan.lost.is_empty()
    {
        plan.warnings.push(format!(
            "this is one of {} voting members: the cluster may depend on the data that is \
             lost here. If the others accept writes without this member, remove it and \
             add it again instead (etcdctl member remove, member add)",
            db.voters()
        ));
    }
    Ok(())
}

/// Returns advice for a directory whose log cannot be repaired.
fn restore_advice(dir: &DataDir) -> String {
    format!(
        "Keep this directory. If other members accept writes without this one, remove it from the \
         cluster and add it again. Otherwise restore a backup, or create a new cluster from the \
         database, which may lack the latest writes: etcdutl snapshot restore {} \
         --skip-hash-check --data-dir NEW",
        dir.db.display()
    )
}

/// Checks the database, and returns the state that it will have after the repair, if any. Must be
/// the first to add to `plan`.
fn choose_db(run: &mut Context<'_>, dir: &DataDir, plan: &mut Plan) -> Result<Option<Db>, Failure> {
    let salvaged = db::examine(run, dir, plan)?.filter(|_| plan.refused.is_empty());
    if salvaged.is_some() && plan.lost.is_empty() {
        return Ok(salvaged);
    }
    let Some(earlier) = replay::find_earlier_state(run, dir, salvaged.as_ref())? else {
        return Ok(salvaged);
    };

    *plan = Plan { damaged: std::mem::take(&mut plan.damaged), ..Plan::default() };
    plan.steps.push(Step::RollBackDb(earlier.state));
    if !earlier.is_verified {
        plan.warn(
            "the previous commit is consistent, but there are no page checksums to prove that it \
             is unchanged: check the most recent data afterwards"
                .to_owned(),
        );
    }
    Ok(Some(earlier.db))
}

/// Checks all `.snap` files, and returns the damaged ones.
fn snaps(run: &mut Context<'_>, dir: &DataDir, plan: &mut Plan) -> Result<Vec<SnapName>, Failure> {
    let mut broken = Vec::new();
    for name in snap::list(&*run.disk, &dir.snap).map_err(to_failure)? {
        match snap::load(&*run.disk, &dir.snap, name) {
            Ok(_) => {}
            Err(WalError::Corrupt { file, offset, expected, found }) => {
                let what = format!("expected {expected}, found {found}");
                plan.damaged.push((file, Some(offset), what));
                plan.steps.push(Step::RenameSnap(name));
                broken.push(name);
            }
            Err(error) => return Err(to_failure(error)),
        }
    }
    Ok(broken)
}

/// Checks the log, alone and together with the remaining snapshots.
fn log(
    run: &mut Context<'_>,
    dir: &DataDir,
    db: Option<&Db>,
    broken: &[SnapName],
    plan: &mut Plan,
) -> Result<(), Failure> {
    run.start_progress("reading the log", &dir.wal, 2);
    let applied = db.map_or(0, |db| db.applied.0);
    let marks = match valid_snapshots(&*run.disk, &dir.wal) {
        Ok(marks) => marks,
        Err(error) => return restart(run, dir, db, Some(error), plan),
    };
    if let Some(db) = db
        && needs_restart(run, dir, db, &marks, plan)?
    {
        return wal::restart(run, dir, db, plan);
    }
    // Use the newest valid snapshot record to which the log reaches back, and whose file exists if
    // one is needed.
    let names = snap::list(&*run.disk, &dir.snap).map_err(to_failure)?;
    let has_file = |index, term| {
        let name = |name: &&SnapName| (name.index, name.term) == (index, term);
        names.iter().find(name).is_some_and(|name| !broken.contains(name))
    };
    let needs_file = db.is_none_or(|db| db.storage.is_none_or(|version| version < NO_SNAP_FILES));
    let is_in_db =
        |mark: &SnapshotMark| !needs_file && marks.last() == Some(mark) && mark.index.0 <= applied;
    let starts = |mark: &&SnapshotMark| {
        mark.index.0 == 0 || has_file(mark.index, mark.term) || is_in_db(mark)
    };
    let mut newest: Vec<_> = marks.iter().filter(starts).collect();
    newest.sort_by_key(|mark| std::cmp::Reverse(mark.index));
    let mut why = None;
    for mark in newest {
        match mainstay_wal::read(&*run.disk, &dir.wal, mark) {
            Ok(replay) => {
                let last = replay.entries.last().map_or(mark.index, |entry| entry.index);
                if last.0 < applied
                    || db
                        .is_some_and(|db| db.contradicts(&replay.entries, replay.hard_state.commit))
                {
                    continue;
                }
                if let Some(torn) = replay.torn_tail {
                    let what = format!(
                        "a write of {} bytes that was interrupted by a crash; nothing in it \
                         was acknowledged, unless the disk has dropped synced data",
                        torn.bytes
                    );
                    plan.damaged.push((torn.file.clone(), Some(torn.offset), what));
                    plan.steps.push(Step::CutTail { segment: torn.file, offset: torn.offset });
                }
                return Ok(());
            }
            Err(error) => why = Some(error),
        }
    }
    restart(run, dir, db, why, plan)
}

/// Returns whether a log without damaged records must restart at the db, and adds the reason to the
/// plan. `marks` are its snapshot records.
fn needs_restart(
    run: &Context<'_>,
    dir: &DataDir,
    db: &Db,
    marks: &[SnapshotMark],
    plan: &mut Plan,
) -> Result<bool, Failure> {
    let applied = db.applied.0;
    let is_rolled_back = plan.steps.iter().any(|step| matches!(step, Step::RollBackDb(_)));

    // Upstream etcd 3.7 requires a database that has reached the newest snapshot record.
    if let Some(mark) = marks.last().filter(|mark| is_db_behind(run, dir, applied, mark)) {
        if !is_rolled_back {
            let what = format!("it ends at index {applied}, before the snapshot at {}", mark.index);
            plan.damaged.push((dir.db.clone(), None, what));
            plan.warn(
                "this assumes that the database is an earlier state of this cluster. If you copied \
                 it here to restore a backup, use etcdutl snapshot restore instead"
                    .to_owned(),
            );
        }
        return Ok(true);
    }

    // With peers, a leader's snapshot explains the same signs, and the leader detects a real loss.
    let is_checked = is_rolled_back || db.membership.members().len() == 1;
    let is_incomplete = is_checked && wal::read_continuation(run, dir, db)?.loss().is_some();
    if is_incomplete {
        plan.damaged.push((dir.wal.clone(), None, "the log looks incomplete".to_owned()));
    }
    Ok(is_incomplete)
}

/// Plans a new log that starts from the db, because the old one is damaged.
fn restart(
    run: &mut Context<'_>,
    dir: &DataDir,
    db: Option<&Db>,
    why: Option<WalError>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    match why {
        Some(WalError::Corrupt { file, offset, expected, found }) => {
            plan.damaged.push((file, Some(offset), format!("expected {expected}, found {found}")));
        }
        Some(
            error @ (WalError::Locked { .. } | WalError::Disk { .. } | WalError::Newer { .. }),
        ) => {
            return Err(to_failure(error));
        }
        Some(error) => plan.damaged.push((dir.wal.clone(), None, error.to_string())),
        None => {
            let what = "no readable snapshot matches the log, or the database is ahead of the log";
            plan.damaged.push((dir.wal.clone(), None, what.to_owned()));
        }
    }
    // The plan already explains why there is no database.
    let Some(db) = db else { return Ok(()) };
    wal::restart(run, dir, db, plan)
}
