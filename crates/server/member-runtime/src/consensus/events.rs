//! Events that the member's own threads report to the consensus thread.
//!
//! Unlike commands of clients and peers, events must neither get lost nor wait. A thread that
//! waited here while the consensus thread waits for it would deadlock. So events have a list
//! without a bound. At most one is pending for each applied configuration change, each snapshot,
//! and each follower that needs a snapshot or entries of the log files.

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
        /// The last index it covers.
        index: Index,
    },
    /// A snapshot for a follower, with the file that belongs to it.
    SnapshotReady {
        /// The follower.
        to: MemberId,
        /// The state.
        snapshot: Snapshot,
        /// The db of the same moment.
        db: Arc<dyn DbCopy>,
    },
    /// A snapshot has reached a follower, or has not.
    SnapshotSent {
        /// The follower.
        to: MemberId,
        /// Whether it arrived.
        ok: bool,
    },
    /// Entries of the log files for a follower, or none if the files lack them.
    LogRead(LogRead, Vec<Entry>),
    /// A snapshot could not be made.
    SnapshotFailed {
        /// The follower.
        to: MemberId,
    },
}

/// List of events. A thread that adds one wakes the consensus thread afterwards.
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
