//! Fuzzes the peer protocol decoders, for both streams and single POSTed messages.
//!
//! The first byte selects the decoder: 0 for a single message, 1 for a stream of appends, 2 for a
//! stream of arbitrary messages. The second byte is the chunk size, which must not affect the
//! result. Every decoded message must round-trip through the encoder.

use std::hash::{DefaultHasher, Hasher as _};

use bytes::{Bytes, BytesMut};
use mainstay_peer::codec::{
    AppendStreamDecoder, AppendStreamEncoder, ChunkQueue, MessageStreamDecoder, PeerProtocolError,
    PeerStreamItem, decode_message, encode_message, encode_stream_heartbeat, encode_stream_message,
    message_len,
};
use mainstay_raft::{ConfState, Entry, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term};

use crate::FuzzTarget;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "peer", seed_inputs, run_input };

const MODE_SINGLE_MESSAGE: u8 = 0;
const MODE_APPEND_STREAM: u8 = 1;
const MODE_MESSAGE_STREAM: u8 = 2;
/// Message size limit, low enough for mutated inputs to exceed it.
const MESSAGE_BYTES_MAX: usize = 1 << 12;

fn sample_messages() -> Vec<Message> {
    let template = Message {
        from: MemberId(2),
        to: MemberId(1),
        term: Term(2),
        log_term: Term(2),
        index: Index(3),
        commit: Index(3),
        ..Message::default()
    };

    let make_message = |kind: MessageKind| {
        let mut message = Message { kind, ..template.clone() };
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
    MessageKind::ALL.map(make_message).to_vec()
}

/// Returns three append messages with consecutive indexes, and one that goes back in the log.
fn sample_appends() -> Vec<Message> {
    let make_append = |index: u64, count: u64| {
        let make_entry = |index| Entry {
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
            entries: (index + 1..=index + count).map(make_entry).collect(),
            commit: Index(index),
            ..Message::default()
        }
    };
    vec![make_append(3, 1), make_append(4, 3), make_append(7, 0), make_append(2, 2)]
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for message in sample_messages().iter().chain(&sample_appends()) {
        let mut buffer = BytesMut::from(&[MODE_SINGLE_MESSAGE, 0][..]);
        encode_message(message, &mut buffer);
        seeds.push(buffer.to_vec());
    }

    for chunk_len in [0, 1, 7] {
        let mut encoder = AppendStreamEncoder::default();
        let mut buffer = BytesMut::from(&[MODE_APPEND_STREAM, chunk_len][..]);
        for message in sample_appends() {
            encoder.encode(&message, &mut buffer);
            encoder.encode_heartbeat(&mut buffer);
        }
        seeds.push(buffer.to_vec());

        let mut buffer = BytesMut::from(&[MODE_MESSAGE_STREAM, chunk_len][..]);
        encode_stream_heartbeat(&mut buffer);
        for message in sample_messages() {
            encode_stream_message(&message, &mut buffer);
        }
        seeds.push(buffer.to_vec());
    }
    seeds
}

fn run_input(bytes: &[u8]) -> u64 {
    let [mode, chunk_len, rest @ ..] = bytes else { return 0 };
    match *mode {
        MODE_APPEND_STREAM => {
            let decode_stream = |chunk_len| {
                let mut decoder = AppendStreamDecoder::new(MemberId(1), MemberId(2));
                decode_in_chunks(rest, chunk_len, |chunks| decoder.decode(chunks))
            };
            check_chunked_decoding(decode_stream, *chunk_len, rest.len())
        }
        MODE_MESSAGE_STREAM => {
            let decode_stream = |chunk_len| {
                let mut decoder = MessageStreamDecoder::new(MESSAGE_BYTES_MAX);
                decode_in_chunks(rest, chunk_len, |chunks| decoder.decode(chunks))
            };
            check_chunked_decoding(decode_stream, *chunk_len, rest.len())
        }
        _ => match decode_message(Bytes::copy_from_slice(rest)) {
            Ok(message) => {
                check_round_trip(&message);
                hash_outcome(&(message.kind as u8, message.entries.len().min(3), message.reject))
            }
            Err(error) => hash_outcome(&error.to_string()),
        },
    }
}

/// The items decoded from a stream, and the error that stopped decoding, if any.
type DecodedStream = (Vec<PeerStreamItem>, Option<PeerProtocolError>);

/// Decodes a stream both whole and in chunks, and asserts that the results match.
fn check_chunked_decoding(
    decode_stream: impl Fn(usize) -> DecodedStream,
    chunk_len: u8,
    stream_len: usize,
) -> u64 {
    let (items, error) = decode_stream(stream_len);
    let chunked_result = decode_stream(usize::from(chunk_len));
    assert_eq!(chunked_result, (items.clone(), error), "with {chunk_len}-byte chunks");

    for item in &items {
        if let PeerStreamItem::Message(message) = item {
            check_round_trip(message);
        }
    }

    let kinds: Vec<u8> = items
        .iter()
        .take(3)
        .map(|item| match item {
            PeerStreamItem::Heartbeat => u8::MAX,
            PeerStreamItem::Message(message) => message.kind as u8,
        })
        .collect();
    hash_outcome(&(kinds, error.map(|error| error.to_string())))
}

fn decode_in_chunks(
    bytes: &[u8],
    chunk_len: usize,
    mut decode: impl FnMut(&mut ChunkQueue) -> Result<Option<PeerStreamItem>, PeerProtocolError>,
) -> DecodedStream {
    let mut chunks = ChunkQueue::default();
    let mut items = Vec::new();
    for chunk in bytes.chunks(chunk_len.max(1)) {
        chunks.push(Bytes::copy_from_slice(chunk));
        loop {
            match decode(&mut chunks) {
                Ok(None) => break,
                Ok(Some(item)) => items.push(item),
                Err(error) => return (items, Some(error)),
            }
        }
    }
    (items, None)
}

/// Asserts that encoding and then decoding a message leaves it unchanged.
fn check_round_trip(message: &Message) {
    let mut buffer = BytesMut::new();
    encode_message(message, &mut buffer);
    assert_eq!(buffer.len(), message_len(message));
    assert_eq!(decode_message(buffer.freeze()).as_ref(), Ok(message));
}

fn hash_outcome(outcome: &impl std::hash::Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    outcome.hash(&mut hasher);
    hasher.finish()
}
