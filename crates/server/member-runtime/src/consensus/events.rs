//! Events that the member's own threads report to the consensus thread.
//!
//! Unlike commands from clients and peers, events must never be dropped or block their sender: a
//! thread that blocked here while the consensus thread was waiting for it would deadlock. The queue
//! therefore has no limit. It holds at most one event for each applied configuration change, each
//! snapshot, and each follower that needs a snapshot or entries from the WAL.

use std::sync::Arc;

use mainstay_raft::{ConfChange, Entry, LogRead, Snapshot};
use mainstay_types::{Index, MemberId};
use parking_lot::Mutex;

use crate::peers::transport::DbCopy;

/// Event reported by a thread of this member.
pub(crate) enum MemberEvent {
    /// The configuration change of the entry at this index has been applied.
    ConfChanged(Index, ConfChange),
    /// State up to `index` is in the backend and in a `.snap` file.
    SnapshotTaken {
        /// The last index that the snapshot covers.
        index: Index,
    },
    /// A snapshot is ready to be sent to the follower `to`.
    SnapshotReady {
        to: MemberId,
        snapshot: Snapshot,
        /// A copy of the database as of the snapshot.
        db: Arc<dyn DbCopy>,
    },
    /// A snapshot transfer to the follower `to` has finished.
    SnapshotSent {
        to: MemberId,
        /// Whether the follower received the snapshot.
        ok: bool,
    },
    /// Entries read from the WAL for a follower; empty if the WAL does not contain them.
    LogRead(LogRead, Vec<Entry>),
    /// A snapshot for the follower `to` could not be created.
    SnapshotFailed { to: MemberId },
}

/// The pending events. A thread that adds one must wake the consensus thread afterwards.
#[derive(Default)]
pub(crate) struct EventQueue(Mutex<Vec<MemberEvent>>);

impl EventQueue {
    pub(crate) fn push(&self, event: MemberEvent) {
        self.0.lock().push(event);
    }

    /// Returns all events since the last call, in order.
    pub(crate) fn drain(&self) -> Vec<MemberEvent> {
        std::mem::take(&mut *self.0.lock())
    }
}
