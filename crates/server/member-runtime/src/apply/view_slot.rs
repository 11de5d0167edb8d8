//! Holds the published view, except while a snapshot is installed.
//!
//! Two key indexes may not fit into memory, so the applier *withdraws* the view before it loads a
//! snapshot (docs/design/snapshots.md). Readers then wait or get an error, but never see an empty
//! key space.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use mainstay_mvcc::{MvccError, View};
use parking_lot::{Condvar, Mutex};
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
    view: ArcSwapOption<View>,
    withdrawal: Mutex<Withdrawal>,
    waiting_threads: Condvar,
    waiting_tasks: Notify,
}

/// What readers need to know while there is no view.
#[derive(Default)]
struct Withdrawal {
    last_summary: ViewSummary,
    /// Whether no view will follow, because the applier has failed or exited.
    is_final: bool,
}

impl ViewSlot {
    pub(super) fn new(view: Arc<View>) -> ViewSlot {
        ViewSlot {
            view: ArcSwapOption::new(Some(view)),
            withdrawal: Mutex::default(),
            waiting_threads: Condvar::new(),
            waiting_tasks: Notify::new(),
        }
    }

    /// Returns the view, or `IndexUnloaded` if it is withdrawn.
    pub(crate) fn try_load(&self) -> Result<Arc<View>, MvccError> {
        self.view.load_full().ok_or(MvccError::IndexUnloaded)
    }

    /// Blocks until there is a view, and returns it. Fails only if the member is stopping. Threads
    /// that run Raft or serve connections must not call this.
    pub(crate) fn blocking_load(&self) -> Result<Arc<View>, MvccError> {
        loop {
            if let Some(view) = self.view.load_full() {
                return Ok(view);
            }

            let mut withdrawal = self.withdrawal.lock();
            if withdrawal.is_final {
                return self.try_load();
            }
            if self.is_withdrawn() {
                self.waiting_threads.wait(&mut withdrawal);
            }
        }
    }

    /// Waits until there is a view, or none will follow.
    pub(crate) async fn wait(&self) {
        loop {
            let change = self.waiting_tasks.notified();
            if !self.is_withdrawn() || self.withdrawal.lock().is_final {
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
            None => self.withdrawal.lock().last_summary,
        }
    }

    pub(super) fn store(&self, view: Arc<View>) {
        if self.view.swap(Some(view)).is_none() {
            self.wake_waiters();
        }
    }

    pub(super) fn withdraw(&self) {
        let summary = self.summary();
        self.withdrawal.lock().last_summary = summary;
        self.view.store(None);
    }

    /// Announces that no further view will be stored.
    pub(super) fn close(&self) {
        self.withdrawal.lock().is_final = true;
        self.wake_waiters();
    }

    fn wake_waiters(&self) {
        // A thread holds the lock from its last check until it sleeps, so it cannot miss this.
        drop(self.withdrawal.lock());
        self.waiting_threads.notify_all();
        self.waiting_tasks.notify_waiters();
    }
}
