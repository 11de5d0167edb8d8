//! Command `verify`: checks log, snapshots and db, and that they fit together.

use mainstay_backend::bolt::Reader;
use mainstay_backend::{Bucket, meta};
use mainstay_cli::etcdutl::Directories;
use mainstay_cli::json::Object;
use mainstay_raft::HardState;
use mainstay_types::Index;
use mainstay_wal::{SnapshotMark, snap};

use crate::data_dir::{DataDir, lock_db, newest_mark, no_arguments, open_member_db, to_failure};
use crate::{Context, Failure};

/// Checks a data directory that no server has open.
pub(crate) fn run(line: &Directories, run: &mut Context<'_>) -> Result<(), Failure> {
    no_arguments("verify", &line.surplus)?;
    let dir = DataDir::at(&line.data_dir, &line.wal_dir);
    let at = || Object::default().text("data-dir", &line.data_dir.to_string_lossy());
    if run.disk.metadata(&dir.db).map_err(to_failure)?.is_none() {
        return Err(Failure::error(format!(
            "{} does not exist, so nothing was verified: check --data-dir",
            dir.db.display()
        )));
    }
    let _lock = lock_db(run, &dir.db)?;
    run.info("verification of persisted state", at());
    match check(run, &dir) {
        Ok(()) => {
            run.info("verification of persisted state successful", at());
            Ok(())
        }
        Err(failure) => {
            run.error(
                "verification of persisted state failed",
                at().text("error", &failure.message),
            );
            Err(failure)
        }
    }
}

fn check(run: &mut Context<'_>, dir: &DataDir) -> Result<(), Failure> {
    run.start_progress("checking every page of the database", &dir.db, 1);
    let reader = open_member_db(run, &dir.db)?;
    let problems = reader.check().map_err(to_failure)?;
    if let Some(first) = problems.first() {
        return Err(Failure::error(format!(
            "{}: {} pages are damaged; the first is page {}: {}",
            dir.db.display(),
            problems.len(),
            first.page,
            first.what
        )));
    }
    run.start_progress("reading the log", &dir.wal, 2);
    let mark = newest_mark(run, dir)?;
    let replay = mainstay_wal::read(&*run.disk, &dir.wal, &mark).map_err(to_failure)?;
    if let Some(torn) = &replay.torn_tail {
        let fields = Object::default()
            .text("path", &torn.file.display().to_string())
            .number("offset", i128::from(torn.offset));
        run.warn(
            "the log ends with a write that was interrupted by a crash; it will be truncated at \
         the next start",
            fields,
        );
    }
    for name in snap::list(&*run.disk, &dir.snap).map_err(to_failure)? {
        snap::load(&*run.disk, &dir.snap, name).map_err(to_failure)?;
    }
    let last = replay.entries.last().map_or(mark.index, |entry| entry.index);
    against_log(run, &reader, &replay.hard_state, &mark, last)
}

/// Checks that the db is neither ahead of the log nor behind the log's snapshot.
fn against_log(
    run: &mut Context<'_>,
    reader: &Reader,
    state: &HardState,
    mark: &SnapshotMark,
    last: Index,
) -> Result<(), Failure> {
    let (index, term) = applied(reader)?;
    let commit = state.commit.max(mark.index).0;
    let newest = state.term.0.max(mark.term.0);
    // A commit index is written only with the next record that needs a sync. So the db may be ahead
    // of the logged commit index (disk.md 6.2), but not of the last entry.
    if index > last.0 {
        return Err(Failure::error(format!(
            "backend.ConsistentIndex ({index}) must be <= the last index of the log ({last}); \
             WAL.HardState.commit is {commit}"
        )));
    }
    if term > newest {
        return Err(Failure::error(format!(
            "backend.Term ({term}) must be <= WAL.HardState.term, ({newest})"
        )));
    }
    if Index(index) < mark.index {
        return Err(Failure::error(format!(
            "backend.ConsistentIndex ({index}) must be >= last snapshot index ({})",
            mark.index
        )));
    }
    let fields = Object::default()
        .number("backend-consistent-index", index)
        .number("hardstate-commit", commit);
    run.info("verification: consistentIndex OK", fields);
    Ok(())
}

/// Returns index and term up to which a db has applied the log; 0 if the db lacks them.
pub(crate) fn applied(reader: &Reader) -> Result<(u64, u64), Failure> {
    let number = |key: &[u8]| -> Result<u64, Failure> {
        let value = reader.get(Bucket::Meta.name(), key).map_err(to_failure)?;
        let Some(value) = value else { return Ok(0) };
        let bytes = value.as_ref().try_into();
        let bytes = bytes.map_err(|_| {
            to_failure(format!(
                "row {} of bucket meta has {} bytes, not 8",
                key.escape_ascii(),
                value.len()
            ))
        })?;
        Ok(u64::from_be_bytes(bytes))
    };
    Ok((number(meta::CONSISTENT_INDEX)?, number(meta::TERM)?))
}
