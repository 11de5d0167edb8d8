//! Kubernetes' CBOR (KEP-4222), in which texts are byte strings, and real bytes have a tag.

use ciborium::Value as Item;
use serde_json::Value;

use crate::error::DecodeError;

/// The tag of bytes that JSON has as base64 (RFC 8949, 3.4.5.2).
const BASE64_TAG: u64 = 22;
/// Deepest nesting, as in the JSON decoder.
const DEPTH_MAX: usize = 128;

pub(crate) fn decode(mut bytes: &[u8]) -> Result<Value, DecodeError> {
    match ciborium::de::from_reader_with_recursion_limit(&mut bytes, DEPTH_MAX) {
        Ok(item @ Item::Map(_)) if bytes.is_empty() => convert(item).ok_or(DecodeError::Cbor),
        Err(ciborium::de::Error::RecursionLimitExceeded) => Err(DecodeError::TooDeep),
        _ => Err(DecodeError::Cbor),
    }
}

fn convert(item: Item) -> Option<Value> {
    Some(match item {
        Item::Null => Value::Null,
        Item::Bool(value) => value.into(),
        Item::Integer(number) => i64::try_from(number).ok()?.into(),
        Item::Float(number) => number.into(),
        Item::Text(text) => text.into(),
        Item::Bytes(text) => String::from_utf8_lossy(&text).into(),
        Item::Tag(BASE64_TAG, bytes) => mainstay_types::base64::encode(bytes.as_bytes()?).into(),
        Item::Tag(_, inner) => convert(*inner)?,
        Item::Array(items) => items.into_iter().map(convert).collect::<Option<_>>()?,
        Item::Map(pairs) => {
            let pair = |(name, value)| Some((convert(name)?.as_str()?.to_owned(), convert(value)?));
            pairs.into_iter().map(pair).collect::<Option<_>>()?
        }
        _ => return None,
    })
}
