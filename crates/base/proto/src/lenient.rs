//! Rewrites a message that Go's decoders accept, so that prost accepts it too.
//!
//! An upstream member keeps unknown fields when it proposes a client's request, and proposes some
//! requests before checking permissions. The resulting entries must not crash this member.
//!
//! | in the entry | etcd 3.5 and 3.6 | etcd 3.7 | Mainstay |
//! | --- | --- | --- | --- |
//! | unknown groups, nested to any depth | ignored | ignored | removed |
//! | a known field with the wrong wire type | rejected | ignored | removed |
//! | a string that is not UTF-8 | accepted | rejected | [escaped](crate::name) |

use bytes::Bytes;
use prost::encoding::{WireType, encode_varint};
use prost::{DecodeError, Name};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// Maximum nesting depth of messages. Transactions can be nested 129 levels deep, and each level
/// consists of two messages.
const NESTING_DEPTH_MAX: usize = 260;

/// Decodes a message. If prost rejects it, retries without the fields that Go ignores.
///
/// # Errors
/// Fails if `bytes` is not a well-formed protobuf message.
pub fn decode<M: Name + Default>(bytes: Bytes) -> Result<M, DecodeError> {
    M::decode(bytes.clone()).or_else(|error| M::decode(rewrite::<M>(&bytes).ok_or(error)?))
}

/// Re-encodes a message with only its known fields and with [escaped](crate::name) strings.
/// Returns `None` if the message is malformed.
pub fn rewrite<M: Name>(bytes: &[u8]) -> Option<Bytes> {
    copy_known_fields(bytes, &crate::descriptors::message_descriptor::<M>(), NESTING_DEPTH_MAX)
        .map(Bytes::from)
}

/// Re-encodes the fields that match `descriptor`, or returns `None` if the message is malformed.
fn copy_known_fields(
    bytes: &[u8],
    descriptor: &MessageDescriptor,
    remaining_depth: usize,
) -> Option<Vec<u8>> {
    let remaining_depth = remaining_depth.checked_sub(1)?;
    let mut output = Vec::new();
    let mut rest = bytes;
    let mut open_groups = 0_usize;

    while !rest.is_empty() {
        let tag = take_varint(&mut rest)?;
        let wire_type = WireType::try_from(tag & 7).ok()?;
        let value = take_value(&mut rest, wire_type)?;
        match wire_type {
            WireType::StartGroup => open_groups += 1,
            WireType::EndGroup => open_groups = open_groups.checked_sub(1)?,
            _ => {}
        }

        let field = u32::try_from(tag >> 3).ok().and_then(|number| descriptor.get_field(number));
        let should_keep =
            |field: &FieldDescriptor| open_groups == 0 && accepts_wire_type(field, wire_type);
        let Some(field) = field.filter(should_keep) else { continue };
        let value = match field.kind() {
            Kind::Message(nested_descriptor) => {
                copy_known_fields(value, &nested_descriptor, remaining_depth)?
            }
            Kind::String => crate::name::escape_name(value).into_bytes(),
            _ => value.to_vec(),
        };

        encode_varint(tag, &mut output);
        if wire_type == WireType::LengthDelimited {
            encode_varint(value.len() as u64, &mut output);
        }
        output.extend(value);
    }

    (open_groups == 0).then_some(output)
}

fn accepts_wire_type(field: &FieldDescriptor, wire_type: WireType) -> bool {
    // A list of numbers may be packed into one length-delimited value.
    wire_type == field.kind().wire_type()
        || (field.is_list() && wire_type == WireType::LengthDelimited)
}

/// Consumes a field's value from `rest`, and returns it without its length prefix.
pub(crate) fn take_value<'b>(rest: &mut &'b [u8], wire_type: WireType) -> Option<&'b [u8]> {
    let length = match wire_type {
        WireType::Varint => rest.iter().position(|byte| *byte < 0x80)? + 1,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::LengthDelimited => usize::try_from(take_varint(rest)?).ok()?,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    rest.split_off(..length)
}

/// Consumes a varint from `rest`. Discards bits beyond the 64th, like etcd 3.5 and unlike prost.
pub(crate) fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let bytes = take_value(rest, WireType::Varint)?;
    Some(bytes.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
