//! Responses to watchers, and their encoding as `etcdserverpb.WatchResponse`.

use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::tail::MessageTail;

/// Encoded events, shared by all watchers with the same range and options. Each one is a complete
/// `events` field: tag, length, `mvccpb.Event`.
#[derive(Clone, Debug)]
pub enum EncodedEvents {
    /// A single event, the most frequent case, without an allocated list.
    One(Bytes),
    /// Several events, in order.
    Many(Arc<[Bytes]>),
    /// Events that count against a memory budget until the last clone and the last [`MessageTail`]
    /// are dropped.
    Reserved(Arc<dyn ReservedEvents>),
}

/// Events bundled with a memory reservation that the hub's caller made for them.
pub trait ReservedEvents: Debug + Send + Sync {
    /// Returns the encoded events in order.
    fn as_slice(&self) -> &[Bytes];
}

impl PartialEq for EncodedEvents {
    fn eq(&self, other: &EncodedEvents) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for EncodedEvents {}

impl EncodedEvents {
    /// Returns the encoded events in order.
    pub fn as_slice(&self) -> &[Bytes] {
        match self {
            EncodedEvents::One(event) => std::slice::from_ref(event),
            EncodedEvents::Many(events) => events,
            EncodedEvents::Reserved(events) => events.as_slice(),
        }
    }

    /// Creates the events from a list. Returns `None` for an empty one.
    pub(crate) fn from_list(mut list: Vec<Bytes>) -> Option<EncodedEvents> {
        match list.len() {
            0 => None,
            1 => list.pop().map(EncodedEvents::One),
            _ => Some(EncodedEvents::Many(list.into())),
        }
    }

    /// Returns the encoded size in bytes.
    pub fn encoded_len(&self) -> usize {
        self.as_slice().iter().map(Bytes::len).sum()
    }
}

/// The content of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchResponseBody {
    /// The watcher was created.
    Created,
    /// The watcher was refused with this reason. The watch id is -1.
    Refused(Cow<'static, str>),
    /// The watcher was canceled at the client's request.
    Canceled,
    /// The watcher was canceled because it needs compacted revisions. The argument is the compacted
    /// revision.
    Compacted(i64),
    /// The watcher was canceled because its history could not be read.
    Failed(Cow<'static, str>),
    /// Every event up to the response's revision was sent.
    Progress,
    /// The events of one or more complete revisions.
    Events(EncodedEvents),
    /// The last response of a stream that is to be resumed on another member. It stands for the
    /// status that closes the stream, and is not sent as a message.
    Moved,
}

/// A response for one watcher, or with watch id -1 for the whole stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchReply {
    /// The watcher's id on its stream.
    pub watch_id: i64,
    /// The revision to report in the response header.
    pub revision: i64,
    /// Whether the client accepts the events in several messages.
    pub fragment: bool,
    /// The events or the status change that the response reports.
    pub body: WatchResponseBody,
}

/// The fields of a response header that the hub does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchResponseHeader {
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The id of the responding member.
    pub member_id: u64,
    /// The member's raft term when the response is sent.
    pub raft_term: u64,
}

/// The watch id of a response that belongs to no single watcher (etcd, `InvalidWatchID`).
pub const NO_WATCHER: i64 = -1;

impl WatchReply {
    /// Creates the response for a refused watcher. Callers also use it for reasons that the hub
    /// does not check, such as permissions. `revision` is the store's current one.
    pub fn refused(revision: i64, reason: impl Into<Cow<'static, str>>) -> WatchReply {
        let body = WatchResponseBody::Refused(reason.into());
        WatchReply { watch_id: NO_WATCHER, revision, fragment: false, body }
    }

    /// Returns the encoded events, if there are any.
    pub fn events(&self) -> &[Bytes] {
        match &self.body {
            WatchResponseBody::Events(events) => events.as_slice(),
            _ => &[],
        }
    }

    /// Returns the number of bytes that the response occupies in an outbox.
    pub fn outbox_bytes(&self) -> usize {
        size_of::<WatchReply>() + self.events().iter().map(Bytes::len).sum::<usize>()
    }

    /// Calls `on_message` for every message of the response. The response is split only if the
    /// client accepts fragments, a single message would have `fragment_bytes` or more, and
    /// there are at least two events (semantics 6.7).
    pub fn for_each_message(
        &self,
        header: WatchResponseHeader,
        fragment_bytes: usize,
        mut on_message: impl FnMut(WatchMessage<'_>),
    ) {
        let events = self.events();
        let full_message = WatchMessage {
            response: self,
            header,
            has_more_fragments: false,
            first_event_index: 0,
            events,
        };
        if !self.fragment || events.len() < 2 || full_message.encoded_len() < fragment_bytes {
            return on_message(full_message);
        }

        let mut remaining_events = events;
        while !remaining_events.is_empty() {
            let first_event_index = events.len() - remaining_events.len();
            let head_len = WatchMessage { has_more_fragments: true, events: &[], ..full_message }
                .encoded_len();
            let mut message_len = head_len + remaining_events[0].len();
            let mut event_count = 1;
            while event_count < remaining_events.len()
                && message_len + remaining_events[event_count].len() < fragment_bytes
            {
                message_len += remaining_events[event_count].len();
                event_count += 1;
            }

            let (events, later_events) = remaining_events.split_at(event_count);
            remaining_events = later_events;
            on_message(WatchMessage {
                has_more_fragments: !remaining_events.is_empty(),
                first_event_index,
                events,
                ..full_message
            });
        }
    }
}

/// A `WatchResponse` message. Its *head* consists of all fields except the events, and is encoded
/// for each watcher. Its *tail* consists of the encoded events, which watchers share.
#[derive(Clone, Copy, Debug)]
pub struct WatchMessage<'a> {
    response: &'a WatchReply,
    header: WatchResponseHeader,
    has_more_fragments: bool,
    /// Index of the message's first event within the response.
    first_event_index: usize,
    events: &'a [Bytes],
}

impl<'a> WatchMessage<'a> {
    /// Returns the size of the encoded message.
    pub fn encoded_len(&self) -> usize {
        self.head_len() + self.events.iter().map(Bytes::len).sum::<usize>()
    }

    /// Encodes the whole message.
    pub fn encode(&self, out: &mut impl BufMut) {
        self.encode_head(out);
        for event in self.events {
            out.put_slice(event);
        }
    }

    /// Encodes everything but the events. Their bytes ([`WatchMessage::tail`]) follow the head on
    /// the wire, and can be sent without a copy.
    pub fn encode_head(&self, out: &mut impl BufMut) {
        // Encode into a stack buffer first, because `out` checks its capacity for every byte.
        let mut buffer = [0; 10 * VARINT_FIELD_BYTES_MAX];
        let mut cursor = &mut buffer[..];
        cursor.put_u8(0x0a);
        encode_varint(self.header_len() as u64, &mut cursor);
        for (tag, value) in self.header_fields() {
            put_varint_field(&mut cursor, tag, value);
        }

        let fields = self.status_fields();
        put_varint_field(&mut cursor, 0x10, self.response.watch_id as u64);
        put_varint_field(&mut cursor, 0x18, u64::from(fields.created));
        put_varint_field(&mut cursor, 0x20, u64::from(fields.canceled));
        put_varint_field(&mut cursor, 0x28, fields.compact_revision as u64);
        let unused_len = cursor.len();
        out.put_slice(&buffer[..buffer.len() - unused_len]);

        if !fields.reason.is_empty() {
            out.put_u8(0x32);
            encode_varint(fields.reason.len() as u64, out);
            out.put_slice(fields.reason.as_bytes());
        }
        put_varint_field(out, 0x38, u64::from(self.has_more_fragments));
    }

    /// Returns the encoded events of this message.
    pub fn tail(&self) -> MessageTail {
        match &self.response.body {
            WatchResponseBody::Events(EncodedEvents::One(event)) => event.clone().into(),
            WatchResponseBody::Events(events) => {
                MessageTail::from_events(events, self.first_event_index, self.events.len())
            }
            _ => MessageTail::default(),
        }
    }

    fn head_len(&self) -> usize {
        let header_len = self.header_len();
        let fields = self.status_fields();
        let reason_len = fields.reason.len();
        1 + encoded_len_varint(header_len as u64)
            + header_len
            + varint_field_len(self.response.watch_id as u64)
            + varint_field_len(u64::from(fields.created))
            + varint_field_len(u64::from(fields.canceled))
            + varint_field_len(fields.compact_revision as u64)
            + if reason_len == 0 {
                0
            } else {
                1 + encoded_len_varint(reason_len as u64) + reason_len
            }
            + varint_field_len(u64::from(self.has_more_fragments))
    }

    fn header_len(&self) -> usize {
        self.header_fields().iter().map(|&(_, value)| varint_field_len(value)).sum()
    }

    /// Returns the tag and value of each `ResponseHeader` field.
    fn header_fields(&self) -> [(u8, u64); 4] {
        let WatchResponseHeader { cluster_id, member_id, raft_term } = self.header;
        [
            (0x08, cluster_id),
            (0x10, member_id),
            (0x18, self.response.revision as u64),
            (0x20, raft_term),
        ]
    }

    fn status_fields(&self) -> StatusFields<'a> {
        let defaults =
            StatusFields { created: false, canceled: false, compact_revision: 0, reason: "" };
        match &self.response.body {
            WatchResponseBody::Created => StatusFields { created: true, ..defaults },
            WatchResponseBody::Refused(reason) => {
                StatusFields { created: true, canceled: true, reason, ..defaults }
            }
            WatchResponseBody::Canceled => StatusFields { canceled: true, ..defaults },
            WatchResponseBody::Compacted(revision) => {
                StatusFields { canceled: true, compact_revision: *revision, ..defaults }
            }
            WatchResponseBody::Failed(reason) => {
                StatusFields { canceled: true, reason, ..defaults }
            }
            WatchResponseBody::Progress
            | WatchResponseBody::Events(_)
            | WatchResponseBody::Moved => defaults,
        }
    }
}

/// The fields of a `WatchResponse` that report the creation or cancellation of a watcher.
struct StatusFields<'a> {
    created: bool,
    canceled: bool,
    compact_revision: i64,
    reason: &'a str,
}

/// Maximum length of a varint field: a tag and the longest varint.
const VARINT_FIELD_BYTES_MAX: usize = 11;

/// Encodes a varint field. Zero is omitted, as in proto3.
fn put_varint_field(out: &mut impl BufMut, tag: u8, value: u64) {
    if value != 0 {
        out.put_u8(tag);
        encode_varint(value, out);
    }
}

fn varint_field_len(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + encoded_len_varint(value) }
}

#[cfg(test)]
mod tests;
