//! Replaces a damaged database with an earlier state from which the log recreates the rest.
//!
//! Unlike salvaging rows, this loses nothing. The candidates are the previous commit, which bbolt
//! keeps under its other meta page, and an empty database.

use std::path::Path;
use std::sync::Arc;

use mainstay_backend::bolt::{self, ChecksumLocation, ChecksumState, Reader};
use mainstay_backend::{Backend, OpenOptions};
use mainstay_env::OpenMode;
use mainstay_types::Index;

use super::db::{Db, has_damage_marker};
use super::wal::read_continuation;
use crate::data_dir::{DataDir, path_error, to_failure};
use crate::{Context, Failure};

/// Size of the copy buffer, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// An earlier state of the database.
pub(super) enum EarlierState {
    /// The commit before the newest one.
    PreviousCommit(Reader),
    /// The state before the first entry.
    Empty,
}

/// An intact earlier state, and what it contains.
pub(super) struct Candidate {
    pub(super) state: EarlierState,
    pub(super) db: Db,
    /// False if no checksums prove that later commits have left its pages alone.
    pub(super) is_verified: bool,
}

/// Returns the earlier state from which the log reaches furthest, if that is at least as far as
/// from `salvaged`, the readable rows of the newest commit.
pub(super) fn find_earlier_state(
    run: &Context<'_>,
    dir: &DataDir,
    salvaged: Option<&Db>,
) -> Result<Option<Candidate>, Failure> {
    let required = match salvaged {
        Some(db) => read_continuation(run, dir, db)?.last_index(),
        None => Index(0),
    };
    let empty = Candidate { state: EarlierState::Empty, db: Db::default(), is_verified: true };
    let previous = match read_previous_commit(run, dir) {
        Err(bolt::Error::Damaged { .. } | bolt::Error::NotBolt { .. }) => None,
        previous => previous.map_err(to_failure)?,
    };
    // Recorded damage that no checksum locates may be in the previous commit too.
    let has_recorded_damage = has_damage_marker(run, dir)?;
    let previous = previous.filter(|commit| commit.is_verified || !has_recorded_damage);

    let mut usable = Vec::new();
    for candidate in [empty].into_iter().chain(previous) {
        let log = read_continuation(run, dir, &candidate.db)?;
        if log.check().is_ok() && log.last_index() >= required {
            usable.push((log.last_index(), candidate));
        }
    }
    // Among equals, the last one wins, which has less to replay.
    let best = usable.into_iter().max_by_key(|(last, candidate)| (*last, candidate.is_verified));
    Ok(best.map(|(_, candidate)| candidate))
}

/// Returns the previous commit if all of its pages and rows are intact.
fn read_previous_commit(
    run: &Context<'_>,
    dir: &DataDir,
) -> Result<Option<Candidate>, bolt::Error> {
    if matches!(run.disk.metadata(&dir.db), Ok(None)) {
        return Ok(None);
    }
    run.start_progress("checking the previous commit of the database", &dir.db, 2);
    let checksums = ChecksumLocation::open_existing(Arc::clone(&run.disk), &dir.checksums());
    let Some((reader, checksums)) = Reader::open_previous(&*run.disk, &dir.db, checksums.as_ref())?
    else {
        return Ok(None);
    };
    if !reader.check()?.is_empty() {
        return Ok(None);
    }

    let is_verified = checksums == ChecksumState::Valid;
    let db = Db::read_intact(&reader)?;
    Ok(db.map(|db| Candidate { state: EarlierState::PreviousCommit(reader), db, is_verified }))
}

impl EarlierState {
    /// Writes the state to the new file `path`, and syncs it.
    pub(super) fn write(&self, run: &Context<'_>, path: &Path) -> Result<(), Failure> {
        let EarlierState::PreviousCommit(reader) = self else {
            let disk = Arc::clone(&run.disk);
            let backend = Backend::open(disk, path, OpenOptions::default(), &mut |_, _, _| {});
            return backend.map(drop).map_err(to_failure);
        };

        let file = run.disk.open(path, OpenMode::CreateNew);
        let file = file.map_err(|error| path_error("create", path, &error))?;
        let image = reader.file_image();
        let mut chunk = vec![0; CHUNK_BYTES];
        for offset in (0..image.len()).step_by(CHUNK_BYTES) {
            let len = image.read_at(offset, &mut chunk).map_err(to_failure)?;
            file.write_at(offset, &chunk[..len])
                .map_err(|error| path_error("write", path, &error))?;
        }
        file.sync().map_err(|error| path_error("sync", path, &error))
    }
}
