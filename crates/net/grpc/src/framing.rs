//! gRPC message framing: each message is prefixed with a compression flag and its length.

use bytes::{Buf as _, Bytes};

use crate::encoding::{MessageEncoding, decompress};
use crate::{Code, Status};

/// Size of a message prefix: one flag byte and a four-byte, big-endian length.
pub const PREFIX_BYTES: usize = 5;

/// Returns the prefix of an uncompressed message with `len` bytes.
pub fn encode_prefix(len: usize) -> [u8; PREFIX_BYTES] {
    // The size limits keep messages far below 4 GiB, so the length always fits.
    let length_bytes = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    let mut bytes = [0; PREFIX_BYTES];
    bytes[1..].copy_from_slice(&length_bytes);
    bytes
}

/// Returns the length of the first message in `bytes`, including its prefix. Returns `None` while
/// the message is incomplete. An oversized message is rejected as soon as its prefix has arrived.
///
/// # Errors
/// Returns `ResourceExhausted` if the message exceeds `max_bytes`, and `Internal` if its flag
/// contradicts `encoding`. The error messages match grpc-go.
pub fn first_message_len(
    bytes: &[u8],
    encoding: MessageEncoding,
    max_bytes: usize,
) -> Result<Option<usize>, Status> {
    let Some((prefix, rest)) = bytes.split_first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let [flag, length_bytes @ ..] = *prefix;
    encoding.check_compression_flag(flag)?;

    let len = u32::from_be_bytes(length_bytes) as usize;
    if len > max_bytes {
        let error_message =
            format!("grpc: received message larger than max ({len} vs. {max_bytes})");
        return Err(Status::new(Code::ResourceExhausted, error_message));
    }
    Ok((rest.len() >= len).then_some(PREFIX_BYTES + len))
}

/// Returns whether a message that [`first_message_len`] has accepted is compressed.
fn is_compressed(framed_message: &[u8]) -> bool {
    framed_message.first() == Some(&1)
}

/// Strips the prefix from a message that [`first_message_len`] has accepted, and decompresses
/// the payload if necessary.
///
/// # Errors
/// Fails if a compressed payload is not valid gzip, or expands beyond `max_bytes`.
pub fn extract_payload(mut framed_message: Bytes, max_bytes: usize) -> Result<Bytes, Status> {
    let is_compressed = is_compressed(&framed_message);
    framed_message.advance(PREFIX_BYTES);
    if is_compressed { decompress(&framed_message, max_bytes) } else { Ok(framed_message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_message_len_is_none_until_message_is_complete() {
        let message = [&encode_prefix(3)[..], b"one", &encode_prefix(9)].concat();
        for received_len in 0..message.len() {
            let expected_len = (received_len >= 8).then_some(8);
            assert_eq!(
                first_message_len(&message[..received_len], MessageEncoding::Identity, 3),
                Ok(expected_len),
                "{received_len} bytes"
            );
        }
    }

    #[test]
    fn framing_rejects_oversized_message_and_invalid_flag() {
        let error_code_for = |bytes: &[u8]| {
            first_message_len(bytes, MessageEncoding::Identity, 3).expect_err("invalid prefix").code
        };
        assert_eq!(error_code_for(&encode_prefix(4)), Code::ResourceExhausted);
        assert_eq!(error_code_for(&[1, 0, 0, 0, 0]), Code::Internal);
        assert_eq!(error_code_for(&[2, 0, 0, 0, 0]), Code::Internal);
        assert_eq!(
            first_message_len(&[1, 0, 0, 0, 0], MessageEncoding::Gzip, 3),
            Ok(Some(PREFIX_BYTES))
        );
    }
}
