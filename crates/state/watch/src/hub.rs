//! The watch hub, which tracks streams and their watchers and publishes events to them.
//!
//! All watchers are stored in one vector, and a watcher's index in it is called its *slot*.
//! Watchers of the same key range form a *group*.
//!
//! # Invariants
//!
//! - A watcher's events are newer than the headers of its earlier events and progress notifications.
//! - A progress notification is not older than those headers.
//!
//! A client that reconnects resumes after the last revision that it received, so it would otherwise
//! miss or repeat events. Both rules concern whole responses, before they are split into fragments.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_types::KeyRange;

use crate::event::{EventBatch, EventKind, NeedsHistory, SharedEventBatch};
use crate::history::{CatchUpState, HistoryRead, HistoryReadId};
use crate::index::{EventPosition, EventPositions, GroupPosition, WatcherIndex};
use crate::pacing::{NewWatcher, StartPacer};
use crate::recent::RecentBatches;
use crate::response::{EncodedEvents, WatchReply, WatchResponseBody};

/// Identifies a watch stream. The caller chooses the number and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchStreamId(pub u64);

/// The hub's interface to the streams' outboxes and to the store.
pub trait WatchHost {
    /// Queues a response, or returns `false` when the stream's outbox is full. After `false`, the
    /// caller must call [`WatchHub::on_outbox_drained`] once there is space.
    fn try_send(&mut self, stream: WatchStreamId, response: WatchReply) -> bool;

    /// Queues a response even if the outbox is full. Each such response acknowledges a request,
    /// or is the last of its watcher. To bound their number, the server must stop reading a client's
    /// requests while its outbox is full.
    fn force_send(&mut self, stream: WatchStreamId, response: WatchReply);

    /// Returns the encoded `mvccpb.KeyValue` of `key` at `revision`, or `None` when the key did not
    /// exist or the revision is compacted. Only called when a watcher needs the value.
    ///
    /// # Errors
    /// Fails if the value cannot be read, or only by waiting for the disk. The watchers that need
    /// it fall back to a history read, which reports any error.
    fn read_prev_kv(&mut self, key: &[u8], revision: i64) -> Result<Option<Bytes>, NeedsHistory>;

    /// Starts a history read. The caller passes its result to [`WatchHub::complete_history_read`].
    fn start_history_read(&mut self, read: HistoryRead);
}

/// Settings of a new hub.
#[derive(Clone, Copy, Debug)]
pub struct WatchHubConfig {
    /// The store's current revision.
    pub revision: i64,
    /// The store's compacted revision; 0 or less if it was never compacted.
    pub compact_revision: i64,
    /// Time between progress notifications (`--watch-progress-notify-interval`).
    pub progress_interval: Duration,
    /// Seed for the jitter of progress notifications.
    pub seed: u64,
}

/// Kinds of events that a watcher excludes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchFilters {
    /// Excludes put events (`NOPUT`).
    pub no_put: bool,
    /// Excludes delete events (`NODELETE`).
    pub no_delete: bool,
}

/// A request to create a watcher (`WatchCreateRequest`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateWatcher {
    /// The keys to watch, from [`KeyRange::from_wire`]. An empty range is rejected.
    pub range: KeyRange,
    /// The first revision to send; 0 means the next one. A negative revision is rejected.
    pub start_revision: i64,
    /// The kinds of events to exclude.
    pub filters: WatchFilters,
    /// Whether events carry the previous value.
    pub prev_kv: bool,
    /// Whether progress notifications are sent while there are no events.
    pub progress_notify: bool,
    /// Whether large responses may be split.
    pub fragment: bool,
    /// The requested watch id; 0 lets the hub choose one.
    pub watch_id: i64,
}

/// Numbers of streams and watchers, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    /// Number of open streams.
    pub streams: usize,
    /// Number of watchers, including canceled ones that the client has not acknowledged.
    pub watchers: usize,
    /// Number of lagging watchers.
    pub slow_watchers: usize,
}

/// The state of a watcher, for diagnostic reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatcherState {
    /// The stream that the watcher belongs to.
    pub stream: WatchStreamId,
    /// The watched key, or the start of the watched range.
    pub key: Bytes,
    /// Number of revisions that the watcher has yet to read from history.
    pub lag: i64,
    /// Whether the watcher is waiting for its client to drain the outbox.
    pub is_blocked: bool,
}

/// The delivery state of a watcher. `Unsynced`, `Blocked` and `CatchingUp` watchers are lagging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatcherPhase {
    /// Receives each batch as it is published. The fields are the watcher's position in the index.
    Synced { group: u32, position: u32 },
    /// Lagging, and queued for the next chunk of history.
    Unsynced,
    /// Lagging, and waiting for the stream's outbox to drain.
    Blocked,
    /// Lagging, and waiting for a history read or for the [`StartPacer`]. Also the transient state
    /// between two phases.
    CatchingUp,
    /// Canceled by the hub. The id stays in use until the client cancels the watcher, too.
    Canceled,
}

pub(crate) struct Watcher {
    pub(crate) stream: WatchStreamId,
    pub(crate) id: i64,
    pub(crate) range: KeyRange,
    pub(crate) start_revision: i64,
    pub(crate) filters: WatchFilters,
    pub(crate) prev_kv: bool,
    pub(crate) progress_notify: bool,
    pub(crate) fragment: bool,
    /// Whether no events were sent since the last periodic progress notification was due.
    pub(crate) is_idle: bool,
    /// The next revision to send. This field is not updated while the watcher is synced. A synced
    /// watcher continues at this revision or at the hub's next one, whichever is later.
    pub(crate) next_revision: i64,
    /// The header revision of the last events or progress notification, or `i64::MIN`.
    sent_revision: i64,
    pub(crate) phase: WatcherPhase,
    /// Whether the watcher fell behind because a previous value was not at hand.
    pub(crate) lags_for_prev_kv: bool,
    /// Distinguishes the watcher from a later one in the same slot.
    pub(crate) serial: u64,
    /// Number of watchers that the stream has created before this one.
    ordinal: u64,
}

pub(crate) struct StreamState {
    /// The slot of each watcher, by watch id.
    pub(crate) watchers: BTreeMap<i64, u32>,
    next_id: i64,
    /// Number of watchers that were ever created.
    created_count: u64,
    /// Whether the outbox was full. No events or progress are sent until it has drained.
    pub(crate) is_paused: bool,
    /// Number of watchers that are not synced, including canceled ones.
    pub(crate) unsynced_watchers: usize,
    /// Number of watchers in [`WatcherPhase::Canceled`].
    pub(crate) canceled_watchers: usize,
    /// Watchers in [`WatcherPhase::Blocked`].
    blocked_slots: BTreeSet<u32>,
    /// The progress requests that still await a response.
    pub(crate) progress: Option<PendingProgress>,
    /// When the next periodic progress notification is due.
    pub(crate) deadline: Duration,
    /// Time between periodic progress notifications, including this stream's jitter.
    pub(crate) interval: Duration,
}

/// The revisions that the pending progress requests of a stream are waiting for.
#[derive(Clone, Copy)]
pub(crate) struct PendingProgress {
    /// The revision at which the oldest request can get its response. Later requests do not raise
    /// it, so they cannot delay that response.
    pub(crate) oldest_revision: i64,
    /// A notification at this revision or later satisfies all pending requests.
    pub(crate) newest_revision: i64,
}

/// The options that determine which events of its range a watcher receives, and in what form.
/// Watchers with equal options share the encoded events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EventSelection {
    start_revision: i64,
    filters: WatchFilters,
    pub(crate) prev_kv: bool,
}

impl EventSelection {
    pub(crate) fn includes(&self, kind: EventKind, revision: i64) -> bool {
        let is_filtered_out = match kind {
            EventKind::Put => self.filters.no_put,
            EventKind::Delete => self.filters.no_delete,
        };
        revision >= self.start_revision && !is_filtered_out
    }
}

/// Dispatches events to watchers. The crate's documentation lists the guarantees.
///
/// After calling any other method, call [`WatchHub::run_catch_up_step`] until it returns `false`.
pub struct WatchHub {
    /// The last revision that was published or skipped.
    pub(crate) revision: i64,
    /// The newest revision that is visible to readers of the store, at least `revision`.
    pub(crate) store_revision: i64,
    compact_revision: i64,
    pub(crate) streams: BTreeMap<WatchStreamId, StreamState>,
    /// All watchers. Other structures refer to a watcher by its index here, called its slot.
    watchers: Vec<Option<Watcher>>,
    free_slots: Vec<u32>,
    /// Counter from which watcher serials and read ids are taken.
    serial: u64,
    synced: WatcherIndex,
    /// Watchers in [`WatcherPhase::Unsynced`], ordered by their next revision.
    pub(crate) unsynced: BTreeSet<(i64, u32)>,
    /// Number of watchers in `Unsynced`, `Blocked` or `CatchingUp`.
    pub(crate) lagging_count: usize,
    pub(crate) recent_batches: RecentBatches,
    pub(crate) catch_up: CatchUpState,
    start_pacer: StartPacer,
    /// Streams with progress requests, ordered by [`PendingProgress::oldest_revision`].
    pub(crate) progress_queue: BTreeSet<(i64, WatchStreamId)>,
    pub(crate) deadlines: BTreeSet<(Duration, WatchStreamId)>,
    pub(crate) progress_interval: Duration,
    pub(crate) seed: u64,
    /// Number of random values generated so far for the jitter of progress intervals.
    pub(crate) jitter_counter: u64,
    /// Scratch buffer for `publish`, kept to avoid an allocation per batch.
    matched_groups: Vec<u32>,
}

impl WatchHub {
    /// Creates a hub without streams.
    pub fn new(config: WatchHubConfig) -> WatchHub {
        WatchHub {
            revision: config.revision,
            store_revision: config.revision,
            compact_revision: config.compact_revision,
            streams: BTreeMap::new(),
            watchers: Vec::new(),
            free_slots: Vec::new(),
            serial: 0,
            synced: WatcherIndex::default(),
            unsynced: BTreeSet::new(),
            lagging_count: 0,
            recent_batches: RecentBatches::default(),
            catch_up: CatchUpState::default(),
            start_pacer: StartPacer::default(),
            progress_queue: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            progress_interval: config.progress_interval,
            seed: config.seed,
            jitter_counter: 0,
            matched_groups: Vec::new(),
        }
    }

    /// Returns the last published revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the numbers of streams and watchers.
    pub fn counts(&self) -> WatchCounts {
        WatchCounts {
            streams: self.streams.len(),
            watchers: self.watchers.len() - self.free_slots.len(),
            slow_watchers: self.lagging_count,
        }
    }

    /// Returns the watchers in a range of slots, or `None` if it starts after the last slot.
    pub fn watchers_in_slots(
        &self,
        slots: std::ops::Range<usize>,
    ) -> Option<impl Iterator<Item = WatcherState>> {
        let remaining_slots = self
            .watchers
            .get(slots.start..)
            .filter(|remaining_slots| !remaining_slots.is_empty())?;
        Some(remaining_slots.iter().take(slots.len()).flatten().map(|watcher| {
            let has_no_lag =
                matches!(watcher.phase, WatcherPhase::Synced { .. } | WatcherPhase::Canceled);
            let lag = if has_no_lag {
                0
            } else {
                (self.revision - watcher.next_revision).saturating_add(1).max(0)
            };
            let is_blocked = watcher.phase == WatcherPhase::Blocked;
            WatcherState {
                stream: watcher.stream,
                key: watcher.range.start.clone(),
                lag,
                is_blocked,
            }
        }))
    }

    /// Records the newest revision that is visible to readers of the store, whose events may not
    /// have been published yet. New watchers without a start revision begin after this revision.
    pub fn observe_store_revision(&mut self, revision: i64) {
        self.store_revision = self.store_revision.max(revision);
    }

    /// Opens a stream. `now` is monotonic time, as in [`WatchHub::tick`].
    ///
    /// # Panics
    /// Panics if a stream with this id is already open.
    pub fn open_stream(&mut self, stream: WatchStreamId, now: Duration) {
        let interval = self.jittered_progress_interval();
        let stream_state = StreamState {
            watchers: BTreeMap::new(),
            next_id: 0,
            created_count: 0,
            is_paused: false,
            unsynced_watchers: 0,
            canceled_watchers: 0,
            blocked_slots: BTreeSet::new(),
            progress: None,
            deadline: now + interval,
            interval,
        };

        self.deadlines.insert((stream_state.deadline, stream));
        let previous_stream = self.streams.insert(stream, stream_state);
        assert!(previous_stream.is_none(), "a stream id is never used twice");
    }

    /// Closes a stream and removes its watchers. An unknown stream is ignored.
    pub fn close_stream(&mut self, stream: WatchStreamId) {
        let Some(stream_state) = self.streams.get(&stream) else { return };
        let slots: Vec<u32> = stream_state.watchers.values().copied().collect();
        self.deadlines.remove(&(stream_state.deadline, stream));
        self.drop_progress_requests(stream);

        for slot in slots {
            self.remove_watcher(slot);
        }
        self.streams.remove(&stream);
        self.clear_recent_batches_if_unused();
    }

    /// Creates or rejects a watcher, and sends the response (semantics 6.1 to 6.4).
    pub fn create(
        &mut self,
        stream: WatchStreamId,
        request: CreateWatcher,
        host: &mut dyn WatchHost,
    ) {
        let revision = self.store_revision;
        let Some(stream_state) = self.streams.get_mut(&stream) else { return };
        let id = match stream_state.choose_watch_id(&request) {
            Ok(id) => id,
            Err(reason) => return host.force_send(stream, WatchReply::refused(revision, reason)),
        };

        let start_revision = request.start_revision;
        let watcher = Watcher {
            stream,
            id,
            range: request.range,
            start_revision,
            filters: request.filters,
            prev_kv: request.prev_kv,
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            is_idle: true,
            next_revision: if start_revision == 0 { revision + 1 } else { start_revision },
            sent_revision: i64::MIN,
            phase: WatcherPhase::CatchingUp,
            lags_for_prev_kv: false,
            serial: self.serial,
            ordinal: stream_state.created_count,
        };
        stream_state.created_count += 1;
        self.serial += 1;

        let slot = match self.free_slots.pop() {
            Some(slot) => slot,
            None => {
                self.watchers.push(None);
                u32::try_from(self.watchers.len() - 1).expect("watchers fit in memory")
            }
        };
        self.watchers[slot as usize] = Some(watcher);
        stream_state.watchers.insert(id, slot);
        stream_state.unsynced_watchers += 1;
        self.lagging_count += 1;

        host.force_send(
            stream,
            WatchReply {
                watch_id: id,
                revision,
                fragment: false,
                body: WatchResponseBody::Created,
            },
        );

        let Watcher { next_revision, serial, .. } = *self.watcher(slot);
        let new_watcher = NewWatcher { slot, serial, start_revision };
        if next_revision > self.revision
            || self.start_pacer.admit(new_watcher, self.compact_revision)
        {
            self.assign_watcher_phase(slot, host);
        }
    }

    /// Starts the new watchers whose wait is over, and sends the periodic progress notifications
    /// that are due. Call this at [`WatchHub::next_deadline`] or later.
    pub fn tick(&mut self, now: Duration, host: &mut dyn WatchHost) {
        for NewWatcher { slot, serial, .. } in self.start_pacer.release(now) {
            if self.is_catching_up(slot, serial) {
                self.assign_watcher_phase(slot, host);
            }
        }
        self.clear_recent_batches_if_unused();
        self.send_periodic_progress(now, host);
    }

    /// Returns when [`WatchHub::tick`] next has work, which may be in the past.
    pub fn next_deadline(&self) -> Option<Duration> {
        let progress_deadline = self.deadlines.first().map(|&(deadline, _)| deadline);
        progress_deadline.into_iter().chain(self.start_pacer.next_deadline()).min()
    }

    /// Rejects a create request that failed one of the caller's checks. Sending the response
    /// through the hub keeps it in order with the responses to earlier requests.
    pub fn reject_create_request(
        &mut self,
        stream: WatchStreamId,
        reason: Cow<'static, str>,
        host: &mut dyn WatchHost,
    ) {
        if self.streams.contains_key(&stream) {
            host.force_send(stream, WatchReply::refused(self.store_revision, reason));
        }
    }

    /// Cancels a watcher at the client's request. An unknown id gets no response (semantics 6.15).
    pub fn cancel(&mut self, stream: WatchStreamId, watch_id: i64, host: &mut dyn WatchHost) {
        let Some(stream_state) = self.streams.get(&stream) else { return };
        let Some(&slot) = stream_state.watchers.get(&watch_id) else { return };
        self.remove_watcher(slot);
        self.clear_recent_batches_if_unused();
        self.resume_progress_requests(stream);

        let revision = self.store_revision;
        host.force_send(
            stream,
            WatchReply { watch_id, revision, fragment: false, body: WatchResponseBody::Canceled },
        );
    }

    /// Cancels a watcher like [`WatchHub::cancel`], but only if its stream had created `ordinal`
    /// watchers before it. A later watcher that reuses the id is not affected.
    pub fn revoke_watcher(
        &mut self,
        stream: WatchStreamId,
        watch_id: i64,
        ordinal: u64,
        host: &mut dyn WatchHost,
    ) {
        let slot =
            self.streams.get(&stream).and_then(|stream_state| stream_state.watchers.get(&watch_id));
        if slot.is_some_and(|&slot| self.watcher(slot).ordinal == ordinal) {
            self.cancel(stream, watch_id, host);
        }
    }

    /// Publishes the events of the next revision. A batch that was published before is ignored.
    /// Missing revisions before the batch are treated as a gap ([`WatchHub::skip_to`]).
    pub fn publish(&mut self, batch: Arc<EventBatch>, host: &mut dyn WatchHost) {
        if batch.revision <= self.revision {
            return;
        }

        self.skip_to(batch.revision - 1, host);
        self.revision = batch.revision;
        self.observe_store_revision(batch.revision);

        let mut matched_groups = std::mem::take(&mut self.matched_groups);
        for (event_index, event) in batch.events.iter().enumerate() {
            self.synced.for_each_matching_group(&event.key, |group_id, group| {
                if group.matching_events.is_empty() {
                    matched_groups.push(group_id);
                }
                group.matching_events.push(0, event_index as u32);
            });
        }

        let mut shared_batch = SharedEventBatch::from_published(batch);
        for group in matched_groups.drain(..) {
            self.send_batch_to_group(group, &mut shared_batch, host);
        }
        self.matched_groups = matched_groups;

        if self.lagging_count > 0 {
            self.recent_batches.push(shared_batch);
        }
        self.process_ready_progress_requests(host);
    }

    /// Publishes a revision that is too large for a batch, given the keys that it changed. Their
    /// watchers read it from history, and all other watchers stay synced.
    pub fn publish_keys(&mut self, revision: i64, keys: &[Bytes], host: &mut dyn WatchHost) {
        if revision <= self.revision {
            return;
        }
        self.skip_to(revision - 1, host);

        let mut matched_groups = BTreeSet::new();
        let mut slots = Vec::new();
        for key in keys {
            self.synced.for_each_matching_group(key, |group_id, group| {
                if matched_groups.insert(group_id) {
                    slots.extend(&group.slots);
                }
            });
        }
        self.advance_without_batch(revision, slots, host);
    }

    /// Skips revisions whose batches will not arrive, because a snapshot was installed or the queue
    /// to the hub was full. Synced watchers continue from history, except those that start
    /// after `revision` (semantics 6.19).
    pub fn skip_to(&mut self, revision: i64, host: &mut dyn WatchHost) {
        if revision > self.revision {
            self.advance_without_batch(revision, self.occupied_slots(), host);
        }
    }

    /// Moves the hub to `revision`, and leaves the watchers in `slots` behind.
    fn advance_without_batch(&mut self, revision: i64, slots: Vec<u32>, host: &mut dyn WatchHost) {
        let next_revision = self.revision + 1;
        self.revision = revision;
        self.observe_store_revision(revision);
        self.recent_batches.clear();

        for slot in slots {
            if let WatcherPhase::Synced { .. } = self.watcher(slot).phase
                && self.watcher(slot).next_revision <= revision
            {
                self.start_lagging(slot, next_revision, host);
            }
        }
        self.process_ready_progress_requests(host);
    }

    /// Makes a synced watcher catch up from `revision`, or from its start if that is later.
    fn start_lagging(&mut self, slot: u32, revision: i64, host: &mut dyn WatchHost) {
        self.detach_watcher(slot);
        let watcher = self.watcher_mut(slot);
        watcher.next_revision = watcher.next_revision.max(revision);
        self.assign_watcher_phase(slot, host);
    }

    /// Reports a compaction. Watchers that still need a revision below `revision` are canceled
    /// (semantics 6.5), unless a history read is under way, which may still return it.
    pub fn on_compaction(&mut self, revision: i64, host: &mut dyn WatchHost) {
        self.compact_revision = self.compact_revision.max(revision);
        for slot in self.occupied_slots() {
            let watcher = self.watcher(slot);
            let needs_read =
                matches!(watcher.phase, WatcherPhase::Unsynced | WatcherPhase::Blocked);
            if needs_read && self.is_overtaken_by_compaction(slot) {
                self.cancel_compacted_watcher(slot, host);
            }
        }
        self.clear_recent_batches_if_unused();
    }

    /// Returns whether a lagging watcher's next events are gone. A watcher that only waits for the
    /// disk is not to blame, and still gets them from the recent batches.
    fn is_overtaken_by_compaction(&self, slot: u32) -> bool {
        let watcher = self.watcher(slot);
        let oldest_revision = self.recent_batches.oldest_revision();
        let is_in_memory = oldest_revision.is_some_and(|oldest| oldest <= watcher.next_revision);
        watcher.next_revision < self.compact_revision && !(watcher.lags_for_prev_kv && is_in_memory)
    }

    /// Reports that a stream's outbox has space again after it refused a response.
    pub fn on_outbox_drained(&mut self, stream: WatchStreamId) {
        let Some(stream_state) = self.streams.get_mut(&stream) else { return };
        stream_state.is_paused = false;
        for slot in std::mem::take(&mut stream_state.blocked_slots) {
            let watcher = self.watcher_mut(slot);
            watcher.phase = WatcherPhase::Unsynced;
            let next_revision = watcher.next_revision;
            self.unsynced.insert((next_revision, slot));
        }
        self.resume_progress_requests(stream);
    }

    /// Sends the batch to a group's watchers. A watcher whose outbox is full starts to lag.
    fn send_batch_to_group(
        &mut self,
        group_id: u32,
        shared_batch: &mut SharedEventBatch,
        host: &mut dyn WatchHost,
    ) {
        let revision = shared_batch.batch.revision;
        let mut matching_events =
            std::mem::take(&mut self.synced.group_mut(group_id).matching_events);
        let mut event_cache = EncodedEventCache::default();

        // Removing a watcher moves the group's last watcher into its position. Iterate backwards,
        // so that the moved watcher has already been served and is not skipped.
        for position in (0..self.synced.group_mut(group_id).slots.len()).rev() {
            let slot = self.synced.group_mut(group_id).slots[position];
            if self.watcher(slot).next_revision > revision {
                continue;
            }
            let selection = self.watcher(slot).selection(0);
            let batches = std::slice::from_mut(shared_batch);
            let events = match event_cache.get_or_encode(selection, &matching_events, batches, host)
            {
                Ok(Some(events)) => events,
                Ok(None) => continue,
                Err(NeedsHistory) => {
                    self.watcher_mut(slot).lags_for_prev_kv = true;
                    self.start_lagging(slot, revision, host);
                    continue;
                }
            };
            if !self.send_events(slot, revision, events, host) {
                self.start_lagging(slot, revision, host);
            }
        }

        matching_events.clear();
        self.synced.group_mut(group_id).matching_events = matching_events;
    }

    /// Queues a watcher's remaining events up to `revision`, which goes into the header. Returns
    /// `false` if the stream's outbox is full.
    pub(crate) fn send_events(
        &mut self,
        slot: u32,
        revision: i64,
        events: SelectedEvents,
        host: &mut dyn WatchHost,
    ) -> bool {
        let watcher = self.watchers[slot as usize].as_mut().expect(SLOT_IS_OCCUPIED);
        let stream_state = self.streams.get_mut(&watcher.stream).expect(STREAM_IS_OPEN);
        if stream_state.is_paused {
            return false;
        }

        assert!(
            events.first_revision > watcher.sent_revision,
            "a watcher's events must be newer than what it was sent: revision {} follows {}",
            events.first_revision,
            watcher.sent_revision
        );

        let watch_id = watcher.id;
        let fragment = watcher.fragment;
        let body = WatchResponseBody::Events(events.encoded);
        let was_queued =
            host.try_send(watcher.stream, WatchReply { watch_id, revision, fragment, body });
        stream_state.is_paused = !was_queued;
        if was_queued {
            watcher.is_idle = false;
            watcher.sent_revision = revision;
        }
        was_queued
    }

    /// Records that a stream was sent a progress notification, which applies to all its watchers.
    pub(crate) fn record_stream_progress(&mut self, stream: WatchStreamId) {
        for &slot in self.streams[&stream].watchers.values() {
            let watcher = self.watchers[slot as usize].as_mut().expect(SLOT_IS_OCCUPIED);
            watcher.record_progress(self.revision);
        }
    }

    /// Moves a watcher out of [`WatcherPhase::CatchingUp`]. Depending on its next revision and its
    /// stream's outbox, it becomes synced, unsynced, blocked or canceled.
    pub(crate) fn assign_watcher_phase(&mut self, slot: u32, host: &mut dyn WatchHost) {
        let is_overtaken = self.is_overtaken_by_compaction(slot);
        let watcher = self.watchers[slot as usize].as_mut().expect(SLOT_IS_OCCUPIED);
        debug_assert_eq!(watcher.phase, WatcherPhase::CatchingUp);
        let stream_state = self.streams.get_mut(&watcher.stream).expect(STREAM_IS_OPEN);
        if watcher.next_revision > self.revision {
            let GroupPosition { group, position } = self.synced.add(&watcher.range, slot);
            watcher.phase = WatcherPhase::Synced { group, position };
            watcher.lags_for_prev_kv = false;
            stream_state.unsynced_watchers -= 1;
            self.lagging_count -= 1;
            if stream_state.unsynced_watchers == 0 {
                let stream = watcher.stream;
                self.resume_progress_requests(stream);
            }
        } else if is_overtaken {
            self.cancel_compacted_watcher(slot, host);
        } else if stream_state.is_paused {
            self.block_watcher(slot);
        } else {
            watcher.phase = WatcherPhase::Unsynced;
            self.unsynced.insert((watcher.next_revision, slot));
        }
    }

    /// Moves a watcher from [`WatcherPhase::CatchingUp`] to [`WatcherPhase::Blocked`].
    pub(crate) fn block_watcher(&mut self, slot: u32) {
        let watcher = self.watchers[slot as usize].as_mut().expect(SLOT_IS_OCCUPIED);
        watcher.phase = WatcherPhase::Blocked;
        self.streams.get_mut(&watcher.stream).expect(STREAM_IS_OPEN).blocked_slots.insert(slot);
    }

    /// Removes a watcher from the index or queue of its phase, and leaves it in `CatchingUp`.
    /// The phase must not be `Canceled`.
    pub(crate) fn detach_watcher(&mut self, slot: u32) {
        let watcher = self.watchers[slot as usize].as_mut().expect(SLOT_IS_OCCUPIED);
        let stream_state = self.streams.get_mut(&watcher.stream).expect(STREAM_IS_OPEN);
        match std::mem::replace(&mut watcher.phase, WatcherPhase::CatchingUp) {
            WatcherPhase::Synced { group, position } => {
                stream_state.unsynced_watchers += 1;
                self.lagging_count += 1;
                if let Some(moved_slot) = self.synced.remove(group, position) {
                    self.watcher_mut(moved_slot).phase = WatcherPhase::Synced { group, position };
                }
            }
            WatcherPhase::Unsynced => {
                self.unsynced.remove(&(watcher.next_revision, slot));
            }
            WatcherPhase::Blocked => {
                stream_state.blocked_slots.remove(&slot);
            }
            WatcherPhase::CatchingUp => {}
            WatcherPhase::Canceled => unreachable!("a canceled watcher is in no index or queue"),
        }
    }

    fn cancel_compacted_watcher(&mut self, slot: u32, host: &mut dyn WatchHost) {
        self.cancel_watcher(slot, WatchResponseBody::Compacted(self.compact_revision), host);
    }

    /// Cancels a watcher without a client request, and sends `body` as the reason. The header has
    /// revision 0, because the watcher lacks events (semantics 6.5).
    pub(crate) fn cancel_watcher(
        &mut self,
        slot: u32,
        body: WatchResponseBody,
        host: &mut dyn WatchHost,
    ) {
        self.detach_watcher(slot);
        self.lagging_count -= 1;

        let watcher = self.watcher_mut(slot);
        watcher.phase = WatcherPhase::Canceled;
        let stream = watcher.stream;
        let watch_id = watcher.id;
        self.streams.get_mut(&stream).expect(STREAM_IS_OPEN).canceled_watchers += 1;
        self.drop_progress_requests(stream);
        host.force_send(stream, WatchReply { watch_id, revision: 0, fragment: false, body });
    }

    /// Removes a watcher and frees its id.
    fn remove_watcher(&mut self, slot: u32) {
        if self.watcher(slot).phase != WatcherPhase::Canceled {
            self.detach_watcher(slot);
            self.lagging_count -= 1;
        }

        let watcher = self.watchers[slot as usize].take().expect(SLOT_IS_OCCUPIED);
        let stream_state = self.streams.get_mut(&watcher.stream).expect(STREAM_IS_OPEN);
        stream_state.unsynced_watchers -= 1;
        stream_state.canceled_watchers -= usize::from(watcher.phase == WatcherPhase::Canceled);
        stream_state.watchers.remove(&watcher.id);
        self.free_slots.push(slot);
    }

    /// Drops the recent batches when no watcher lags.
    pub(crate) fn clear_recent_batches_if_unused(&mut self) {
        if self.lagging_count == 0 {
            self.recent_batches.clear();
        }
    }

    fn occupied_slots(&self) -> Vec<u32> {
        (0..self.watchers.len() as u32)
            .filter(|&slot| self.watchers[slot as usize].is_some())
            .collect()
    }

    pub(crate) fn watcher(&self, slot: u32) -> &Watcher {
        self.watchers[slot as usize].as_ref().expect(SLOT_IS_OCCUPIED)
    }

    pub(crate) fn watcher_mut(&mut self, slot: u32) -> &mut Watcher {
        self.watchers[slot as usize].as_mut().expect(SLOT_IS_OCCUPIED)
    }

    /// Whether the slot still contains this watcher, and it is in [`WatcherPhase::CatchingUp`].
    pub(crate) fn is_catching_up(&self, slot: u32, serial: u64) -> bool {
        let watcher = self.watchers[slot as usize].as_ref();
        watcher.is_some_and(|watcher| {
            watcher.serial == serial && watcher.phase == WatcherPhase::CatchingUp
        })
    }

    /// Returns an unused read id.
    pub(crate) fn new_read_id(&mut self) -> HistoryReadId {
        self.serial += 1;
        HistoryReadId(self.serial)
    }
}

const SLOT_IS_OCCUPIED: &str = "indexes and queues only name watchers that exist";
const STREAM_IS_OPEN: &str = "closing a stream forgets its watchers";

impl StreamState {
    /// Chooses the id of a new watcher, or returns etcd's message for rejecting the request.
    fn choose_watch_id(&mut self, request: &CreateWatcher) -> Result<i64, &'static str> {
        if request.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        }
        if request.range.is_empty() {
            return Err("mvcc: watcher range is empty");
        }
        if request.watch_id != 0 {
            let is_in_use = self.watchers.contains_key(&request.watch_id);
            let reason = "mvcc: duplicate watch ID provided on the WatchStream";
            return if is_in_use { Err(reason) } else { Ok(request.watch_id) };
        }

        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }
}

impl Watcher {
    /// Returns the watcher's selection of events, beginning at `start_revision`.
    pub(crate) fn selection(&self, start_revision: i64) -> EventSelection {
        EventSelection { start_revision, filters: self.filters, prev_kv: self.prev_kv }
    }

    /// Records that a progress notification at `revision` was sent to the watcher or its stream.
    pub(crate) fn record_progress(&mut self, revision: i64) {
        assert!(
            revision >= self.sent_revision,
            "a watcher's progress must not go backwards: revision {revision} follows {}",
            self.sent_revision
        );
        self.sent_revision = revision;
    }
}

/// The events of one response, and the revision of the first.
#[derive(Clone)]
pub(crate) struct SelectedEvents {
    encoded: EncodedEvents,
    first_revision: i64,
}

/// Caches the encoded events of one watcher group, once for each distinct [`EventSelection`].
#[derive(Default)]
pub(crate) struct EncodedEventCache {
    entries: Vec<(EventSelection, Option<SelectedEvents>)>,
}

impl EncodedEventCache {
    /// Returns the encoded events among `matching_events` that match `selection`, or `None` if none
    /// do.
    pub(crate) fn get_or_encode(
        &mut self,
        selection: EventSelection,
        matching_events: &EventPositions,
        batches: &mut [SharedEventBatch],
        host: &mut dyn WatchHost,
    ) -> Result<Option<SelectedEvents>, NeedsHistory> {
        if let Some((_, events)) = self.entries.iter().rev().find(|(key, _)| *key == selection) {
            return Ok(events.clone());
        }

        // Watchers are served in revision order, so entries for other revisions are obsolete.
        self.entries.retain(|(key, _)| key.start_revision == selection.start_revision);

        let mut encoded_events = Vec::new();
        let mut first_revision = i64::MAX;
        for EventPosition { batch_index, event_index } in matching_events.iter() {
            let shared_batch = &mut batches[batch_index as usize];
            let kind = shared_batch.batch.events[event_index as usize].kind;
            if selection.includes(kind, shared_batch.batch.revision) {
                first_revision = first_revision.min(shared_batch.batch.revision);
                let mut read_prev_kv = |key: &[u8], revision| host.read_prev_kv(key, revision);
                encoded_events.push(shared_batch.encode_event(
                    event_index as usize,
                    selection.prev_kv,
                    &mut read_prev_kv,
                )?);
            }
        }

        let events = EncodedEvents::from_list(encoded_events)
            .map(|encoded| SelectedEvents { encoded, first_revision });
        self.entries.push((selection, events.clone()));
        Ok(events)
    }
}

#[cfg(test)]
mod tests;
