//! Writes checkpoints of the key index, so that a start need not read the whole db
//! (docs/design/index-checkpoint.md).
//!
//! No request waits for this thread. If it stalls or fails, a start only takes longer.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::{CheckpointError, IndexCheckpoint};
use mainstay_env::OpenMode;
use mainstay_mvcc::KeyIndex;

use crate::hooks::Setting;
use crate::shared::Shared;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver};

/// Time between two checks whether a checkpoint is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The same while a checkpoint waits for the applier or for a commit.
const PENDING_INTERVAL: Duration = Duration::from_millis(250);
/// Least time from a checkpoint to one that follows a compaction, and from a failure to the next
/// attempt.
const PAUSE: Duration = Duration::from_secs(30);
/// Rows behind the checkpoint at which the next one is due. A start reads them in 0.2 s.
const ROWS_MIN: u64 = 200_000;
/// A larger index waits for this part of its rows, so that checkpoints cost each write the same.
const ROWS_DIVISOR: u64 = 16;
/// Bytes that a start reads in the time that it needs for one row.
const BYTES_PER_ROW: u64 = 2 << 10;
/// Free space that a checkpoint leaves on the disk, as a multiple of the reserve.
const FREE_RESERVES: u64 = 4;

/// The part of the thread `index`.
pub(crate) struct IndexWriter {
    shared: Arc<Shared>,
    /// Closes when the member stops.
    stop: Receiver<()>,
    /// A checkpoint whose changes are not all committed.
    pending: Option<IndexCheckpoint>,
    written: Option<Written>,
    /// Whether a checkpoint or a temporary file may exist.
    may_have_files: bool,
    paused_until: Duration,
}

/// The newest checkpoint in the file.
#[derive(Clone, Copy)]
struct Written {
    /// See [`weighted_rows`].
    rows: u64,
    compacted: i64,
    lineage: mainstay_bolt::Lineage,
}

impl Part for IndexWriter {
    fn turn(&mut self) -> NextTurn {
        let taken = self.shared.index_checkpoint.lock().take();
        let is_pending = match self.pending.take().or(taken) {
            Some(checkpoint) => self.write_when_committed(checkpoint),
            None if self.is_due() => {
                self.shared.apply.take_index_checkpoint();
                true
            }
            None => {
                self.remove_if_unneeded();
                false
            }
        };
        let pause = if is_pending { PENDING_INTERVAL } else { CHECK_INTERVAL };
        NextTurn::OnInput(Some(self.shared.clock.now() + pause))
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.stop
    }
}

impl IndexWriter {
    pub(crate) fn new(shared: Arc<Shared>, stop: Receiver<()>) -> IndexWriter {
        IndexWriter {
            shared,
            stop,
            pending: None,
            written: None,
            may_have_files: true,
            paused_until: Duration::ZERO,
        }
    }

    fn is_due(&self) -> bool {
        let shared = &self.shared;
        let view = shared.view.load();
        let state = (view.compact_revision(), shared.backend.lineage());
        // After a compaction the file may still be valid, but the next one would pass it.
        let covered = match self.written.filter(|it| (it.compacted, it.lineage) == state) {
            Some(written) => written.rows,
            None if shared.clock.now() < self.paused_until => return false,
            None => 0,
        };
        let index = view.key_index();
        weighted_rows(index).saturating_sub(covered)
            >= self.rows_min().max(index.changes() / ROWS_DIVISOR)
    }

    fn rows_min(&self) -> u64 {
        self.shared.hooks.tune(Setting::CheckpointRows, ROWS_MIN)
    }

    /// Removes the checkpoint of a db that has become small. It has the names of deleted keys.
    fn remove_if_unneeded(&mut self) {
        if self.may_have_files
            && weighted_rows(self.shared.view.load().key_index()) < self.rows_min()
        {
            let path = self.shared.options.index_path();
            let removed =
                self.remove(&path.with_extension("tmp")).and_then(|()| self.remove(&path));
            (self.may_have_files, self.written) = (removed.is_err(), None);
        }
    }

    /// Returns whether the checkpoint still waits. Until the db has its changes, the old file is
    /// the only one that a start can use.
    fn write_when_committed(&mut self, checkpoint: IndexCheckpoint) -> bool {
        let lineage = self.shared.backend.lineage();
        match checkpoint.check(&self.shared.backend) {
            Ok(()) => {}
            Err(CheckpointError::Ahead) => {
                self.pending = Some(checkpoint);
                return true;
            }
            Err(_) => return false,
        }
        let path = self.shared.options.index_path();
        let begun = self.shared.clock.now();
        let temporary = path.with_extension("tmp");
        self.may_have_files = true;
        self.written = match self.write(&checkpoint, &temporary, &path) {
            Ok(bytes) => {
                let took = self.shared.clock.now().saturating_sub(begun);
                tracing::info!(bytes, took = ?took, "wrote a key index checkpoint");
                let rows = weighted_rows(checkpoint.index());
                let compacted = checkpoint.compact_revision();
                Some(Written { rows, compacted, lineage })
            }
            Err(error) => {
                if !self.shared.apply.is_stopping() {
                    let path = path.display();
                    tracing::warn!(%path, %error, "failed to write a key index checkpoint; the next startup will take longer");
                }
                // The next attempt removes the file too.
                let _ = self.remove(&temporary);
                None
            }
        };
        self.paused_until = self.shared.clock.now() + PAUSE;
        false
    }

    /// Replaces the file at `path`, and returns its length.
    fn write(
        &self,
        checkpoint: &IndexCheckpoint,
        temporary: &Path,
        path: &Path,
    ) -> io::Result<u64> {
        let Shared { disk, options, apply, .. } = &*self.shared;
        self.remove(temporary)?;
        let file = disk.open(temporary, OpenMode::CreateNew)?;
        let mut length = 0;
        let free_min = options.disk_reserve_mib.saturating_mul(FREE_RESERVES << 20);
        checkpoint.encode(&mut |block| {
            if apply.is_stopping() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            if disk.fs_stats(temporary)?.free < free_min.saturating_add(block.len() as u64) {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is almost full"));
            }
            file.write_at(length, block)?;
            length += block.len() as u64;
            // A sync of the log then waits for one block at most.
            if options.no_fsync { Ok(()) } else { file.sync() }
        })?;
        self.remove(path)?;
        disk.rename(temporary, path)?;
        Ok(length)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let disk = &self.shared.disk;
        disk.metadata(path)?.map_or(Ok(()), |_| disk.remove_in_background(path))
    }
}

/// Returns the number of rows, of which a large one counts as several.
fn weighted_rows(index: &KeyIndex) -> u64 {
    index.changes() + index.stored_bytes() / BYTES_PER_ROW
}
