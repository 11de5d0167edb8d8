//! Checker for the progress requests of a watcher without events: they are answered however far the
//! watch thread lags, and however often the client asks.

use mainstay_types::limits::WATCH_COMMANDS_WAITING_MAX;

/// Revisions beyond the due one that the hub may reach while the response is on its way.
const LATE_REVISIONS_MAX: usize = 3;

/// State of the requests since the last progress notification.
#[derive(Debug, Default)]
pub(crate) struct ProgressChecker {
    requests: usize,
    /// A revision at or after that of a request which the hub has taken from its queue.
    due_at: Option<i64>,
    /// Number of times that the hub was seen at a new revision, from `due_at` on.
    late: usize,
}

impl ProgressChecker {
    /// Records a request.
    pub(crate) fn requested(&mut self) {
        self.requests += 1;
    }

    /// Checks a stream without a response. `store` is the member's revision, and `hub` that of its
    /// watch hub if no watcher lags.
    pub(crate) fn check_unanswered(&mut self, store: i64, hub: Option<i64>) {
        let Some(hub) = hub else {
            // A watcher that reads history gets no notification, and may end up ahead of the hub.
            (self.due_at, self.late) = (None, 0);
            return;
        };
        if self.requests <= WATCH_COMMANDS_WAITING_MAX {
            return;
        }
        if *self.due_at.get_or_insert(store) <= hub {
            (self.due_at, self.late) = (Some(hub + 1), self.late + 1);
        }
        let requests = self.requests;
        assert!(self.late <= LATE_REVISIONS_MAX, "{requests} progress requests get no answer");
    }
}
