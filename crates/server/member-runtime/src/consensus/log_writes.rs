//! Tracks the writes that Raft has given to the log thread, and which of them are durable.
//!
//! # Invariants
//!
//! - The IDs of submitted writes never decrease, and neither do those of persisted writes. An ID
//!   repeats if a request carries only messages that wait for the previous write.
//! - A write is persisted only after it has been submitted.

use std::collections::VecDeque;

use mainstay_raft::WriteId;
use mainstay_types::Index;

use crate::storage::log_thread::PersistRequest;

/// The log thread's progress. It is tracked independently of Raft, in order to check Raft's output.
pub(super) struct LogWrites {
    last_submitted: WriteId,
    last_persisted: WriteId,
    /// The last index of the log once all submitted writes are durable.
    last_index: Index,
    /// The unfinished writes that limit the durable index, in ascending order of both fields.
    pending_writes: VecDeque<PendingWrite>,
}

struct PendingWrite {
    id: WriteId,
    /// The last index that this write leaves unchanged.
    unchanged_index: Index,
}

impl LogWrites {
    /// Starts with a log that is durable up to `last_index`.
    pub(super) fn new(last_index: Index) -> LogWrites {
        LogWrites {
            last_submitted: WriteId(0),
            last_persisted: WriteId(0),
            last_index,
            pending_writes: VecDeque::new(),
        }
    }

    pub(super) fn record_submitted(&mut self, request: &PersistRequest) {
        let id = request.write_id;
        assert!(
            id >= self.last_submitted,
            "submitted write IDs must not decrease: {id:?} follows {:?}",
            self.last_submitted
        );
        self.last_submitted = id;

        if let Some(snapshot) = &request.snapshot {
            self.add_pending_write(id, Index(0));
            self.last_index = snapshot.index;
        }
        if let Some((first_entry, last_entry)) = request.entries.first().zip(request.entries.last())
        {
            self.add_pending_write(id, Index(first_entry.index.0 - 1));
            self.last_index = last_entry.index;
        }
    }

    fn add_pending_write(&mut self, id: WriteId, unchanged_index: Index) {
        // Earlier writes no longer matter if this one overwrites all their entries.
        let surviving_count =
            self.pending_writes.partition_point(|write| write.unchanged_index < unchanged_index);
        self.pending_writes.truncate(surviving_count);
        self.pending_writes.push_back(PendingWrite { id, unchanged_index });
    }

    /// Records that all writes up to `id` are durable.
    pub(super) fn record_persisted(&mut self, id: WriteId) {
        assert!(
            id >= self.last_persisted,
            "persisted write IDs must not decrease: {id:?} follows {:?}",
            self.last_persisted
        );
        assert!(
            id <= self.last_submitted,
            "a persisted write must have been submitted: {id:?} is after {:?}",
            self.last_submitted
        );
        self.last_persisted = id;

        let finished_count = self.pending_writes.partition_point(|write| write.id <= id);
        self.pending_writes.drain(..finished_count);
    }

    pub(super) fn are_all_persisted(&self) -> bool {
        self.last_persisted == self.last_submitted
    }

    /// Returns the index up to which entries are on disk, and not about to be overwritten.
    pub(super) fn durable_index(&self) -> Index {
        self.pending_writes.front().map_or(self.last_index, |write| write.unchanged_index)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_raft::{Entry, Snapshot};

    use super::*;

    fn request(id: u64, indexes: &[u64]) -> PersistRequest {
        let to_entry = |index: &u64| Entry { index: Index(*index), ..Entry::default() };
        let entries = indexes.iter().map(to_entry).collect();
        PersistRequest { write_id: WriteId(id), entries, ..PersistRequest::default() }
    }

    /// Returns a log with two durable entries, and two pending writes of two entries each.
    fn two_pending_writes() -> LogWrites {
        let mut writes = LogWrites::new(Index(2));
        writes.record_submitted(&request(1, &[3, 4]));
        writes.record_submitted(&request(2, &[5, 6]));
        writes
    }

    #[test]
    fn overwritten_entry_is_durable_only_after_its_last_write() {
        let mut writes = two_pending_writes();
        writes.record_submitted(&request(3, &[4]));

        for (id, durable_index) in [(0, 2), (1, 3), (2, 3), (3, 4)] {
            writes.record_persisted(WriteId(id));
            assert_eq!(writes.durable_index(), Index(durable_index), "after write {id}");
        }
    }

    #[test]
    fn no_entry_is_durable_while_snapshot_is_being_written() {
        let mut writes = two_pending_writes();
        let snapshot = Some(Box::new(Snapshot { index: Index(50), ..Snapshot::default() }));
        writes.record_submitted(&PersistRequest { snapshot, ..request(3, &[51]) });

        writes.record_persisted(WriteId(2));
        assert_eq!(writes.durable_index(), Index(0));
        writes.record_persisted(WriteId(3));
        assert_eq!(writes.durable_index(), Index(51));
    }

    #[test]
    #[should_panic(expected = "submitted write IDs must not decrease")]
    fn submitting_older_write_panics() {
        two_pending_writes().record_submitted(&request(1, &[]));
    }

    #[test]
    #[should_panic(expected = "persisted write IDs must not decrease")]
    fn persisting_older_write_panics() {
        let mut writes = two_pending_writes();
        writes.record_persisted(WriteId(2));
        writes.record_persisted(WriteId(1));
    }

    #[test]
    #[should_panic(expected = "a persisted write must have been submitted")]
    fn persisting_unsubmitted_write_panics() {
        two_pending_writes().record_persisted(WriteId(3));
    }
}
