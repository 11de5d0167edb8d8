//! The `verify` command, which checks that log, snapshots and database are intact and consistent.

use mainstay_backend::bolt::BoltReader;
use mainstay_backend::{Bucket, meta};
use mainstay_cli::etcdutl::DataDirArgs;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_raft::HardState;
use mainstay_types::Index;
use mainstay_wal::{SnapshotRecord, snap};

use crate::data_dir::{
    DataDir, lock_db, open_member_db, read_newest_snapshot_record, reject_arguments, to_failure,
};
use crate::{EtcdutlContext, EtcdutlFailure};

/// Checks a data directory that no server has open.
pub(crate) fn run(
    args: &DataDirArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    reject_arguments("verify", &args.extra)?;
    let dir = DataDir::with_wal_dir(&args.data_dir, &args.wal_dir);
    let log_fields =
        || JsonObjectBuilder::default().text("data-dir", &args.data_dir.to_string_lossy());
    if context.disk.metadata(&dir.db).map_err(to_failure)?.is_none() {
        return Err(EtcdutlFailure::error(format!(
            "{} does not exist, so nothing was verified: check --data-dir",
            dir.db.display()
        )));
    }

    let _lock = lock_db(context, &dir.db)?;
    context.info("verification of persisted state", log_fields());
    match check_data_dir(context, &dir) {
        Ok(()) => {
            context.info("verification of persisted state successful", log_fields());
            Ok(())
        }
        Err(failure) => {
            context.error(
                "verification of persisted state failed",
                log_fields().text("error", &failure.message),
            );
            Err(failure)
        }
    }
}

fn check_data_dir(context: &mut EtcdutlContext<'_>, dir: &DataDir) -> Result<(), EtcdutlFailure> {
    context.start_progress("checking every page of the database", &dir.db, 1);
    let reader = open_member_db(context, &dir.db)?;
    let problems = reader.check().map_err(to_failure)?;
    if let Some(first_problem) = problems.first() {
        return Err(EtcdutlFailure::error(format!(
            "{}: {} pages are damaged; the first is page {}: {}",
            dir.db.display(),
            problems.len(),
            first_problem.page,
            first_problem.description
        )));
    }

    context.start_progress("reading the log", &dir.wal, 2);
    let snapshot_record = read_newest_snapshot_record(context, dir)?;
    let replay =
        mainstay_wal::read(&*context.disk, &dir.wal, &snapshot_record).map_err(to_failure)?;
    if let Some(torn_tail) = &replay.torn_tail {
        let fields = JsonObjectBuilder::default()
            .text("path", &torn_tail.file.display().to_string())
            .number("offset", i128::from(torn_tail.offset));
        context.warn(
            "the log ends with a write that was interrupted by a crash; it will be truncated at \
         the next start",
            fields,
        );
    }

    for name in snap::list(&*context.disk, &dir.snap).map_err(to_failure)? {
        snap::load(&*context.disk, &dir.snap, name).map_err(to_failure)?;
    }

    let last_index = replay.entries.last().map_or(snapshot_record.index, |entry| entry.index);
    check_db_against_log(context, &reader, &replay.hard_state, &snapshot_record, last_index)
}

/// Checks that the database is neither ahead of the log nor older than the newest snapshot.
fn check_db_against_log(
    context: &mut EtcdutlContext<'_>,
    reader: &BoltReader,
    hard_state: &HardState,
    snapshot_record: &SnapshotRecord,
    last_index: Index,
) -> Result<(), EtcdutlFailure> {
    let (index, term) = read_applied_position(reader)?;
    let commit_index = hard_state.commit.max(snapshot_record.index).0;
    let max_term = hard_state.term.0.max(snapshot_record.term.0);

    // The commit index is written only with the next record that needs a sync. The database may
    // therefore be ahead of the logged commit index (disk.md 6.2), but not of the last entry.
    if index > last_index.0 {
        return Err(EtcdutlFailure::error(format!(
            "backend.ConsistentIndex ({index}) must be <= the last index of the log ({last_index}); \
             WAL.HardState.commit is {commit_index}"
        )));
    }
    if term > max_term {
        return Err(EtcdutlFailure::error(format!(
            "backend.Term ({term}) must be <= WAL.HardState.term, ({max_term})"
        )));
    }
    if Index(index) < snapshot_record.index {
        return Err(EtcdutlFailure::error(format!(
            "backend.ConsistentIndex ({index}) must be >= last snapshot index ({})",
            snapshot_record.index
        )));
    }

    let fields = JsonObjectBuilder::default()
        .number("backend-consistent-index", index)
        .number("hardstate-commit", commit_index);
    context.info("verification: consistentIndex OK", fields);
    Ok(())
}

/// Returns the applied index and term of a database. A missing row is read as 0.
pub(crate) fn read_applied_position(reader: &BoltReader) -> Result<(u64, u64), EtcdutlFailure> {
    let read_u64 = |key: &[u8]| -> Result<u64, EtcdutlFailure> {
        let value = reader.get(Bucket::Meta.name(), key).map_err(to_failure)?;
        let Some(value) = value else { return Ok(0) };
        let bytes = value.as_ref().try_into().map_err(|_| {
            to_failure(format!(
                "row {} of bucket meta has {} bytes, not 8",
                key.escape_ascii(),
                value.len()
            ))
        })?;
        Ok(u64::from_be_bytes(bytes))
    };

    Ok((read_u64(meta::CONSISTENT_INDEX)?, read_u64(meta::TERM)?))
}
