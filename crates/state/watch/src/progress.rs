//! Progress notifications (semantics 6.12 to 6.14). A notification is never sent while the watcher
//! still lacks an event at or before its revision.

use std::time::Duration;

use crate::hub::{Hub, PendingProgress, Phase, Port, StreamId};
use crate::interval::scramble;
use crate::response::{Body, NO_WATCHER, Response};

const OPEN: &str = "closing a stream drops its progress requests";
const PENDING: &str = "only streams with requests are queued";

impl Hub {
    /// Handles a progress request of the client. The response has watch id -1 and is sent only if
    /// every watcher of the stream is live and none starts in the future. If the store has already
    /// shown revisions whose batches are still on their way to the hub, the response waits for
    /// them. Requests that wait together get one response for the oldest, and one for the newest.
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

    /// Answers the progress requests whose revision has arrived.
    pub(crate) fn answer_arrived_progress(&mut self, port: &mut dyn Port) {
        while let Some(&(oldest, stream)) = self.progress_requested.first()
            && oldest <= self.revision
        {
            let PendingProgress { newest, .. } = self.streams[&stream].progress.expect(PENDING);
            self.drop_progress_requests(stream);
            self.answer_progress(stream, port);
            if newest > self.revision {
                self.queue_progress(stream, PendingProgress { oldest: newest, newest });
            }
        }
    }

    fn answer_progress(&mut self, stream: StreamId, port: &mut dyn Port) {
        let Some(entry) = self.streams.get(&stream) else { return };
        let synced = !entry.watchers.is_empty()
            && entry.unsynced_watchers == 0
            && entry.watchers.values().all(|&ix| self.has_everything(ix));
        if synced {
            self.send_progress(stream, NO_WATCHER, port);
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

    /// Queues a notification. A full outbox loses it, which is harmless.
    fn send_progress(&mut self, stream: StreamId, watch_id: i64, port: &mut dyn Port) {
        let Some(entry) = self.streams.get_mut(&stream) else { return };
        if !entry.paused {
            let revision = self.revision;
            let response = Response { watch_id, revision, fragment: false, body: Body::Progress };
            entry.paused = !port.try_send(stream, response);
        }
    }
}
