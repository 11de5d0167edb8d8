//! Encoding of the stream for messages of every kind: a length of eight bytes, then the message.

use bytes::{BufMut as _, BytesMut};
use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;

use super::message::{decode_message, encode_message, message_len};
use super::{ChunkQueue, Malformed, StreamItem};

/// Appends a message with its length.
pub fn encode_plain(message: &Message, out: &mut BytesMut) {
    let length = message_len(message);
    out.reserve(8 + length);
    out.put_u64(length as u64);
    encode_message(message, out);
}

/// Appends a heartbeat of the stream: a raft heartbeat without sender and receiver.
pub fn encode_plain_heartbeat(out: &mut BytesMut) {
    encode_plain(&Message { kind: MessageKind::Heartbeat, ..Message::default() }, out);
}

/// Decoder of a stream for messages of every kind.
#[derive(Debug)]
pub struct PlainDecoder {
    bytes_max: usize,
    /// The length of the message that is arriving.
    length: Option<usize>,
}

impl PlainDecoder {
    /// Creates a decoder for messages of at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> PlainDecoder {
        PlainDecoder { bytes_max, length: None }
    }

    /// Returns the next message, if it has arrived completely.
    ///
    /// # Errors
    /// When the stream is malformed, so that it cannot be continued.
    pub fn decode(&mut self, input: &mut ChunkQueue) -> Result<Option<StreamItem>, Malformed> {
        let length = match self.length {
            Some(length) => length,
            None => {
                let Some(length) = input.number() else { return Ok(None) };
                let length = usize::try_from(length).ok().filter(|len| *len <= self.bytes_max);
                // Go's text.
                length.ok_or(Malformed("rafthttp: error limit exceeded"))?
            }
        };
        self.length = Some(length);
        let Some(bytes) = input.take(length) else { return Ok(None) };
        self.length = None;
        let message = decode_message(bytes)?;
        let has_no_members = message.from == MemberId::NONE && message.to == MemberId::NONE;
        Ok(Some(match message.kind {
            MessageKind::Heartbeat if has_no_members => StreamItem::Heartbeat,
            _ => StreamItem::Message(message),
        }))
    }
}
