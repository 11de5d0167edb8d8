//! Tracks the entries and snapshots that Raft sends to the applier.
//!
//! # Invariants
//!
//! - Entries sent to the applier are committed, and durable on this member.
//! - Each entry directly follows the previous entry or snapshot.
//! - A leader's snapshot is sent only once it is durable, and is newer than everything sent before.

use mainstay_raft::{Entry, Snapshot, WriteId};
use mainstay_types::Index;

/// What the applier has been sent, and how much of it has been applied.
pub(super) struct ApplyProgress {
    /// Index of the last entry or snapshot sent to the applier.
    sent_index: Index,
    applied_index: Index,
    /// A snapshot from the leader, to be installed once the given write is durable.
    pending_snapshot: Option<(WriteId, Snapshot)>,
}

impl ApplyProgress {
    pub(super) fn new(applied_index: Index) -> ApplyProgress {
        ApplyProgress { sent_index: applied_index, applied_index, pending_snapshot: None }
    }

    /// Returns the applied index that was last reported to Raft.
    pub(super) fn applied_index(&self) -> Index {
        self.applied_index
    }

    /// Records the applier's index, and returns whether it has advanced.
    pub(super) fn advance_applied_index(&mut self, index: Index) -> bool {
        let has_advanced = index > self.applied_index;
        self.applied_index = self.applied_index.max(index);
        has_advanced
    }

    /// Records entries that are about to be sent to the applier.
    pub(super) fn record_sent_entries(
        &mut self,
        entries: &[Entry],
        commit_index: Index,
        durable_index: Index,
    ) {
        for &Entry { index, .. } in entries {
            assert!(
                index == self.sent_index.next(),
                "entries for the applier must be contiguous: {index} follows {}",
                self.sent_index
            );
            assert!(
                index <= commit_index,
                "entries for the applier must be committed: {index} is after {commit_index}"
            );
            assert!(
                index <= durable_index,
                "entries for the applier must be durable: {index} is after {durable_index}"
            );
            self.sent_index = index;
        }
    }

    /// Holds back a leader's snapshot until the write `write_id` is durable.
    pub(super) fn hold_snapshot(&mut self, write_id: WriteId, snapshot: Snapshot) {
        assert!(
            snapshot.index > self.sent_index,
            "a snapshot for the applier must be newer than its entries: {} follows {}",
            snapshot.index,
            self.sent_index
        );
        self.pending_snapshot = Some((write_id, snapshot));
    }

    pub(super) fn has_pending_snapshot(&self) -> bool {
        self.pending_snapshot.is_some()
    }

    /// Returns the pending snapshot if it is durable. The caller must send it to the applier.
    pub(super) fn take_durable_snapshot(&mut self, persisted_write: WriteId) -> Option<Snapshot> {
        let (_, snapshot) =
            self.pending_snapshot.take_if(|(write_id, _)| *write_id <= persisted_write)?;
        self.sent_index = snapshot.index;
        Some(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> Entry {
        Entry { index: Index(index), ..Entry::default() }
    }

    #[test]
    #[should_panic(expected = "must be contiguous: 7 follows 5")]
    fn sending_entries_with_gap_panics() {
        ApplyProgress::new(Index(4)).record_sent_entries(&[entry(5), entry(7)], Index(9), Index(9));
    }

    #[test]
    #[should_panic(expected = "must be committed: 6 is after 5")]
    fn sending_uncommitted_entry_panics() {
        ApplyProgress::new(Index(4)).record_sent_entries(&[entry(5), entry(6)], Index(5), Index(9));
    }

    #[test]
    #[should_panic(expected = "must be durable: 6 is after 5")]
    fn sending_unsynced_entry_panics() {
        ApplyProgress::new(Index(4)).record_sent_entries(&[entry(5), entry(6)], Index(9), Index(5));
    }

    #[test]
    #[should_panic(expected = "must be newer than its entries")]
    fn holding_outdated_snapshot_panics() {
        let snapshot = Snapshot { index: Index(4), ..Snapshot::default() };
        ApplyProgress::new(Index(4)).hold_snapshot(WriteId(1), snapshot);
    }
}
