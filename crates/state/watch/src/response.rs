//! Responses to watchers, and their encoding as `etcdserverpb.WatchResponse`.

use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::tail::Tail;

/// Encoded events, shared by all watchers with the same selection. Each one is a complete `events`
/// field: tag, length, `mvccpb.Event`.
#[derive(Clone, Debug)]
pub enum Events {
    /// A single event, the most frequent case, without an allocated list.
    One(Bytes),
    /// Several events, in order.
    Many(Arc<[Bytes]>),
    /// Events whose memory is reserved until the last clone and the last [`Tail`] are dropped.
    Reserved(Arc<dyn ReservedEvents>),
}

/// Events together with a reservation for their memory, which the user of the hub has made.
pub trait ReservedEvents: Debug + Send + Sync {
    /// Returns the encoded events in order.
    fn as_slice(&self) -> &[Bytes];
}

impl PartialEq for Events {
    fn eq(&self, other: &Events) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Events {}

impl Events {
    /// Returns the encoded events in order.
    pub fn as_slice(&self) -> &[Bytes] {
        match self {
            Events::One(event) => std::slice::from_ref(event),
            Events::Many(events) => events,
            Events::Reserved(events) => events.as_slice(),
        }
    }

    /// Creates the events from a list. Returns `None` for an empty one.
    pub(crate) fn from_list(mut list: Vec<Bytes>) -> Option<Events> {
        match list.len() {
            0 => None,
            1 => list.pop().map(Events::One),
            _ => Some(Events::Many(list.into())),
        }
    }

    /// Returns the encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.as_slice().iter().map(Bytes::len).sum()
    }
}

/// The content of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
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
    /// Events.
    Events(Events),
}

/// A response for one watcher, or with watch id -1 for the whole stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The watcher's id on its stream.
    pub watch_id: i64,
    /// `header.revision`.
    pub revision: i64,
    /// Whether the client accepts the events in several messages.
    pub fragment: bool,
    /// The content.
    pub body: Body,
}

/// The fields of a response header that the hub does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The cluster.
    pub cluster_id: u64,
    /// The answering member.
    pub member_id: u64,
    /// The member's raft term when the response is sent.
    pub raft_term: u64,
}

/// The watch id of a response that belongs to no single watcher (etcd, `InvalidWatchID`).
pub const NO_WATCHER: i64 = -1;

impl Response {
    /// Creates the response for a refused watcher. Callers also use it for reasons that the hub
    /// does not check, such as permissions. `revision` is the store's current one.
    pub fn refused(revision: i64, reason: impl Into<Cow<'static, str>>) -> Response {
        let body = Body::Refused(reason.into());
        Response { watch_id: NO_WATCHER, revision, fragment: false, body }
    }

    /// Returns the encoded events, if there are any.
    pub fn events(&self) -> &[Bytes] {
        match &self.body {
            Body::Events(events) => events.as_slice(),
            _ => &[],
        }
    }

    /// Returns the number of bytes that the response takes in an outbox.
    pub fn cost(&self) -> usize {
        size_of::<Response>() + self.events().iter().map(Bytes::len).sum::<usize>()
    }

    /// Calls `each` for every message of the response. Several messages are sent only if the client
    /// accepts fragments, a single message would have `fragment_bytes` or more, and there are at
    /// least two events (semantics 6.7).
    pub fn messages(
        &self,
        header: Header,
        fragment_bytes: usize,
        mut each: impl FnMut(Message<'_>),
    ) {
        let events = self.events();
        let whole = Message { response: self, header, more: false, from: 0, events };
        if !self.fragment || events.len() < 2 || whole.encoded_len() < fragment_bytes {
            return each(whole);
        }
        let mut rest = events;
        while !rest.is_empty() {
            let from = events.len() - rest.len();
            let head = Message { more: true, events: &[], ..whole }.encoded_len();
            let mut size = head + rest[0].len();
            let mut n = 1;
            while n < rest.len() && size + rest[n].len() < fragment_bytes {
                size += rest[n].len();
                n += 1;
            }
            let (events, after) = rest.split_at(n);
            rest = after;
            each(Message { more: !rest.is_empty(), from, events, ..whole });
        }
    }
}

/// A `WatchResponse` message: a small head and shared event bytes.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    response: &'a Response,
    header: Header,
    more: bool,
    /// Position of the message's first event among those of the response.
    from: usize,
    events: &'a [Bytes],
}

impl<'a> Message<'a> {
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

    /// Encodes everything but the events. Their bytes ([`Message::tail`]) follow the head on the
    /// wire, and can be sent without a copy.
    pub fn encode_head(&self, out: &mut impl BufMut) {
        // Collected on the stack first, because `out` would check its capacity for every byte.
        let mut numbers = [0; 10 * NUMBER_BYTES_MAX];
        let mut rest = &mut numbers[..];
        rest.put_u8(0x0a);
        encode_varint(self.header_len() as u64, &mut rest);
        for (tag, value) in self.header_fields() {
            put_number(&mut rest, tag, value);
        }
        let fields = self.fields();
        put_number(&mut rest, 0x10, self.response.watch_id as u64);
        put_number(&mut rest, 0x18, u64::from(fields.created));
        put_number(&mut rest, 0x20, u64::from(fields.canceled));
        put_number(&mut rest, 0x28, fields.compact_revision as u64);
        let left = rest.len();
        out.put_slice(&numbers[..numbers.len() - left]);
        if !fields.reason.is_empty() {
            out.put_u8(0x32);
            encode_varint(fields.reason.len() as u64, out);
            out.put_slice(fields.reason.as_bytes());
        }
        put_number(out, 0x38, u64::from(self.more));
    }

    /// Returns the encoded events of this message.
    pub fn tail(&self) -> Tail {
        match &self.response.body {
            Body::Events(Events::One(event)) => event.clone().into(),
            Body::Events(all) => Tail::run(all, self.from, self.events.len()),
            _ => Tail::default(),
        }
    }

    fn head_len(&self) -> usize {
        let header = self.header_len();
        let fields = self.fields();
        let reason = fields.reason.len();
        1 + encoded_len_varint(header as u64)
            + header
            + number_len(self.response.watch_id as u64)
            + number_len(u64::from(fields.created))
            + number_len(u64::from(fields.canceled))
            + number_len(fields.compact_revision as u64)
            + if reason == 0 { 0 } else { 1 + encoded_len_varint(reason as u64) + reason }
            + number_len(u64::from(self.more))
    }

    fn header_len(&self) -> usize {
        self.header_fields().iter().map(|&(_, value)| number_len(value)).sum()
    }

    fn header_fields(&self) -> [(u8, u64); 4] {
        let Header { cluster_id, member_id, raft_term } = self.header;
        [
            (0x08, cluster_id),
            (0x10, member_id),
            (0x18, self.response.revision as u64),
            (0x20, raft_term),
        ]
    }

    fn fields(&self) -> Fields<'a> {
        let none = Fields { created: false, canceled: false, compact_revision: 0, reason: "" };
        match &self.response.body {
            Body::Created => Fields { created: true, ..none },
            Body::Refused(reason) => Fields { created: true, canceled: true, reason, ..none },
            Body::Canceled => Fields { canceled: true, ..none },
            Body::Compacted(revision) => {
                Fields { canceled: true, compact_revision: *revision, ..none }
            }
            Body::Failed(reason) => Fields { canceled: true, reason, ..none },
            Body::Progress | Body::Events(_) => none,
        }
    }
}

struct Fields<'a> {
    created: bool,
    canceled: bool,
    compact_revision: i64,
    reason: &'a str,
}

/// Maximum length of a number field: a tag and the longest varint.
const NUMBER_BYTES_MAX: usize = 11;

/// Encodes a number field. Zero is left out (proto3).
fn put_number(out: &mut impl BufMut, tag: u8, value: u64) {
    if value != 0 {
        out.put_u8(tag);
        encode_varint(value, out);
    }
}

fn number_len(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + encoded_len_varint(value) }
}

#[cfg(test)]
mod tests;
