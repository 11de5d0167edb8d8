//! Decodes Kubernetes CBOR (KEP-4222), which stores text as byte strings and tags binary data.

use ciborium::Value as CborValue;
use serde_json::Value;

use crate::error::KubeDecodeError;

/// The tag for bytes that are converted to base64 in JSON (RFC 8949, 3.4.5.2).
const BASE64_TAG: u64 = 22;
/// Maximum nesting depth, the same as in the JSON decoder.
const DEPTH_MAX: usize = 128;

pub(crate) fn decode(mut bytes: &[u8]) -> Result<Value, KubeDecodeError> {
    match ciborium::de::from_reader_with_recursion_limit(&mut bytes, DEPTH_MAX) {
        Ok(item @ CborValue::Map(_)) if bytes.is_empty() => {
            cbor_to_json(item).ok_or(KubeDecodeError::Cbor)
        }
        Err(ciborium::de::Error::RecursionLimitExceeded) => Err(KubeDecodeError::TooDeep),
        _ => Err(KubeDecodeError::Cbor),
    }
}

fn cbor_to_json(item: CborValue) -> Option<Value> {
    Some(match item {
        CborValue::Null => Value::Null,
        CborValue::Bool(value) => value.into(),
        CborValue::Integer(number) => i64::try_from(number).ok()?.into(),
        CborValue::Float(number) => number.into(),
        CborValue::Text(text) => text.into(),
        CborValue::Bytes(text) => String::from_utf8_lossy(&text).into(),
        CborValue::Tag(BASE64_TAG, bytes) => {
            mainstay_types::base64::encode(bytes.as_bytes()?).into()
        }
        CborValue::Tag(_, inner) => cbor_to_json(*inner)?,
        CborValue::Array(items) => items.into_iter().map(cbor_to_json).collect::<Option<_>>()?,
        CborValue::Map(pairs) => {
            let convert_entry = |(name, value)| {
                Some((cbor_to_json(name)?.as_str()?.to_owned(), cbor_to_json(value)?))
            };
            pairs.into_iter().map(convert_entry).collect::<Option<_>>()?
        }
        _ => return None,
    })
}
