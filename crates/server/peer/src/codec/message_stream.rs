//! Encoding of the general message stream, in which each message has an eight-byte length prefix.

use bytes::{BufMut as _, BytesMut};
use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;

use super::message::{decode_message, encode_message, message_len};
use super::{ChunkQueue, PeerProtocolError, PeerStreamItem};

/// Appends `message` to `out`, preceded by its length as a big-endian `u64`.
pub fn encode_stream_message(message: &Message, out: &mut BytesMut) {
    let length = message_len(message);
    out.reserve(8 + length);
    out.put_u64(length as u64);
    encode_message(message, out);
}

/// Appends a stream heartbeat, which is a Raft heartbeat without a sender or recipient.
pub fn encode_stream_heartbeat(out: &mut BytesMut) {
    encode_stream_message(&Message { kind: MessageKind::Heartbeat, ..Message::default() }, out);
}

/// Incremental decoder for a stream of length-prefixed messages of any kind.
#[derive(Debug)]
pub struct MessageStreamDecoder {
    bytes_max: usize,
    /// Length of the message being received, once its length prefix has been read.
    pending_len: Option<usize>,
}

impl MessageStreamDecoder {
    /// Creates a decoder for messages of at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> MessageStreamDecoder {
        MessageStreamDecoder { bytes_max, pending_len: None }
    }

    /// Decodes the next item from `input`, or returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if a message is malformed or too long. The stream must then be closed.
    pub fn decode(
        &mut self,
        input: &mut ChunkQueue,
    ) -> Result<Option<PeerStreamItem>, PeerProtocolError> {
        let length = match self.pending_len {
            Some(length) => length,
            None => {
                let Some(length) = input.take_u64() else { return Ok(None) };
                // The error message matches upstream.
                usize::try_from(length)
                    .ok()
                    .filter(|len| *len <= self.bytes_max)
                    .ok_or(PeerProtocolError("rafthttp: error limit exceeded"))?
            }
        };

        self.pending_len = Some(length);
        // A forwarded proposal stays in the log long after the other messages in its chunk.
        let Some(bytes) = input.take_copy(length) else { return Ok(None) };
        self.pending_len = None;

        let message = decode_message(bytes)?;
        let is_unaddressed = message.from == MemberId::NONE && message.to == MemberId::NONE;
        Ok(Some(match message.kind {
            MessageKind::Heartbeat if is_unaddressed => PeerStreamItem::Heartbeat,
            _ => PeerStreamItem::Message(message),
        }))
    }
}
