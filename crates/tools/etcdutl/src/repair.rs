//! The `repair` command, which reports the damage in a data directory and what a repair would lose.
//! With `--apply`, it repairs the directory so that a member can start from it.
//!
//! Nothing is changed without `--apply`. With it, the damaged originals are kept in a separate
//! directory. Each new file is written next to the old one and then renamed. No member can start
//! from the directory until the last rename is complete.
//!
//! - A **torn tail** of the log is truncated, as it is during a normal startup.
//! - A **damaged log**, or one that starts after the database's applied index, is "restarted":
//!   replaced by a log that starts at that index, with the entries that follow without a gap.
//! - A **damaged `.snap` file** is renamed. An older one is used if the log reaches back to its
//!   index. Otherwise a new one is generated from the database.
//! - A **damaged or missing database** is replaced by an earlier state if the log continues from
//!   that state. Otherwise the rows of all intact pages are copied to a new file.
//!
//! `loss.rs` adds the steps that keep a loss from causing wrong results later.

mod db;
mod execute;
mod loss;
mod replay;
mod report;
mod wal;

use std::path::PathBuf;

use mainstay_cli::etcdutl;
use mainstay_types::{Version, shell_quote};
use mainstay_wal::snap::SnapName;
use mainstay_wal::{SnapshotRecord, WalError, snap, valid_snapshots};

use crate::data_dir::{
    DataDir, is_db_older_than_log, lock_db, lock_wal, reject_arguments, to_failure,
};
use crate::{EtcdutlContext, EtcdutlFailure};
use loss::RevisionRaise;
use replay::EarlierDbState;
use wal::LogRestart;

pub(crate) use db::{DbState, read_db_state};
pub(crate) use execute::copy_file;

/// First storage version whose members start without the `.snap` file of the newest snapshot.
const SNAP_FILES_OPTIONAL_SINCE: Version = Version::major_minor(3, 7);

/// Advice for a directory without a usable database.
const BACKUP_ADVICE: &str = "Keep this directory. If other members accept writes without this one, \
    remove it from the cluster and add it again. Otherwise recover from their directories (etcdutl \
    recover), or restore a backup into a new directory (etcdutl snapshot restore)";

/// One instance of damage in a data directory.
struct Damage {
    path: PathBuf,
    /// The byte offset in the file, if known.
    offset: Option<u64>,
    description: String,
}

/// The damage found in a data directory, and the steps that would repair it.
#[derive(Default)]
struct RepairPlan {
    damage: Vec<Damage>,
    /// Descriptions of the data that the repair would lose.
    losses: Vec<String>,
    /// Whether that includes rows of the database, which no leader would send again.
    loses_rows: bool,
    warnings: Vec<String>,
    /// The reasons why a repair is impossible, each with advice on what to do instead.
    refusals: Vec<String>,
    steps: Vec<RepairStep>,
    /// Where the damaged originals are kept. Set once the repair has started.
    originals_dir: Option<PathBuf>,
}

impl RepairPlan {
    fn add_damage(&mut self, path: PathBuf, offset: Option<u64>, description: String) {
        self.damage.push(Damage { path, offset, description });
    }

    /// Adds a warning, unless the plan already has it.
    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    fn is_undamaged(&self) -> bool {
        self.damage.is_empty() && self.refusals.is_empty()
    }
}

/// One change that a repair makes to the data directory.
enum RepairStep {
    /// Truncate a WAL segment at `offset`.
    TruncateSegment { segment: PathBuf, offset: u64 },
    /// Add the suffix `.broken` to a damaged `.snap` file.
    RenameSnap(SnapName),
    /// Write a new database from the valid pages.
    RebuildDb,
    /// Replace the database with an earlier state.
    RollBackDb(EarlierDbState),
    /// Write a new log that starts at the database's applied index.
    RestartLog(Box<LogRestart>),
    /// Write a new database with a raised revision, and a new log that starts there.
    RaiseRevision(Box<RevisionRaise>),
    /// Write the marker that keeps the member out of its cluster.
    MarkDiverged,
}

impl RepairStep {
    fn describe(&self) -> String {
        match self {
            RepairStep::TruncateSegment { segment, offset } => {
                format!("truncate {} at offset {offset}", segment.display())
            }
            RepairStep::RenameSnap(name) => format!("rename {name} to {name}.broken"),
            RepairStep::RebuildDb => "rebuild the database from its intact pages".to_owned(),
            RepairStep::RollBackDb(EarlierDbState::PreviousCommit(_)) => {
                "return the database to its previous commit; the member replays the log from there"
                    .to_owned()
            }
            RepairStep::RollBackDb(EarlierDbState::Empty) => {
                "create an empty database; the member replays the whole log".to_owned()
            }
            RepairStep::RestartLog(restart) => format!(
                "start a new log after index {}, which the database has applied, with {} entries",
                restart.log.snapshot_record.index,
                restart.log.entries.len()
            ),
            RepairStep::RaiseRevision(raise) => raise.describe(),
            RepairStep::MarkDiverged => "mark the member as diverged, because it would answer \
                 differently from the others. If they are lost, run etcdutl recover on this \
                 directory afterward"
                .to_owned(),
        }
    }
}

/// Checks a data directory and, with `--apply`, repairs it.
pub(crate) fn run(
    args: &etcdutl::RepairArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    reject_arguments("repair", &args.directories.extra)?;
    context.reject_protobuf_format()?;
    let dir = DataDir::with_wal_dir(&args.directories.data_dir, &args.directories.wal_dir);

    let disk = context.disk.clone();
    let exists = |path: &PathBuf| disk.metadata(path).map(|metadata| metadata.is_some());
    if !exists(&dir.snap).map_err(to_failure)? && !exists(&dir.wal).map_err(to_failure)? {
        let root = args.directories.data_dir.display();
        return Err(EtcdutlFailure::error(format!(
            "{root}: not a data directory (no member/snap, no log)"
        )));
    }

    let _db_lock =
        if exists(&dir.db).map_err(to_failure)? { Some(lock_db(context, &dir.db)?) } else { None };
    let wal_locks = if exists(&dir.wal).map_err(to_failure)? {
        lock_wal(context, &dir.wal)?
    } else {
        Vec::new()
    };

    let mut plan = RepairPlan::default();
    build_plan(context, &dir, wal_locks.is_empty(), args.bump_revision, &mut plan)?;
    report::print_plan(context, &plan, args.apply);
    let result = check_and_execute(context, &dir, &mut plan, args.apply);
    report::print_result(context, &plan, &result);
    result
}

fn check_and_execute(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    plan: &mut RepairPlan,
    should_apply: bool,
) -> Result<(), EtcdutlFailure> {
    if plan.is_undamaged() {
        return Ok(());
    }
    if !plan.refusals.is_empty() {
        return Err(EtcdutlFailure::error(
            "this directory cannot be repaired; nothing was changed",
        ));
    }
    if !should_apply {
        return Err(EtcdutlFailure::error(
            "damage was found; nothing was changed (pass --apply to repair it)",
        ));
    }

    execute::apply_plan(context, dir, plan)
}

fn build_plan(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    is_log_missing: bool,
    bump_revision: Option<u64>,
    plan: &mut RepairPlan,
) -> Result<(), EtcdutlFailure> {
    if is_log_missing {
        plan.refusals.push(format!(
            "{}: there is no log, so the ID and the vote of this member are unknown. Pass \
             --wal-dir if the log is elsewhere. {}",
            dir.wal.display(),
            restore_advice(dir)
        ));
        return Ok(());
    }

    let db = choose_db(context, dir, plan)?;
    let damaged_snaps = check_snap_files(context, dir, plan)?;
    check_log(context, dir, db.as_ref(), &damaged_snaps, plan)?;

    match db {
        Some(db) => loss::plan_precautions(context, dir, &db, bump_revision, plan),
        None => Ok(()),
    }
}

/// Returns advice for a directory whose log cannot be repaired.
fn restore_advice(dir: &DataDir) -> String {
    format!(
        "Keep this directory. If other members accept writes without this one, remove it from the \
         cluster and add it again. Otherwise restore a backup, or create a new cluster from the \
         database, which may lack the latest writes: etcdutl snapshot restore {} \
         --skip-hash-check --data-dir NEW",
        shell_quote(&dir.db)
    )
}

/// Checks the database, and returns the state that it will have after the repair, if any. This must
/// run before the other checks, because it may reset `plan`.
fn choose_db(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    plan: &mut RepairPlan,
) -> Result<Option<DbState>, EtcdutlFailure> {
    let salvaged_db = db::check_db(context, dir, plan)?.filter(|_| plan.refusals.is_empty());
    if salvaged_db.is_some() && plan.losses.is_empty() {
        return Ok(salvaged_db);
    }
    let Some(candidate) = replay::find_earlier_state(context, dir, salvaged_db.as_ref())? else {
        return Ok(salvaged_db);
    };

    // Rolling back replaces the salvage plan, including its losses and warnings.
    *plan = RepairPlan { damage: std::mem::take(&mut plan.damage), ..RepairPlan::default() };
    plan.steps.push(RepairStep::RollBackDb(candidate.state));
    if !candidate.is_verified {
        plan.warn(
            "the previous commit is consistent, but there are no page checksums to prove that it \
             is unchanged: check the most recent data afterwards"
                .to_owned(),
        );
    }
    Ok(Some(candidate.db))
}

/// Checks all `.snap` files, and returns the damaged ones.
fn check_snap_files(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    plan: &mut RepairPlan,
) -> Result<Vec<SnapName>, EtcdutlFailure> {
    let mut damaged_snaps = Vec::new();
    for name in snap::list(&*context.disk, &dir.snap).map_err(to_failure)? {
        match snap::load(&*context.disk, &dir.snap, name) {
            Ok(_) => {}
            Err(WalError::Corrupt { file, offset, expected, found }) => {
                let description = format!("expected {expected}, found {found}");
                plan.add_damage(file, Some(offset), description);
                plan.steps.push(RepairStep::RenameSnap(name));
                damaged_snaps.push(name);
            }
            Err(error) => return Err(to_failure(error)),
        }
    }
    Ok(damaged_snaps)
}

/// Checks that the log is intact and consistent with the database and the undamaged snapshots.
fn check_log(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    db: Option<&DbState>,
    damaged_snaps: &[SnapName],
    plan: &mut RepairPlan,
) -> Result<(), EtcdutlFailure> {
    context.start_progress("reading the log", &dir.wal, 2);
    let applied_index = db.map_or(0, |db| db.applied_index);
    let snapshot_records = match valid_snapshots(&*context.disk, &dir.wal) {
        Ok(snapshot_records) => snapshot_records,
        Err(error) => return plan_damaged_log_restart(context, dir, db, Some(error), plan),
    };
    if let Some(db) = db
        && needs_log_restart(context, dir, db, &snapshot_records, plan)?
    {
        return wal::plan_restart(context, dir, db, plan);
    }

    // Read the log from the newest usable snapshot record. A record is usable if the log reaches
    // back to its index, and its `.snap` file is either intact or not needed.
    let snap_names = snap::list(&*context.disk, &dir.snap).map_err(to_failure)?;
    let has_intact_snap_file = |index, term| {
        snap_names
            .iter()
            .find(|name| name.index == index && name.term == term)
            .is_some_and(|name| !damaged_snaps.contains(name))
    };
    let needs_snap_file = db.is_none_or(|db| {
        db.storage_version.is_none_or(|version| version < SNAP_FILES_OPTIONAL_SINCE)
    });
    let is_covered_by_db = |record: &SnapshotRecord| {
        !needs_snap_file
            && snapshot_records.last() == Some(record)
            && record.index.0 <= applied_index
    };
    let is_valid_start = |record: &&SnapshotRecord| {
        record.index.0 == 0
            || has_intact_snap_file(record.index, record.term)
            || is_covered_by_db(record)
    };
    let mut start_records: Vec<_> = snapshot_records.iter().filter(is_valid_start).collect();
    start_records.sort_by_key(|record| std::cmp::Reverse(record.index));

    let mut last_error = None;
    for record in start_records {
        match mainstay_wal::read(&*context.disk, &dir.wal, record) {
            Ok(replay) => {
                let last_index = replay.entries.last().map_or(record.index, |entry| entry.index);
                let contradicts_db =
                    |db: &DbState| db.contradicts_log(&replay.entries, replay.hard_state.commit);
                if last_index.0 < applied_index || db.is_some_and(contradicts_db) {
                    continue;
                }

                if let Some(torn_tail) = replay.torn_tail {
                    let description = format!(
                        "a write of {} bytes that was interrupted by a crash; nothing in it \
                         was acknowledged, unless the disk has dropped synced data",
                        torn_tail.bytes
                    );
                    plan.add_damage(torn_tail.file.clone(), Some(torn_tail.offset), description);
                    plan.steps.push(RepairStep::TruncateSegment {
                        segment: torn_tail.file,
                        offset: torn_tail.offset,
                    });
                }
                return Ok(());
            }
            Err(error) => last_error = Some(error),
        }
    }
    plan_damaged_log_restart(context, dir, db, last_error, plan)
}

/// Returns whether a log without damaged records must still be restarted at the database's applied
/// index, and adds the reason to the plan.
fn needs_log_restart(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
    db: &DbState,
    snapshot_records: &[SnapshotRecord],
    plan: &mut RepairPlan,
) -> Result<bool, EtcdutlFailure> {
    let applied_index = db.applied_index;
    let is_rolled_back = plan.steps.iter().any(|step| matches!(step, RepairStep::RollBackDb(_)));

    // Upstream etcd 3.7 requires a database that has reached the newest snapshot record.
    if let Some(snapshot_record) = snapshot_records
        .last()
        .filter(|record| is_db_older_than_log(context, dir, applied_index, record))
    {
        if !is_rolled_back {
            let description = format!(
                "it ends at index {applied_index}, before the snapshot at {}",
                snapshot_record.index
            );
            plan.add_damage(dir.db.clone(), None, description);
            plan.warn(
                "this assumes that the database is an earlier state of this cluster. If you copied \
                 it here to restore a backup, use etcdutl snapshot restore instead"
                    .to_owned(),
            );
        }
        return Ok(true);
    }

    // In a cluster of several members, a log can look incomplete merely because the leader sent
    // a snapshot, and the leader detects a real loss anyway. So only check for lost entries after
    // a rollback, or if this is the only member.
    let needs_loss_check = is_rolled_back || db.membership.members().len() == 1;
    let is_incomplete =
        needs_loss_check && wal::read_recoverable_log(context, dir, db)?.lost_entries().is_some();
    if is_incomplete {
        plan.add_damage(dir.wal.clone(), None, "the log looks incomplete".to_owned());
    }
    Ok(is_incomplete)
}

/// Records the damage to the log, and plans a new log that starts at the database's applied index.
fn plan_damaged_log_restart(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    db: Option<&DbState>,
    log_error: Option<WalError>,
    plan: &mut RepairPlan,
) -> Result<(), EtcdutlFailure> {
    match log_error {
        Some(WalError::Corrupt { file, offset, expected, found }) => {
            plan.add_damage(file, Some(offset), format!("expected {expected}, found {found}"));
        }
        Some(
            error
            @ (WalError::Locked { .. } | WalError::Disk { .. } | WalError::NewerFormat { .. }),
        ) => {
            return Err(to_failure(error));
        }
        Some(error) => plan.add_damage(dir.wal.clone(), None, error.to_string()),
        None => {
            let description =
                "no readable snapshot matches the log, or the database is ahead of the log";
            plan.add_damage(dir.wal.clone(), None, description.to_owned());
        }
    }

    // The plan already explains why there is no database.
    let Some(db) = db else { return Ok(()) };
    wal::plan_restart(context, dir, db, plan)
}
