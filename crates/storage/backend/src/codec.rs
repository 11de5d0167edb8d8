//! Encodings of the `key` bucket: revisions and key-values.

use bytes::{BufMut, Bytes, BytesMut};
use mainstay_types::Revision;
use prost::encoding::encode_varint;

/// Length of an encoded revision in bytes, excluding the one-byte tombstone marker.
pub(crate) const REVISION_BYTES: usize = 17;

/// A key in the `key` bucket that is not an encoded revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key of bucket \"key\" is {key_len} bytes {key_prefix:02x?}, not a revision")]
pub struct InvalidRevisionKey {
    key_len: usize,
    key_prefix: Vec<u8>,
}

/// Encodes a revision as a row key: the main revision, an underscore and the sub-revision, with
/// both numbers in big-endian order. The key of a tombstone has an additional `t` at the end.
pub fn encode_revision(revision: Revision, is_tombstone: bool) -> Bytes {
    let mut out = BytesMut::with_capacity(REVISION_BYTES + 1);
    append_revision(&mut out, revision, is_tombstone);
    out.freeze()
}

/// Like [`encode_revision`], but appends to `out`.
pub(crate) fn append_revision(out: &mut BytesMut, revision: Revision, is_tombstone: bool) {
    out.put_slice(&revision_key(revision));
    if is_tombstone {
        out.put_u8(b't');
    }
}

/// Like [`encode_revision`] for a row that is not a tombstone, but does not allocate.
pub fn revision_key(revision: Revision) -> [u8; REVISION_BYTES] {
    let mut key = [b'_'; REVISION_BYTES];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..].copy_from_slice(&revision.sub.to_be_bytes());
    key
}

/// Decodes the result of [`encode_revision`]: the revision, and whether it is a tombstone.
///
/// # Errors
/// Fails if `bytes` is not a validly encoded, non-negative revision.
pub fn decode_revision(bytes: &[u8]) -> Result<(Revision, bool), InvalidRevisionKey> {
    let invalid_key_error = || InvalidRevisionKey {
        key_len: bytes.len(),
        key_prefix: bytes.iter().copied().take(32).collect(),
    };
    let is_tombstone = match bytes.get(REVISION_BYTES..) {
        Some([]) => false,
        Some([b't']) => true,
        _ => return Err(invalid_key_error()),
    };

    let read_i64 = |offset: usize| -> Option<i64> {
        Some(i64::from_be_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?))
    };
    match (read_i64(0), bytes[8], read_i64(9)) {
        (Some(main), b'_', Some(sub)) if main >= 0 && sub >= 0 => {
            Ok((Revision::new(main, sub), is_tombstone))
        }
        _ => Err(invalid_key_error()),
    }
}

/// The fields of an `mvccpb.KeyValue`, borrowed from its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields mirror the protobuf message")]
pub struct KeyValueRef<'a> {
    pub key: &'a [u8],
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub value: &'a [u8],
    pub lease: i64,
}

impl<'a> KeyValueRef<'a> {
    /// Decodes a `KeyValue` and ignores unknown fields. Returns `None` when the bytes are
    /// malformed.
    pub fn decode(mut bytes: &'a [u8]) -> Option<KeyValueRef<'a>> {
        let mut kv = KeyValueRef::default();
        while !bytes.is_empty() {
            let tag = take_varint(&mut bytes)?;
            let field_number = tag >> 3;
            let wire_type = tag & 7;

            // Wire types: 0 is a varint, 1 is 64 bits, 2 is length-delimited, and 5 is 32 bits.
            match (field_number, wire_type) {
                (1, 2) => kv.key = take_length_delimited(&mut bytes)?,
                (2, 0) => kv.create_revision = take_varint(&mut bytes)? as i64,
                (3, 0) => kv.mod_revision = take_varint(&mut bytes)? as i64,
                (4, 0) => kv.version = take_varint(&mut bytes)? as i64,
                (5, 2) => kv.value = take_length_delimited(&mut bytes)?,
                (6, 0) => kv.lease = take_varint(&mut bytes)? as i64,
                (_, 0) => drop(take_varint(&mut bytes)?),
                (_, 2) => drop(take_length_delimited(&mut bytes)?),
                (_, 1) => bytes = bytes.get(8..)?,
                (_, 5) => bytes = bytes.get(4..)?,
                _ => return None,
            }
        }
        Some(kv)
    }
}

/// Encodes a `KeyValue` canonically: in field order, omitting default values. The exact bytes
/// matter because HashKV compares them between members, including upstream members.
pub fn encode_key_value(kv: &KeyValueRef<'_>) -> Bytes {
    let mut out = BytesMut::with_capacity(kv.key.len() + kv.value.len() + 64);
    // Each tag is `field_number << 3 | wire_type`.
    put_bytes_field(&mut out, 0x0a, kv.key);
    put_varint_field(&mut out, 0x10, kv.create_revision);
    put_varint_field(&mut out, 0x18, kv.mod_revision);
    put_varint_field(&mut out, 0x20, kv.version);
    put_bytes_field(&mut out, 0x2a, kv.value);
    put_varint_field(&mut out, 0x30, kv.lease);
    out.freeze()
}

/// Encodes the rows of deleted keys into shared buffers. For a large deletion, one allocation per
/// row would take more memory than the rows themselves.
#[derive(Debug, Default)]
pub struct TombstoneEncoder {
    buffer: BytesMut,
    encoded_bytes: usize,
}

impl TombstoneEncoder {
    /// Returns an encoded `KeyValue` that contains only `key`.
    pub fn encode(&mut self, key: &[u8]) -> Bytes {
        const FIELD_HEADER_BYTES_MAX: usize = 11;
        const SPARE_BYTES_MAX: usize = 64 << 10;

        let row_len_max = FIELD_HEADER_BYTES_MAX + key.len();
        if self.buffer.capacity() < row_len_max {
            let spare_bytes = self.encoded_bytes.min(SPARE_BYTES_MAX);
            self.buffer = BytesMut::with_capacity(row_len_max.max(spare_bytes));
        }

        put_bytes_field(&mut self.buffer, 0x0a, key);
        self.encoded_bytes += self.buffer.len();
        self.buffer.split().freeze()
    }
}

fn put_bytes_field(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.put_u8(tag);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

fn put_varint_field(out: &mut BytesMut, tag: u8, number: i64) {
    if number != 0 {
        out.put_u8(tag);
        encode_varint(number as u64, out);
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..70).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        if shift < 64 {
            value |= u64::from(byte & 0x7f) << shift;
        }
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn take_length_delimited<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(bytes)?).ok()?;
    let (payload, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(payload)
}

#[cfg(test)]
mod tests {
    use mainstay_proto::{Message as _, mvccpb};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn revision_encoding_matches_etcd() {
        let key = encode_revision(Revision::new(0x0102, 3), true);
        assert_eq!(key.as_ref(), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03t");
        assert_eq!(decode_revision(&key), Ok((Revision::new(0x0102, 3), true)));
        assert_eq!(revision_key(Revision::new(0x0102, 3))[..], key[..REVISION_BYTES]);

        assert!(decode_revision(b"short").is_err());
        assert!(decode_revision(&[0; 17]).is_err(), "no underscore");
    }

    proptest! {
        #[test]
        fn key_value_codec_matches_prost(
            key: Vec<u8>,
            create_revision in 0i64..,
            mod_revision in 0i64..,
            version in 0i64..,
            value: Vec<u8>,
            lease: i64,
        ) {
            let kv = KeyValueRef {
                key: &key,
                create_revision,
                mod_revision,
                version,
                value: &value,
                lease,
            };
            let message = mvccpb::KeyValue {
                key: key.clone().into(),
                create_revision,
                mod_revision,
                version,
                value: value.clone().into(),
                lease,
            };

            let bytes = encode_key_value(&kv);
            prop_assert_eq!(bytes.as_ref(), message.encode_to_vec());
            prop_assert_eq!(KeyValueRef::decode(&bytes), Some(kv));
        }

        #[test]
        fn key_value_and_revision_decoding_never_panics(bytes: Vec<u8>) {
            let _ = KeyValueRef::decode(&bytes);
            let _ = decode_revision(&bytes);
        }
    }
}
