//! History for the watch threads, read from the published view.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_mvcc::{EventHistory, HistoricalEvent, MvccError};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_watch::{EventBatch, EventKind, HistoryChunk, HistoryError, HistoryRead, WatchEvent};

use crate::apply::published_state::PublishedState;

/// Limits the total size of the previous values read for one revision. A single range deletion can
/// make them as large as the database, and they are read before the response reserves memory.
#[derive(Clone, Copy)]
pub(crate) struct PrevValueLimiter {
    max_bytes: usize,
    revision: i64,
    bytes: usize,
}

/// The previous values of one revision exceed the limit, which is given in bytes.
#[derive(Debug, thiserror::Error)]
#[error(
    "mainstay: the previous values of one revision exceed {}, which the memory limit allows \
     (--limits=memory-bytes): watch without prev_kv, or from a later revision",
    mainstay_types::format_bytes(*.0 as u64)
)]
pub(crate) struct PrevValuesTooLarge(usize);

impl PrevValueLimiter {
    pub(crate) fn new(max_bytes: usize) -> PrevValueLimiter {
        PrevValueLimiter { max_bytes, revision: 0, bytes: 0 }
    }

    pub(crate) fn reset(&mut self) {
        self.bytes = 0;
    }

    /// Adds `value` to the total for `revision`, and returns it unless that exceeds the limit.
    pub(crate) fn add(
        &mut self,
        revision: i64,
        value: Option<Bytes>,
    ) -> Result<Option<Bytes>, PrevValuesTooLarge> {
        if revision != self.revision {
            self.revision = revision;
            self.reset();
        }

        self.bytes += value.as_ref().map_or(0, |value| value.len() + ITEM_OVERHEAD_BYTES as usize);
        if self.bytes > self.max_bytes {
            Err(PrevValuesTooLarge(self.max_bytes))
        } else {
            Ok(value)
        }
    }
}

/// Reads from the latest published view. Calls may block on disk I/O.
pub(crate) trait HistorySource: Send + Sync + 'static {
    /// Returns the view's revision.
    fn revision(&self) -> i64;

    /// Returns the view's compact revision; 0 or less when nothing was ever compacted.
    fn compact_revision(&self) -> i64;

    /// Returns the encoded `mvccpb.KeyValue` of `key` at `revision`, or `None` when the key did not
    /// exist or the revision is compacted.
    ///
    /// # Errors
    /// Fails if the disk cannot be read or the data is damaged.
    fn read_kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError>;

    /// Reads a chunk of history. Previous values are filled in for the keys in
    /// `read.prev_kv_range`, except for events that create a key.
    ///
    /// # Errors
    /// Fails if the first revision is compacted, the disk cannot be read, or the previous values
    /// exceed their limit.
    fn read(
        &self,
        read: &HistoryRead,
        limiter: PrevValueLimiter,
    ) -> Result<HistoryChunk, HistoryError>;
}

/// Reads from the view that is published at the time of the call.
impl HistorySource for PublishedState {
    fn revision(&self) -> i64 {
        self.view().revision()
    }

    fn compact_revision(&self) -> i64 {
        self.view().compact_revision()
    }

    fn read_kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError> {
        self.owned_view().get_encoded_at(key, revision)
    }

    fn read(
        &self,
        read: &HistoryRead,
        mut limiter: PrevValueLimiter,
    ) -> Result<HistoryChunk, HistoryError> {
        let view = self.owned_view();
        let to_history_error = |error: MvccError| match error {
            MvccError::Compacted => HistoryError::Compacted(view.compact_revision()),
            error => HistoryError::Failed(error.to_string()),
        };
        let EventHistory { events, next_revision } = view
            .history(&read.range, read.start_revision, read.revisions_max, read.bytes_max)
            .map_err(to_history_error)?;

        let read_prev_kv = |key: &[u8], revision| {
            let value = view.get_encoded_at(key, revision).map_err(to_history_error)?;
            limiter.add(revision, value).map_err(|error| HistoryError::Failed(error.to_string()))
        };
        let (batches, first_omitted_revision) = group_into_batches(events, read, read_prev_kv)?;
        Ok(HistoryChunk {
            batches: batches.into_iter().map(Arc::new).collect(),
            next_revision: first_omitted_revision.unwrap_or(next_revision),
            view_revision: view.revision(),
        })
    }
}

/// Groups events by revision and adds their previous values. If the result reaches the byte limit
/// of `read`, stops at a revision boundary and also returns the first omitted revision.
pub(super) fn group_into_batches(
    events: Vec<HistoricalEvent>,
    read: &HistoryRead,
    mut read_prev_kv: impl FnMut(&[u8], i64) -> Result<Option<Bytes>, HistoryError>,
) -> Result<(Vec<EventBatch>, Option<i64>), HistoryError> {
    let mut batches = Vec::<EventBatch>::new();
    let mut total_bytes = 0;
    for past_event in events {
        let revision = past_event.revision.main;
        if total_bytes >= read.bytes_max
            && batches.last().is_some_and(|batch| batch.revision != revision)
        {
            return Ok((batches, Some(revision)));
        }

        let kind = if past_event.deleted { EventKind::Delete } else { EventKind::Put };
        let mut event = WatchEvent { kind, key: past_event.key, kv: past_event.kv, prev_kv: None };
        let needs_prev_value =
            read.prev_kv_range.as_ref().is_some_and(|range| range.contains(&event.key));
        if needs_prev_value && !event.is_create() {
            event.prev_kv = read_prev_kv(&event.key, revision - 1)?;
        }

        total_bytes += event.memory_bytes();
        match batches.last_mut() {
            Some(batch) if batch.revision == revision => batch.events.push(event),
            _ => batches.push(EventBatch { revision, events: vec![event] }),
        }
    }
    Ok((batches, None))
}
