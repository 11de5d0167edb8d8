//! Encoding of the append stream ("msgappv2"), which omits fields that the receiver can infer.
//! An *append* is Raft's `MsgApp`, which carries log entries from the leader to a follower.
//!
//! | Frame type (one byte) | Followed by |
//! | --- | --- |
//! | 0 | nothing (a stream heartbeat) |
//! | 1 | the entry count, the length-prefixed entries, and the commit index |
//! | 2 | a complete length-prefixed message |
//!
//! All numbers are 64-bit big-endian. Both sides track the term and last index of the previous
//! append. An append that continues from that position in the same term uses frame type 1.

use bytes::{BufMut as _, BytesMut};
use mainstay_raft::{Entry, Message, MessageKind};
use mainstay_types::limits::{PEER_MESSAGE_BYTES_MAX, PEER_MESSAGE_ENTRIES_MAX};
use mainstay_types::{Index, MemberId, Term};

use super::message::{
    check_terms_and_indexes, decode_entry, decode_message, encode_entry, encode_message, entry_len,
    message_len,
};
use super::{ChunkQueue, PeerProtocolError, PeerStreamItem};

const FRAME_HEARTBEAT: u8 = 0;
const FRAME_ENTRIES: u8 = 1;
const FRAME_MESSAGE: u8 = 2;

/// The term and index from which the next append on a stream is expected to continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LogPosition {
    term: Term,
    index: Index,
}

impl LogPosition {
    /// Returns the position after the last entry of `message`.
    fn after_message(message: &Message) -> LogPosition {
        let index = message.entries.last().map_or(message.index, |entry| entry.index);
        LogPosition { term: message.term, index }
    }
}

/// Encoder for the append stream. It is stateful, so each stream needs its own.
#[derive(Debug, Default)]
pub struct AppendStreamEncoder {
    position: LogPosition,
}

impl AppendStreamEncoder {
    /// Writes a stream heartbeat to `out`.
    pub fn encode_heartbeat(&mut self, out: &mut BytesMut) {
        out.put_u8(FRAME_HEARTBEAT);
    }

    /// Encodes an append. Messages of other kinds are not allowed on this stream.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        debug_assert_eq!(message.kind, MessageKind::App);

        let start_position = LogPosition { term: message.log_term, index: message.index };
        if start_position == self.position && message.log_term == message.term {
            out.put_u8(FRAME_ENTRIES);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                let length = entry_len(entry);
                out.reserve(8 + length);
                out.put_u64(length as u64);
                encode_entry(entry, out);
            }
            out.put_u64(message.commit.0);
            self.position.index.0 += message.entries.len() as u64;
        } else {
            let length = message_len(message);
            out.reserve(9 + length);
            out.put_u8(FRAME_MESSAGE);
            out.put_u64(length as u64);
            encode_message(message, out);
            self.position = LogPosition::after_message(message);
        }
    }
}

/// Incremental decoder for the append stream. It is stateful, so each stream needs its own.
#[derive(Debug)]
pub struct AppendStreamDecoder {
    local_id: MemberId,
    remote_id: MemberId,
    position: LogPosition,
    state: DecodeState,
}

/// The part of a frame that the decoder expects next.
#[derive(Debug)]
enum DecodeState {
    FrameType,
    EntryCount,
    Entry(PartialAppend),
    CommitIndex(PartialAppend),
    MessageLength,
    Message(usize),
}

/// An append that is still waiting for entries or for its commit index.
#[derive(Debug)]
struct PartialAppend {
    message: Message,
    remaining_entries: u64,
    /// Total encoded size of the entries so far, including the one being received.
    encoded_bytes: usize,
    /// Length of the entry being received, once its length prefix has been read.
    pending_entry_len: Option<usize>,
}

impl AppendStreamDecoder {
    /// Creates a decoder for the stream from `remote_id` to `local_id`.
    pub fn new(local_id: MemberId, remote_id: MemberId) -> AppendStreamDecoder {
        AppendStreamDecoder {
            local_id,
            remote_id,
            position: LogPosition::default(),
            state: DecodeState::FrameType,
        }
    }

    /// Decodes the next item from `input`, or returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if a frame is malformed or exceeds a limit. The stream must then be closed.
    pub fn decode(
        &mut self,
        input: &mut ChunkQueue,
    ) -> Result<Option<PeerStreamItem>, PeerProtocolError> {
        loop {
            self.state = match std::mem::replace(&mut self.state, DecodeState::FrameType) {
                DecodeState::FrameType => match input.take_u8() {
                    None => return Ok(None),
                    Some(FRAME_HEARTBEAT) => return Ok(Some(PeerStreamItem::Heartbeat)),
                    Some(FRAME_ENTRIES) => DecodeState::EntryCount,
                    Some(FRAME_MESSAGE) => DecodeState::MessageLength,
                    Some(_) => return Err(PeerProtocolError("an append is of an unknown type")),
                },
                DecodeState::EntryCount => match input.take_u64() {
                    None => return self.wait_for_input(DecodeState::EntryCount),
                    Some(entry_count) => self.begin_entries_frame(entry_count)?,
                },
                DecodeState::Entry(mut partial_append) => {
                    match partial_append.decode_next_entry(input)? {
                        None => return self.wait_for_input(DecodeState::Entry(partial_append)),
                        Some(entry) => self.add_entry(partial_append, entry)?,
                    }
                }
                DecodeState::CommitIndex(partial_append) => match input.take_u64() {
                    None => return self.wait_for_input(DecodeState::CommitIndex(partial_append)),
                    Some(commit) => {
                        let message = Message { commit: Index(commit), ..partial_append.message };
                        check_terms_and_indexes(&message)?;
                        return Ok(Some(PeerStreamItem::Message(message)));
                    }
                },
                DecodeState::MessageLength => match input.take_u64() {
                    None => return self.wait_for_input(DecodeState::MessageLength),
                    Some(length) => DecodeState::Message(check_append_length(length)?),
                },
                DecodeState::Message(length) => match input.take(length) {
                    None => return self.wait_for_input(DecodeState::Message(length)),
                    Some(bytes) => {
                        let message = decode_message(bytes)?;
                        if message.kind != MessageKind::App {
                            return Err(PeerProtocolError(
                                "a stream of appends carries another message",
                            ));
                        }
                        self.position = LogPosition::after_message(&message);
                        return Ok(Some(PeerStreamItem::Message(message)));
                    }
                },
            };
        }
    }

    /// Returns the memory, in bytes, used by the entries of an append that is not complete yet.
    pub fn partial_message_bytes(&self) -> usize {
        match &self.state {
            DecodeState::Entry(partial_append) | DecodeState::CommitIndex(partial_append) => {
                partial_append.encoded_bytes
                    + partial_append.message.entries.len() * size_of::<Entry>()
            }
            _ => 0,
        }
    }

    /// Saves `state`, so that decoding resumes there when more bytes arrive.
    fn wait_for_input(
        &mut self,
        state: DecodeState,
    ) -> Result<Option<PeerStreamItem>, PeerProtocolError> {
        self.state = state;
        Ok(None)
    }

    fn begin_entries_frame(&self, entry_count: u64) -> Result<DecodeState, PeerProtocolError> {
        if entry_count > PEER_MESSAGE_ENTRIES_MAX as u64 {
            return Err(PeerProtocolError("an append has too many entries"));
        }

        let LogPosition { term, index } = self.position;
        let message = Message {
            kind: MessageKind::App,
            from: self.remote_id,
            to: self.local_id,
            term,
            log_term: term,
            index,
            ..Message::default()
        };
        let partial_append = PartialAppend {
            message,
            remaining_entries: entry_count,
            encoded_bytes: 0,
            pending_entry_len: None,
        };
        Ok(match entry_count {
            0 => DecodeState::CommitIndex(partial_append),
            _ => DecodeState::Entry(partial_append),
        })
    }

    fn add_entry(
        &mut self,
        mut partial_append: PartialAppend,
        entry: Entry,
    ) -> Result<DecodeState, PeerProtocolError> {
        let next_index = self.position.index.0.checked_add(1);
        self.position.index.0 =
            next_index.ok_or(PeerProtocolError("an append goes beyond the last index"))?;

        partial_append.message.entries.push(entry);
        partial_append.remaining_entries -= 1;
        Ok(match partial_append.remaining_entries {
            0 => DecodeState::CommitIndex(partial_append),
            _ => DecodeState::Entry(partial_append),
        })
    }
}

impl PartialAppend {
    fn decode_next_entry(
        &mut self,
        input: &mut ChunkQueue,
    ) -> Result<Option<Entry>, PeerProtocolError> {
        let length = match self.pending_entry_len {
            Some(length) => length,
            None => {
                let Some(length) = input.take_u64() else { return Ok(None) };
                let length = check_append_length(length)?;
                self.encoded_bytes += length;
                check_append_length(self.encoded_bytes as u64)?;
                length
            }
        };

        self.pending_entry_len = Some(length);
        let Some(bytes) = input.take(length) else { return Ok(None) };
        self.pending_entry_len = None;
        decode_entry(bytes).map(Some)
    }
}

fn check_append_length(length: u64) -> Result<usize, PeerProtocolError> {
    usize::try_from(length)
        .ok()
        .filter(|length| *length <= PEER_MESSAGE_BYTES_MAX)
        .ok_or(PeerProtocolError("an append is too long"))
}
