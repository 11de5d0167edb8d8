//! Rewrites a message that Go's decoders accept, so that prost accepts it too.
//!
//! An upstream member proposes a client's request with the fields that it has not understood, and
//! some requests even before it has checked a permission. Such an entry must not stop this member.
//!
//! | in the entry | etcd 3.5 and 3.6 | etcd 3.7 | here |
//! | --- | --- | --- | --- |
//! | unknown groups, nested to any depth | ignored | ignored | removed |
//! | a known field with another wire type | refused | ignored | removed |
//! | a text that is not UTF-8 | accepted | refused | [escaped](crate::name) |

use bytes::Bytes;
use prost::encoding::{WireType, encode_varint};
use prost::{DecodeError, Name};
use prost_reflect::{Kind, MessageDescriptor};

/// Levels of messages. The deepest transaction has two for each of its 129 levels.
const LEVELS_MAX: usize = 260;

/// Decodes a message, if necessary without the fields that Go ignores.
///
/// # Errors
/// The bytes are no message at all.
pub fn decode<M: Name + Default>(bytes: Bytes) -> Result<M, DecodeError> {
    M::decode(bytes.clone()).or_else(|error| M::decode(rewrite::<M>(&bytes).ok_or(error)?))
}

/// Returns the known fields of a message, with [escaped](crate::name) texts.
pub fn rewrite<M: Name>(bytes: &[u8]) -> Option<Bytes> {
    known_fields(bytes, &crate::descriptors::of::<M>(), LEVELS_MAX).map(Bytes::from)
}

/// Returns the fields that fit the type, or `None` if the bytes are no message at all.
fn known_fields(bytes: &[u8], message: &MessageDescriptor, levels: usize) -> Option<Vec<u8>> {
    let levels = levels.checked_sub(1)?;
    let mut known = Vec::new();
    let mut rest = bytes;
    let mut open_groups = 0_usize;
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let wire_type = WireType::try_from(tag & 7).ok()?;
        let value = take_value(&mut rest, wire_type)?;
        match wire_type {
            WireType::StartGroup => open_groups += 1,
            WireType::EndGroup => open_groups = open_groups.checked_sub(1)?,
            _ => {}
        }
        let field = u32::try_from(tag >> 3).ok().and_then(|number| message.get_field(number));
        let fits = |kind: &Kind| open_groups == 0 && kind.wire_type() == wire_type;
        let Some(kind) = field.map(|field| field.kind()).filter(fits) else { continue };
        let value = match kind {
            Kind::Message(inner) => known_fields(value, &inner, levels)?,
            Kind::String => crate::name::text(value).into_bytes(),
            _ => value.to_vec(),
        };
        encode_varint(tag, &mut known);
        if wire_type == WireType::LengthDelimited {
            encode_varint(value.len() as u64, &mut known);
        }
        known.extend(value);
    }
    (open_groups == 0).then_some(known)
}

/// Takes the value of a field, without its length.
fn take_value<'b>(rest: &mut &'b [u8], wire_type: WireType) -> Option<&'b [u8]> {
    let length = match wire_type {
        WireType::Varint => rest.iter().position(|byte| *byte < 0x80)? + 1,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::LengthDelimited => usize::try_from(varint(rest)?).ok()?,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    rest.split_off(..length)
}

/// Takes a number. Unlike prost, etcd 3.5 drops the bits beyond 64.
fn varint(rest: &mut &[u8]) -> Option<u64> {
    let bytes = take_value(rest, WireType::Varint)?;
    Some(bytes.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
