//! The websocket protocol of `tungstenite` on buffers in memory.
//!
//! The session moves bytes between these buffers and its connection, so that it can wait for the
//! memory budget before each read.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message, WebSocket};

/// Bytes that a session decodes at once. An idle session holds a buffer of this size.
pub(super) const READ_BYTES: usize = 4096;

/// Bytes from the client that are not decoded yet, and frames for it that are not sent yet.
pub(crate) struct Buffers {
    pub(crate) inbox: BytesMut,
    pub(crate) outbox: BytesMut,
    /// Bytes that were taken from the inbox for the next message.
    pub(crate) unfinished: usize,
}

impl io::Read for Buffers {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let count = to.len().min(self.inbox.len());
        if count == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.inbox.copy_to_slice(&mut to[..count]);
        self.unfinished = self.unfinished.saturating_add(count);
        Ok(count)
    }
}

impl io::Write for Buffers {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.outbox.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the server's side of a session with messages of up to `max` bytes.
pub(crate) fn protocol(received: &[u8], max: usize) -> WebSocket<Buffers> {
    let config = WebSocketConfig::default().read_buffer_size(READ_BYTES).write_buffer_size(0);
    let config = config.max_message_size(Some(max)).max_frame_size(Some(max));
    let buffers = Buffers { inbox: received.into(), outbox: BytesMut::new(), unfinished: 0 };
    WebSocket::from_raw_socket(buffers, Role::Server, Some(config))
}

/// Result of decoding the inbox.
pub(crate) enum Decoded {
    Message(Bytes),
    /// A ping or a pong. The outbox has the response.
    Control,
    /// More bytes are needed.
    Incomplete,
    /// The client has closed the session. The outbox has the response.
    Closed,
    /// The client has violated the protocol.
    Refused(CloseCode),
}

pub(crate) fn decode(protocol: &mut WebSocket<Buffers>) -> Decoded {
    let read = protocol.read();
    // Writing to memory fails only once the session is closed.
    let _ = protocol.flush();
    let control = |protocol: &mut WebSocket<Buffers>, payload: Bytes| {
        // Two bytes of header and four of the mask.
        let buffers = protocol.get_mut();
        buffers.unfinished = buffers.unfinished.saturating_sub(6 + payload.len());
        Decoded::Control
    };
    match read {
        Ok(Message::Ping(payload) | Message::Pong(payload)) => control(protocol, payload),
        Ok(Message::Close(_)) | Err(Error::ConnectionClosed | Error::AlreadyClosed) => {
            Decoded::Closed
        }
        Ok(message) => {
            protocol.get_mut().unfinished = 0;
            Decoded::Message(message.into_data())
        }
        Err(Error::Io(_)) => Decoded::Incomplete,
        Err(Error::Capacity(_)) => Decoded::Refused(CloseCode::Size),
        Err(Error::Utf8(_)) => Decoded::Refused(CloseCode::Invalid),
        Err(_) => Decoded::Refused(CloseCode::Protocol),
    }
}
