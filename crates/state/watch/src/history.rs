//! Brings lagging watchers up to date, one bounded *chunk* of past revisions at a time.
//!
//! Watchers that need about the same revisions share a chunk. A chunk comes from the recent batches
//! in memory if possible. Otherwise the hub asks its host to read the chunk from the store.
//!
//! A read first uses only the page cache. Watchers that need the disk queue up for it, so that they
//! delay nobody else. Live watchers that only lack a previous value have a queue of their own, in
//! which no replay is ahead of them.
//!
//! A shared read that fails is repeated for each half of its watchers, so that a watcher is only
//! ever canceled because of its own events.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use mainstay_types::KeyRange;
use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_CATCHUP_WATCHERS_MAX,
    WATCH_HISTORY_READS_MAX, WATCH_LIVE_DISK_READS_MAX, WATCH_RECENT_REVISIONS_MAX,
    WATCH_REPLAY_DISK_READS_MAX,
};

use crate::event::{EventBatch, EventKind, NeedsHistory, SharedEventBatch};
use crate::hub::{
    EncodedEventCache, EventSelection, WatchHost, WatchHub, WatchStreamId, WatcherPhase,
};
use crate::index::WatcherIndex;
use crate::response::WatchResponseBody;

/// Identifies a pending history read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryReadId(pub(crate) u64);

/// A request for a chunk of history, to be read from the newest view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryRead {
    /// The id to pass to [`WatchHub::complete_history_read`].
    pub id: HistoryReadId,
    /// The streams of the watchers that are waiting for the chunk.
    pub streams: Vec<WatchStreamId>,
    /// The events that those watchers need.
    interests: Vec<(KeyRange, EventSelection)>,
    /// The first revision to read.
    pub start_revision: i64,
    /// Maximum number of distinct revisions.
    pub revisions_max: usize,
    /// The chunk ends with the revision at which its `KeyValue`s, including previous values,
    /// reach this many bytes.
    pub bytes_max: usize,
    /// Where the read may find its rows.
    pub source: RowSource,
}

/// Where a [`HistoryRead`] may find its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowSource {
    /// Only in the page cache. Otherwise, the read fails with [`HistoryError::NeedsDisk`].
    Cache,
    /// Also on the disk, however long that takes.
    Disk(DiskQueue),
}

/// The queues of the watchers that wait for the disk. Neither delays the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskQueue {
    /// Watchers that were synced until the previous value of a recent event was not cached.
    Live,
    /// All others.
    Replay,
}

impl DiskQueue {
    const ALL: [DiskQueue; 2] = [DiskQueue::Live, DiskQueue::Replay];

    fn running_reads_max(self) -> usize {
        match self {
            DiskQueue::Live => WATCH_LIVE_DISK_READS_MAX,
            DiskQueue::Replay => WATCH_REPLAY_DISK_READS_MAX,
        }
    }
}

/// What the watchers of a [`HistoryRead`] need of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventDemand {
    /// No watcher receives the event.
    Nothing,
    /// The event without the previous value.
    Event,
    /// The event and the previous value.
    EventAndPrevKv,
}

impl HistoryRead {
    /// Returns whether the watchers need different events. If so, a failure cancels none of them.
    pub fn is_divisible(&self) -> bool {
        self.interests.len() > 1
    }

    /// Returns a function that tells the demand for an event from its key, kind and revision.
    pub fn demand_lookup(&self) -> impl FnMut(&[u8], EventKind, i64) -> EventDemand {
        let mut index = WatcherIndex::default();
        for (position, (range, _)) in (0..).zip(&self.interests) {
            index.add(range, position);
        }

        move |key, kind, revision| {
            let mut demand = EventDemand::Nothing;
            index.for_each_matching_group(key, |_, group| {
                for &position in &group.slots {
                    let (_, selection) = &self.interests[position as usize];
                    if selection.includes(kind, revision) {
                        demand = if selection.prev_kv {
                            EventDemand::EventAndPrevKv
                        } else {
                            demand.max(EventDemand::Event)
                        };
                    }
                }
            });
            demand
        }
    }
}

/// The result of a [`HistoryRead`].
#[derive(Clone, Debug)]
pub struct HistoryChunk {
    /// The batches that have events in demand, in revision order. Each contains all of its
    /// revision's events in demand.
    pub batches: Vec<Arc<EventBatch>>,
    /// The revision to continue with, which is after the read's first revision. All earlier
    /// events in demand are in `batches`.
    pub next_revision: i64,
}

impl HistoryChunk {
    /// Rejects a chunk whose revisions are not positive and ascending, which a damaged database
    /// page can cause.
    fn validate(self) -> Result<HistoryChunk, HistoryError> {
        let batch_revisions = self.batches.iter().map(|batch| batch.revision);
        let mut previous_revision = 0;
        for revision in batch_revisions.chain([self.next_revision]) {
            if revision <= previous_revision {
                return Err(HistoryError::Failed(format!(
                    "mainstay: the database is damaged (revision {revision} follows \
                     {previous_revision}): watch on another member"
                )));
            }
            previous_revision = revision;
        }
        Ok(self)
    }
}

/// The reason why a history read failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryError {
    /// Revisions below this one are compacted.
    Compacted(i64),
    /// The read must be repeated with [`RowSource::Disk`].
    NeedsDisk,
    /// The disk failed, or the events do not fit in memory. The watchers that need them are
    /// canceled with this reason.
    Failed(String),
}

/// A watcher that is waiting for a history read.
struct WaitingWatcher {
    slot: u32,
    /// The watcher's serial number, which reveals whether the slot has been reused since.
    serial: u64,
}

/// A history read that the host has not completed yet.
struct PendingRead {
    waiters: Vec<WaitingWatcher>,
    is_divisible: bool,
    source: RowSource,
    is_waiting_for_memory: bool,
}

/// The hub's bookkeeping for bringing lagging watchers up to date.
#[derive(Default)]
pub(crate) struct CatchUpState {
    pending_reads: BTreeMap<HistoryReadId, PendingRead>,
    /// For each [`DiskQueue`], the watchers of the reads that have not started, oldest first.
    disk_queues: [VecDeque<Vec<WaitingWatcher>>; DiskQueue::ALL.len()],
    /// The revision at which the search for lagging watchers resumes, so that they are served
    /// round-robin.
    round_robin_revision: i64,
}

impl CatchUpState {
    /// Returns the number of reads from `source` that occupy their reader.
    fn count_running_reads(&self, source: RowSource) -> usize {
        let is_running = |read: &&PendingRead| read.source == source && !read.is_waiting_for_memory;
        self.pending_reads.values().filter(is_running).count()
    }
}

impl WatchHub {
    /// Does a bounded amount of work for lagging watchers. Returns whether more may remain.
    pub fn run_catch_up_step(&mut self, host: &mut dyn WatchHost) -> bool {
        self.process_ready_progress_requests(host);
        self.start_disk_reads(host);

        let Some(start_revision) = self.choose_start_revision() else { return false };
        let slots = self.take_unsynced_watchers(start_revision);
        if slots.is_empty() {
            return true;
        }

        if self
            .recent_batches
            .oldest_revision()
            .is_some_and(|oldest_revision| oldest_revision <= start_revision)
        {
            self.deliver_recent_chunk(start_revision, &slots, host);
        } else {
            self.start_shared_history_read(slots, RowSource::Cache, host);
        }
        true
    }

    /// Records that a read has to wait for memory, so that another one can start meanwhile.
    pub fn on_history_read_waiting(&mut self, id: HistoryReadId) {
        if let Some(read) = self.catch_up.pending_reads.get_mut(&id) {
            read.is_waiting_for_memory = true;
        }
    }

    /// Handles the result of a [`HistoryRead`]. Watchers that were removed meanwhile are ignored.
    ///
    /// # Panics
    /// Panics if `id` does not identify a pending read.
    pub fn complete_history_read(
        &mut self,
        id: HistoryReadId,
        result: Result<HistoryChunk, HistoryError>,
        host: &mut dyn WatchHost,
    ) {
        let PendingRead { waiters, is_divisible, source, .. } =
            self.catch_up.pending_reads.remove(&id).expect("each read completes only once");
        let mut slots = self.remaining_slots(&waiters);

        match result.and_then(HistoryChunk::validate) {
            Ok(chunk) => {
                let HistoryChunk { batches, next_revision } = chunk;
                if source != RowSource::Cache {
                    // The disk is too slow for these watchers to wait until the others reach them.
                    let is_ahead =
                        |slot: &mut u32| self.watcher(*slot).next_revision >= next_revision;
                    let slots_ahead = slots.extract_if(.., is_ahead).collect();
                    self.start_shared_history_read(slots_ahead, RowSource::Cache, host);
                }
                let mut batches: Vec<SharedEventBatch> =
                    batches.into_iter().map(SharedEventBatch::from_history).collect();
                self.deliver_chunk(&slots, &mut batches, next_revision, host);
            }
            Err(HistoryError::Compacted(revision)) => {
                self.on_compaction(revision, host);
                for slot in slots {
                    self.assign_watcher_phase(slot, host);
                }
            }
            Err(HistoryError::NeedsDisk) => self.queue_for_disk(slots),
            Err(HistoryError::Failed(_)) if is_divisible => {
                let (first_half, second_half) = slots.split_at(slots.len() / 2);
                self.start_shared_history_read(first_half.to_vec(), RowSource::Cache, host);
                self.start_shared_history_read(second_half.to_vec(), RowSource::Cache, host);
            }
            Err(HistoryError::Failed(reason)) => {
                for slot in slots {
                    let body = WatchResponseBody::Failed(reason.clone().into());
                    self.cancel_watcher(slot, body, host);
                }
            }
        }

        self.start_disk_reads(host);
        self.clear_recent_batches_if_unused();
        // Respond to progress requests while the watchers are synced. If the next published batch
        // skips revisions, they will lag again.
        self.process_ready_progress_requests(host);
    }

    fn to_waiters(&self, slots: impl IntoIterator<Item = u32>) -> Vec<WaitingWatcher> {
        let to_waiter = |slot| WaitingWatcher { slot, serial: self.watcher(slot).serial };
        slots.into_iter().map(to_waiter).collect()
    }

    /// Returns the slots of those `waiters` that have not been removed since.
    fn remaining_slots(&self, waiters: &[WaitingWatcher]) -> Vec<u32> {
        waiters
            .iter()
            .filter(|waiter| self.is_catching_up(waiter.slot, waiter.serial))
            .map(|waiter| waiter.slot)
            .collect()
    }

    fn queue_for_disk(&mut self, slots: impl IntoIterator<Item = u32>) {
        // A watcher whose client has stalled since has to replay like any other.
        let oldest_live_revision = self.revision - WATCH_RECENT_REVISIONS_MAX as i64;
        let is_live = |slot: &u32| {
            let watcher = self.watcher(*slot);
            watcher.lags_for_prev_kv && watcher.next_revision >= oldest_live_revision
        };
        let (live_slots, replaying_slots) = slots.into_iter().partition(is_live);
        self.push_to_disk_queue(DiskQueue::Live, live_slots);
        self.push_to_disk_queue(DiskQueue::Replay, replaying_slots);
    }

    fn push_to_disk_queue(&mut self, queue: DiskQueue, slots: Vec<u32>) {
        if slots.is_empty() {
            return;
        }

        let mut reads = std::mem::take(&mut self.catch_up.disk_queues[queue as usize]);
        reads.push_back(self.to_waiters(slots));
        // While the disk hangs, clients may create and cancel any number of watchers.
        if reads.len() > 2 * self.lagging_count {
            reads.retain(|waiters| !self.remaining_slots(waiters).is_empty());
        }
        self.catch_up.disk_queues[queue as usize] = reads;
    }

    fn start_disk_reads(&mut self, host: &mut dyn WatchHost) {
        for queue in DiskQueue::ALL {
            let source = RowSource::Disk(queue);
            while self.catch_up.count_running_reads(source) < queue.running_reads_max()
                && let Some(waiters) = self.catch_up.disk_queues[queue as usize].pop_front()
            {
                let slots = self.remaining_slots(&waiters);
                self.start_shared_history_read(slots, source, host);
            }
        }
    }

    /// Returns the first revision of the next chunk, which is the revision needed by the next
    /// lagging watcher that can be served now.
    fn choose_start_revision(&self) -> Option<i64> {
        // If no further history read may start, serve only watchers whose revisions are in memory.
        let running_count = self.catch_up.count_running_reads(RowSource::Cache);
        let min_revision = if running_count < WATCH_HISTORY_READS_MAX {
            i64::MIN
        } else {
            self.recent_batches.oldest_revision()?
        };
        let find_watcher_from = |revision: i64| self.unsynced.range((revision, 0)..).next();
        find_watcher_from(min_revision.max(self.catch_up.round_robin_revision))
            .or_else(|| find_watcher_from(min_revision))
            .map(|&(next_revision, _)| next_revision)
    }

    /// Dequeues the unsynced watchers that a chunk from `start_revision` can serve, and returns
    /// their slots. Watchers on paused streams are blocked instead.
    fn take_unsynced_watchers(&mut self, start_revision: i64) -> Vec<u32> {
        let end_revision = start_revision.saturating_add(WATCH_CATCHUP_REVISIONS_MAX as i64);
        let candidates: Vec<(i64, u32)> = self
            .unsynced
            .range((start_revision, 0)..(end_revision, 0))
            .take(WATCH_CATCHUP_WATCHERS_MAX)
            .copied()
            .collect();

        let mut slots = Vec::with_capacity(candidates.len());
        for (next_revision, slot) in candidates {
            self.catch_up.round_robin_revision = next_revision;
            self.detach_watcher(slot);
            if self.streams[&self.watcher(slot).stream].is_paused {
                self.block_watcher(slot);
            } else {
                slots.push(slot);
            }
        }
        slots
    }

    /// Serves watchers with one chunk of the recent batches.
    fn deliver_recent_chunk(
        &mut self,
        start_revision: i64,
        slots: &[u32],
        host: &mut dyn WatchHost,
    ) {
        let mut prev_kv_watchers = WatcherIndex::default();
        for &slot in slots.iter().filter(|&&slot| self.watcher(slot).prev_kv) {
            prev_kv_watchers.add(&self.watcher(slot).range, slot);
        }

        let mut recent_batches = std::mem::take(&mut self.recent_batches);
        recent_batches.with_chunk(
            start_revision,
            host,
            |shared_batch, host| read_prev_kvs(shared_batch, &mut prev_kv_watchers, host),
            |chunk, host| {
                let next_revision = start_revision + chunk.len() as i64;
                self.deliver_chunk(slots, chunk, next_revision, host);
            },
        );
        self.recent_batches = recent_batches;
        self.clear_recent_batches_if_unused();
    }

    /// Starts one history read for the watchers in `slots`, if there are any.
    fn start_shared_history_read(
        &mut self,
        mut slots: Vec<u32>,
        source: RowSource,
        host: &mut dyn WatchHost,
    ) {
        let next_revisions = slots.iter().map(|&slot| self.watcher(slot).next_revision);
        let Some(start_revision) = next_revisions.min() else { return };
        let id = self.new_read_id();

        // Keep similar watchers together, in case the read has to be divided.
        slots.sort_by_key(|&slot| {
            let watcher = self.watcher(slot);
            (&watcher.range.start, watcher.next_revision, watcher.prev_kv)
        });
        let watchers = slots.iter().map(|&slot| self.watcher(slot));
        let streams = watchers.clone().map(|watcher| watcher.stream).collect();
        let mut interests: Vec<_> = watchers
            .map(|watcher| (watcher.range.clone(), watcher.selection(watcher.next_revision)))
            .collect();
        interests.dedup();
        let read = HistoryRead {
            id,
            streams,
            interests,
            start_revision,
            revisions_max: WATCH_CATCHUP_REVISIONS_MAX,
            bytes_max: WATCH_CATCHUP_BYTES_MAX,
            source,
        };

        let waiters = self.to_waiters(slots);
        let pending_read = PendingRead {
            waiters,
            is_divisible: read.is_divisible(),
            source,
            is_waiting_for_memory: false,
        };
        self.catch_up.pending_reads.insert(id, pending_read);
        host.start_history_read(read);
    }

    /// Sends watchers the events of `batches` that they have not received, and updates their phase.
    /// `batches` must contain every relevant event before revision `next_revision`.
    ///
    /// The header has the chunk's last revision rather than the store's, because some clients
    /// resume from it (semantics 6.6).
    fn deliver_chunk(
        &mut self,
        slots: &[u32],
        batches: &mut [SharedEventBatch],
        next_revision: i64,
        host: &mut dyn WatchHost,
    ) {
        let mut index = WatcherIndex::default();
        for &slot in slots {
            assert!(
                self.watcher(slot).next_revision >= 0 && next_revision > 0,
                "revisions are positive"
            );
            index.add(&self.watcher(slot).range, slot);
        }

        let mut matched_groups = Vec::new();
        for (batch_index, shared_batch) in batches.iter().enumerate() {
            for (event_index, event) in shared_batch.batch.events.iter().enumerate() {
                index.for_each_matching_group(&event.key, |group_id, group| {
                    if group.matching_events.is_empty() {
                        matched_groups.push(group_id);
                    }
                    group.matching_events.push(batch_index as u32, event_index as u32);
                });
            }
        }

        let mut unserved_slots = BTreeSet::new();
        for group_id in matched_groups {
            let group = index.group_mut(group_id);
            let mut event_cache = EncodedEventCache::default();
            for &slot in &group.slots {
                let selection = self.watcher(slot).selection(self.watcher(slot).next_revision);
                let events = match event_cache.get_or_encode(
                    selection,
                    &group.matching_events,
                    batches,
                    host,
                ) {
                    Ok(Some(events)) => events,
                    Ok(None) => continue,
                    Err(NeedsHistory) => {
                        unserved_slots.insert(slot);
                        continue;
                    }
                };
                if !self.send_events(slot, next_revision - 1, events, host) {
                    self.block_watcher(slot);
                }
            }
        }

        // Watchers whose phase is unchanged have now received the whole chunk.
        for &slot in slots {
            if self.watcher(slot).phase == WatcherPhase::CatchingUp
                && !unserved_slots.contains(&slot)
            {
                let watcher = self.watcher_mut(slot);
                watcher.next_revision = watcher.next_revision.max(next_revision);
                self.assign_watcher_phase(slot, host);
            }
        }

        self.queue_for_disk(unserved_slots);
    }
}

/// Reads the previous values of the events that concern `watchers`.
fn read_prev_kvs(
    shared_batch: &mut SharedEventBatch,
    watchers: &mut WatcherIndex,
    host: &mut dyn WatchHost,
) -> Result<(), NeedsHistory> {
    for event_index in 0..shared_batch.batch.events.len() {
        let mut is_watched = false;
        watchers.for_each_matching_group(&shared_batch.batch.events[event_index].key, |_, _| {
            is_watched = true
        });
        if !is_watched {
            continue;
        }

        let mut read_prev_kv = |key: &[u8], revision| host.read_prev_kv(key, revision);
        shared_batch.encode_event(event_index, true, &mut read_prev_kv)?;
    }
    Ok(())
}
