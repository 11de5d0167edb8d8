//! Keeps the log that a start reads within the member's memory.
//!
//! Snapshots normally bound that log. But a disk may have had no room for them, the memory limit may
//! have been lowered, or an upstream member has written the directory. Entries that the db contains
//! are needed only by slow followers, so their data can be dropped.

use bytes::Bytes;
use mainstay_env::Disk;
use mainstay_raft::{Entry, EntryKind, LogStart};
use mainstay_types::Index;

use crate::Options;
use crate::request::{RequestField, fields_of};
use crate::startup::log::applied_in_db;

/// Field that only the requests of etcd's v2 store have at this level: their method.
const V2_METHOD: u32 = 2;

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
        let (applied, _) = applied_in_db(disk, options);
        LogTrimmer { applied, budget: 2 * options.limits.snapshot, trimmed: Index(0) }
    }

    pub(super) fn trim(&mut self, entry: &mut Entry) {
        self.budget = self.budget.saturating_sub(entry.data.len() as u64);
        if self.budget == 0 && entry.index <= self.applied && writes_keys(entry) {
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

/// Returns whether an entry is a put, a deletion or a transaction. Other entries keep their data,
/// because a start reads the members from them.
fn writes_keys(entry: &Entry) -> bool {
    let writes =
        [RequestField::Put, RequestField::DeleteRange, RequestField::Txn].map(|f| f as u32);
    entry.kind == EntryKind::Normal
        && fields_of(&entry.data).any(|field| writes.contains(&field))
        && !is_v2_request(entry)
}

/// Returns whether an entry is a request to the v2 store, which etcd 3.5 logs at every startup.
pub(super) fn is_v2_request(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && fields_of(&entry.data).any(|field| field == V2_METHOD)
}
