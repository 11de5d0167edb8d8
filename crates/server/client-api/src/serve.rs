//! The server itself: its listeners, its shards, and the connections that they serve.

mod connection;
mod server;
mod shard;
mod shard_context;

pub use server::{ApiServer, BindError, BoundListeners, RunningServer, ServerConfig};
