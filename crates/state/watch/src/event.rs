//! Events, and their encoding as `events` fields of a `WatchResponse`.

use bytes::{BufMut, Bytes, BytesMut};
use mainstay_types::limits::WATCH_RECENT_BYTES_MAX;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// The kinds of changes to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted, either by a request or because its lease was revoked.
    Delete,
}

/// A put or deletion of one key, as delivered to watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// Whether the key was put or deleted.
    pub kind: EventKind,
    /// The changed key, which is matched against the watchers' ranges.
    pub key: Bytes,
    /// The encoded `mvccpb.KeyValue`. For a delete it has only the key and the mod revision.
    pub kv: Bytes,
    /// The encoded `mvccpb.KeyValue` before the change, if the publisher had it. Otherwise it is
    /// read when a watcher needs it.
    pub prev_kv: Option<Bytes>,
}

/// All events of one revision, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventBatch {
    /// The revision, which is the mod revision of every event.
    pub revision: i64,
    /// The events in sub revision order. Never empty.
    pub events: Vec<WatchEvent>,
}

impl EventBatch {
    /// Returns the memory used by the batch and its events, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<EventBatch>() + self.events.iter().map(WatchEvent::memory_bytes).sum::<usize>()
    }
}

impl WatchEvent {
    /// Returns the memory used by the event and its encoded `KeyValue`s, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<WatchEvent>() + self.kv.len() + self.prev_kv.as_ref().map_or(0, Bytes::len)
    }

    /// Whether the event created the key: a put whose create and mod revision are equal.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && has_equal_create_and_mod_revision(&self.kv).unwrap_or(false)
    }

    /// Encodes the event as field 11 (`events`) of a `WatchResponse`: tag, length, `mvccpb.Event`.
    pub(crate) fn encode(&self, prev_kv: Option<&Bytes>) -> Bytes {
        let kind_len = if self.kind == EventKind::Delete { 2 } else { 0 };
        let field_len = |bytes: &Bytes| 1 + encoded_len_varint(bytes.len() as u64) + bytes.len();
        let len = kind_len + field_len(&self.kv) + prev_kv.map_or(0, field_len);

        let mut out = BytesMut::with_capacity(1 + encoded_len_varint(len as u64) + len);
        out.put_u8(EVENTS_TAG);
        encode_varint(len as u64, &mut out);
        if self.kind == EventKind::Delete {
            // Field 1 (`type`) is DELETE. PUT is the default and is omitted.
            out.put_slice(&[0x08, 0x01]);
        }

        // Fields 2 (`kv`) and 3 (`prev_kv`).
        for (tag, bytes) in [(0x12, Some(&self.kv)), (0x1a, prev_kv)] {
            if let Some(bytes) = bytes {
                out.put_u8(tag);
                encode_varint(bytes.len() as u64, &mut out);
                out.put_slice(bytes);
            }
        }
        out.freeze()
    }
}

/// The protobuf tag of `WatchResponse.events`: field 11, length-delimited.
const EVENTS_TAG: u8 = 11 << 3 | 2;

/// Whether create and mod revision of an encoded `KeyValue` are equal; `None` when the encoding is
/// not canonical.
fn has_equal_create_and_mod_revision(mut kv: &[u8]) -> Option<bool> {
    // Skip field 1 (`key`).
    if kv.first() == Some(&0x0a) {
        kv = &kv[1..];
        let len = usize::try_from(decode_varint(&mut kv).ok()?).ok()?;
        kv = kv.get(len..)?;
    }

    // Read fields 2 (`create_revision`) and 3 (`mod_revision`).
    let mut revisions = [0u64; 2];
    for (tag, revision) in [0x10, 0x18].into_iter().zip(&mut revisions) {
        if kv.first() == Some(&tag) {
            kv = &kv[1..];
            *revision = decode_varint(&mut kv).ok()?;
        }
    }
    let [create_revision, mod_revision] = revisions;
    Some(create_revision == mod_revision)
}

/// A batch that caches its encoded events, with and without previous values, for all watchers.
#[derive(Debug)]
pub(crate) struct SharedEventBatch {
    pub(crate) batch: std::sync::Arc<EventBatch>,
    /// Whether the events already carry every previous value that exists. Otherwise a missing
    /// one must be read on demand.
    has_all_prev_kvs: bool,
    encoded_without_prev: Vec<Option<Bytes>>,
    encoded_with_prev: Vec<Option<Bytes>>,
    /// Memory used by the batch and by the previous values that were read for it.
    bytes: usize,
}

/// The previous value of an event is not at hand. Its watchers must read the event from history,
/// where the host can wait for the disk and for memory without delaying other watchers.
#[derive(Debug)]
pub struct NeedsHistory;

/// A callback that reads the encoded `KeyValue` of a key at a revision.
pub(crate) type PrevKvReader<'p> =
    dyn FnMut(&[u8], i64) -> Result<Option<Bytes>, NeedsHistory> + 'p;

impl SharedEventBatch {
    /// Wraps a newly published batch, whose previous values are read on demand.
    pub(crate) fn from_published(batch: std::sync::Arc<EventBatch>) -> SharedEventBatch {
        let bytes = batch.memory_bytes();
        SharedEventBatch {
            batch,
            has_all_prev_kvs: false,
            encoded_without_prev: Vec::new(),
            encoded_with_prev: Vec::new(),
            bytes,
        }
    }

    /// Returns the memory used, in bytes, which grows with each previous value that is read.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Wraps a batch that was read from history, including its previous values.
    pub(crate) fn from_history(batch: std::sync::Arc<EventBatch>) -> SharedEventBatch {
        SharedEventBatch { has_all_prev_kvs: true, ..SharedEventBatch::from_published(batch) }
    }

    /// Returns the encoding of an event, which is computed on first use.
    pub(crate) fn encode_event(
        &mut self,
        event_index: usize,
        needs_prev_kv: bool,
        read_prev_kv: &mut PrevKvReader<'_>,
    ) -> Result<Bytes, NeedsHistory> {
        let cache = if needs_prev_kv {
            &mut self.encoded_with_prev
        } else {
            &mut self.encoded_without_prev
        };
        if cache.is_empty() {
            cache.resize(self.batch.events.len(), None);
        }
        if let Some(bytes) = &cache[event_index] {
            return Ok(bytes.clone());
        }

        let event = &self.batch.events[event_index];
        let prev_kv = if !needs_prev_kv || event.is_create() {
            None
        } else if event.prev_kv.is_some() || self.has_all_prev_kvs {
            event.prev_kv.clone()
        } else if self.bytes > WATCH_RECENT_BYTES_MAX {
            return Err(NeedsHistory);
        } else {
            let prev_kv = read_prev_kv(&event.key, self.batch.revision - 1)?;
            self.bytes += prev_kv.as_ref().map_or(0, Bytes::len);
            prev_kv
        };

        let bytes = event.encode(prev_kv.as_ref());
        cache[event_index] = Some(bytes.clone());
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests;
