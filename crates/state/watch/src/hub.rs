//! The watch hub: streams, watchers, and the progress of each.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_types::KeyRange;

use crate::event::{EventBatch, EventKind, PreviousError, Shared};
use crate::history::{HistoryRead, ReadId, Reader};
use crate::index::{Hits, WatcherIndex};
use crate::recent::Recent;
use crate::response::{Body, Events, Response};

/// Identifies a watch stream. The caller chooses the number and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Interface of the hub to the streams' outboxes and the store.
pub trait Port {
    /// Queues a response, or returns `false` when the stream's outbox is full. After `false`, the
    /// caller must call [`Hub::outbox_drained`] once there is space.
    fn try_send(&mut self, stream: StreamId, response: Response) -> bool;
    /// Queues a response even if the outbox is full. Each of these responses answers a request or
    /// ends a watcher. The server must stop reading a client's requests while its outbox is full,
    /// which bounds their number.
    fn push(&mut self, stream: StreamId, response: Response);
    /// Returns the encoded `mvccpb.KeyValue` of `key` at `revision`, or `None` when the key did not
    /// exist or the revision is compacted. Only called when a watcher needs the value.
    ///
    /// # Errors
    /// When the value cannot be read. The watchers that need it are canceled with this text,
    /// because an event without the value would look like a creation.
    fn previous(&mut self, key: &[u8], revision: i64) -> Result<Option<Bytes>, PreviousError>;
    /// Starts a history read. The caller passes its result to [`Hub::history_done`].
    fn read(&mut self, read: HistoryRead);
}

/// Settings of a new hub.
#[derive(Clone, Copy, Debug)]
pub struct Config {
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
pub struct Filters {
    /// `NOPUT`.
    pub no_put: bool,
    /// `NODELETE`.
    pub no_delete: bool,
}

/// A request to create a watcher (`WatchCreateRequest`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Create {
    /// The keys, from [`KeyRange::from_wire`]. An empty range is refused.
    pub range: KeyRange,
    /// The first revision to send; 0 means the next one. A negative revision is refused.
    pub start_revision: i64,
    /// The excluded events.
    pub filters: Filters,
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
    /// Open streams.
    pub streams: usize,
    /// Watchers, including canceled ones that the client has not acknowledged.
    pub watchers: usize,
    /// Lagging watchers.
    pub slow_watchers: usize,
}

/// A watcher, for reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatcherState {
    /// Its stream.
    pub stream: StreamId,
    /// Its key, or the start of its range.
    pub key: Bytes,
    /// Revisions that it has yet to read from history.
    pub lag: i64,
    /// Whether it waits for its client to read.
    pub is_blocked: bool,
}

/// The phase of a watcher. Live watchers are etcd's synced ones, the others are unsynced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Receives each batch as it is published. The fields are the watcher's position in the index.
    Synced { group: u32, position: u32 },
    /// Lags, and waits for the next slice of history.
    Unsynced,
    /// Lags, and the stream's outbox is full.
    Blocked,
    /// Lags, and a history read for the watcher is pending. Also used between two phases.
    CatchingUp,
    /// Canceled by the hub. The id stays in use until the client cancels the watcher, too.
    Canceled,
}

pub(crate) struct Watcher {
    pub(crate) stream: StreamId,
    pub(crate) id: i64,
    pub(crate) range: KeyRange,
    pub(crate) start_revision: i64,
    pub(crate) filters: Filters,
    pub(crate) prev_kv: bool,
    pub(crate) progress_notify: bool,
    pub(crate) fragment: bool,
    /// Whether no events were sent since the last scheduled notification.
    pub(crate) quiet: bool,
    /// The next revision to send. For a live watcher, the hub's next revision counts if it is
    /// later.
    pub(crate) next: i64,
    pub(crate) phase: Phase,
    /// Distinguishes the watcher from a later one in the same slot.
    pub(crate) serial: u64,
    /// Number of watchers that the stream has created before this one.
    ordinal: u64,
}

pub(crate) struct Stream {
    pub(crate) watchers: BTreeMap<i64, u32>,
    next_id: i64,
    /// Number of watchers that were ever created.
    created: u64,
    /// Whether the outbox was full. Nothing more is offered until it has drained.
    pub(crate) paused: bool,
    /// Number of watchers that are not live.
    pub(crate) unsynced_watchers: usize,
    /// Number of watchers in [`Phase::Canceled`].
    pub(crate) canceled_watchers: usize,
    /// Watchers in [`Phase::Blocked`].
    blocked: BTreeSet<u32>,
    /// The progress requests that are not answered yet.
    pub(crate) progress: Option<PendingProgress>,
    pub(crate) deadline: Duration,
    pub(crate) interval: Duration,
}

/// The revisions that the unanswered progress requests of a stream wait for.
#[derive(Clone, Copy)]
pub(crate) struct PendingProgress {
    /// The next notification is due at this revision. Later requests do not move it.
    pub(crate) oldest: i64,
    /// A notification at this revision or a later one answers all requests.
    pub(crate) newest: i64,
}

/// The selection of events for a watcher. Watchers with equal selections share the encoded events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventSelection {
    from: i64,
    filters: Filters,
    prev_kv: bool,
}

/// Dispatches events to watchers. The crate's documentation lists the guarantees.
///
/// After any other call, the caller must call [`Hub::work`] until it returns `false`.
pub struct Hub {
    /// The last revision that was published or skipped.
    pub(crate) revision: i64,
    /// The newest revision that the store has shown to readers, at least `revision`.
    pub(crate) store_revision: i64,
    compacted: i64,
    pub(crate) streams: BTreeMap<StreamId, Stream>,
    watchers: Vec<Option<Watcher>>,
    free: Vec<u32>,
    serial: u64,
    synced: WatcherIndex,
    /// Watchers in [`Phase::Unsynced`], ordered by their next revision.
    pub(crate) unsynced: BTreeSet<(i64, u32)>,
    /// Number of watchers in `Unsynced`, `Blocked` or `CatchingUp`.
    lagging: usize,
    pub(crate) recent: Recent,
    pub(crate) reader: Reader,
    /// Streams with progress requests, ordered by [`PendingProgress::oldest`].
    pub(crate) progress_requested: BTreeSet<(i64, StreamId)>,
    pub(crate) deadlines: BTreeSet<(Duration, StreamId)>,
    pub(crate) progress_interval: Duration,
    pub(crate) seed: u64,
    pub(crate) draws: u64,
    touched: Vec<u32>,
}

impl Hub {
    /// Creates a hub without streams.
    pub fn new(config: Config) -> Hub {
        Hub {
            revision: config.revision,
            store_revision: config.revision,
            compacted: config.compact_revision,
            streams: BTreeMap::new(),
            watchers: Vec::new(),
            free: Vec::new(),
            serial: 0,
            synced: WatcherIndex::default(),
            unsynced: BTreeSet::new(),
            lagging: 0,
            recent: Recent::default(),
            reader: Reader::default(),
            progress_requested: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            progress_interval: config.progress_interval,
            seed: config.seed,
            draws: 0,
            touched: Vec::new(),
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
            watchers: self.watchers.len() - self.free.len(),
            slow_watchers: self.lagging,
        }
    }

    /// Returns the watchers in some slots, or `None` if all watchers lie before them.
    pub fn watchers_in(
        &self,
        slots: std::ops::Range<usize>,
    ) -> Option<impl Iterator<Item = WatcherState>> {
        let rest = self.watchers.get(slots.start..).filter(|rest| !rest.is_empty())?;
        Some(rest.iter().take(slots.len()).flatten().map(|watcher| {
            let is_live = matches!(watcher.phase, Phase::Synced { .. } | Phase::Canceled);
            let lag =
                if is_live { 0 } else { (self.revision - watcher.next).saturating_add(1).max(0) };
            let is_blocked = watcher.phase == Phase::Blocked;
            WatcherState {
                stream: watcher.stream,
                key: watcher.range.start.clone(),
                lag,
                is_blocked,
            }
        }))
    }

    /// Reports the newest revision that the store has shown to readers. The batches up to this
    /// revision may still be on their way to the hub. New watchers without a start revision begin
    /// after it.
    pub fn observe_store(&mut self, revision: i64) {
        self.store_revision = self.store_revision.max(revision);
    }

    /// Opens a stream. `now` is monotonic time, as in [`Hub::tick`].
    pub fn open_stream(&mut self, stream: StreamId, now: Duration) {
        let interval = self.draw_interval();
        let entry = Stream {
            watchers: BTreeMap::new(),
            next_id: 0,
            created: 0,
            paused: false,
            unsynced_watchers: 0,
            canceled_watchers: 0,
            blocked: BTreeSet::new(),
            progress: None,
            deadline: now + interval,
            interval,
        };
        self.deadlines.insert((entry.deadline, stream));
        let old = self.streams.insert(stream, entry);
        assert!(old.is_none(), "a stream id is never used twice");
    }

    /// Closes a stream and removes its watchers. An unknown stream is ignored.
    pub fn close_stream(&mut self, stream: StreamId) {
        let Some(entry) = self.streams.get(&stream) else { return };
        let watchers: Vec<u32> = entry.watchers.values().copied().collect();
        self.deadlines.remove(&(entry.deadline, stream));
        self.drop_progress_requests(stream);
        for ix in watchers {
            self.remove_watcher(ix);
        }
        self.streams.remove(&stream);
        self.trim_recent();
    }

    /// Creates or refuses a watcher, and sends the response on the stream (semantics 6.1 to 6.4).
    pub fn create(&mut self, stream: StreamId, create: Create, port: &mut dyn Port) {
        let revision = self.store_revision;
        let Some(entry) = self.streams.get_mut(&stream) else { return };
        let id = match entry.choose_id(&create) {
            Ok(id) => id,
            Err(reason) => return port.push(stream, Response::refused(revision, reason)),
        };
        let start_revision = create.start_revision;
        let watcher = Watcher {
            stream,
            id,
            range: create.range,
            start_revision,
            filters: create.filters,
            prev_kv: create.prev_kv,
            progress_notify: create.progress_notify,
            fragment: create.fragment,
            quiet: true,
            next: if start_revision == 0 { revision + 1 } else { start_revision },
            phase: Phase::CatchingUp,
            serial: self.serial,
            ordinal: entry.created,
        };
        entry.created += 1;
        self.serial += 1;
        let ix = match self.free.pop() {
            Some(ix) => ix,
            None => {
                self.watchers.push(None);
                u32::try_from(self.watchers.len() - 1).expect("watchers fit in memory")
            }
        };
        self.watchers[ix as usize] = Some(watcher);
        entry.watchers.insert(id, ix);
        entry.unsynced_watchers += 1;
        self.lagging += 1;
        port.push(
            stream,
            Response { watch_id: id, revision, fragment: false, body: Body::Created },
        );
        self.place_watcher(ix, port);
    }

    /// Refuses a watcher for a reason of the caller. The response follows those of earlier requests.
    pub fn refuse(&mut self, stream: StreamId, reason: Cow<'static, str>, port: &mut dyn Port) {
        if self.streams.contains_key(&stream) {
            port.push(stream, Response::refused(self.store_revision, reason));
        }
    }

    /// Cancels a watcher at the client's request. An unknown id gets no response (semantics 6.15).
    pub fn cancel(&mut self, stream: StreamId, watch_id: i64, port: &mut dyn Port) {
        let Some(entry) = self.streams.get(&stream) else { return };
        let Some(&ix) = entry.watchers.get(&watch_id) else { return };
        self.remove_watcher(ix);
        self.trim_recent();
        self.resume_progress(stream);
        let revision = self.store_revision;
        port.push(stream, Response { watch_id, revision, fragment: false, body: Body::Canceled });
    }

    /// Cancels a watcher like [`Hub::cancel`], if its stream has created `ordinal` watchers before
    /// it. A later watcher with the same id stays.
    pub fn revoke(&mut self, stream: StreamId, watch_id: i64, ordinal: u64, port: &mut dyn Port) {
        let found = self.streams.get(&stream).and_then(|entry| entry.watchers.get(&watch_id));
        if found.is_some_and(|&ix| self.watcher(ix).ordinal == ordinal) {
            self.cancel(stream, watch_id, port);
        }
    }

    /// Publishes the events of the next revision. A batch that was published before is ignored.
    /// Missing revisions before the batch are treated as a gap ([`Hub::skip_to`]).
    pub fn publish(&mut self, batch: Arc<EventBatch>, port: &mut dyn Port) {
        if batch.revision <= self.revision {
            return;
        }
        self.skip_to(batch.revision - 1, port);
        self.revision = batch.revision;
        self.observe_store(batch.revision);
        let mut touched = std::mem::take(&mut self.touched);
        for (n, event) in batch.events.iter().enumerate() {
            self.synced.matching_groups(&event.key, |number, group| {
                if group.hits.is_empty() {
                    touched.push(number);
                }
                group.hits.push(0, n as u32);
            });
        }
        let mut shared = Shared::published(batch);
        for group in touched.drain(..) {
            self.fan_out(group, &mut shared, port);
        }
        self.touched = touched;
        if self.lagging > 0 {
            self.recent.push(shared);
        }
        self.answer_arrived_progress(port);
    }

    /// Skips revisions whose batches will not arrive, because a snapshot was installed or the queue
    /// to the hub was full. Live watchers continue from history, and those with a later start
    /// revision are not affected (semantics 6.19).
    pub fn skip_to(&mut self, revision: i64, port: &mut dyn Port) {
        if revision <= self.revision {
            return;
        }
        let next = self.revision + 1;
        self.revision = revision;
        self.observe_store(revision);
        self.recent.clear();
        for ix in self.all() {
            if let Phase::Synced { .. } = self.watcher(ix).phase
                && self.watcher(ix).next <= revision
            {
                self.detach(ix);
                let watcher = self.watcher_mut(ix);
                watcher.next = watcher.next.max(next);
                self.place_watcher(ix, port);
            }
        }
        self.answer_arrived_progress(port);
    }

    /// Reports a compaction. Watchers that still need a revision below `revision` are canceled
    /// (semantics 6.5).
    pub fn compacted(&mut self, revision: i64, port: &mut dyn Port) {
        self.compacted = self.compacted.max(revision);
        for ix in self.all() {
            let watcher = self.watcher(ix);
            let lags =
                matches!(watcher.phase, Phase::Unsynced | Phase::Blocked | Phase::CatchingUp);
            if lags && watcher.next < self.compacted {
                self.cancel_compacted(ix, port);
            }
        }
        self.trim_recent();
    }

    /// Reports that a stream's outbox has space again after it refused a response.
    pub fn outbox_drained(&mut self, stream: StreamId) {
        let Some(entry) = self.streams.get_mut(&stream) else { return };
        entry.paused = false;
        for ix in std::mem::take(&mut entry.blocked) {
            let watcher = self.watcher_mut(ix);
            watcher.phase = Phase::Unsynced;
            let next = watcher.next;
            self.unsynced.insert((next, ix));
        }
        self.resume_progress(stream);
    }

    /// Sends the batch to a group's watchers. A watcher whose outbox is full lags from here on.
    fn fan_out(&mut self, number: u32, shared: &mut Shared, port: &mut dyn Port) {
        let revision = shared.batch.revision;
        let mut hits = std::mem::take(&mut self.synced.group(number).hits);
        let mut choices = EncodedSelections::default();
        // Backwards, because a removed member is replaced by the last one, which must already be
        // served.
        for position in (0..self.synced.group(number).members.len()).rev() {
            let ix = self.synced.group(number).members[position];
            if self.watcher(ix).next > revision {
                continue;
            }
            let want = self.watcher(ix).selection(0);
            let batches = std::slice::from_mut(shared);
            let events = match choices.get(want, &hits, batches, port) {
                Ok(Some(events)) => events,
                Ok(None) => continue,
                Err(why) => {
                    let failed = Body::Failed(why.to_string().into());
                    self.cancel_watcher(ix, self.revision, failed, port);
                    continue;
                }
            };
            if !self.send_events(ix, revision, events, port) {
                self.detach(ix);
                self.watcher_mut(ix).next = revision;
                self.place_watcher(ix, port);
            }
        }
        hits.clear();
        self.synced.group(number).hits = hits;
    }

    /// Queues events for a watcher. Returns `false` if the stream's outbox is full.
    pub(crate) fn send_events(
        &mut self,
        ix: u32,
        revision: i64,
        events: Events,
        port: &mut dyn Port,
    ) -> bool {
        let watcher = self.watchers[ix as usize].as_mut().expect(HELD);
        let entry = self.streams.get_mut(&watcher.stream).expect(OPEN);
        if entry.paused {
            return false;
        }
        let watch_id = watcher.id;
        let fragment = watcher.fragment;
        let body = Body::Events(events);
        let taken = port.try_send(watcher.stream, Response { watch_id, revision, fragment, body });
        entry.paused = !taken;
        watcher.quiet &= !taken;
        taken
    }

    /// Moves a watcher from [`Phase::CatchingUp`] to the phase that fits its next revision.
    pub(crate) fn place_watcher(&mut self, ix: u32, port: &mut dyn Port) {
        let watcher = self.watchers[ix as usize].as_mut().expect(HELD);
        debug_assert_eq!(watcher.phase, Phase::CatchingUp);
        let entry = self.streams.get_mut(&watcher.stream).expect(OPEN);
        if watcher.next > self.revision {
            let (group, position) = self.synced.add(&watcher.range, ix);
            watcher.phase = Phase::Synced { group, position };
            entry.unsynced_watchers -= 1;
            self.lagging -= 1;
            if entry.unsynced_watchers == 0 {
                let stream = watcher.stream;
                self.resume_progress(stream);
            }
        } else if watcher.next < self.compacted {
            self.cancel_compacted(ix, port);
        } else if entry.paused {
            self.block_watcher(ix);
        } else {
            watcher.phase = Phase::Unsynced;
            self.unsynced.insert((watcher.next, ix));
        }
    }

    /// Moves a watcher from [`Phase::CatchingUp`] to [`Phase::Blocked`].
    pub(crate) fn block_watcher(&mut self, ix: u32) {
        let watcher = self.watchers[ix as usize].as_mut().expect(HELD);
        watcher.phase = Phase::Blocked;
        self.streams.get_mut(&watcher.stream).expect(OPEN).blocked.insert(ix);
    }

    /// Removes a watcher from the index or queue of its phase. The phase must not be `Canceled`.
    pub(crate) fn detach(&mut self, ix: u32) {
        let watcher = self.watchers[ix as usize].as_mut().expect(HELD);
        let entry = self.streams.get_mut(&watcher.stream).expect(OPEN);
        match std::mem::replace(&mut watcher.phase, Phase::CatchingUp) {
            Phase::Synced { group, position } => {
                entry.unsynced_watchers += 1;
                self.lagging += 1;
                if let Some(moved) = self.synced.remove(group, position) {
                    self.watcher_mut(moved).phase = Phase::Synced { group, position };
                }
            }
            Phase::Unsynced => {
                self.unsynced.remove(&(watcher.next, ix));
            }
            Phase::Blocked => {
                entry.blocked.remove(&ix);
            }
            Phase::CatchingUp => {}
            Phase::Canceled => unreachable!("the dead have no structure"),
        }
    }

    fn cancel_compacted(&mut self, ix: u32, port: &mut dyn Port) {
        self.cancel_watcher(ix, 0, Body::Compacted(self.compacted), port);
    }

    /// Cancels a watcher on the hub's initiative.
    pub(crate) fn cancel_watcher(
        &mut self,
        ix: u32,
        revision: i64,
        body: Body,
        port: &mut dyn Port,
    ) {
        self.detach(ix);
        self.lagging -= 1;
        let watcher = self.watcher_mut(ix);
        watcher.phase = Phase::Canceled;
        let stream = watcher.stream;
        let watch_id = watcher.id;
        self.streams.get_mut(&stream).expect(OPEN).canceled_watchers += 1;
        self.drop_progress_requests(stream);
        port.push(stream, Response { watch_id, revision, fragment: false, body });
    }

    /// Removes a watcher and frees its id.
    fn remove_watcher(&mut self, ix: u32) {
        if self.watcher(ix).phase != Phase::Canceled {
            self.detach(ix);
            self.lagging -= 1;
        }
        let watcher = self.watchers[ix as usize].take().expect(HELD);
        let entry = self.streams.get_mut(&watcher.stream).expect(OPEN);
        entry.unsynced_watchers -= 1;
        entry.canceled_watchers -= usize::from(watcher.phase == Phase::Canceled);
        entry.watchers.remove(&watcher.id);
        self.free.push(ix);
    }

    /// Drops the recent batches when no watcher lags.
    pub(crate) fn trim_recent(&mut self) {
        if self.lagging == 0 {
            self.recent.clear();
        }
    }

    fn all(&self) -> Vec<u32> {
        (0..self.watchers.len() as u32).filter(|&ix| self.watchers[ix as usize].is_some()).collect()
    }

    pub(crate) fn watcher(&self, ix: u32) -> &Watcher {
        self.watchers[ix as usize].as_ref().expect(HELD)
    }

    pub(crate) fn watcher_mut(&mut self, ix: u32) -> &mut Watcher {
        self.watchers[ix as usize].as_mut().expect(HELD)
    }

    /// Whether the slot still contains the watcher for which a read was started.
    pub(crate) fn still_reads(&self, ix: u32, serial: u64) -> bool {
        let watcher = self.watchers[ix as usize].as_ref();
        watcher
            .is_some_and(|watcher| watcher.serial == serial && watcher.phase == Phase::CatchingUp)
    }

    /// Returns an unused read id.
    pub(crate) fn new_read_id(&mut self) -> ReadId {
        self.serial += 1;
        ReadId(self.serial)
    }
}

const HELD: &str = "indexes and queues only name watchers that exist";
const OPEN: &str = "closing a stream forgets its watchers";

impl Stream {
    /// Chooses the id of a new watcher, or returns the reason for a refusal (etcd's texts).
    fn choose_id(&mut self, create: &Create) -> Result<i64, &'static str> {
        if create.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        }
        if create.range.is_empty() {
            return Err("mvcc: watcher range is empty");
        }
        if create.watch_id != 0 {
            let taken = self.watchers.contains_key(&create.watch_id);
            let reason = "mvcc: duplicate watch ID provided on the WatchStream";
            return if taken { Err(reason) } else { Ok(create.watch_id) };
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }
}

impl Watcher {
    /// Returns the watcher's selection of events from revision `from` on.
    pub(crate) fn selection(&self, from: i64) -> EventSelection {
        EventSelection { from, filters: self.filters, prev_kv: self.prev_kv }
    }
}

/// The encoded events of one group for each distinct selection.
#[derive(Default)]
pub(crate) struct EncodedSelections {
    entries: Vec<(EventSelection, Option<Events>)>,
}

impl EncodedSelections {
    /// Returns the selected events among `hits`.
    pub(crate) fn get(
        &mut self,
        want: EventSelection,
        hits: &Hits,
        batches: &mut [Shared],
        port: &mut dyn Port,
    ) -> Result<Option<Events>, PreviousError> {
        if let Some((_, events)) = self.entries.iter().rev().find(|known| known.0 == want) {
            return Ok(events.clone());
        }
        // Watchers come in the order of their revisions, so no later one needs these lists.
        self.entries.retain(|(known, _)| known.from == want.from);
        let mut list = Vec::new();
        for (batch, event) in hits.iter() {
            let shared = &mut batches[batch as usize];
            let unwanted = match shared.batch.events[event as usize].kind {
                EventKind::Put => want.filters.no_put,
                EventKind::Delete => want.filters.no_delete,
            };
            if shared.batch.revision >= want.from && !unwanted {
                let mut previous = |key: &[u8], revision| port.previous(key, revision);
                list.push(shared.event(event as usize, want.prev_kv, &mut previous)?);
            }
        }
        let events = Events::from_list(list);
        self.entries.push((want, events.clone()));
        Ok(events)
    }
}

#[cfg(test)]
mod tests;
