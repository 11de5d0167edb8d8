//! Deletes the rows that a compaction made obsolete, in slices between other work.
//!
//! etcd walks the `key` bucket from its start. Here the index knows the obsolete revisions, so the
//! keys are walked and only those rows are deleted. The file orders rows by revision. Rows are
//! therefore collected first and deleted in that order, so that each page is rewritten once rather
//! than once per key that has a row in it.

use mainstay_backend::{Batch, Bucket, encode_revision, meta};
use mainstay_types::Revision;

use crate::index::CompactionLimits;
use crate::rows_to_delete::RowsToDelete;
use crate::store::MvccStore;

/// A compaction whose rows are being deleted.
#[derive(Clone, Debug)]
pub(crate) struct RunningCompaction {
    revision: i64,
    /// The next key to examine, or `None` once all keys have been examined.
    next_key: Option<Vec<u8>>,
    /// Rows to delete, which the index no longer contains.
    rows: RowsToDelete,
    /// Whether collected rows are being deleted. Otherwise keys are being examined.
    is_deleting: bool,
}

impl RunningCompaction {
    /// Starts at the first key. Rows collected by an unfinished compaction are taken over.
    pub(crate) fn new(revision: i64, predecessor: Option<RunningCompaction>) -> RunningCompaction {
        let rows = predecessor.map(|predecessor| predecessor.rows).unwrap_or_default();
        RunningCompaction { revision, next_key: Some(Vec::new()), rows, is_deleting: false }
    }
}

/// Maximum number of rows deleted in one slice. The number of examined keys is proportional. A
/// slice takes half a millisecond, during which no entry can be applied.
pub const COMPACTION_SLICE_ROWS: usize = 100;
/// Maximum number of keys examined for each row that a slice may delete.
const KEYS_PER_ROW: usize = 8;
/// Maximum number of keys with older revisions compacted for each row that a slice may delete.
const HISTORIES_PER_ROW: usize = 2;
/// Deletion starts once the collected rows have this weight per row of the slice limit.
const WEIGHT_PER_ROW: usize = 1 << 10;
/// Maximum weight of the collected rows, about 40 MB. The limit is high because every additional
/// pass over the file rewrites its pages.
const COLLECTED_WEIGHT_MAX: usize = 1 << 20;

/// The result of one bounded step of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionSlice {
    /// The revision of the compaction.
    pub revision: i64,
    /// Number of deleted rows.
    pub deleted_rows: usize,
    /// Whether the compaction is complete.
    pub is_finished: bool,
}

impl MvccStore {
    /// Whether a compaction still has rows to delete.
    pub fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Examines some keys, or deletes up to `limit` rows, at most [`COMPACTION_SLICE_ROWS`].
    /// Returns `None` when nothing is left to do. The batch must carry the index and term of the
    /// last applied entry.
    pub fn run_compaction_slice(
        &mut self,
        limit: usize,
        batch: &mut Batch,
    ) -> Option<CompactionSlice> {
        let mut compaction = self.compaction.take()?;
        let limit = limit.max(1);
        if !compaction.is_deleting {
            self.collect_rows(&mut compaction, limit);
        }

        let mut deleted_rows = 0;
        while compaction.is_deleting && deleted_rows < limit.min(COMPACTION_SLICE_ROWS) {
            let Some((revision, tombstone)) = compaction.rows.pop_first() else { break };
            batch.delete_revision(revision, tombstone);
            deleted_rows += 1;
        }
        compaction.is_deleting = !compaction.rows.is_empty() && compaction.is_deleting;

        let revision = compaction.revision;
        let is_finished = compaction.next_key.is_none() && compaction.rows.is_empty();
        if is_finished {
            let value = encode_revision(Revision::new(revision, 0), false);
            batch.put(Bucket::Meta, meta::FINISHED_COMPACT_REV, value);
        } else {
            self.compaction = Some(compaction);
        }
        Some(CompactionSlice { revision, deleted_rows, is_finished })
    }

    /// Compacts the next keys of the index and collects their obsolete rows. Switches to
    /// deleting once enough rows are collected or all keys have been examined.
    fn collect_rows(&mut self, compaction: &mut RunningCompaction, limit: usize) {
        let RunningCompaction { revision, next_key, rows, is_deleting } = compaction;
        if let Some(key) = next_key {
            let rows_max = limit.min(COMPACTION_SLICE_ROWS);
            let limits = CompactionLimits {
                keys: rows_max * KEYS_PER_ROW,
                histories: rows_max * HISTORIES_PER_ROW,
            };
            *next_key = self.index.compact(key, limits, *revision, &mut |row, tombstone| {
                rows.insert(row, tombstone);
            });
        }

        let weight_threshold = limit.saturating_mul(WEIGHT_PER_ROW).min(COLLECTED_WEIGHT_MAX);
        *is_deleting = next_key.is_none() || rows.weight() >= weight_threshold;
    }
}
