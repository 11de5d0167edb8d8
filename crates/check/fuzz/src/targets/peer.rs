//! Target for streams and posts of a peer, in pieces of any size.
//!
//! The first byte selects the kind: 0 for a message, 1 for a stream of appends, 2 for a stream of
//! messages. The second is the size of the pieces. The decoded messages must not depend on the
//! pieces, and must be encoded to equal bytes.

use std::hash::{DefaultHasher, Hasher as _};

use bytes::{Bytes, BytesMut};
use mainstay_peer::codec::{
    AppDecoder, AppEncoder, ChunkQueue, Malformed, PlainDecoder, StreamItem, decode_message,
    encode_message, encode_plain, encode_plain_heartbeat, message_len,
};
use mainstay_raft::{ConfState, Entry, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term};

use crate::Target;

pub(crate) const TARGET: Target = Target { name: "peer", seeds, run };

const MESSAGE: u8 = 0;
const APPENDS: u8 = 1;
const MESSAGES: u8 = 2;
/// Limit of a message's length, low enough for mutations to reach it.
const MESSAGE_BYTES_MAX: usize = 1 << 12;

fn messages() -> Vec<Message> {
    let base = Message {
        from: MemberId(2),
        to: MemberId(1),
        term: Term(2),
        log_term: Term(2),
        index: Index(3),
        commit: Index(3),
        ..Message::default()
    };
    let make = |kind: MessageKind| {
        let mut message = Message { kind, ..base.clone() };
        if kind == MessageKind::Snap {
            let conf_state =
                ConfState { voters: vec![MemberId(1), MemberId(2)], ..ConfState::default() };
            let index = Index(9);
            let term = Term(2);
            let data = Bytes::from_static(b"{}");
            message.snapshot = Some(Box::new(Snapshot { data, index, term, conf_state }));
        }
        if kind == MessageKind::Heartbeat {
            message.context = Bytes::from_static(b"a read");
        }
        message
    };
    MessageKind::ALL.map(make).to_vec()
}

/// Returns three appends in sequence, and one out of sequence.
fn appends() -> Vec<Message> {
    let append = |index: u64, count: u64| {
        let entry = |index| Entry {
            term: Term(2),
            index: Index(index),
            data: Bytes::from_static(b"data"),
            ..Entry::default()
        };
        Message {
            kind: MessageKind::App,
            from: MemberId(2),
            to: MemberId(1),
            term: Term(2),
            log_term: Term(2),
            index: Index(index),
            entries: (index + 1..=index + count).map(entry).collect(),
            commit: Index(index),
            ..Message::default()
        }
    };
    vec![append(3, 1), append(4, 3), append(7, 0), append(2, 2)]
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for message in messages().iter().chain(&appends()) {
        let mut out = BytesMut::from(&[MESSAGE, 0][..]);
        encode_message(message, &mut out);
        seeds.push(out.to_vec());
    }
    for step in [0, 1, 7] {
        let mut encoder = AppEncoder::default();
        let mut out = BytesMut::from(&[APPENDS, step][..]);
        for message in appends() {
            encoder.encode(&message, &mut out);
            encoder.heartbeat(&mut out);
        }
        seeds.push(out.to_vec());
        let mut out = BytesMut::from(&[MESSAGES, step][..]);
        encode_plain_heartbeat(&mut out);
        messages().iter().for_each(|message| encode_plain(message, &mut out));
        seeds.push(out.to_vec());
    }
    seeds
}

fn run(bytes: &[u8]) -> u64 {
    let [kind, step, rest @ ..] = bytes else { return 0 };
    match *kind {
        APPENDS => {
            let read = |step| {
                let mut decoder = AppDecoder::new(MemberId(1), MemberId(2));
                pieces(rest, step, |chunks| decoder.decode(chunks))
            };
            stream(read, *step, rest.len())
        }
        MESSAGES => {
            let read = |step| {
                let mut decoder = PlainDecoder::new(MESSAGE_BYTES_MAX);
                pieces(rest, step, |chunks| decoder.decode(chunks))
            };
            stream(read, *step, rest.len())
        }
        _ => match decode_message(Bytes::copy_from_slice(rest)) {
            Ok(message) => {
                check_round_trip(&message);
                hashed(&(message.kind as u8, message.entries.len().min(3), message.reject))
            }
            Err(error) => hashed(&error.to_string()),
        },
    }
}

type Read = (Vec<StreamItem>, Option<Malformed>);

/// Reads a stream as a whole and in pieces, which must give equal results.
fn stream(read: impl Fn(usize) -> Read, step: u8, length: usize) -> u64 {
    let (arrivals, error) = read(length);
    let in_pieces = read(usize::from(step));
    assert_eq!(in_pieces, (arrivals.clone(), error), "in pieces of {step}");
    for arrival in &arrivals {
        if let StreamItem::Message(message) = arrival {
            check_round_trip(message);
        }
    }
    let kinds = arrivals.iter().map(|arrival| match arrival {
        StreamItem::Heartbeat => u8::MAX,
        StreamItem::Message(message) => message.kind as u8,
    });
    let kinds: Vec<u8> = kinds.take(3).collect();
    hashed(&(kinds, error.map(|error| error.to_string())))
}

fn pieces(
    bytes: &[u8],
    step: usize,
    mut decode: impl FnMut(&mut ChunkQueue) -> Result<Option<StreamItem>, Malformed>,
) -> Read {
    let mut chunks = ChunkQueue::default();
    let mut arrivals = Vec::new();
    for piece in bytes.chunks(step.max(1)) {
        chunks.push(Bytes::copy_from_slice(piece));
        loop {
            match decode(&mut chunks) {
                Ok(None) => break,
                Ok(Some(arrival)) => arrivals.push(arrival),
                Err(error) => return (arrivals, Some(error)),
            }
        }
    }
    (arrivals, None)
}

/// Encodes and decodes a message, which must stay equal.
fn check_round_trip(message: &Message) {
    let mut out = BytesMut::new();
    encode_message(message, &mut out);
    assert_eq!(out.len(), message_len(message));
    assert_eq!(decode_message(out.freeze()).as_ref(), Ok(message));
}

fn hashed(outcome: &impl std::hash::Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    outcome.hash(&mut hasher);
    hasher.finish()
}
