//! Progress notifications (semantics 6.12 to 6.14). A notification is never sent while the watcher
//! still lacks an event at or before its revision.

use std::time::Duration;

use crate::hub::{PendingProgress, WatchHost, WatchHub, WatchStreamId, WatcherPhase};
use crate::interval::splitmix64;
use crate::response::{NO_WATCHER, WatchReply, WatchResponseBody};

const STREAM_IS_OPEN: &str = "closing a stream drops its progress requests";
const HAS_PENDING_REQUESTS: &str = "only streams with requests are queued";

impl WatchHub {
    /// Handles a client's progress request. The response, which has watch id -1, is delayed
    /// until every watcher of the stream is synced and has reached the store's current
    /// revision. If several requests are pending, only the oldest and newest get a response.
    ///
    /// No response is sent if the stream has no watchers, a watcher that starts in the future,
    /// or a watcher that the hub has canceled.
    pub fn request_progress(&mut self, stream: WatchStreamId, host: &mut dyn WatchHost) {
        let Some(stream_state) = self.streams.get(&stream) else { return };
        let newest_revision = self.store_revision;
        let oldest_revision =
            stream_state.progress.map_or(newest_revision, |requests| requests.oldest_revision);
        self.queue_progress_requests(stream, PendingProgress { oldest_revision, newest_revision });
        self.process_ready_progress_requests(host);
    }

    /// Discards the pending progress requests of a stream without responding.
    pub fn drop_progress_requests(&mut self, stream: WatchStreamId) {
        let Some(stream_state) = self.streams.get_mut(&stream) else { return };
        if let Some(requests) = stream_state.progress.take() {
            self.progress_queue.remove(&(requests.oldest_revision, stream));
        }
    }

    fn queue_progress_requests(&mut self, stream: WatchStreamId, requests: PendingProgress) {
        self.streams.get_mut(&stream).expect(STREAM_IS_OPEN).progress = Some(requests);
        self.progress_queue.insert((requests.oldest_revision, stream));
    }

    /// Checks the progress requests of a stream again, after a watcher has caught up or the outbox
    /// has drained.
    pub(crate) fn resume_progress_requests(&mut self, stream: WatchStreamId) {
        if let Some(requests) =
            self.streams.get(&stream).and_then(|stream_state| stream_state.progress)
        {
            self.progress_queue.insert((requests.oldest_revision, stream));
        }
    }

    /// Processes the progress requests whose revision the hub has reached.
    pub(crate) fn process_ready_progress_requests(&mut self, host: &mut dyn WatchHost) {
        while let Some(&(oldest_revision, stream)) = self.progress_queue.first()
            && oldest_revision <= self.revision
        {
            self.progress_queue.pop_first();
            self.process_progress_requests(stream, host);
        }
    }

    /// Responds to the progress requests of a stream, drops them, or defers them. Deferred
    /// requests are either queued for a later revision or wait for
    /// [`WatchHub::resume_progress_requests`].
    fn process_progress_requests(&mut self, stream: WatchStreamId, host: &mut dyn WatchHost) {
        let stream_state = self.streams.get(&stream).expect(STREAM_IS_OPEN);
        let PendingProgress { newest_revision, .. } =
            stream_state.progress.expect(HAS_PENDING_REQUESTS);
        if stream_state.watchers.is_empty() || stream_state.canceled_watchers > 0 {
            return self.drop_progress_requests(stream);
        }
        if stream_state.unsynced_watchers > 0 || stream_state.is_paused {
            return;
        }

        let watchers = stream_state.watchers.values().map(|&slot| self.watcher(slot));
        if watchers.clone().any(|watcher| watcher.start_revision > self.store_revision) {
            return self.drop_progress_requests(stream);
        }

        // A watcher can be ahead of the hub, if it was created or read history while the hub lagged
        // behind the store. Wait for the hub to catch up, so that progress never goes backwards.
        let watcher_revisions =
            watchers.map(|watcher| watcher.start_revision.max(watcher.next_revision - 1));
        let oldest_revision = watcher_revisions.fold(self.revision, i64::max);
        if oldest_revision > self.revision {
            return self.queue_progress_requests(
                stream,
                PendingProgress { oldest_revision, newest_revision },
            );
        }

        if self.send_progress(stream, NO_WATCHER, host) {
            self.record_stream_progress(stream);
            self.drop_progress_requests(stream);
            if newest_revision > self.revision {
                self.queue_progress_requests(
                    stream,
                    PendingProgress { oldest_revision: newest_revision, newest_revision },
                );
            }
        }
    }

    /// Closes a stream, so that its client resumes it on another member, if all its watchers have
    /// asked for progress notifications and are up to date. Otherwise, does nothing.
    ///
    /// Each watcher first gets a notification, or it would resume after its last event, which may
    /// have been compacted. One that starts in the future gets none, and resumes at its start. The
    /// last response is [`WatchResponseBody::Moved`].
    pub fn move_stream(&mut self, stream: WatchStreamId, host: &mut dyn WatchHost) {
        let Some(stream_state) = self.streams.get(&stream) else { return };
        if stream_state.watchers.is_empty() || stream_state.unsynced_watchers > 0 {
            return;
        }

        let revision = self.revision;
        let can_resume = |&slot: &u32| {
            let watcher = self.watcher(slot);
            watcher.progress_notify
                && (self.is_up_to_date(slot) || watcher.start_revision > revision)
        };
        if !stream_state.watchers.values().all(can_resume) {
            return;
        }

        let reply = |watch_id, body| WatchReply { watch_id, revision, fragment: false, body };
        for (&id, &slot) in &stream_state.watchers {
            if self.is_up_to_date(slot) {
                host.force_send(stream, reply(id, WatchResponseBody::Progress));
            }
        }
        host.force_send(stream, reply(NO_WATCHER, WatchResponseBody::Moved));
        self.close_stream(stream);
    }

    /// Sends the periodic progress notifications that are due.
    pub(crate) fn send_periodic_progress(&mut self, now: Duration, host: &mut dyn WatchHost) {
        while let Some(&(deadline, stream)) = self.deadlines.first() {
            if deadline > now {
                break;
            }

            self.deadlines.remove(&(deadline, stream));
            let stream_state =
                self.streams.get_mut(&stream).expect("a closed stream has no deadline");
            stream_state.deadline = now + stream_state.interval;
            self.deadlines.insert((stream_state.deadline, stream));

            let watchers: Vec<(i64, u32)> =
                stream_state.watchers.iter().map(|(&id, &slot)| (id, slot)).collect();
            for (id, slot) in watchers {
                if !self.watcher(slot).progress_notify {
                    continue;
                }
                let is_due = self.watcher(slot).is_idle && self.is_up_to_date(slot);
                if is_due && self.send_progress(stream, id, host) {
                    let revision = self.revision;
                    self.watcher_mut(slot).record_progress(revision);
                }
                self.watcher_mut(slot).is_idle = true;
            }
        }
    }

    /// Returns a stream's interval between notifications: the configured one plus up to a tenth, so
    /// that streams opened together are not notified together.
    pub(crate) fn jittered_progress_interval(&mut self) -> Duration {
        self.jitter_counter += 1;
        let random_value = splitmix64(self.seed ^ splitmix64(self.jitter_counter));
        let jitter_max_nanos =
            u64::try_from(self.progress_interval.as_nanos() / 10).unwrap_or(u64::MAX);
        self.progress_interval + Duration::from_nanos(random_value % jitter_max_nanos.max(1))
    }

    /// Whether every event up to the hub's revision was queued for the watcher, and it does not
    /// start in the future.
    fn is_up_to_date(&self, slot: u32) -> bool {
        let watcher = self.watcher(slot);
        matches!(watcher.phase, WatcherPhase::Synced { .. })
            && watcher.start_revision <= self.revision
            && watcher.next_revision <= self.revision + 1
    }

    /// Queues a notification. Returns `false` if the stream's outbox is full.
    fn send_progress(
        &mut self,
        stream: WatchStreamId,
        watch_id: i64,
        host: &mut dyn WatchHost,
    ) -> bool {
        let stream_state = self.streams.get_mut(&stream).expect(STREAM_IS_OPEN);
        if !stream_state.is_paused {
            let revision = self.revision;
            let response = WatchReply {
                watch_id,
                revision,
                fragment: false,
                body: WatchResponseBody::Progress,
            };
            stream_state.is_paused = !host.try_send(stream, response);
        }
        !stream_state.is_paused
    }
}
