//! Conversion between JSON and the messages of the client API, compatible with etcd's gateway.
//!
//! The code uses [`mainstay_proto::descriptors`] and has no message types. JSON is converted
//! directly to the bytes of a message, and back. A tree of values in between would take many times
//! the memory that the budgets count. The format is protobuf's JSON mapping with the original field names:
//!
//! - 64-bit integers are strings, bytes are base64, and enumerations are names.
//! - Zero values are left out.
//! - Unknown fields are ignored.

mod object_splitter;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use object_splitter::{NextObject, ObjectSplitter};
pub use read::{ReadError, read};
pub use write::{Malformed, text, write};
