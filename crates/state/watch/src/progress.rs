//! Progress notifications (semantics 6.12 to 6.14). A notification is never sent while the watcher
//! still lacks an event at or before its revision.

use std::time::Duration;

use crate::hub::{Hub, PendingProgress, Phase, Port, StreamId};
use crate::interval::scramble;
use crate::response::{Body, NO_WATCHER, Response};

const OPEN: &str = "closing a stream drops its progress requests";
const PENDING: &str = "only streams with requests are queued";

impl Hub {
    /// Handles a progress request of the client. The response has watch id -1. The response waits
    /// until every watcher of the stream is live and has the revisions that the store has shown.
    /// Requests that wait together get one response for the oldest, and one for the newest.
    ///
    /// A stream gets no response without watchers, with a watcher that starts in the future, or
    /// with a watcher that the hub has canceled.
    pub fn progress_request(&mut self, stream: StreamId, port: &mut dyn Port) {
        let Some(entry) = self.streams.get(&stream) else { return };
        let newest = self.store_revision;
        let oldest = entry.progress.map_or(newest, |pending| pending.oldest);
        self.queue_progress(stream, PendingProgress { oldest, newest });
        self.answer_arrived_progress(port);
    }

    /// Drops the unanswered progress requests of a stream.
    pub fn drop_progress_requests(&mut self, stream: StreamId) {
        if let Some(pending) = self.streams.get_mut(&stream).and_then(|it| it.progress.take()) {
            self.progress_requested.remove(&(pending.oldest, stream));
        }
    }

    fn queue_progress(&mut self, stream: StreamId, pending: PendingProgress) {
        self.streams.get_mut(&stream).expect(OPEN).progress = Some(pending);
        self.progress_requested.insert((pending.oldest, stream));
    }

    /// Checks the progress requests of a stream again, after a watcher has caught up or the outbox
    /// has drained.
    pub(crate) fn resume_progress(&mut self, stream: StreamId) {
        if let Some(pending) = self.streams.get(&stream).and_then(|entry| entry.progress) {
            self.progress_requested.insert((pending.oldest, stream));
        }
    }

    /// Answers the progress requests whose revision has arrived.
    pub(crate) fn answer_arrived_progress(&mut self, port: &mut dyn Port) {
        while let Some(&(oldest, stream)) = self.progress_requested.first()
            && oldest <= self.revision
        {
            self.progress_requested.pop_first();
            self.answer_progress(stream, port);
        }
    }

    /// Answers the requests of a stream, drops them, or lets them wait. Requests that are neither
    /// dropped nor queued wait for [`Hub::resume_progress`].
    fn answer_progress(&mut self, stream: StreamId, port: &mut dyn Port) {
        let entry = self.streams.get(&stream).expect(OPEN);
        let PendingProgress { newest, .. } = entry.progress.expect(PENDING);
        if entry.watchers.is_empty() || entry.canceled_watchers > 0 {
            return self.drop_progress_requests(stream);
        }
        if entry.unsynced_watchers > 0 || entry.paused {
            return;
        }
        let watchers = entry.watchers.values().map(|&ix| self.watcher(ix));
        if watchers.clone().any(|watcher| watcher.start_revision > self.store_revision) {
            return self.drop_progress_requests(stream);
        }
        // A watcher is ahead of the hub if it was created, or read history, while the hub lagged.
        let reached = watchers.map(|watcher| watcher.start_revision.max(watcher.next - 1));
        let oldest = reached.fold(self.revision, i64::max);
        if oldest > self.revision {
            return self.queue_progress(stream, PendingProgress { oldest, newest });
        }
        if self.send_progress(stream, NO_WATCHER, port) {
            self.drop_progress_requests(stream);
            if newest > self.revision {
                self.queue_progress(stream, PendingProgress { oldest: newest, newest });
            }
        }
    }

    /// Sends the scheduled notifications that are due. Call it at [`Hub::next_deadline`] or later.
    pub fn tick(&mut self, now: Duration, port: &mut dyn Port) {
        while let Some(&(deadline, stream)) = self.deadlines.first() {
            if deadline > now {
                break;
            }
            self.deadlines.remove(&(deadline, stream));
            let entry = self.streams.get_mut(&stream).expect("a closed stream has no deadline");
            entry.deadline = now + entry.interval;
            self.deadlines.insert((entry.deadline, stream));
            let watchers: Vec<(i64, u32)> =
                entry.watchers.iter().map(|(&id, &ix)| (id, ix)).collect();
            for (id, ix) in watchers {
                if !self.watcher(ix).progress_notify {
                    continue;
                }
                if self.watcher(ix).quiet && self.has_everything(ix) {
                    self.send_progress(stream, id, port);
                }
                self.watcher_mut(ix).quiet = true;
            }
        }
    }

    /// Returns the time of the next scheduled notification; `None` without streams.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    /// Returns a stream's interval between notifications: the configured one plus up to a tenth, so
    /// that streams opened together are not notified together.
    pub(crate) fn draw_interval(&mut self) -> Duration {
        self.draws += 1;
        let roll = scramble(self.seed ^ scramble(self.draws));
        let nanos = u64::try_from(self.progress_interval.as_nanos() / 10).unwrap_or(u64::MAX);
        self.progress_interval + Duration::from_nanos(roll % nanos.max(1))
    }

    /// Whether every event up to the hub's revision was queued for the watcher, and it does not
    /// start in the future.
    fn has_everything(&self, ix: u32) -> bool {
        let watcher = self.watcher(ix);
        matches!(watcher.phase, Phase::Synced { .. })
            && watcher.start_revision <= self.revision
            && watcher.next <= self.revision + 1
    }

    /// Queues a notification. Returns `false` if the stream's outbox is full.
    fn send_progress(&mut self, stream: StreamId, watch_id: i64, port: &mut dyn Port) -> bool {
        let entry = self.streams.get_mut(&stream).expect(OPEN);
        if !entry.paused {
            let revision = self.revision;
            let response = Response { watch_id, revision, fragment: false, body: Body::Progress };
            entry.paused = !port.try_send(stream, response);
        }
        !entry.paused
    }
}
