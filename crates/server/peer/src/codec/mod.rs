//! Encoding and decoding of raft's messages between members.
//!
//! The code is pure: chunks of bytes go in as they arrive, and messages come out. Memory is taken
//! only for bytes that have arrived, and no input can cause a panic.

mod app;
mod chunk_queue;
mod message;
mod plain;
mod wire;

use mainstay_raft::Message;

pub use app::{AppDecoder, AppEncoder};
pub use chunk_queue::ChunkQueue;
pub use message::{
    decode_entry, decode_message, encode_entry, encode_message, entry_len, message_len,
};
pub use plain::{PlainDecoder, encode_plain, encode_plain_heartbeat};

/// Describes how a peer has violated the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub(crate) &'static str);

/// An element of a message stream.
#[derive(Clone, Debug, PartialEq)]
pub enum StreamItem {
    /// A heartbeat of the stream, which raft does not see.
    Heartbeat,
    /// A message for raft.
    Message(Message),
}

#[cfg(test)]
mod tests;
