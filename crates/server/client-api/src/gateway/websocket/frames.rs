//! Runs `tungstenite`'s websocket protocol on in-memory buffers.
//!
//! The session moves bytes between these buffers and its connection, so that it can wait for the
//! memory budget before each read.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message, WebSocket};

/// Number of bytes that a session reads at a time. An idle session holds a buffer of this size.
pub(super) const READ_BYTES: usize = 4096;

/// Input that has not been decoded yet, and output frames that have not been sent yet.
pub(crate) struct SocketBuffers {
    pub(crate) inbox: BytesMut,
    pub(crate) outbox: BytesMut,
    /// Number of bytes consumed from the inbox for the message that is still incomplete.
    pub(crate) partial_message_len: usize,
}

impl io::Read for SocketBuffers {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = buf.len().min(self.inbox.len());
        if count == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.inbox.copy_to_slice(&mut buf[..count]);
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
    let buffers = SocketBuffers {
        inbox: buffered_input.into(),
        outbox: BytesMut::new(),
        partial_message_len: 0,
    };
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
            DecodeOutcome::Message(message.into_data())
        }
        Err(Error::Io(_)) => DecodeOutcome::Incomplete,
        Err(Error::Capacity(_)) => DecodeOutcome::Refused(CloseCode::Size),
        Err(Error::Utf8(_)) => DecodeOutcome::Refused(CloseCode::Invalid),
        Err(_) => DecodeOutcome::Refused(CloseCode::Protocol),
    }
}
