//! The transport-independent parts of serving etcd's gRPC API.
//!
//! Members and the gRPC proxy share this crate. It performs no I/O, and must not know how calls
//! are executed. Start reading at [`method`].
//!
//! - [`method`] lists all gRPC methods with their access rules.
//! - [`errors`] lists etcd's named errors. A failed call returns a [`Status`].
//! - [`first_message_len`] and [`encode_prefix`] frame messages, which may be
//!   [compressed](MessageEncoding).
//! - [`failover`] is how an unavailable member sends a client to another one.
//! - [`timeout`] encodes and decodes a call's timeout.
//! - [`encode_trailers`] encodes the result of a call.

mod encoding;
pub mod errors;
pub mod failover;
mod framing;
pub mod method;
mod status;
pub mod timeout;
mod trailers;

pub use encoding::MessageEncoding;
pub use framing::{PREFIX_BYTES, encode_prefix, extract_payload, first_message_len};
pub use status::{Code, Status};
pub use trailers::encode_trailers;
