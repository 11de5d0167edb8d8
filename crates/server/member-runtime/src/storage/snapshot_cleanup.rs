//! Removes and closes the databases of snapshots that Raft does not need.
//!
//! Raft decides that a database is unused, but must not wait for the disk, so the background thread
//! does the work later. Meanwhile, a leader may send a snapshot with the same index, and thus the
//! same file name. Each snapshot message therefore carries a [`ReceivedDbClaim`] on its way to Raft.
//!
//! # Invariants
//!
//! - A database that Raft may still accept is never removed while it is claimed. A claim cancels a
//!   scheduled removal, and is refused during a removal that has started.
//! - The mutex is never held during a disk call, because Raft takes it too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use mainstay_env::Disk;
use mainstay_types::Index;
use parking_lot::Mutex;

use crate::peers::transport::DbCopy;
use crate::storage::snapshot_receiver::{may_be_in_log, received_db_path};

/// The snapshot databases that are waiting to be removed or closed. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct SnapshotCleanup(Arc<Mutex<CleanupState>>);

#[derive(Default)]
struct CleanupState {
    /// Number of claims on each received database that has any.
    claim_counts: BTreeMap<Index, usize>,
    /// Received databases that Raft has ignored, but would accept with another message.
    ignored_dbs: BTreeSet<Index>,
    /// The ignored database that is being removed right now.
    removal_in_progress: Option<Index>,
    /// Received databases that are older than a durable snapshot. Raft never accepts them again.
    superseded_dbs: Vec<Index>,
    unsent_copies: Vec<Arc<dyn DbCopy>>,
}

impl SnapshotCleanup {
    /// Protects the received database at `index` from removal. Returns `None` if it is being
    /// removed. The caller must check *afterwards* that the file exists.
    pub(crate) fn claim(&self, index: Index) -> Option<ReceivedDbClaim> {
        let mut state = self.0.lock();
        if state.removal_in_progress == Some(index) {
            return None;
        }

        state.ignored_dbs.remove(&index);
        *state.claim_counts.entry(index).or_default() += 1;
        Some(ReceivedDbClaim { cleanup: self.clone(), index, is_ignored: false })
    }

    /// Schedules the removal of received databases that a newer, durable snapshot has replaced.
    pub(crate) fn discard_superseded_dbs(&self, indexes: Vec<Index>) {
        self.0.lock().superseded_dbs.extend(indexes);
    }

    /// Takes over a copy that was meant for a follower. It may be the last reference to a database
    /// file that has since been replaced.
    pub(crate) fn discard_unsent_copy(&self, copy: Arc<dyn DbCopy>) {
        self.0.lock().unsent_copies.push(copy);
    }

    /// Does the scheduled work. Blocks on disk I/O, and must be called by only one thread.
    ///
    /// Errors are ignored, because leftover files are removed after a later snapshot or at startup.
    pub(crate) fn run(&self, disk: &dyn Disk, snap_dir: &Path) {
        let unsent_copies = std::mem::take(&mut self.0.lock().unsent_copies);
        drop(unsent_copies);

        let superseded_dbs = std::mem::take(&mut self.0.lock().superseded_dbs);
        for index in superseded_dbs {
            let _ = disk.remove_in_background(&received_db_path(snap_dir, index));
        }

        while let Some(index) = self.start_next_removal() {
            if !may_be_in_log(disk, snap_dir, index) {
                let _ = disk.remove_in_background(&received_db_path(snap_dir, index));
            }
        }
    }

    /// Marks the previous removal as finished, and returns the next ignored database to remove.
    fn start_next_removal(&self) -> Option<Index> {
        let mut state = self.0.lock();
        state.removal_in_progress = state.ignored_dbs.pop_first();
        state.removal_in_progress
    }
}

/// Keeps a received database on disk until Raft has seen its message.
pub(crate) struct ReceivedDbClaim {
    cleanup: SnapshotCleanup,
    index: Index,
    is_ignored: bool,
}

impl ReceivedDbClaim {
    /// Releases the claim, given Raft's commit index after it has seen the message.
    ///
    /// If Raft has ignored the snapshot, the last claim schedules its removal. The file could
    /// otherwise use up the space needed for the next snapshot.
    pub(crate) fn release(mut self, commit_index: Index) {
        self.is_ignored = commit_index < self.index;
    }
}

impl Drop for ReceivedDbClaim {
    fn drop(&mut self) {
        let mut state = self.cleanup.0.lock();
        let claim_count = state.claim_counts.remove(&self.index).expect("every claim is counted");
        if claim_count > 1 {
            state.claim_counts.insert(self.index, claim_count - 1);
        } else if self.is_ignored {
            state.ignored_dbs.insert(self.index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INDEX: Index = Index(9);

    fn claim(cleanup: &SnapshotCleanup) -> ReceivedDbClaim {
        cleanup.claim(INDEX).expect("no removal is in progress")
    }

    #[test]
    fn ignored_db_is_kept_for_second_queued_message() {
        let cleanup = SnapshotCleanup::default();
        let first_claim = claim(&cleanup);
        let second_claim = claim(&cleanup);

        first_claim.release(Index(1));
        assert_eq!(cleanup.start_next_removal(), None);
        second_claim.release(INDEX);
        assert_eq!(cleanup.start_next_removal(), None);
    }

    #[test]
    fn claim_is_refused_only_during_removal() {
        let cleanup = SnapshotCleanup::default();
        claim(&cleanup).release(Index(1));

        assert_eq!(cleanup.start_next_removal(), Some(INDEX));
        assert!(cleanup.claim(INDEX).is_none());
        assert_eq!(cleanup.start_next_removal(), None);
        assert!(cleanup.claim(INDEX).is_some());
    }
}
