//! Reads past events for watchers that start at an old revision or are lagging.

use bytes::Bytes;
use mainstay_backend::{KeyValueRef, encode_key_value};
use mainstay_types::{KeyRange, Revision};

use crate::error::MvccError;
use crate::view::View;

/// Maximum number of rows that one history read scans, whether or not their keys are in the range.
const SCANNED_ROWS_MAX: usize = 50_000;

/// An event from the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoricalEvent {
    /// Whether the key was deleted.
    pub deleted: bool,
    /// The revision of the change.
    pub revision: Revision,
    /// The key that was put or deleted.
    pub key: Bytes,
    /// The encoded `KeyValue`. For a deletion it has only the key and the mod revision.
    pub kv: Bytes,
}

/// A bounded sequence of past events, as returned by [`View::history`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventHistory {
    /// The events of the range, in order. A revision is never split between two reads.
    pub events: Vec<HistoricalEvent>,
    /// The main revision to continue with. All events of the range before it are in `events`.
    pub next_revision: i64,
}

impl View {
    /// Returns the events in `range`, starting at main revision `start_revision`.
    ///
    /// The read stops at the next revision boundary once it has `bytes_max` bytes, or
    /// `revisions_max` revisions whose first row is in the range. It also ends after a fixed number
    /// of rows, matching or not, which bounds the duration of the call.
    ///
    /// # Errors
    /// Returns `Compacted` if `start_revision` is below the compacted revision. Also fails if
    /// a row is damaged or cannot be read.
    pub fn history(
        &self,
        range: &KeyRange,
        start_revision: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<EventHistory, MvccError> {
        if start_revision < self.compact_revision {
            return Err(MvccError::Compacted);
        }

        let mut history = EventHistory { events: Vec::new(), next_revision: self.revision + 1 };
        let mut revision_count = 0;
        let mut total_bytes = 0;
        let mut last_revision = 0;
        let mut rows = self.rows().rows(Revision::new(start_revision, 0), self.revision)?;
        let mut scanned_rows = 0;

        while let Some(row) = rows.next()? {
            let revision = row.revision.main;
            scanned_rows += 1;
            let has_reached_limit = scanned_rows > SCANNED_ROWS_MAX
                || revision_count >= revisions_max
                || total_bytes >= bytes_max;
            if revision != last_revision && has_reached_limit {
                history.next_revision = revision;
                break;
            }

            let decode_error =
                MvccError::Row { revision: row.revision, problem: "not a key-value" };
            let kv = KeyValueRef::decode(&row.value).ok_or(decode_error)?;
            let is_in_range = range.contains(kv.key);
            if revision != last_revision && is_in_range {
                revision_count += 1;
            }
            if is_in_range {
                total_bytes += row.value.len();
                history.events.push(event_from_row(&row, &kv));
            }
            if is_in_range || revision != last_revision {
                last_revision = revision;
            }
        }
        Ok(history)
    }
}

fn event_from_row(row: &mainstay_backend::KeyRow, kv: &KeyValueRef<'_>) -> HistoricalEvent {
    let encoded_kv = if row.tombstone {
        encode_key_value(&KeyValueRef {
            key: kv.key,
            mod_revision: row.revision.main,
            ..Default::default()
        })
    } else {
        row.value.clone()
    };
    HistoricalEvent {
        deleted: row.tombstone,
        revision: row.revision,
        key: Bytes::copy_from_slice(kv.key),
        kv: encoded_kv,
    }
}
