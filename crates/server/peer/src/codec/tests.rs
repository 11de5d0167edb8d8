//! Codec tests that cover upstream encodings, round trips and malformed input.

mod generated_types;
mod golden;
mod random;
mod streams;

use bytes::{Bytes, BytesMut};
use mainstay_raft::{Entry, Message, MessageKind};
use mainstay_types::{Index, MemberId, Term};

use super::{
    AppendStreamDecoder, AppendStreamEncoder, ChunkQueue, MessageStreamDecoder, PeerProtocolError,
    PeerStreamItem,
};

/// Builds an append from the leader of `term`, with entries that follow `index`.
fn append_message(
    term: u64,
    log_term: u64,
    index: u64,
    entries: Vec<Entry>,
    commit: u64,
) -> Message {
    Message {
        kind: MessageKind::App,
        from: MemberId(1),
        to: MemberId(2),
        term: Term(term),
        log_term: Term(log_term),
        index: Index(index),
        entries,
        commit: Index(commit),
        ..Message::default()
    }
}

fn entry(term: u64, index: u64, data: &'static str) -> Entry {
    Entry { term: Term(term), index: Index(index), data: data.into(), ..Entry::default() }
}

/// Decodes an append stream, feeding it to the decoder in chunks of `chunk_len` bytes.
fn decode_append_stream(
    bytes: &[u8],
    chunk_len: usize,
) -> Result<Vec<PeerStreamItem>, PeerProtocolError> {
    let mut decoder = AppendStreamDecoder::new(MemberId(2), MemberId(1));
    decode_in_chunks(bytes, chunk_len, |input| decoder.decode(input))
}

/// Decodes a general message stream, feeding it to the decoder in chunks of `chunk_len` bytes.
fn decode_message_stream(
    bytes: &[u8],
    chunk_len: usize,
) -> Result<Vec<PeerStreamItem>, PeerProtocolError> {
    let mut decoder = MessageStreamDecoder::new(1 << 20);
    decode_in_chunks(bytes, chunk_len, |input| decoder.decode(input))
}

fn decode_in_chunks(
    bytes: &[u8],
    chunk_len: usize,
    mut decode: impl FnMut(&mut ChunkQueue) -> Result<Option<PeerStreamItem>, PeerProtocolError>,
) -> Result<Vec<PeerStreamItem>, PeerProtocolError> {
    let mut input = ChunkQueue::default();
    let mut items = Vec::new();
    for chunk in bytes.chunks(chunk_len.max(1)) {
        input.push(Bytes::copy_from_slice(chunk));
        while let Some(item) = decode(&mut input)? {
            items.push(item);
        }
    }
    Ok(items)
}

fn encode_append_stream(messages: &[Message]) -> BytesMut {
    let mut encoder = AppendStreamEncoder::default();
    let mut out = BytesMut::new();
    for message in messages {
        encoder.encode(message, &mut out);
    }
    out
}
