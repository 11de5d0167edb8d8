//! Protobuf's wire format, as far as raft's messages need it.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::Malformed;

/// Value of a field on the wire.
pub(super) enum Value {
    /// A varint.
    Number(u64),
    /// Bytes with a length in front: a slice of the message, not a copy.
    Bytes(Bytes),
    /// A value of a width that no known field has, which is skipped.
    Other,
}

/// Most groups of unknown fields that may be nested.
const GROUPS_MAX: usize = 64;

/// Takes the next field off `data`. Returns `None` at the end.
pub(super) fn field(data: &mut Bytes) -> Result<Option<(u64, Value)>, Malformed> {
    if data.is_empty() {
        return Ok(None);
    }
    let tag = varint(data)?;
    let number = tag >> 3;
    let kind = tag & 7;
    if number == 0 || number > u64::from(u32::MAX >> 3) {
        return Err(Malformed("a field has an illegal number"));
    }
    let value = match kind {
        0 => Value::Number(varint(data)?),
        1 => skip(data, 8)?,
        2 => {
            let length = varint(data)?;
            Value::Bytes(take(data, length)?)
        }
        3 => {
            skip_group(data, number)?;
            Value::Other
        }
        5 => skip(data, 4)?,
        _ => return Err(Malformed("a field has an unknown wire type")),
    };
    Ok(Some((number, value)))
}

fn skip(data: &mut Bytes, count: u64) -> Result<Value, Malformed> {
    take(data, count).map(|_| Value::Other)
}

/// Skips to the end of a group. No etcd sends groups, but every reader of protobuf must skip them.
fn skip_group(data: &mut Bytes, number: u64) -> Result<(), Malformed> {
    let mut open = vec![number];
    while let Some(&innermost) = open.last() {
        let tag = varint(data)?;
        match tag & 7 {
            0 => drop(varint(data)?),
            1 => drop(take(data, 8)?),
            2 => {
                let length = varint(data)?;
                drop(take(data, length)?);
            }
            3 if open.len() < GROUPS_MAX => open.push(tag >> 3),
            4 if tag >> 3 == innermost => drop(open.pop()),
            5 => drop(take(data, 4)?),
            _ => return Err(Malformed("a group is not terminated")),
        }
    }
    Ok(())
}

fn take(data: &mut Bytes, count: u64) -> Result<Bytes, Malformed> {
    let count = usize::try_from(count).ok().filter(|count| *count <= data.len());
    Ok(data.split_to(count.ok_or(Malformed("a field is longer than its message"))?))
}

/// Takes a varint off `data`.
pub(super) fn varint(data: &mut Bytes) -> Result<u64, Malformed> {
    decode_varint(data).map_err(|_| Malformed("a number is not terminated"))
}

/// Appends a field that holds a number. `field` is below 16.
pub(super) fn put_number(out: &mut BytesMut, field: u8, value: u64) {
    out.put_u8(field << 3);
    encode_varint(value, out);
}

/// Appends the head of a field that holds `length` bytes. `field` is below 16.
pub(super) fn put_head(out: &mut BytesMut, field: u8, length: usize) {
    out.put_u8(field << 3 | 2);
    encode_varint(length as u64, out);
}

/// Returns the number of bytes of a field with `length` bytes of content, including its head.
pub(super) fn bytes_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// Returns the number of bytes of a field that holds a number.
pub(super) fn number_len(value: u64) -> usize {
    1 + encoded_len_varint(value)
}
