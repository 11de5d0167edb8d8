//! Tables with the structure of all messages in the client API and in the log.
//!
//! [`CALLS`] and the shapes in it are generated from the descriptors (`cargo xtask codegen`).
//! Converters to other formats use these tables, so they need no code for each message.

mod generated {
    use super::{Call, Enum, Field, Kind, Shape};
    include!("generated/shapes.rs");
}

pub use generated::*;

/// A call of the client API, with the shapes of its messages.
#[derive(Debug)]
pub struct Call {
    /// `/<package>.<Service>/<Method>`.
    pub path: &'static str,
    /// Message of the client.
    pub request: &'static Shape,
    /// Message of the server.
    pub response: &'static Shape,
}

/// Structure of a message. The maximum is 64 fields, so that one integer can mark those that were
/// read.
pub struct Shape {
    /// `<package>.<Message>`.
    pub name: &'static str,
    /// Fields in the order of their declaration.
    pub fields: &'static [Field],
}

impl std::fmt::Debug for Shape {
    /// Writes only the name, because a shape may contain itself.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// A field of a message.
#[derive(Debug)]
pub struct Field {
    /// Number on the wire.
    pub number: u32,
    /// Name in the `.proto` file.
    pub name: &'static str,
    /// Alternative name in JSON (`lowerCamelCase`).
    pub json: &'static str,
    /// Type of the value.
    pub kind: Kind,
    /// Whether the field is repeated.
    pub repeated: bool,
    /// Number of the `oneof` to which the field belongs. Such a field is present even if its value
    /// is zero.
    pub oneof: Option<u8>,
}

/// Type of a field.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `bool`.
    Bool,
    /// `int32`.
    Int32,
    /// `uint32`.
    Uint32,
    /// `int64`.
    Int64,
    /// `uint64`.
    Uint64,
    /// `string`.
    String,
    /// `bytes`.
    Bytes,
    /// An enumeration.
    Enum(&'static Enum),
    /// A message.
    Message(&'static Shape),
}

/// An enumeration.
#[derive(Debug)]
pub struct Enum {
    /// Names and numbers in the order of their declaration.
    pub values: &'static [(&'static str, i32)],
}

/// Returns the call with this path.
pub fn call(path: &str) -> Option<&'static Call> {
    CALLS.iter().find(|call| call.path == path)
}
