//! History for the watch threads, read from the published view.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use mainstay_mvcc::{History, MvccError, PastEvent, View};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_watch::{Event, EventBatch, EventKind, HistoryError, HistoryRead, HistorySlice};

/// Counts the previous values of one revision. One deletion can make them as large as the db, and
/// they are read before their response reserves its memory.
#[derive(Clone, Copy)]
pub(crate) struct PreviousBytes {
    max: usize,
    revision: i64,
    bytes: usize,
}

/// The previous values of a revision exceed their limit, which has so many bytes.
#[derive(Debug, thiserror::Error)]
#[error(
    "mainstay: the previous values of one revision exceed {}, which the memory limit allows \
     (--limits=memory-bytes): watch without prev_kv, or from a later revision",
    mainstay_types::format_bytes(*.0 as u64)
)]
pub(crate) struct TooManyPrevious(usize);

impl PreviousBytes {
    pub(crate) fn new(max: usize) -> PreviousBytes {
        PreviousBytes { max, revision: 0, bytes: 0 }
    }

    pub(crate) fn reset(&mut self) {
        self.bytes = 0;
    }

    /// Counts a value, and returns it if the values of its revision are within the limit.
    pub(crate) fn add(
        &mut self,
        revision: i64,
        value: Option<Bytes>,
    ) -> Result<Option<Bytes>, TooManyPrevious> {
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.reset();
        }
        self.bytes += value.as_ref().map_or(0, |value| value.len() + ITEM_OVERHEAD_BYTES as usize);
        if self.bytes > self.max { Err(TooManyPrevious(self.max)) } else { Ok(value) }
    }
}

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
    fn read(&self, read: &HistoryRead, limit: PreviousBytes) -> Result<HistorySlice, HistoryError>;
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

    fn read(
        &self,
        read: &HistoryRead,
        mut limit: PreviousBytes,
    ) -> Result<HistorySlice, HistoryError> {
        let view = self.0.load_full();
        let failed = |error: MvccError| match error {
            MvccError::Compacted => HistoryError::Compacted(view.compact_revision()),
            error => HistoryError::Failed(error.to_string()),
        };
        let History { events, next } = view
            .history(&read.range, read.from, read.revisions_max, read.bytes_max)
            .map_err(failed)?;
        let previous = |key: &[u8], revision| {
            let value = view.previous(key, revision).map_err(failed)?;
            limit.add(revision, value).map_err(|error| HistoryError::Failed(error.to_string()))
        };
        let (batches, cut) = batches_of(events, read, previous)?;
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
    mut previous: impl FnMut(&[u8], i64) -> Result<Option<Bytes>, HistoryError>,
) -> Result<(Vec<EventBatch>, Option<i64>), HistoryError> {
    let mut batches = Vec::<EventBatch>::new();
    let mut bytes = 0;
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
