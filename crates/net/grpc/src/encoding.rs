//! Compressed request messages. Answers are never compressed, which every client accepts.

use std::io::Read as _;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::{HeaderMap, HeaderValue};

use crate::{Code, Status};

/// How a client may encode the messages of one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// As they are.
    #[default]
    Identity,
    /// In gzip, where a message's flag says so.
    Gzip,
}

impl Encoding {
    /// Reads the header `grpc-encoding`.
    ///
    /// # Errors
    /// `Unimplemented` in grpc-go's words: etcd has gzip and no other compression.
    pub fn of(headers: &HeaderMap) -> Result<Encoding, Status> {
        match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Ok(Encoding::Identity),
            Some(b"gzip") => Ok(Encoding::Gzip),
            Some(other) => {
                let other = String::from_utf8_lossy(other);
                let text =
                    format!("grpc: Decompressor is not installed for grpc-encoding {other:?}");
                Err(Status::unimplemented(text))
            }
        }
    }

    /// Checks the flag in a message's prefix: 1 means compressed.
    ///
    /// # Errors
    /// `Internal` in grpc-go's words, when the flag is unknown or does not fit the header.
    pub(crate) fn check_flag(self, flag: u8) -> Result<(), Status> {
        match (flag, self) {
            (0, _) | (1, Encoding::Gzip) => Ok(()),
            (1, Encoding::Identity) => {
                let text = "grpc: compressed flag set with identity or empty encoding";
                Err(Status::internal(text))
            }
            (other, _) => {
                let text = format!("grpc: received unexpected payload format {other}");
                Err(Status::internal(text))
            }
        }
    }
}

/// Decompresses a message in gzip. The output never exceeds `max_bytes` by more than one byte,
/// however small the message is.
///
/// # Errors
/// `ResourceExhausted` for a message that would be longer, `Internal` for one that is not gzip.
pub(crate) fn decompress(compressed: &[u8], max_bytes: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    let mut decoder = MultiGzDecoder::new(compressed).take(max_bytes as u64 + 1);
    decoder.read_to_end(&mut message).map_err(|error| {
        Status::internal(format!("grpc: failed to decompress the received message: {error}"))
    })?;
    if message.len() > max_bytes {
        let text =
            format!("grpc: received message after decompression larger than max {max_bytes}");
        return Err(Status::new(Code::ResourceExhausted, text));
    }
    Ok(message.into())
}
