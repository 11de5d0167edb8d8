//! Keeps the log that a start reads within the member's memory.
//!
//! Snapshots normally bound that log. But a disk may have had no room for them, the memory limit may
//! have been lowered, or a Go member has written the directory. Entries that the db contains are
//! needed only by slow followers, so their data can be dropped.

use bytes::Bytes;
use mainstay_backend::{Bucket, meta};
use mainstay_env::Disk;
use mainstay_raft::{Entry, EntryKind, LogStart};
use mainstay_types::Index;

use crate::Options;

/// Entries up to this length keep their data. A start reads the attributes of members from them.
const SMALL_ENTRY_BYTES: usize = 4 << 10;

/// Drops the data of applied entries, once the entries read so far exceed a budget.
pub(super) struct LogTrimmer {
    /// The applied index that the db had before the log was opened.
    applied: Index,
    /// Bytes that may still be kept.
    budget: u64,
    /// The last entry whose data was dropped, or 0.
    pub(super) trimmed: Index,
}

impl LogTrimmer {
    pub(super) fn new(disk: &dyn Disk, options: &Options) -> LogTrimmer {
        // Nothing is dropped without this index. Opening the db reports its errors later.
        let applied = stored_index(disk, options).unwrap_or_default();
        LogTrimmer { applied, budget: 2 * options.limits.snapshot, trimmed: Index(0) }
    }

    pub(super) fn trim(&mut self, entry: &mut Entry) {
        self.budget = self.budget.saturating_sub(entry.data.len() as u64);
        let is_large = entry.kind == EntryKind::Normal && entry.data.len() > SMALL_ENTRY_BYTES;
        if self.budget == 0 && is_large && entry.index <= self.applied {
            entry.data = Bytes::new();
            self.trimmed = self.trimmed.max(entry.index);
        }
    }

    /// Returns the part of the log behind the last entry without its data.
    pub(super) fn compact(&self, mut log: LogStart) -> LogStart {
        let count = log.entries.partition_point(|entry| entry.index <= self.trimmed);
        if let Some(last) = log.entries.drain(..count).next_back() {
            (log.snapshot_index, log.snapshot_term) = (last.index, last.term);
        }
        log
    }
}

fn stored_index(disk: &dyn Disk, options: &Options) -> Option<Index> {
    let reader = mainstay_bolt::Reader::open(disk, &options.db_path()).ok()?;
    let row = reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX).ok()??;
    Some(Index(u64::from_be_bytes(*row.first_chunk()?)))
}
