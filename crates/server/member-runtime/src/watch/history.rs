//! History for the watch threads, read from the published view.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_mvcc::{MvccError, MvccEvent, View};
use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, WATCH_CATCHUP_BYTES_MAX};
use mainstay_watch::{EventBatch, EventDemand, EventKind, HistoryChunk, HistoryRead, WatchEvent};

/// Number of rows after which a read stops at the next revision, whether or not they are watched.
const SCANNED_ROWS_MAX: usize = 50_000;
/// The memory that a read may use without a reservation. Only a single revision can need more.
pub(super) const UNRESERVED_BYTES_MAX: usize = 4 * WATCH_CATCHUP_BYTES_MAX;

/// The store, as the applier has published it.
pub(crate) trait HistorySource: Send + Sync {
    /// Returns the current revision, without blocking.
    fn revision(&self) -> i64;

    /// Returns the compact revision; 0 or less when nothing was ever compacted.
    fn compact_revision(&self) -> i64;

    /// Returns the latest view.
    fn load_view(&self) -> Result<Arc<dyn HistoryView>, MvccError>;
}

/// Events in the order of their revisions.
pub(crate) type EventIter<'a> = Box<dyn Iterator<Item = Result<MvccEvent, MvccError>> + 'a>;

/// The store at one revision. Calls wait for the disk if the calling thread may.
pub(crate) trait HistoryView {
    /// Returns the view's revision.
    fn revision(&self) -> i64;

    /// Returns the encoded `mvccpb.KeyValue` of `key` at `revision`, or `None` when the key did not
    /// exist or the revision is compacted.
    ///
    /// # Errors
    /// Fails if the disk cannot be read or the data is damaged.
    fn read_kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError>;

    /// Returns the events from `revision` on.
    ///
    /// # Errors
    /// Fails if the revision is compacted or the disk cannot be read.
    fn events_from(&self, revision: i64) -> Result<EventIter<'_>, MvccError>;
}

impl HistoryView for View {
    fn revision(&self) -> i64 {
        View::revision(self)
    }

    fn read_kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError> {
        self.get_encoded_at(key, revision)
    }

    fn events_from(&self, revision: i64) -> Result<EventIter<'_>, MvccError> {
        Ok(Box::new(self.history(revision)?))
    }
}

/// The result of [`read_chunk`].
pub(super) enum ChunkOutcome {
    Complete(HistoryChunk),
    /// The first revision needs this many bytes of memory.
    NeedsMemory(usize),
}

pub(super) fn event_kind(event: &MvccEvent) -> EventKind {
    if event.deleted { EventKind::Delete } else { EventKind::Put }
}

/// Reads as many complete revisions as `read` allows, and as fit in `memory_bytes_max` together
/// with the encoded copy that the hub will make. After the first revision, `is_out_of_time` can end
/// the chunk too.
pub(super) fn read_chunk(
    view: &dyn HistoryView,
    read: &HistoryRead,
    memory_bytes_max: usize,
    is_out_of_time: impl Fn() -> bool,
) -> Result<ChunkOutcome, MvccError> {
    let mut demand_for = read.demand_lookup();
    let mut batches = Vec::<EventBatch>::new();
    let mut next_revision = view.revision() + 1;
    let mut last_revision = 0;
    let mut event_bytes = 0;
    let mut memory_bytes = 0;

    for (scanned_rows, stored_event) in view.events_from(read.start_revision)?.enumerate() {
        let stored_event = stored_event?;
        let revision = stored_event.revision.main;
        let is_full = scanned_rows >= SCANNED_ROWS_MAX
            || batches.len() >= read.revisions_max
            || event_bytes >= read.bytes_max
            || memory_bytes > memory_bytes_max
            || (scanned_rows > 0 && is_out_of_time());
        if is_full && revision != last_revision {
            next_revision = revision;
            break;
        }
        last_revision = revision;

        let demand = demand_for(&stored_event.key, event_kind(&stored_event), revision);
        if demand == EventDemand::Nothing {
            continue;
        }
        let event = load_event(view, &stored_event, demand)?;
        event_bytes += event.memory_bytes();
        memory_bytes += 2 * (event.memory_bytes() + event.key.len()) + ITEM_OVERHEAD_BYTES as usize;

        if memory_bytes > memory_bytes_max {
            batches.pop_if(|batch| batch.revision == revision);
            if batches.is_empty() {
                // Only add up the size of the rest of the revision.
                continue;
            }
            next_revision = revision;
            break;
        }
        match batches.last_mut() {
            Some(batch) if batch.revision == revision => batch.events.push(event),
            _ => batches.push(EventBatch { revision, events: vec![event] }),
        }
    }

    if batches.is_empty() && memory_bytes > memory_bytes_max {
        return Ok(ChunkOutcome::NeedsMemory(memory_bytes));
    }
    let batches = batches.into_iter().map(Arc::new).collect();
    Ok(ChunkOutcome::Complete(HistoryChunk { batches, next_revision }))
}

/// Copies an event and, on demand, its previous value, so that they keep no pages in memory.
fn load_event(
    view: &dyn HistoryView,
    stored_event: &MvccEvent,
    demand: EventDemand,
) -> Result<WatchEvent, MvccError> {
    let mut event = WatchEvent {
        kind: event_kind(stored_event),
        key: Bytes::copy_from_slice(&stored_event.key),
        kv: Bytes::copy_from_slice(&stored_event.kv()),
        prev_kv: None,
    };
    if demand == EventDemand::EventAndPrevKv && !event.is_create() {
        let prev_kv = view.read_kv_at(&event.key, stored_event.revision.main - 1)?;
        event.prev_kv = prev_kv.as_deref().map(Bytes::copy_from_slice);
    }
    Ok(event)
}
