//! Types shared by all protocols and services: calls, message streams, error conversion and
//! memory accounting for responses.

mod call;
mod chunks;
mod into_status;
mod stream;

pub(crate) use call::Protocol;
pub(crate) use call::{ClientConn, RpcCall, SMALL_RESPONSE_MEMORY_BYTES};
pub(crate) use chunks::{BuildPermits, ChunkSender, ResponseChunks};
pub(crate) use into_status::IntoStatus;
pub(crate) use mainstay_limits::memory::bytes_with_owner;
pub(crate) use stream::{RequestMessages, ResponseSink};
