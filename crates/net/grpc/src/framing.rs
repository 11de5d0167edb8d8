//! Framing of messages: each has a prefix with a flag byte and its length (gRPC over HTTP/2).

use bytes::{Buf as _, Bytes};

use crate::encoding::{Encoding, decompress};
use crate::{Code, Status};

/// Length of a prefix: a flag byte and a length of four bytes.
pub const PREFIX_BYTES: usize = 5;

/// Returns the prefix of an uncompressed message with `len` bytes.
pub fn prefix(len: usize) -> [u8; PREFIX_BYTES] {
    // The length always fits, because limits and clients' messages are far shorter.
    let [a, b, c, d] = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

/// Returns the length of the first message in `bytes`, including its prefix. Returns `None` while
/// the message is incomplete. The announced length is checked first, so no memory is needed for it.
///
/// # Errors
/// The message is longer than `max_bytes`, or its flag does not fit `encoding`. The texts are those
/// of grpc-go.
pub fn first_message(
    bytes: &[u8],
    encoding: Encoding,
    max_bytes: usize,
) -> Result<Option<usize>, Status> {
    let Some((prefix, rest)) = bytes.split_first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let [flag, len @ ..] = *prefix;
    encoding.check_flag(flag)?;
    let len = u32::from_be_bytes(len) as usize;
    if len > max_bytes {
        let text = format!("grpc: received message larger than max ({len} vs. {max_bytes})");
        return Err(Status::new(Code::ResourceExhausted, text));
    }
    Ok((rest.len() >= len).then_some(PREFIX_BYTES + len))
}

/// Returns whether a message that [`first_message`] has accepted is compressed.
fn is_compressed(framed: &[u8]) -> bool {
    framed.first() == Some(&1)
}

/// Removes the prefix of a message that [`first_message`] has accepted, and decompresses the message
/// if necessary.
///
/// # Errors
/// The message is not gzip, or longer than `max_bytes` after decompression.
pub fn message(mut framed: Bytes, max_bytes: usize) -> Result<Bytes, Status> {
    let is_compressed = is_compressed(&framed);
    framed.advance(PREFIX_BYTES);
    if is_compressed { decompress(&framed, max_bytes) } else { Ok(framed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_complete_at_their_length() {
        let message = [&prefix(3)[..], b"one", &prefix(9)].concat();
        for end in 0..message.len() {
            let complete = (end >= 8).then_some(8);
            assert_eq!(
                first_message(&message[..end], Encoding::Identity, 3),
                Ok(complete),
                "{end} bytes"
            );
        }
    }

    #[test]
    fn compressed_and_long_messages_are_refused() {
        let code =
            |bytes: &[u8]| first_message(bytes, Encoding::Identity, 3).expect_err("refused").code;
        assert_eq!(code(&prefix(4)), Code::ResourceExhausted);
        assert_eq!(code(&[1, 0, 0, 0, 0]), Code::Internal);
        assert_eq!(code(&[2, 0, 0, 0, 0]), Code::Internal);
        assert_eq!(first_message(&[1, 0, 0, 0, 0], Encoding::Gzip, 3), Ok(Some(PREFIX_BYTES)));
    }
}
