//! Runs `tungstenite`'s websocket protocol on in-memory buffers.
//!
//! The session moves bytes between these buffers and its connection, so that it can wait for the
//! memory budget before each read.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message, WebSocket};

/// Number of bytes that a session reads at a time. An idle session holds a buffer of this size.
pub(super) const READ_BYTES: usize = 4096;

/// Input that has not been decoded yet, and output frames that have not been sent yet.
#[derive(Default)]
pub(crate) struct SocketBuffers {
    pub(crate) inbox: BytesMut,
    pub(crate) outbox: BytesMut,
    /// Number of bytes consumed from the inbox for the message that is still incomplete.
    pub(crate) partial_message_len: usize,
    /// Number of bytes of the current frame that have not been consumed yet.
    unread_frame_len: usize,
}

/// Returns the length of the first frame including its header, or 0 if that header is incomplete.
fn first_frame_len(bytes: &[u8]) -> usize {
    let mut cursor = io::Cursor::new(bytes);
    match FrameHeader::parse(&mut cursor) {
        Ok(Some((_, payload_len))) => {
            let frame_len = payload_len.saturating_add(cursor.position());
            usize::try_from(frame_len).unwrap_or(usize::MAX)
        }
        Ok(None) => 0,
        // Let the protocol read the invalid header, and report it.
        Err(_) => bytes.len(),
    }
}

impl io::Read for SocketBuffers {
    /// Stops at the end of a frame, so that the protocol holds no input after a complete message.
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.unread_frame_len == 0 {
            self.unread_frame_len = first_frame_len(&self.inbox);
        }

        let count = buf.len().min(self.inbox.len()).min(self.unread_frame_len);
        if count == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.inbox.copy_to_slice(&mut buf[..count]);
        self.unread_frame_len -= count;
        self.partial_message_len = self.partial_message_len.saturating_add(count);
        Ok(count)
    }
}

impl io::Write for SocketBuffers {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.outbox.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Creates the server side of a session, with `buffered_input` already in its inbox.
pub(crate) fn new_server_protocol(
    buffered_input: &[u8],
    max_message_bytes: usize,
) -> WebSocket<SocketBuffers> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(0)
        .max_message_size(Some(max_message_bytes))
        .max_frame_size(Some(max_message_bytes));
    let buffers = SocketBuffers { inbox: buffered_input.into(), ..SocketBuffers::default() };
    WebSocket::from_raw_socket(buffers, Role::Server, Some(config))
}

/// Result of decoding the inbox.
pub(crate) enum DecodeOutcome {
    Message(Bytes),
    /// A ping or a pong. Any reply is queued in the outbox.
    Control,
    /// More bytes are needed.
    Incomplete,
    /// The client has closed the session. The reply is queued in the outbox.
    Closed,
    /// The client has violated the protocol.
    Refused(CloseCode),
}

pub(crate) fn decode(protocol: &mut WebSocket<SocketBuffers>) -> DecodeOutcome {
    let read_result = protocol.read();
    // Writing to memory fails only once the session is closed.
    let _ = protocol.flush();

    match read_result {
        Ok(Message::Ping(payload) | Message::Pong(payload)) => {
            // A control frame does not count toward the incomplete message. In addition to its
            // payload, it has a 2-byte header and a 4-byte mask.
            let buffers = protocol.get_mut();
            buffers.partial_message_len =
                buffers.partial_message_len.saturating_sub(6 + payload.len());
            DecodeOutcome::Control
        }
        Ok(Message::Close(_)) | Err(Error::ConnectionClosed | Error::AlreadyClosed) => {
            DecodeOutcome::Closed
        }
        Ok(message) => {
            protocol.get_mut().partial_message_len = 0;
            if message.len() > READ_BYTES && protocol.can_write() {
                // The protocol's read buffer never shrinks, and the session may last for days.
                // Between the messages of an open session, a new protocol is equivalent.
                let config = *protocol.get_config();
                let buffers = std::mem::take(protocol.get_mut());
                *protocol = WebSocket::from_raw_socket(buffers, Role::Server, Some(config));
            }
            DecodeOutcome::Message(message.into_data())
        }
        Err(Error::Io(_)) => DecodeOutcome::Incomplete,
        Err(Error::Capacity(_)) => DecodeOutcome::Refused(CloseCode::Size),
        Err(Error::Utf8(_)) => DecodeOutcome::Refused(CloseCode::Invalid),
        Err(_) => DecodeOutcome::Refused(CloseCode::Protocol),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_does_not_keep_buffer_of_large_message() {
        let payloads = [vec![1; 100_000], vec![2; 10], vec![3; 5_000]];
        let mut client = WebSocket::from_raw_socket(SocketBuffers::default(), Role::Client, None);
        for payload in &payloads {
            client.send(Message::binary(payload.clone())).unwrap();
        }

        let mut protocol = new_server_protocol(&client.get_ref().outbox, 1 << 20);
        for payload in payloads {
            let DecodeOutcome::Message(message) = decode(&mut protocol) else {
                panic!("a message was lost");
            };
            assert_eq!(message, payload);
            assert!(message.len() <= READ_BYTES || message.is_unique());
        }
    }
}
