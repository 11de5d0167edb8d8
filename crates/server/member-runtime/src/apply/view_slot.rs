//! Holds the published view, except while a snapshot is installed.
//!
//! Two key indexes may not fit into memory, so the applier *withdraws* the view before it loads a
//! snapshot (docs/design/repair.md). Readers then wait or get an error, but never see an empty
//! key space.

use std::sync::Arc;

use mainstay_mvcc::{MvccError, View};
use mainstay_sync::PublishedView;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Facts about the newest view, which remain available while a snapshot is installed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ViewSummary {
    /// The current revision.
    pub revision: i64,
    /// The compacted revision, or -1 before the first compaction.
    pub compact_revision: i64,
    /// Number of live keys.
    pub key_count: usize,
    /// Memory used by the key index, in bytes.
    pub index_bytes: usize,
}

impl ViewSummary {
    fn new(view: &View) -> ViewSummary {
        ViewSummary {
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            key_count: view.len(),
            index_bytes: view.key_index().memory_bytes(),
        }
    }
}

/// The published view. While it is present, no method that reads it takes a lock.
pub(crate) struct ViewSlot {
    view: PublishedView<View>,
    /// The summary of the view that was last withdrawn.
    last_summary: Mutex<ViewSummary>,
    waiting_tasks: Notify,
}

impl ViewSlot {
    pub(super) fn new(view: Arc<View>) -> ViewSlot {
        ViewSlot {
            view: PublishedView::new(view),
            last_summary: Mutex::default(),
            waiting_tasks: Notify::new(),
        }
    }

    /// Returns the view, or `IndexUnloaded` if it is withdrawn.
    pub(crate) fn try_load(&self) -> Result<Arc<View>, MvccError> {
        self.view.load().clone().ok_or(MvccError::IndexUnloaded)
    }

    /// Blocks until there is a view, and returns it. Fails only if the member is stopping. Threads
    /// that run Raft or serve connections must not call this.
    pub(crate) fn blocking_load(&self) -> Result<Arc<View>, MvccError> {
        self.view.blocking_load().ok_or(MvccError::IndexUnloaded)
    }

    /// Waits until there is a view, or none will follow.
    pub(crate) async fn wait(&self) {
        loop {
            let change = self.waiting_tasks.notified();
            if !self.is_withdrawn() || self.view.is_closed() {
                return;
            }
            change.await;
        }
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.view.load().is_none()
    }

    pub(crate) fn summary(&self) -> ViewSummary {
        match &*self.view.load() {
            Some(view) => ViewSummary::new(view),
            None => *self.last_summary.lock(),
        }
    }

    pub(super) fn store(&self, view: Arc<View>) {
        if self.view.store(view) {
            self.waiting_tasks.notify_waiters();
        }
    }

    pub(super) fn withdraw(&self) {
        let summary = self.summary();
        *self.last_summary.lock() = summary;
        self.view.withdraw();
    }

    /// Announces that no further view will be stored.
    pub(super) fn close(&self) {
        self.view.close();
        self.waiting_tasks.notify_waiters();
    }
}
