//! Brings lagging watchers up to date, one bounded *chunk* of past revisions at a time.
//!
//! Watchers that need about the same revisions share a chunk. A chunk comes from the recent batches
//! in memory if possible. Otherwise the hub asks its host to read the chunk from the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_CATCHUP_WATCHERS_MAX,
    WATCH_HISTORY_READS_MAX,
};
use mainstay_types::{KeyRange, RangeEnd};

use crate::event::{EventBatch, SharedEventBatch};
use crate::hub::{EncodedEventCache, WatchHost, WatchHub, WatcherPhase};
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
    /// The keys to read.
    pub range: KeyRange,
    /// The keys whose events need the previous value.
    pub prev_kv_range: Option<KeyRange>,
    /// The first revision to read.
    pub start_revision: i64,
    /// Maximum number of distinct revisions.
    pub revisions_max: usize,
    /// The chunk ends with the revision at which its `KeyValue`s, including previous values,
    /// reach this many bytes.
    pub bytes_max: usize,
}

/// The result of a [`HistoryRead`].
#[derive(Clone, Debug)]
pub struct HistoryChunk {
    /// The batches that have events in the range, in revision order. Each contains all of its
    /// revision's events in the range.
    pub batches: Vec<Arc<EventBatch>>,
    /// The revision to continue with, which is after the read's first revision. All earlier
    /// events in the range are in `batches`.
    pub next_revision: i64,
    /// The current revision of the view that was read.
    pub view_revision: i64,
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
    /// The disk failed. The watchers are canceled with this reason.
    Failed(String),
}

/// A watcher that is waiting for a history read.
struct WaitingWatcher {
    slot: u32,
    /// The watcher's serial number, which reveals whether the slot has been reused since.
    serial: u64,
}

/// The hub's bookkeeping for bringing lagging watchers up to date.
#[derive(Default)]
pub(crate) struct CatchUpState {
    /// The watchers for which each read was started.
    pending_reads: BTreeMap<HistoryReadId, Vec<WaitingWatcher>>,
    /// The revision at which the search for lagging watchers resumes, so that they are served
    /// round-robin.
    round_robin_revision: i64,
}

impl WatchHub {
    /// Does a bounded amount of work for lagging watchers. Returns whether more may remain.
    pub fn run_catch_up_step(&mut self, host: &mut dyn WatchHost) -> bool {
        self.process_ready_progress_requests(host);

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
            self.start_shared_history_read(start_revision, &slots, host);
        }
        true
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
        let waiters =
            self.catch_up.pending_reads.remove(&id).expect("each read completes only once");
        let slots: Vec<u32> = waiters
            .iter()
            .filter(|waiter| self.is_awaiting_read(waiter.slot, waiter.serial))
            .map(|waiter| waiter.slot)
            .collect();

        match result.and_then(HistoryChunk::validate) {
            Ok(chunk) => {
                let HistoryChunk { batches, next_revision, view_revision } = chunk;
                let mut batches: Vec<SharedEventBatch> =
                    batches.into_iter().map(SharedEventBatch::from_history).collect();
                self.deliver_chunk(&slots, &mut batches, next_revision, view_revision, host);
            }
            Err(HistoryError::Compacted(revision)) => {
                self.on_compaction(revision, host);
                for slot in slots {
                    if self.watcher(slot).phase == WatcherPhase::CatchingUp {
                        self.assign_watcher_phase(slot, host);
                    }
                }
            }
            Err(HistoryError::Failed(reason)) => {
                for slot in slots {
                    let body = WatchResponseBody::Failed(reason.clone().into());
                    self.cancel_watcher(slot, self.store_revision, body, host);
                }
            }
        }

        self.clear_recent_batches_if_unused();
        // Respond to progress requests while the watchers are synced. If the next published batch
        // skips revisions, they will lag again.
        self.process_ready_progress_requests(host);
    }

    /// Returns the first revision of the next chunk, which is the revision needed by the next
    /// lagging watcher that can be served now.
    fn choose_start_revision(&self) -> Option<i64> {
        // If no further history read may start, serve only watchers whose revisions are in memory.
        let min_revision = if self.catch_up.pending_reads.len() < WATCH_HISTORY_READS_MAX {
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
                self.deliver_chunk(slots, chunk, next_revision, self.revision, host);
            },
        );
        self.recent_batches = recent_batches;
        self.clear_recent_batches_if_unused();
    }

    /// Starts one history read that covers the ranges of all watchers in `slots`.
    fn start_shared_history_read(
        &mut self,
        start_revision: i64,
        slots: &[u32],
        host: &mut dyn WatchHost,
    ) {
        let id = self.new_read_id();
        let watchers = slots.iter().map(|&slot| self.watcher(slot));
        let range = covering_range(watchers.clone().map(|watcher| &watcher.range))
            .expect("a read has at least one watcher");
        let prev_kv_range = covering_range(
            watchers.filter(|watcher| watcher.prev_kv).map(|watcher| &watcher.range),
        );

        let waiters = slots
            .iter()
            .map(|&slot| WaitingWatcher { slot, serial: self.watcher(slot).serial })
            .collect();
        self.catch_up.pending_reads.insert(id, waiters);
        host.start_history_read(HistoryRead {
            id,
            range,
            prev_kv_range,
            start_revision,
            revisions_max: WATCH_CATCHUP_REVISIONS_MAX,
            bytes_max: WATCH_CATCHUP_BYTES_MAX,
        });
    }

    /// Sends watchers the events of `batches` that they have not received, and updates their phase.
    /// `batches` must contain every relevant event before revision `next_revision`.
    fn deliver_chunk(
        &mut self,
        slots: &[u32],
        batches: &mut [SharedEventBatch],
        next_revision: i64,
        header_revision: i64,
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
                    Err(error) => {
                        self.cancel_watcher(
                            slot,
                            self.store_revision,
                            WatchResponseBody::Failed(error.to_string().into()),
                            host,
                        );
                        continue;
                    }
                };
                if !self.send_events(slot, header_revision, events, host) {
                    self.block_watcher(slot);
                }
            }
        }

        // Watchers that were neither blocked nor canceled have now received the whole chunk.
        for &slot in slots {
            if self.watcher(slot).phase == WatcherPhase::CatchingUp {
                let watcher = self.watcher_mut(slot);
                watcher.next_revision = watcher.next_revision.max(next_revision);
                self.assign_watcher_phase(slot, host);
            }
        }
    }
}

/// Reads the previous values of the events that concern `watchers`.
fn read_prev_kvs(
    shared_batch: &mut SharedEventBatch,
    watchers: &mut WatcherIndex,
    host: &mut dyn WatchHost,
) {
    for event_index in 0..shared_batch.batch.events.len() {
        let mut is_watched = false;
        watchers.for_each_matching_group(&shared_batch.batch.events[event_index].key, |_, _| {
            is_watched = true
        });
        if !is_watched {
            continue;
        }

        let mut read_prev_kv = |key: &[u8], revision| host.read_prev_kv(key, revision);
        if shared_batch.encode_event(event_index, true, &mut read_prev_kv).is_err() {
            // `deliver_chunk` hits the same error and cancels the watchers.
            return;
        }
    }
}

/// Returns the smallest range that contains all `ranges`, or `None` if there are none.
fn covering_range<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Option<KeyRange> {
    let mut result: Option<KeyRange> = None;
    for range in ranges {
        let Some(merged_range) = &mut result else {
            result = Some(range.clone());
            continue;
        };
        if merged_range == range {
            continue;
        }

        if range.start < merged_range.start {
            let was_single_key = merged_range.end == RangeEnd::Single;
            let old_start = std::mem::replace(&mut merged_range.start, range.start.clone());
            if was_single_key {
                merged_range.end = exclusive_end(&KeyRange::single(old_start));
            }
        } else {
            merged_range.end = exclusive_end(merged_range);
        }
        merged_range.end = match (merged_range.end.clone(), exclusive_end(range)) {
            (RangeEnd::Before(a), RangeEnd::Before(b)) => RangeEnd::Before(a.max(b)),
            _ => RangeEnd::Unbounded,
        };
    }
    result
}

/// Returns the end of a range. For a single key, that is the next possible key.
fn exclusive_end(range: &KeyRange) -> RangeEnd {
    if range.end != RangeEnd::Single {
        return range.end.clone();
    }
    let mut next_key = range.start.to_vec();
    next_key.push(0);
    RangeEnd::Before(next_key.into())
}
