//! Rewrites a message that Go's decoders accept, so that prost accepts it too.
//!
//! A member of Go proposes a client's request with the fields that it has not understood, and some
//! requests even before it has checked a permission. Such an entry must not stop this member.
//!
//! | in the entry | etcd 3.5 and 3.6 | etcd 3.7 | here |
//! | --- | --- | --- | --- |
//! | unknown groups, nested to any depth | ignored | ignored | removed |
//! | a known field with another wire type | refused | ignored | removed |
//! | a text that is not UTF-8 | accepted | refused | [escaped](mainstay_auth::name) |

use bytes::Bytes;
use mainstay_proto::prost::encoding::{WireType, encode_varint};
use mainstay_proto::prost::{DecodeError, Name};
use mainstay_proto::reflect::{Kind, MessageDescriptor};
use mainstay_types::limits::TXN_DEPTH_MAX;

use crate::entry::varint;

/// Levels of messages in the deepest transaction: two for each transaction, and one operation.
const LEVELS_MAX: usize = 2 * TXN_DEPTH_MAX + 1;

/// Calls `decode`, and again with the rewritten bytes if it fails.
pub(crate) fn decode<M: Name>(
    bytes: Bytes,
    decode: impl Fn(Bytes) -> Result<M, DecodeError>,
) -> Result<M, DecodeError> {
    decode(bytes.clone()).or_else(|error| {
        let known = known_fields(&bytes, &mainstay_proto::descriptors::of::<M>(), LEVELS_MAX);
        decode(known.ok_or(error)?.into())
    })
}

/// Returns the fields that fit the type, or `None` if the bytes are no message at all.
fn known_fields(bytes: &[u8], message: &MessageDescriptor, levels: usize) -> Option<Vec<u8>> {
    let levels = levels.checked_sub(1)?;
    let (mut known, mut at, mut open_groups) = (Vec::new(), 0, 0_usize);
    while at < bytes.len() {
        let tag = varint(bytes, &mut at).ok()?;
        let wire_type = WireType::try_from(tag & 7).ok()?;
        let value = take_value(bytes, &mut at, wire_type)?;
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
            Kind::String => mainstay_auth::name::text(value).into_bytes(),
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

/// Returns the value of a field without its length, and moves `at` behind it.
fn take_value<'b>(bytes: &'b [u8], at: &mut usize, wire_type: WireType) -> Option<&'b [u8]> {
    let length = match wire_type {
        WireType::Varint => bytes.get(*at..)?.iter().position(|byte| *byte < 0x80)? + 1,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::LengthDelimited => usize::try_from(varint(bytes, at).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    let value = bytes.get(*at..at.checked_add(length)?)?;
    *at += length;
    Some(value)
}
