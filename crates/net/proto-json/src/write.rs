//! Converts encoded protobuf messages to JSON.

use std::io::Write as _;

use mainstay_proto::prost::encoding::decode_varint;
use mainstay_proto::reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use mainstay_types::base64;

/// The bytes are not a valid message of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name}: the message's bytes cannot be read")]
pub struct MalformedProtoError {
    /// Name of the message type.
    pub name: String,
}

/// Appends the encoded `message` to `output` as JSON, ordered by field number. If a singular field
/// occurs more than once, the last value wins.
///
/// # Errors
/// Fails if `message` is not valid for `descriptor`. `output` may then contain incomplete JSON.
pub fn proto_to_json(
    descriptor: &MessageDescriptor,
    message: &[u8],
    output: &mut Vec<u8>,
) -> Result<(), MalformedProtoError> {
    let malformed_error = || MalformedProtoError { name: descriptor.full_name().to_owned() };

    output.push(b'{');
    let content_start = output.len();
    for field in descriptor.fields() {
        let field = &field;
        let field_start = output.len();
        if field_start != content_start {
            output.push(b',');
        }
        write_field_name(field, output);

        let was_written = if field.is_list() {
            write_repeated_field(field, message, output)
        } else {
            write_singular_field(field, message, output)
        };
        if !was_written.ok_or_else(malformed_error)? {
            // The field is omitted, so take back its name and the comma.
            output.truncate(field_start);
        }
    }

    output.push(b'}');
    Ok(())
}

fn write_field_name(field: &FieldDescriptor, output: &mut Vec<u8>) {
    output.push(b'"');
    output.extend_from_slice(field.name().as_bytes());
    output.extend_from_slice(b"\":");
}

/// Appends the value of a singular field. Returns `Some(false)` if the field should be omitted
/// because it is unset or zero, and `None` if the message is malformed.
fn write_singular_field(
    field: &FieldDescriptor,
    message: &[u8],
    output: &mut Vec<u8>,
) -> Option<bool> {
    let mut last_value = None;
    for entry in WireFields(message) {
        let (field_number, value) = entry?;
        if field_number == field.number() {
            last_value = Some(value);
        }
    }
    let Some(last_value) = last_value else { return Some(false) };

    let is_zero = match last_value {
        WireValue::Varint(value) => value == 0,
        WireValue::Bytes(value) => value.is_empty() && !matches!(field.kind(), Kind::Message(_)),
        WireValue::FixedWidth => return None,
    };
    if is_zero && field.containing_oneof().is_none() {
        return Some(false);
    }

    write_value(&field.kind(), last_value, output)?;
    Some(true)
}

/// Appends a repeated field as an array. Returns whether it has any elements, or `None` if the
/// message is malformed.
fn write_repeated_field(
    field: &FieldDescriptor,
    message: &[u8],
    output: &mut Vec<u8>,
) -> Option<bool> {
    output.push(b'[');
    let content_start = output.len();
    let kind = field.kind();
    let write_element = |wire_value, output: &mut Vec<u8>| {
        if output.len() != content_start {
            output.push(b',');
        }
        write_value(&kind, wire_value, output)
    };

    let is_packable = !matches!(kind, Kind::String | Kind::Bytes | Kind::Message(_));
    for entry in WireFields(message) {
        match entry? {
            (field_number, _) if field_number != field.number() => {}
            (_, WireValue::Bytes(mut packed_values)) if is_packable => {
                while !packed_values.is_empty() {
                    write_element(
                        WireValue::Varint(decode_varint(&mut packed_values).ok()?),
                        output,
                    )?;
                }
            }
            (_, wire_value) => write_element(wire_value, output)?,
        }
    }

    let has_elements = output.len() != content_start;
    output.push(b']');
    Some(has_elements)
}

/// Appends a single value. Returns `None` if it is not a valid encoding of `kind`.
fn write_value(kind: &Kind, wire_value: WireValue<'_>, output: &mut Vec<u8>) -> Option<()> {
    match (kind, wire_value) {
        (Kind::Bool, WireValue::Varint(value)) => {
            output.extend_from_slice(if value == 0 { b"false" } else { b"true" });
        }
        (Kind::Int32, WireValue::Varint(value)) => write_display(output, value as i32),
        (Kind::Uint32, WireValue::Varint(value)) => write_display(output, value as u32),
        (Kind::Int64, WireValue::Varint(value)) => {
            write_display(output, format_args!("\"{}\"", value as i64))
        }
        (Kind::Uint64, WireValue::Varint(value)) => {
            write_display(output, format_args!("\"{value}\""))
        }
        (Kind::Enum(descriptor), WireValue::Varint(value)) => {
            write_enum(descriptor, value as i32, output)
        }
        (Kind::String, WireValue::Bytes(value)) => {
            write_json_string(&String::from_utf8_lossy(value), output)
        }
        (Kind::Bytes, WireValue::Bytes(value)) => {
            output.push(b'"');
            base64::encode_into(value, output);
            output.push(b'"');
        }
        (Kind::Message(descriptor), WireValue::Bytes(value)) => {
            proto_to_json(descriptor, value, output).ok()?
        }
        _ => return None,
    }
    Some(())
}

fn write_display(output: &mut Vec<u8>, value: impl std::fmt::Display) {
    write!(output, "{value}").expect("writing to a Vec cannot fail");
}

/// Appends the name of an enum value, or its number if the value is unknown.
fn write_enum(descriptor: &EnumDescriptor, value: i32, output: &mut Vec<u8>) {
    match descriptor.get_value(value) {
        Some(variant) => write_display(output, format_args!("\"{}\"", variant.name())),
        None => write_display(output, value),
    }
}

/// Appends `value` as a JSON string.
pub fn write_json_string(value: &str, output: &mut Vec<u8>) {
    output.push(b'"');
    for byte in value.bytes() {
        match byte {
            b'"' | b'\\' => output.extend_from_slice(&[b'\\', byte]),
            b'\n' => output.extend_from_slice(b"\\n"),
            b'\r' => output.extend_from_slice(b"\\r"),
            b'\t' => output.extend_from_slice(b"\\t"),
            0..0x20 | 0x7f => write_display(output, format_args!("\\u{byte:04x}")),
            _ => output.push(byte),
        }
    }
    output.push(b'"');
}

/// A field value in the protobuf wire format.
#[derive(Clone, Copy)]
enum WireValue<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    /// A fixed-width value, which none of the API's messages use.
    FixedWidth,
}

/// Iterates over the encoded fields of a message as `(field number, value)`. An item is `None` if
/// the message is malformed.
struct WireFields<'a>(&'a [u8]);

impl<'a> Iterator for WireFields<'a> {
    type Item = Option<(u32, WireValue<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() { None } else { Some(self.decode_field()) }
    }
}

impl<'a> WireFields<'a> {
    fn decode_field(&mut self) -> Option<(u32, WireValue<'a>)> {
        let tag = decode_varint(&mut self.0).ok()?;
        let wire_type = tag & 7;
        let value = match wire_type {
            0 => WireValue::Varint(decode_varint(&mut self.0).ok()?),
            1 => self.skip_fixed_width(8)?,
            2 => {
                let len = usize::try_from(decode_varint(&mut self.0).ok()?).ok()?;
                let (value, rest) = self.0.split_at_checked(len)?;
                self.0 = rest;
                WireValue::Bytes(value)
            }
            5 => self.skip_fixed_width(4)?,
            _ => return None,
        };
        Some((u32::try_from(tag >> 3).ok()?, value))
    }

    fn skip_fixed_width(&mut self, len: usize) -> Option<WireValue<'a>> {
        self.0 = self.0.get(len..)?;
        Some(WireValue::FixedWidth)
    }
}
