//! Records why the member stops.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Reason why a member stops by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The cluster has removed the member. The text is etcd's.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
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

    fn set(&self, reason: StopReason) {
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
