//! History for the watch threads, read from the published view.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use mainstay_mvcc::{History, MvccError, PastEvent, View};
use mainstay_watch::{Event, EventBatch, EventKind, HistoryError, HistoryRead, HistorySlice};

/// Reads of the newest published view. Calls may block as long as the disk does.
pub(crate) trait HistorySource: Send + Sync + 'static {
    /// Returns the view's revision.
    fn revision(&self) -> i64;

    /// Returns the view's compact revision; 0 or less when nothing was ever compacted.
    fn compact_revision(&self) -> i64;

    /// Returns the encoded `mvccpb.KeyValue` of `key` at `revision`, or `None` when the key did not
    /// exist or the revision is compacted.
    ///
    /// # Errors
    /// When the disk failed, or its data is damaged.
    fn previous(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError>;

    /// Reads a slice of history. Previous values are filled in for the keys of `read.prev`, except
    /// for creates.
    ///
    /// # Errors
    /// When the first revision is compacted, or the disk failed.
    fn read(&self, read: &HistoryRead) -> Result<HistorySlice, HistoryError>;
}

/// Reads from the view that is published at the time of the call.
pub(crate) struct ViewHistory(pub(crate) Arc<ArcSwap<View>>);

impl HistorySource for ViewHistory {
    fn revision(&self) -> i64 {
        self.0.load().revision()
    }

    fn compact_revision(&self) -> i64 {
        self.0.load().compact_revision()
    }

    fn previous(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError> {
        self.0.load_full().previous(key, revision)
    }

    fn read(&self, read: &HistoryRead) -> Result<HistorySlice, HistoryError> {
        let view = self.0.load_full();
        let failed = |error: MvccError| match error {
            MvccError::Compacted => HistoryError::Compacted(view.compact_revision()),
            error => HistoryError::Failed(error.to_string()),
        };
        let History { events, next } = view
            .history(&read.range, read.from, read.revisions_max, read.bytes_max)
            .map_err(failed)?;
        let previous = |key: &[u8], revision| view.previous(key, revision);
        let (batches, cut) = batches_of(events, read, previous).map_err(failed)?;
        Ok(HistorySlice {
            batches: batches.into_iter().map(Arc::new).collect(),
            next_revision: cut.unwrap_or(next),
            at_revision: view.revision(),
        })
    }
}

/// Groups events by revision, and adds the previous values. If those exceed the limit of `read`,
/// also returns the first revision that was left out.
pub(super) fn batches_of(
    events: Vec<PastEvent>,
    read: &HistoryRead,
    previous: impl Fn(&[u8], i64) -> Result<Option<Bytes>, MvccError>,
) -> Result<(Vec<EventBatch>, Option<i64>), MvccError> {
    let (mut batches, mut bytes) = (Vec::<EventBatch>::new(), 0);
    for past in events {
        let revision = past.revision.main;
        if bytes >= read.bytes_max && batches.last().is_some_and(|last| last.revision != revision) {
            return Ok((batches, Some(revision)));
        }
        let kind = if past.deleted { EventKind::Delete } else { EventKind::Put };
        let mut event = Event { kind, key: past.key, kv: past.kv, prev: None };
        let wants_prev = read.prev.as_ref().is_some_and(|range| range.contains(&event.key));
        if wants_prev && !event.is_create() {
            event.prev = previous(&event.key, revision - 1)?;
        }
        bytes += event.bytes();
        match batches.last_mut() {
            Some(batch) if batch.revision == revision => batch.events.push(event),
            _ => batches.push(EventBatch { revision, events: vec![event] }),
        }
    }
    Ok((batches, None))
}
