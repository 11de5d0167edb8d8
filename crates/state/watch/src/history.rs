//! Catch-up of lagging watchers in bounded slices. Watchers that need about the same revisions
//! share a slice. Slices come from the recent batches, or from a history read outside the hub.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_CATCHUP_WATCHERS_MAX,
    WATCH_HISTORY_READS_MAX,
};
use mainstay_types::{KeyRange, RangeEnd};

use crate::event::{EventBatch, Shared};
use crate::hub::{EncodedSelections, Hub, Phase, Port};
use crate::index::WatcherIndex;
use crate::response::Body;

/// Identifies a pending history read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub(crate) u64);

/// A request for a slice of history, to be read from the newest view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryRead {
    /// The id to pass to [`Hub::history_done`].
    pub id: ReadId,
    /// The keys to read.
    pub range: KeyRange,
    /// The keys whose events need the previous value.
    pub prev: Option<KeyRange>,
    /// The first revision.
    pub from: i64,
    /// Maximum number of distinct revisions.
    pub revisions_max: usize,
    /// Number of `KeyValue` bytes, with previous values, after which no further revision is added.
    pub bytes_max: usize,
}

/// The result of a [`HistoryRead`].
#[derive(Clone, Debug)]
pub struct HistorySlice {
    /// The batches with events in the range, by revision. Each contains all its events in the
    /// range.
    pub batches: Vec<Arc<EventBatch>>,
    /// The revision to continue with, later than the first one of the read. All events of the range
    /// before it are in `batches`.
    pub next_revision: i64,
    /// The revision of the view.
    pub at_revision: i64,
}

/// Error of a history read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryError {
    /// Revisions below this one are compacted.
    Compacted(i64),
    /// The disk failed. The watchers are canceled with this reason.
    Failed(String),
}

/// Pending history reads.
#[derive(Default)]
pub(crate) struct Reader {
    /// The watchers (slot and serial) for which each read was started.
    pending: BTreeMap<ReadId, Vec<(u32, u64)>>,
    /// The revision where the next choice begins, so that lagging watchers are served in turn.
    cursor: i64,
}

impl Hub {
    /// Does one bounded piece of work for lagging watchers. Returns whether more work may be left.
    pub fn work(&mut self, port: &mut dyn Port) -> bool {
        self.answer_arrived_progress(port);
        let Some(anchor) = self.choose_anchor() else { return false };
        let members = self.take_unsynced(anchor);
        if members.is_empty() {
            return true;
        }
        if self.recent.oldest().is_some_and(|oldest| oldest <= anchor) {
            self.serve_recent(anchor, &members, port);
        } else {
            self.start_read(anchor, &members, port);
        }
        true
    }

    /// Handles the result of a [`HistoryRead`]. Watchers that were removed meanwhile are ignored.
    pub fn history_done(
        &mut self,
        id: ReadId,
        result: Result<HistorySlice, HistoryError>,
        port: &mut dyn Port,
    ) {
        let members = self.reader.pending.remove(&id).expect("each read is answered once");
        let still = members.iter().filter(|&&(ix, serial)| self.still_reads(ix, serial));
        let members: Vec<u32> = still.map(|&(ix, _)| ix).collect();
        match result {
            Ok(slice) => {
                let HistorySlice { batches, next_revision, at_revision } = slice;
                let mut batches: Vec<Shared> = batches.into_iter().map(Shared::read).collect();
                self.serve(&members, &mut batches, next_revision, at_revision, port);
            }
            Err(HistoryError::Compacted(revision)) => {
                self.compacted(revision, port);
                for ix in members {
                    if self.watcher(ix).phase == Phase::CatchingUp {
                        self.place_watcher(ix, port);
                    }
                }
            }
            Err(HistoryError::Failed(reason)) => {
                for ix in members {
                    let body = Body::Failed(reason.clone().into());
                    self.cancel_watcher(ix, self.store_revision, body, port);
                }
            }
        }
        self.trim_recent();
        // The next batch may follow a gap, after which the watchers would lag again.
        self.answer_arrived_progress(port);
    }

    /// Returns the next revision to serve: that of the next watcher in turn that can be served now.
    fn choose_anchor(&self) -> Option<i64> {
        let floor = if self.reader.pending.len() < WATCH_HISTORY_READS_MAX {
            i64::MIN
        } else {
            self.recent.oldest()?
        };
        let from = |revision: i64| self.unsynced.range((revision, 0)..).next();
        from(floor.max(self.reader.cursor)).or_else(|| from(floor)).map(|&(next, _)| next)
    }

    /// Selects the watchers that a slice from `anchor` can serve.
    fn take_unsynced(&mut self, anchor: i64) -> Vec<u32> {
        let end = anchor.saturating_add(WATCH_CATCHUP_REVISIONS_MAX as i64);
        let ready = self.unsynced.range((anchor, 0)..(end, 0));
        let chosen: Vec<(i64, u32)> = ready.take(WATCH_CATCHUP_WATCHERS_MAX).copied().collect();
        let mut members = Vec::with_capacity(chosen.len());
        for (next, ix) in chosen {
            self.reader.cursor = next;
            self.detach(ix);
            if self.streams[&self.watcher(ix).stream].paused {
                self.block_watcher(ix);
            } else {
                members.push(ix);
            }
        }
        members
    }

    /// Serves watchers with one slice of the recent batches.
    fn serve_recent(&mut self, from: i64, members: &[u32], port: &mut dyn Port) {
        let mut want_prev = WatcherIndex::default();
        for &ix in members.iter().filter(|&&ix| self.watcher(ix).prev_kv) {
            want_prev.add(&self.watcher(ix).range, ix);
        }
        let mut recent = std::mem::take(&mut self.recent);
        recent.with_slice(
            from,
            port,
            |shared, port| read_previous(shared, &mut want_prev, port),
            |slice, port| {
                let next = from + slice.len() as i64;
                self.serve(members, slice, next, self.revision, port);
            },
        );
        self.recent = recent;
        self.trim_recent();
    }

    fn start_read(&mut self, from: i64, members: &[u32], port: &mut dyn Port) {
        let id = self.new_read_id();
        let all = members.iter().map(|&ix| self.watcher(ix));
        let range = hull(all.clone().map(|watcher| &watcher.range));
        let prev =
            hull(all.clone().filter(|watcher| watcher.prev_kv).map(|watcher| &watcher.range));
        let range = range.expect("a read is for somebody");
        let catching_up = members.iter().map(|&ix| (ix, self.watcher(ix).serial)).collect();
        self.reader.pending.insert(id, catching_up);
        port.read(HistoryRead {
            id,
            range,
            prev,
            from,
            revisions_max: WATCH_CATCHUP_REVISIONS_MAX,
            bytes_max: WATCH_CATCHUP_BYTES_MAX,
        });
    }

    /// Sends watchers the events of `batches` that they have not received, and updates their phase.
    /// `batches` must contain every relevant event before revision `next`.
    fn serve(
        &mut self,
        members: &[u32],
        batches: &mut [Shared],
        next: i64,
        revision: i64,
        port: &mut dyn Port,
    ) {
        let mut index = WatcherIndex::default();
        for &ix in members {
            assert!(self.watcher(ix).next >= 0 && next > 0, "revisions are positive");
            index.add(&self.watcher(ix).range, ix);
        }
        let mut touched = Vec::new();
        for (b, shared) in batches.iter().enumerate() {
            for (e, event) in shared.batch.events.iter().enumerate() {
                index.matching_groups(&event.key, |number, group| {
                    if group.hits.is_empty() {
                        touched.push(number);
                    }
                    group.hits.push(b as u32, e as u32);
                });
            }
        }
        for number in touched {
            let group = index.group(number);
            let mut choices = EncodedSelections::default();
            for &ix in &group.members {
                let want = self.watcher(ix).selection(self.watcher(ix).next);
                let events = match choices.get(want, &group.hits, batches, port) {
                    Ok(Some(events)) => events,
                    Ok(None) => continue,
                    Err(why) => {
                        self.cancel_watcher(
                            ix,
                            self.store_revision,
                            Body::Failed(why.to_string().into()),
                            port,
                        );
                        continue;
                    }
                };
                if !self.send_events(ix, revision, events, port) {
                    self.block_watcher(ix);
                }
            }
        }
        for &ix in members {
            if self.watcher(ix).phase == Phase::CatchingUp {
                let watcher = self.watcher_mut(ix);
                watcher.next = watcher.next.max(next);
                self.place_watcher(ix, port);
            }
        }
    }
}

/// Reads the previous values of the events that concern `watchers`.
fn read_previous(shared: &mut Shared, watchers: &mut WatcherIndex, port: &mut dyn Port) {
    for n in 0..shared.batch.events.len() {
        let mut is_wanted = false;
        watchers.matching_groups(&shared.batch.events[n].key, |_, _| is_wanted = true);
        let mut previous = |key: &[u8], revision| port.previous(key, revision);
        // `Hub::serve` meets the error again, and cancels the watchers.
        if is_wanted && shared.event(n, true, &mut previous).is_err() {
            return;
        }
    }
}

/// Returns the smallest range that contains all `ranges`, or `None` if there are none.
fn hull<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Option<KeyRange> {
    let mut hull: Option<KeyRange> = None;
    for range in ranges {
        let Some(so_far) = &mut hull else {
            hull = Some(range.clone());
            continue;
        };
        if so_far == range {
            continue;
        }
        if range.start < so_far.start {
            let single = so_far.end == RangeEnd::Single;
            let old = std::mem::replace(&mut so_far.start, range.start.clone());
            if single {
                so_far.end = end_of(&KeyRange::single(old));
            }
        } else {
            so_far.end = end_of(so_far);
        }
        so_far.end = match (so_far.end.clone(), end_of(range)) {
            (RangeEnd::Before(a), RangeEnd::Before(b)) => RangeEnd::Before(a.max(b)),
            _ => RangeEnd::Unbounded,
        };
    }
    hull
}

/// Returns the end of a range. For a single key, that is the next possible key.
fn end_of(range: &KeyRange) -> RangeEnd {
    if range.end != RangeEnd::Single {
        return range.end.clone();
    }
    let mut next = range.start.to_vec();
    next.push(0);
    RangeEnd::Before(next.into())
}
