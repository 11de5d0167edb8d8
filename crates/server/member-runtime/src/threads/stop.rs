//! The signal that stops a member, and the reasons for raising it.

use std::sync::Arc;

use mainstay_env_os::threads::ThreadPanic;
use mainstay_types::{Index, MemberId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Advice for the administrator, appended to errors about a diverged member.
pub(crate) const DIVERGENCE_ADVICE: &str = "Other members were probably started from older copies \
    of their data. Do not delete this data directory: it may be the only copy of acknowledged \
    writes. See \"When a member has diverged\" in docs/guides/repair.md";

/// The reason why a member shut itself down.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The member was removed from the cluster. The message matches etcd's.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The log lacks entries that this member has acknowledged, and that the leader has.
    #[error(
        "this member has acknowledged entry {commit} to the leader {leader}, but its log ends at \
         {last}: the data directory was emptied, replaced by an older copy or repaired with data \
         loss, or the disk has lost synced writes. Remove this member (`etcdctl member remove \
         {member}`). Once that has succeeded, move its directory aside and add it again"
    )]
    LostEntries {
        /// The ID of this member.
        member: MemberId,
        /// The ID of the current leader.
        leader: MemberId,
        /// The index that this member has acknowledged.
        commit: Index,
        /// The last index in this member's log.
        last: Index,
    },
    /// The leader lacks entries that this member has committed.
    #[error(
        "this member has committed entries up to {commit}, and the log of the leader {leader} \
         contradicts them. {DIVERGENCE_ADVICE}"
    )]
    Diverged {
        /// The ID of the current leader.
        leader: MemberId,
        /// The commit index of this member.
        commit: Index,
    },
    /// A fatal error occurred, such as a failed sync.
    #[error("{0}")]
    Failed(String),
    /// A thread of an embedded member panicked.
    #[error(transparent)]
    Panicked(ThreadPanic),
}

/// Signals to all threads that the member must stop. Only the first reason is kept.
#[derive(Clone, Default)]
pub(crate) struct StopSignal {
    state: Arc<StopState>,
}

#[derive(Default)]
struct StopState {
    reason: Mutex<Option<StopReason>>,
    notify: Notify,
}

impl StopSignal {
    /// Stops the member with a fatal error message.
    pub(crate) fn fail(&self, reason: impl Into<String>) {
        self.set(StopReason::Failed(reason.into()));
    }

    /// Records `reason` unless one is already set, and wakes all waiters.
    pub(crate) fn set(&self, reason: StopReason) {
        self.state.reason.lock().get_or_insert(reason);
        self.state.notify.notify_waiters();
    }

    /// Stops the member because it was removed from the cluster.
    pub(crate) fn set_member_removed(&self) {
        self.set(StopReason::Removed);
    }

    /// Returns the stop reason, or `None` if the signal has not been raised.
    pub(crate) fn reason(&self) -> Option<StopReason> {
        self.state.reason.lock().clone()
    }

    /// Waits until the signal is raised, and returns the reason.
    pub(crate) async fn wait(&self) -> StopReason {
        loop {
            let notified = self.state.notify.notified();
            tokio::pin!(notified);
            // Register before checking, so that a notification in between is not lost.
            notified.as_mut().enable();
            if let Some(reason) = self.reason() {
                return reason;
            }
            notified.await;
        }
    }
}
