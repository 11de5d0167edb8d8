//! Paces clients that keep watching from the same past revision.
//!
//! etcd serves a watcher that starts in the past at its next round, which comes every 100 ms. Many
//! programs rely on that by accident: they repeat a watch without a pause if its start is compacted,
//! or if they resume at their last event instead of after it. Served at once, one such loop would
//! take half a core. Only those watchers wait here, so that locks and resumed watches stay fast.

use std::collections::BTreeSet;
use std::time::Duration;

const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// A watcher that has been created, but has not begun to catch up.
pub(crate) struct NewWatcher {
    pub(crate) slot: u32,
    pub(crate) serial: u64,
    pub(crate) start_revision: i64,
}

/// Holds back new watchers that start in the past.
#[derive(Default)]
pub(crate) struct StartPacer {
    /// The start revisions of the watchers that have begun in this round.
    recent_revisions: BTreeSet<i64>,
    waiting_watchers: Vec<NewWatcher>,
    /// When this round ends. Is `None` while the pacer is idle, and until it has been told the time.
    round_end: Option<Duration>,
}

impl StartPacer {
    /// Returns whether the watcher may begin now. Otherwise, it waits for the end of the round.
    pub(crate) fn admit(&mut self, watcher: NewWatcher, compact_revision: i64) -> bool {
        let is_repeated = !self.recent_revisions.insert(watcher.start_revision);
        let must_wait = is_repeated || watcher.start_revision < compact_revision;
        if must_wait {
            self.waiting_watchers.push(watcher);
        }
        !must_wait
    }

    /// Returns the watchers whose wait is over at `now`.
    pub(crate) fn release(&mut self, now: Duration) -> Vec<NewWatcher> {
        let mut watchers = Vec::new();
        if self.round_end.take_if(|round_end| now >= *round_end).is_some() {
            watchers = std::mem::take(&mut self.waiting_watchers);
            self.recent_revisions = watchers.iter().map(|watcher| watcher.start_revision).collect();
        }

        if !self.recent_revisions.is_empty() {
            self.round_end.get_or_insert(now + ROUND_INTERVAL);
        }
        watchers
    }

    /// Returns when to call [`StartPacer::release`], which may be in the past.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.recent_revisions.first().map(|_| self.round_end.unwrap_or_default())
    }
}
