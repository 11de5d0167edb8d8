//! Writes checkpoints of the key index, so that startup need not read the whole database
//! (docs/design/reads.md).
//!
//! No request waits for this thread. If it stalls or fails, the next startup is merely slower.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::{IndexCheckpoint, IndexCheckpointError};
use mainstay_env::OpenMode;
use mainstay_mvcc::{KeyIndex, View};
use mainstay_sync::queue::{Inbox, Receiver};

use crate::apply::handle::CheckpointSlot;
use crate::hooks::Tunable;
use crate::shared::Shared;
use crate::threads::part::{NextTurn, Part};

/// How often to check whether a key index checkpoint is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Polling interval while a checkpoint is waiting for the applier or for a commit.
const PENDING_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum delay before a failed write is retried, or before a checkpoint is replaced because of a
/// compaction.
const COOLDOWN: Duration = Duration::from_secs(30);
/// Minimum number of new rows that triggers an index checkpoint. Startup reads this many in 0.2 s.
const ROWS_MIN: u64 = 200_000;
/// A large index is checkpointed only once 1/16 of its rows are new, so that the average cost per
/// write stays constant.
const ROWS_DIVISOR: u64 = 16;
/// Number of bytes that take as long to read at startup as one additional row.
const BYTES_PER_ROW: u64 = 2 << 10;
/// Free disk space that an index checkpoint must leave, as a multiple of the disk reserve's size.
const FREE_SPACE_RESERVE_FACTOR: u64 = 4;

/// The [`Part`] that runs on the `index` thread.
pub(crate) struct IndexWriter {
    shared: Arc<Shared>,
    /// Closes when the member stops.
    stop: Receiver<()>,
    checkpoint_slot: CheckpointSlot,
    /// A checkpoint that includes changes not yet committed to the database.
    pending_checkpoint: Option<IndexCheckpoint>,
    last_checkpoint: Option<WrittenIndexCheckpoint>,
    /// Whether a checkpoint or a temporary file may exist.
    may_have_files: bool,
    paused_until: Duration,
}

/// Summary of the checkpoint that was last written to disk.
#[derive(Clone, Copy)]
struct WrittenIndexCheckpoint {
    /// See [`load_cost_in_rows`].
    rows: u64,
    compact_revision: i64,
    lineage: mainstay_bolt::Lineage,
}

impl Part for IndexWriter {
    fn turn(&mut self) -> NextTurn {
        let new_checkpoint = self.checkpoint_slot.lock().take();
        let is_checkpoint_pending = match self.pending_checkpoint.take().or(new_checkpoint) {
            // The checkpoint holds the key index that a snapshot is replacing.
            Some(_) if self.shared.published.view().is_withdrawn() => false,
            Some(checkpoint) => self.write_checkpoint_if_committed(checkpoint),
            None if self.is_index_checkpoint_due() => {
                self.shared.apply.take_index_checkpoint(Arc::clone(&self.checkpoint_slot));
                true
            }
            None => {
                self.remove_checkpoint_if_unneeded();
                false
            }
        };

        let interval = if is_checkpoint_pending { PENDING_INTERVAL } else { CHECK_INTERVAL };
        NextTurn::OnInput(Some(self.shared.clock.now() + interval))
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
            checkpoint_slot: CheckpointSlot::default(),
            pending_checkpoint: None,
            last_checkpoint: None,
            may_have_files: true,
            paused_until: Duration::ZERO,
        }
    }

    fn is_index_checkpoint_due(&self) -> bool {
        let shared = &self.shared;
        let Ok(view) = shared.published.view().try_load() else { return false };
        let compact_revision = view.compact_revision();
        let lineage = shared.backend.lineage();

        // Replace the checkpoint after each compaction. It may still be usable after one
        // compaction, but a second one would invalidate it.
        let current_checkpoint = self.last_checkpoint.filter(|checkpoint| {
            checkpoint.compact_revision == compact_revision && checkpoint.lineage == lineage
        });
        let covered_rows = match current_checkpoint {
            Some(checkpoint) => checkpoint.rows,
            None if shared.clock.now() < self.paused_until => return false,
            None => 0,
        };

        let index = view.key_index();
        let new_rows = load_cost_in_rows(index).saturating_sub(covered_rows);
        new_rows >= self.min_rows_for_checkpoint().max(index.change_count() / ROWS_DIVISOR)
    }

    fn min_rows_for_checkpoint(&self) -> u64 {
        self.shared.hooks.tune(Tunable::CheckpointRows, ROWS_MIN)
    }

    /// Removes the checkpoint once the database is too small to need one, because it still contains
    /// the names of deleted keys.
    fn remove_checkpoint_if_unneeded(&mut self) {
        let is_small =
            |view: Arc<View>| load_cost_in_rows(view.key_index()) < self.min_rows_for_checkpoint();
        if self.may_have_files && self.shared.published.view().try_load().is_ok_and(is_small) {
            let path = self.shared.options.index_path();
            let result = self
                .remove_if_exists(&path.with_extension("tmp"))
                .and_then(|()| self.remove_if_exists(&path));
            self.may_have_files = result.is_err();
            self.last_checkpoint = None;
        }
    }

    /// Writes `checkpoint` if all of its changes are committed, and returns whether it has to keep
    /// waiting. Until they are committed, startup can only use the previous file.
    fn write_checkpoint_if_committed(&mut self, checkpoint: IndexCheckpoint) -> bool {
        let lineage = self.shared.backend.lineage();
        match checkpoint.check(&self.shared.backend) {
            Ok(()) => {}
            Err(IndexCheckpointError::NewerThanDatabase) => {
                self.pending_checkpoint = Some(checkpoint);
                return true;
            }
            Err(_) => return false,
        }

        let path = self.shared.options.index_path();
        let start = self.shared.clock.now();
        let temp_path = path.with_extension("tmp");
        self.may_have_files = true;
        self.last_checkpoint = match self.write_checkpoint(&checkpoint, &temp_path, &path) {
            Ok(bytes) => {
                let elapsed = self.shared.clock.now().saturating_sub(start);
                tracing::info!(bytes, took = ?elapsed, "wrote a key index checkpoint");
                let rows = load_cost_in_rows(checkpoint.index());
                let compact_revision = checkpoint.compact_revision();
                Some(WrittenIndexCheckpoint { rows, compact_revision, lineage })
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::Interrupted {
                    let path = path.display();
                    tracing::warn!(%path, %error, "failed to write a key index checkpoint; the next startup will take longer");
                }
                // If this fails, the next attempt removes the file.
                let _ = self.remove_if_exists(&temp_path);
                None
            }
        };

        self.paused_until = self.shared.clock.now() + COOLDOWN;
        false
    }

    /// Writes `checkpoint` to `temp_path`, renames it to `path`, and returns its size in bytes.
    fn write_checkpoint(
        &self,
        checkpoint: &IndexCheckpoint,
        temp_path: &Path,
        path: &Path,
    ) -> io::Result<u64> {
        let Shared { disk, options, apply, published, .. } = &*self.shared;
        self.remove_if_exists(temp_path)?;
        let file = disk.open(temp_path, OpenMode::CreateNew)?;

        let mut file_len = 0;
        let min_free_bytes =
            options.disk_reserve_mib.saturating_mul(FREE_SPACE_RESERVE_FACTOR << 20);
        checkpoint.encode(&mut |block| {
            if apply.is_stopping() || published.view().is_withdrawn() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            if disk.fs_stats(temp_path)?.free < min_free_bytes.saturating_add(block.len() as u64) {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is almost full"));
            }

            file.write_at(file_len, block)?;
            file_len += block.len() as u64;
            // Sync every block, so that a sync of the log never waits for more than one.
            if options.no_fsync { Ok(()) } else { file.sync() }
        })?;

        self.remove_if_exists(path)?;
        disk.rename(temp_path, path)?;
        Ok(file_len)
    }

    fn remove_if_exists(&self, path: &Path) -> io::Result<()> {
        let disk = &self.shared.disk;
        if disk.metadata(path)?.is_some() {
            disk.remove_in_background(path)?;
        }
        Ok(())
    }
}

/// Estimates the cost of loading the index, in rows. A large row counts as several.
fn load_cost_in_rows(index: &KeyIndex) -> u64 {
    index.change_count() + index.stored_bytes() / BYTES_PER_ROW
}
