//! Replaces a damaged database with an earlier state from which the log recreates the rest.
//!
//! Unlike salvaging rows, this loses nothing. The candidates are the previous commit, which bbolt
//! keeps under its other meta page, and an empty database.

use std::path::Path;
use std::sync::Arc;

use mainstay_backend::bolt::{self, BoltReader, ChecksumLocation, ChecksumState};
use mainstay_backend::{Backend, BackendOptions};
use mainstay_env::OpenMode;
use mainstay_types::Index;

use super::db::{DbState, has_damage_marker};
use super::wal::read_recoverable_log;
use crate::data_dir::{DataDir, path_error, to_failure};
use crate::{EtcdutlContext, EtcdutlFailure};

/// Size of the copy buffer, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// An earlier state of the database.
pub(super) enum EarlierDbState {
    /// The commit before the newest one.
    PreviousCommit(BoltReader),
    /// The state before the first entry.
    Empty,
}

/// An intact earlier state to which the database could be rolled back.
pub(super) struct RollbackCandidate {
    pub(super) state: EarlierDbState,
    pub(super) db: DbState,
    /// Whether the pages are known not to have been overwritten by a later commit.
    pub(super) is_verified: bool,
}

/// Returns the earlier state from which the log can be replayed the furthest. It must get at least
/// as far as a replay from `salvaged_db`, which consists of the newest commit's readable rows.
pub(super) fn find_earlier_state(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
    salvaged_db: Option<&DbState>,
) -> Result<Option<RollbackCandidate>, EtcdutlFailure> {
    let required_index = match salvaged_db {
        Some(db) => read_recoverable_log(context, dir, db)?.last_index(),
        None => Index(0),
    };

    let empty_candidate = RollbackCandidate {
        state: EarlierDbState::Empty,
        db: DbState::default(),
        is_verified: true,
    };
    let previous_commit = match read_previous_commit(context, dir) {
        Err(bolt::Error::Damaged { .. } | bolt::Error::NotBolt { .. }) => None,
        result => result.map_err(to_failure)?,
    };
    // The member may have recorded damage whose location is unknown. The previous commit could
    // share that damage, so use it in that case only if checksums prove it intact.
    let has_recorded_damage = has_damage_marker(context, dir)?;
    let previous_commit =
        previous_commit.filter(|commit| commit.is_verified || !has_recorded_damage);

    let mut usable_candidates = Vec::new();
    for candidate in [empty_candidate].into_iter().chain(previous_commit) {
        let log = read_recoverable_log(context, dir, &candidate.db)?;
        if log.check_matches_db().is_ok() && log.last_index() >= required_index {
            usable_candidates.push((log.last_index(), candidate));
        }
    }

    // `max_by_key` breaks ties in favor of the last candidate, which has less to replay.
    let best_candidate = usable_candidates
        .into_iter()
        .max_by_key(|(last_index, candidate)| (*last_index, candidate.is_verified));
    Ok(best_candidate.map(|(_, candidate)| candidate))
}

/// Returns the previous commit if all of its pages and rows are intact.
fn read_previous_commit(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
) -> Result<Option<RollbackCandidate>, bolt::Error> {
    if matches!(context.disk.metadata(&dir.db), Ok(None)) {
        return Ok(None);
    }

    context.start_progress("checking the previous commit of the database", &dir.db, 2);
    let checksums =
        ChecksumLocation::open_existing(Arc::clone(&context.disk), &dir.page_checksums_file());
    let Some((reader, checksum_state)) =
        BoltReader::open_previous_commit(&*context.disk, &dir.db, checksums.as_ref())?
    else {
        return Ok(None);
    };
    if !reader.check()?.is_empty() {
        return Ok(None);
    }

    let is_verified = checksum_state == ChecksumState::Valid;
    let db = DbState::read_intact(&reader)?;
    Ok(db.map(|db| RollbackCandidate {
        state: EarlierDbState::PreviousCommit(reader),
        db,
        is_verified,
    }))
}

impl EarlierDbState {
    /// Writes the state to the new file `path`, and syncs it.
    pub(super) fn write(
        &self,
        context: &EtcdutlContext<'_>,
        path: &Path,
    ) -> Result<(), EtcdutlFailure> {
        let EarlierDbState::PreviousCommit(reader) = self else {
            let disk = Arc::clone(&context.disk);
            // Opening a file that does not exist creates an empty database.
            Backend::open(disk, path, BackendOptions::default(), &mut |_, _, _| {})
                .map_err(to_failure)?;
            return Ok(());
        };

        let file = context
            .disk
            .open(path, OpenMode::CreateNew)
            .map_err(|error| path_error("create", path, &error))?;
        let db_contents = reader.export_db();
        let mut chunk = vec![0; CHUNK_BYTES];
        for offset in (0..db_contents.len()).step_by(CHUNK_BYTES) {
            let len = db_contents.read_at(offset, &mut chunk).map_err(to_failure)?;
            file.write_at(offset, &chunk[..len])
                .map_err(|error| path_error("write", path, &error))?;
        }
        file.sync().map_err(|error| path_error("sync", path, &error))
    }
}
