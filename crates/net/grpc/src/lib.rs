//! etcd's gRPC API for servers, without a transport: members and the gRPC proxy share it.
//!
//! - [`method`] is the table of all calls, with their access rules.
//! - [`errors`] is the table of etcd's named errors. A call ends with a [`Status`].
//! - [`first_message`] and [`prefix`] frame messages, which may be [encoded](Encoding).
//!   [`trailers`] encodes the result of a call.

mod encoding;
pub mod errors;
mod framing;
pub mod method;
mod status;
mod trailers;

pub use encoding::Encoding;
pub use framing::{PREFIX_BYTES, first_message, message, prefix};
pub use status::{Code, Status};
pub use trailers::trailers;
