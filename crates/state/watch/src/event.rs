//! Events, and their encoding as `events` fields of a `WatchResponse`.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// The kinds of changes to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted, by a request or with its lease.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind of the change.
    pub kind: EventKind,
    /// The key.
    pub key: Bytes,
    /// The encoded `mvccpb.KeyValue`. For a delete it has only the key and the mod revision.
    pub kv: Bytes,
    /// The encoded `mvccpb.KeyValue` before the change, if the publisher had it. Otherwise it is
    /// read when a watcher needs it.
    pub prev: Option<Bytes>,
}

/// All events of one revision, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventBatch {
    /// The revision, which is the mod revision of every event.
    pub revision: i64,
    /// The events, at least one.
    pub events: Vec<Event>,
}

impl EventBatch {
    /// Returns the memory of the batch in bytes: the encoded `KeyValue`s and their list.
    pub fn bytes(&self) -> usize {
        size_of::<EventBatch>() + self.events.iter().map(Event::bytes).sum::<usize>()
    }
}

impl Event {
    /// Returns the memory of the event in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Event>() + self.kv.len() + self.prev.as_ref().map_or(0, Bytes::len)
    }

    /// Whether the event created the key: a put whose create and mod revision are equal.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && is_creation(&self.kv).unwrap_or(false)
    }

    /// Encodes the event as field 11 (`events`) of a `WatchResponse`: tag, length, `mvccpb.Event`.
    pub(crate) fn encode(&self, prev: Option<&Bytes>) -> Bytes {
        let kind_len = if self.kind == EventKind::Delete { 2 } else { 0 };
        let field_len = |bytes: &Bytes| 1 + encoded_len_varint(bytes.len() as u64) + bytes.len();
        let len = kind_len + field_len(&self.kv) + prev.map_or(0, field_len);
        let mut out = BytesMut::with_capacity(1 + encoded_len_varint(len as u64) + len);
        out.put_u8(EVENTS_TAG);
        encode_varint(len as u64, &mut out);
        if self.kind == EventKind::Delete {
            out.put_slice(&[0x08, 0x01]);
        }
        for (tag, bytes) in [(0x12, Some(&self.kv)), (0x1a, prev)] {
            if let Some(bytes) = bytes {
                out.put_u8(tag);
                encode_varint(bytes.len() as u64, &mut out);
                out.put_slice(bytes);
            }
        }
        out.freeze()
    }
}

/// The tag of field 11, length-delimited.
const EVENTS_TAG: u8 = 11 << 3 | 2;

/// Whether create and mod revision of an encoded `KeyValue` are equal; `None` when the encoding is
/// not canonical.
fn is_creation(mut kv: &[u8]) -> Option<bool> {
    if kv.first() == Some(&0x0a) {
        kv = &kv[1..];
        let len = usize::try_from(decode_varint(&mut kv).ok()?).ok()?;
        kv = kv.get(len..)?;
    }
    let mut revisions = [0u64; 2];
    for (tag, revision) in [0x10, 0x18].into_iter().zip(&mut revisions) {
        if kv.first() == Some(&tag) {
            kv = &kv[1..];
            *revision = decode_varint(&mut kv).ok()?;
        }
    }
    Some(revisions[0] == revisions[1])
}

/// A batch whose events are encoded at most once in each form, for any number of watchers.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) batch: std::sync::Arc<EventBatch>,
    /// Whether a missing `prev` does not exist. Otherwise it must still be read.
    prev_is_final: bool,
    plain: Vec<Option<Bytes>>,
    with_prev: Vec<Option<Bytes>>,
    /// Memory of the batch, and of the previous values that were read for it.
    bytes: usize,
}

/// Error of the store that keeps the previous values. The hub only passes its text on.
pub type PreviousError = Box<dyn std::error::Error + Send + Sync>;

/// Reads the previous value of a key. Fails with a description of the problem.
pub(crate) type Previous<'p> = dyn FnMut(&[u8], i64) -> Result<Option<Bytes>, PreviousError> + 'p;

impl Shared {
    /// Creates a published batch, whose previous values are read on demand.
    pub(crate) fn published(batch: std::sync::Arc<EventBatch>) -> Shared {
        let bytes = batch.bytes();
        Shared { batch, prev_is_final: false, plain: Vec::new(), with_prev: Vec::new(), bytes }
    }

    /// Returns the memory in bytes, which grows with each previous value that is read.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Creates a batch from history, which contains all existing previous values.
    pub(crate) fn read(batch: std::sync::Arc<EventBatch>) -> Shared {
        Shared { prev_is_final: true, ..Shared::published(batch) }
    }

    /// Returns event `n`, encoded.
    pub(crate) fn event(
        &mut self,
        n: usize,
        with_prev: bool,
        previous: &mut Previous<'_>,
    ) -> Result<Bytes, PreviousError> {
        let slots = if with_prev { &mut self.with_prev } else { &mut self.plain };
        if slots.is_empty() {
            slots.resize(self.batch.events.len(), None);
        }
        if let Some(bytes) = &slots[n] {
            return Ok(bytes.clone());
        }
        let event = &self.batch.events[n];
        let prev = if !with_prev || event.is_create() {
            None
        } else if event.prev.is_some() || self.prev_is_final {
            event.prev.clone()
        } else {
            let prev = previous(&event.key, self.batch.revision - 1)?;
            self.bytes += prev.as_ref().map_or(0, Bytes::len);
            prev
        };
        let bytes = event.encode(prev.as_ref());
        slots[n] = Some(bytes.clone());
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests;
