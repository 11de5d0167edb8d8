//! Encoding and decoding of the Raft messages that members exchange.
//!
//! This module performs no I/O: the caller feeds in chunks as they arrive and gets messages back.
//! Memory is allocated only for bytes that have arrived, and no input can cause a panic.

mod append_stream;
mod chunk_queue;
mod message;
mod message_stream;
mod wire;

use mainstay_raft::Message;

pub use append_stream::{AppendStreamDecoder, AppendStreamEncoder};
pub use chunk_queue::ChunkQueue;
pub use message::{
    decode_entry, decode_message, encode_entry, encode_message, entry_len, message_len,
};
pub use message_stream::{MessageStreamDecoder, encode_stream_heartbeat, encode_stream_message};

/// Describes how a peer has violated the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PeerProtocolError(pub(crate) &'static str);

/// An element of a message stream.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerStreamItem {
    /// A heartbeat that keeps the stream alive. It is not delivered to Raft.
    Heartbeat,
    /// A message to deliver to Raft.
    Message(Message),
}

#[cfg(test)]
mod tests;
