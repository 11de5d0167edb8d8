//! Checks that an idle watcher gets a response to its progress requests, no matter how far the
//! watch thread lags or how often the client repeats the request.

use mainstay_types::limits::WATCH_COMMANDS_WAITING_MAX;

/// Maximum number of new revisions that the watch hub may publish while it owes a notification.
const LATE_REVISIONS_MAX: usize = 3;

/// Tracks the progress requests sent since the last progress notification.
#[derive(Debug, Default)]
pub(crate) struct WatchProgressChecker {
    request_count: usize,
    /// Once the hub reaches this revision, it owes a response to a request that it has dequeued.
    due_revision: Option<i64>,
    /// Number of new revisions at which the hub was observed since the response became due.
    late_revisions: usize,
}

impl WatchProgressChecker {
    pub(crate) fn record_request(&mut self) {
        self.request_count += 1;
    }

    /// Checks that a progress notification is not overdue. `hub_revision` is the revision of the
    /// member's watch hub, or `None` if a watcher is unsynced.
    pub(crate) fn check_not_overdue(&mut self, store_revision: i64, hub_revision: Option<i64>) {
        let Some(hub_revision) = hub_revision else {
            // Restart the check. A watcher that is catching up gets no notification, and may end up
            // ahead of the hub.
            self.due_revision = None;
            self.late_revisions = 0;
            return;
        };

        // The requests may all still be in the command queue. Only once there are more than the
        // queue can hold is it certain that the hub has seen one.
        if self.request_count <= WATCH_COMMANDS_WAITING_MAX {
            return;
        }

        let due_revision = *self.due_revision.get_or_insert(store_revision);
        if due_revision <= hub_revision {
            self.due_revision = Some(hub_revision + 1);
            self.late_revisions += 1;
        }
        let request_count = self.request_count;
        assert!(
            self.late_revisions <= LATE_REVISIONS_MAX,
            "{request_count} progress requests get no answer"
        );
    }
}
