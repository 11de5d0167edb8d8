//! Records why the member stops.

use std::sync::Arc;

use mainstay_types::{Index, MemberId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// What an administrator should know about a member that has diverged.
pub(crate) const DIVERGENCE_ADVICE: &str = "Other members were probably started from older copies \
    of their data. Do not delete this data directory: it may be the only copy of acknowledged \
    writes. See \"When a member has diverged\" in docs/repair.md";

/// Reason why a member stops by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The cluster has removed the member. The text is etcd's.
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
        /// This member.
        member: MemberId,
        /// The leader.
        leader: MemberId,
        /// The acknowledged entry.
        commit: Index,
        /// The last entry of the log.
        last: Index,
    },
    /// The leader lacks entries that this member has committed.
    #[error(
        "this member has committed entries up to {commit}, and the log of the leader {leader} \
         contradicts them. {DIVERGENCE_ADVICE}"
    )]
    Diverged {
        /// The leader.
        leader: MemberId,
        /// The commit index of this member.
        commit: Index,
    },
    /// The member cannot continue, such as after a failed sync.
    #[error("{0}")]
    Failed(String),
}

/// Tells all threads that the member stops. Only the first reason is kept.
#[derive(Clone, Default)]
pub(crate) struct StopSignal {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    reason: Mutex<Option<StopReason>>,
    stopped: Notify,
}

impl StopSignal {
    /// Records why the member must stop; the first reason stays.
    pub(crate) fn fail(&self, reason: impl Into<String>) {
        self.set(StopReason::Failed(reason.into()));
    }

    /// Records a typed reason; the first reason stays.
    pub(crate) fn set(&self, reason: StopReason) {
        self.inner.reason.lock().get_or_insert(reason);
        self.inner.stopped.notify_waiters();
    }

    /// Records that this member does not belong to the cluster any more.
    pub(crate) fn fail_removed(&self) {
        self.set(StopReason::Removed);
    }

    /// The reason, once there is one.
    pub(crate) fn reason(&self) -> Option<StopReason> {
        self.inner.reason.lock().clone()
    }

    /// Waits for a reason.
    pub(crate) async fn wait(&self) -> StopReason {
        loop {
            let notified = self.inner.stopped.notified();
            tokio::pin!(notified);
            // Registered before the check, so that no notification falls between the two.
            notified.as_mut().enable();
            if let Some(reason) = self.reason() {
                return reason;
            }
            notified.await;
        }
    }
}
