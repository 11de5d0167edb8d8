//! Formatter of protobuf messages as text, driven by their descriptors. The output is that of
//! etcd's dump tools from 3.4 to 3.6, the compact text form.

use std::fmt::Write as _;

use mainstay_proto::prost::Name;
use mainstay_proto::reflect::{Kind, MessageDescriptor};
use mainstay_proto::{descriptors, etcdserverpb as pb};
use mainstay_types::limits::TXN_DEPTH_MAX;

/// Maximum nesting. Each level of a transaction takes two messages.
const DEPTH_MAX: usize = 2 * TXN_DEPTH_MAX + 8;

/// Value of a field, as encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    Number(u64),
    Fixed64(u64),
    Fixed32(u32),
    Bytes(&'a [u8]),
}

/// Splits a message into its fields. Returns `None` if it is invalid.
pub(crate) fn fields(mut bytes: &[u8]) -> Option<Vec<(u64, Value<'_>)>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let tag = varint(&mut bytes)?;
        let number = tag >> 3;
        let kind = tag & 7;
        if number == 0 {
            return None;
        }
        let value = match kind {
            0 => Value::Number(varint(&mut bytes)?),
            1 => Value::Fixed64(u64::from_le_bytes(take(&mut bytes, 8)?.try_into().ok()?)),
            2 => {
                let len = usize::try_from(varint(&mut bytes)?).ok()?;
                Value::Bytes(take(&mut bytes, len)?)
            }
            5 => Value::Fixed32(u32::from_le_bytes(take(&mut bytes, 4)?.try_into().ok()?)),
            // Groups are deprecated, and etcd does not use them.
            _ => return None,
        };
        found.push((number, value));
    }
    Some(found)
}

fn take<'a>(bytes: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(taken)
}

/// Reads a varint of up to ten bytes.
pub(crate) fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// Formats a message, with a space after each field. Unknown fields follow the others, by number.
/// Returns `None` if the bytes are not a message of this type.
pub(crate) fn text<M: Name>(bytes: &[u8]) -> Option<String> {
    let mut out = String::new();
    write(&descriptors::of::<M>(), bytes, &mut out, 0)?;
    Some(out)
}

/// Returns the numbers of the present fields; `None` if the bytes are not a message of this type.
pub(crate) fn has<M: Name>(bytes: &[u8]) -> Option<Vec<u64>> {
    text::<M>(bytes)?;
    Some(fields(bytes)?.into_iter().map(|(number, _)| number).collect())
}

/// Returns number, name and type of each field, in the order of their declaration.
fn known_fields(message: &MessageDescriptor) -> Vec<(u64, &str, Kind)> {
    let declared = message.descriptor_proto().field.iter().filter_map(|field| {
        let number = field.number().cast_unsigned();
        Some((number.into(), field.name(), message.get_field(number)?.kind()))
    });
    // Old logs have this field, which etcd 3.7 only reserves.
    let v2 = (message.name() == pb::InternalRaftRequest::NAME)
        .then(|| (2, "v2", Kind::Message(descriptors::of::<pb::Request>())));
    declared.chain(v2).collect()
}

fn write(message: &MessageDescriptor, bytes: &[u8], out: &mut String, depth: usize) -> Option<()> {
    if depth > DEPTH_MAX {
        return None;
    }
    let found = fields(bytes)?;
    let known = known_fields(message);
    for (wanted, name, kind) in &known {
        for (_, value) in found.iter().filter(|(number, _)| number == wanted) {
            write_field(name, kind, *value, out, depth)?;
        }
    }
    for (number, value) in &found {
        if known.iter().any(|(known, ..)| known == number) {
            continue;
        }
        // Writing to a String cannot fail.
        let _ = match value {
            Value::Number(n) | Value::Fixed64(n) => write!(out, "{number}:{n} "),
            Value::Fixed32(n) => write!(out, "{number}:{n} "),
            Value::Bytes(bytes) => write!(out, "{number}:{} ", escaped(bytes)),
        };
    }
    Some(())
}

fn write_field(
    name: &str,
    kind: &Kind,
    value: Value<'_>,
    out: &mut String,
    depth: usize,
) -> Option<()> {
    // Writing to a String cannot fail.
    let _ = match (kind, value) {
        (Kind::Int32 | Kind::Int64, Value::Number(n)) => write!(out, "{name}:{} ", n as i64),
        (Kind::Uint32 | Kind::Uint64, Value::Number(n)) => write!(out, "{name}:{n} "),
        (Kind::Bool, Value::Number(n)) => write!(out, "{name}:{} ", n != 0),
        (Kind::Enum(names), Value::Number(n)) => {
            match i32::try_from(n as i64).ok().and_then(|number| names.get_value(number)) {
                Some(value) => write!(out, "{name}:{} ", value.name()),
                None => write!(out, "{name}:{} ", n as i64),
            }
        }
        // Repeated numbers may be packed.
        (Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64, Value::Bytes(mut packed)) => {
            while !packed.is_empty() {
                let n = varint(&mut packed)?;
                let _ = write!(out, "{name}:{n} ");
            }
            Ok(())
        }
        (Kind::String | Kind::Bytes, Value::Bytes(bytes)) => {
            write!(out, "{name}:{} ", escaped(bytes))
        }
        (Kind::Message(inner), Value::Bytes(bytes)) => {
            let _ = write!(out, "{name}:<");
            write(inner, bytes, out, depth + 1)?;
            out.push_str("> ");
            Ok(())
        }
        _ => return None,
    };
    Some(())
}

/// Quotes bytes like protobuf's text form. Bytes other than printable ASCII are octal.
pub(crate) fn escaped(bytes: &[u8]) -> String {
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
