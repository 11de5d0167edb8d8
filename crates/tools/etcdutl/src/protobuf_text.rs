//! Formats protobuf messages as text, using their descriptors. The output is the compact text
//! format that upstream's dump tools print in versions 3.4 to 3.6.

use std::fmt::Write as _;

use mainstay_proto::prost::Name;
use mainstay_proto::reflect::{Kind, MessageDescriptor};
use mainstay_proto::{descriptors, etcdserverpb as pb};
use mainstay_types::limits::TXN_DEPTH_MAX;

/// Maximum message nesting depth. Each level of a nested transaction uses two messages.
const DEPTH_MAX: usize = 2 * TXN_DEPTH_MAX + 8;

/// The value of a field in the protobuf wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WireValue<'a> {
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    Bytes(&'a [u8]),
}

/// Splits a message into its fields. Returns `None` if it is invalid.
pub(crate) fn parse_fields(mut bytes: &[u8]) -> Option<Vec<(u64, WireValue<'_>)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let tag = read_varint(&mut bytes)?;
        let number = tag >> 3;
        let wire_type = tag & 7;
        if number == 0 {
            return None;
        }

        let value = match wire_type {
            0 => WireValue::Varint(read_varint(&mut bytes)?),
            1 => {
                WireValue::Fixed64(u64::from_le_bytes(read_bytes(&mut bytes, 8)?.try_into().ok()?))
            }
            2 => {
                let len = usize::try_from(read_varint(&mut bytes)?).ok()?;
                WireValue::Bytes(read_bytes(&mut bytes, len)?)
            }
            5 => {
                WireValue::Fixed32(u32::from_le_bytes(read_bytes(&mut bytes, 4)?.try_into().ok()?))
            }
            // Groups are deprecated, and etcd does not use them.
            _ => return None,
        };
        fields.push((number, value));
    }
    Some(fields)
}

fn read_bytes<'a>(bytes: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (prefix, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(prefix)
}

/// Reads a varint of up to ten bytes.
pub(crate) fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// Formats a message, with a space after each field. Unknown fields come last, named by number.
/// Returns `None` if the bytes are not a message of this type.
pub(crate) fn format_message<M: Name>(bytes: &[u8]) -> Option<String> {
    let mut out = String::new();
    write_message(&descriptors::message_descriptor::<M>(), bytes, &mut out, 0)?;
    Some(out)
}

/// Returns the numbers of the fields that are set, or `None` if the bytes are not a valid `M`.
pub(crate) fn field_numbers<M: Name>(bytes: &[u8]) -> Option<Vec<u64>> {
    format_message::<M>(bytes)?;
    Some(parse_fields(bytes)?.into_iter().map(|(number, _)| number).collect())
}

/// A field that is declared in the schema of a message.
struct KnownField<'a> {
    number: u64,
    name: &'a str,
    kind: Kind,
}

/// Returns the fields of a message type in declaration order.
fn known_fields(message: &MessageDescriptor) -> Vec<KnownField<'_>> {
    let declared_fields = message.descriptor_proto().field.iter().filter_map(|field| {
        let number = field.number().cast_unsigned();
        Some(KnownField {
            number: number.into(),
            name: field.name(),
            kind: message.get_field(number)?.kind(),
        })
    });

    // Old logs contain the `v2` field, which is only a reserved number in etcd 3.7.
    let v2_field = (message.name() == pb::InternalRaftRequest::NAME).then(|| KnownField {
        number: 2,
        name: "v2",
        kind: Kind::Message(descriptors::message_descriptor::<pb::Request>()),
    });
    declared_fields.chain(v2_field).collect()
}

fn write_message(
    message: &MessageDescriptor,
    bytes: &[u8],
    out: &mut String,
    depth: usize,
) -> Option<()> {
    if depth > DEPTH_MAX {
        return None;
    }

    let wire_fields = parse_fields(bytes)?;
    let schema = known_fields(message);
    for field in &schema {
        for (_, value) in wire_fields.iter().filter(|(number, _)| *number == field.number) {
            write_field(field.name, &field.kind, *value, out, depth)?;
        }
    }

    for (number, value) in &wire_fields {
        if schema.iter().any(|field| field.number == *number) {
            continue;
        }
        // Writing to a String cannot fail.
        let _ = match value {
            WireValue::Varint(n) | WireValue::Fixed64(n) => write!(out, "{number}:{n} "),
            WireValue::Fixed32(n) => write!(out, "{number}:{n} "),
            WireValue::Bytes(bytes) => write!(out, "{number}:{} ", quote_bytes(bytes)),
        };
    }
    Some(())
}

fn write_field(
    name: &str,
    kind: &Kind,
    value: WireValue<'_>,
    out: &mut String,
    depth: usize,
) -> Option<()> {
    // Writing to a String cannot fail.
    let _ = match (kind, value) {
        (Kind::Int32 | Kind::Int64, WireValue::Varint(n)) => write!(out, "{name}:{} ", n as i64),
        (Kind::Uint32 | Kind::Uint64, WireValue::Varint(n)) => write!(out, "{name}:{n} "),
        (Kind::Bool, WireValue::Varint(n)) => write!(out, "{name}:{} ", n != 0),
        (Kind::Enum(names), WireValue::Varint(n)) => {
            match i32::try_from(n as i64).ok().and_then(|number| names.get_value(number)) {
                Some(value) => write!(out, "{name}:{} ", value.name()),
                None => write!(out, "{name}:{} ", n as i64),
            }
        }
        // Repeated numbers may be packed.
        (Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64, WireValue::Bytes(mut packed)) => {
            while !packed.is_empty() {
                let element = read_varint(&mut packed)?;
                let _ = write!(out, "{name}:{element} ");
            }
            Ok(())
        }
        (Kind::String | Kind::Bytes, WireValue::Bytes(bytes)) => {
            write!(out, "{name}:{} ", quote_bytes(bytes))
        }
        (Kind::Message(inner), WireValue::Bytes(bytes)) => {
            let _ = write!(out, "{name}:<");
            write_message(inner, bytes, out, depth + 1)?;
            out.push_str("> ");
            Ok(())
        }
        _ => return None,
    };
    Some(())
}

/// Quotes bytes as in the protobuf text format, with octal escapes for unprintable bytes.
pub(crate) fn quote_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for byte in bytes {
        match byte {
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            b'"' => out.push_str("\\\""),
            b'\\' => out.push_str("\\\\"),
            0x20..0x7f => out.push(char::from(*byte)),
            other => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\{other:03o}");
            }
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests;
