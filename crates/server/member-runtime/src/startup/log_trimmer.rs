//! Limits the memory used by the log entries that are read at startup.
//!
//! Snapshots normally keep the log short. But the disk may have been too full for them, the memory
//! limit may have been lowered, or upstream etcd may have written the directory. Applied entries
//! are needed only by slow followers, so their data can be dropped.

use bytes::Bytes;
use mainstay_env::Disk;
use mainstay_raft::{Entry, EntryKind, InitialRaftLog};
use mainstay_types::Index;

use crate::RuntimeOptions;
use crate::request::{RequestField, field_numbers};
use crate::startup::log::read_applied_position;

/// Protobuf field number of a v2 request's method. No v3 request has this top-level field.
const V2_METHOD_FIELD: u32 = 2;

/// Applied entries may use 1/16 of the memory limit. Free memory says little at this point, because
/// the key index is loaded later.
const MEMORY_DIVISOR: u64 = 16;

/// Drops the data of applied entries, once the entries read so far exceed a budget.
pub(super) struct LogTrimmer {
    /// The applied index that the database had before the log was opened.
    applied_index: Index,
    /// Bytes of entry data that can still be read before trimming begins.
    remaining_bytes: u64,
    /// Index of the last entry whose data was dropped, or 0.
    pub(super) last_trimmed_index: Index,
}

impl LogTrimmer {
    pub(super) fn new(disk: &dyn Disk, options: &RuntimeOptions) -> LogTrimmer {
        // An unreadable index is 0, so nothing is trimmed. Opening the database reports the error.
        let (applied_index, _) = read_applied_position(disk, options);
        LogTrimmer {
            applied_index,
            remaining_bytes: (2 * options.limits.snapshot)
                .min(options.memory.limit() as u64 / MEMORY_DIVISOR),
            last_trimmed_index: Index(0),
        }
    }

    pub(super) fn trim_entry(&mut self, entry: &mut Entry) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(entry.data.len() as u64);
        if self.remaining_bytes == 0 && entry.index <= self.applied_index && is_key_write(entry) {
            entry.data = Bytes::new();
            self.last_trimmed_index = self.last_trimmed_index.max(entry.index);
        }
    }

    /// Removes all entries up to and including the last trimmed one from `log`.
    pub(super) fn remove_trimmed_entries(&self, mut log: InitialRaftLog) -> InitialRaftLog {
        let trimmed_count =
            log.entries.partition_point(|entry| entry.index <= self.last_trimmed_index);
        if let Some(last_entry) = log.entries.drain(..trimmed_count).next_back() {
            log.snapshot_index = last_entry.index;
            log.snapshot_term = last_entry.term;
        }
        log
    }
}

/// Returns whether an entry is a put, a deletion or a transaction. Other entries keep their data,
/// because startup reads the membership from them.
fn is_key_write(entry: &Entry) -> bool {
    let write_fields =
        [RequestField::Put, RequestField::DeleteRange, RequestField::Txn].map(|field| field as u32);
    entry.kind == EntryKind::Normal
        && field_numbers(&entry.data).any(|field| write_fields.contains(&field))
        && !is_v2_request(entry)
}

/// Returns whether an entry is a request to the v2 store, which etcd 3.5 logs at every startup.
pub(super) fn is_v2_request(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal
        && field_numbers(&entry.data).any(|field| field == V2_METHOD_FIELD)
}
