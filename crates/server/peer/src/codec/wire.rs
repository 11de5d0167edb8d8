//! The subset of the protobuf wire format that Raft messages need.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::PeerProtocolError;

/// Value of a field on the wire.
pub(super) enum FieldValue {
    /// A varint.
    Varint(u64),
    /// Length-delimited bytes, sliced from the message without copying.
    Bytes(Bytes),
    /// A skipped value, whose wire type no known field uses.
    Skipped,
}

/// Maximum nesting depth of groups in unknown fields.
const GROUP_DEPTH_MAX: usize = 64;

/// Consumes the next field and returns its number and value, or `None` at the end of `data`.
pub(super) fn read_field(data: &mut Bytes) -> Result<Option<(u64, FieldValue)>, PeerProtocolError> {
    if data.is_empty() {
        return Ok(None);
    }

    let tag = read_varint(data)?;
    let field_number = tag >> 3;
    let wire_type = tag & 7;
    if field_number == 0 || field_number > u64::from(u32::MAX >> 3) {
        return Err(PeerProtocolError("a field has an illegal number"));
    }

    let value = match wire_type {
        0 => FieldValue::Varint(read_varint(data)?),
        1 => skip_bytes(data, 8)?,
        2 => {
            let length = read_varint(data)?;
            FieldValue::Bytes(take_bytes(data, length)?)
        }
        3 => {
            skip_group(data, field_number)?;
            FieldValue::Skipped
        }
        5 => skip_bytes(data, 4)?,
        _ => return Err(PeerProtocolError("a field has an unknown wire type")),
    };
    Ok(Some((field_number, value)))
}

fn skip_bytes(data: &mut Bytes, count: u64) -> Result<FieldValue, PeerProtocolError> {
    take_bytes(data, count).map(|_| FieldValue::Skipped)
}

/// Skips to the end of a group. etcd never sends groups, but protobuf decoders must accept them.
fn skip_group(data: &mut Bytes, field_number: u64) -> Result<(), PeerProtocolError> {
    let mut open_groups = vec![field_number];
    while let Some(&innermost_group) = open_groups.last() {
        let tag = read_varint(data)?;
        match tag & 7 {
            0 => {
                read_varint(data)?;
            }
            1 => {
                skip_bytes(data, 8)?;
            }
            2 => {
                let length = read_varint(data)?;
                skip_bytes(data, length)?;
            }
            3 if open_groups.len() < GROUP_DEPTH_MAX => open_groups.push(tag >> 3),
            4 if tag >> 3 == innermost_group => {
                open_groups.pop();
            }
            5 => {
                skip_bytes(data, 4)?;
            }
            _ => return Err(PeerProtocolError("a group is not terminated")),
        }
    }
    Ok(())
}

fn take_bytes(data: &mut Bytes, count: u64) -> Result<Bytes, PeerProtocolError> {
    let count = usize::try_from(count)
        .ok()
        .filter(|count| *count <= data.len())
        .ok_or(PeerProtocolError("a field is longer than its message"))?;
    Ok(data.split_to(count))
}

/// Consumes a varint from the front of `data`.
pub(super) fn read_varint(data: &mut Bytes) -> Result<u64, PeerProtocolError> {
    decode_varint(data).map_err(|_| PeerProtocolError("a number is not terminated"))
}

/// Appends a varint field. `field` must be below 16, so that the tag fits in one byte.
pub(super) fn put_varint_field(out: &mut BytesMut, field: u8, value: u64) {
    out.put_u8(field << 3);
    encode_varint(value, out);
}

/// Appends the tag and length prefix of a length-delimited field. `field` must be below 16.
pub(super) fn put_bytes_header(out: &mut BytesMut, field: u8, length: usize) {
    out.put_u8(field << 3 | 2);
    encode_varint(length as u64, out);
}

/// Returns the encoded size of a field with `length` payload bytes, including its header.
pub(super) fn bytes_field_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// Returns the encoded size of a varint field, including its tag.
pub(super) fn varint_field_len(value: u64) -> usize {
    1 + encoded_len_varint(value)
}
