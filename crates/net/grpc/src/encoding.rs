//! Decompression of request messages. Responses are never compressed, which every client accepts.

use std::io::Read as _;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::{HeaderMap, HeaderValue};

use crate::{Code, Status};

/// The compression that a client may apply to the messages of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MessageEncoding {
    /// No compression.
    #[default]
    Identity,
    /// Messages that have the compressed flag set use gzip.
    Gzip,
}

impl MessageEncoding {
    /// Parses the `grpc-encoding` header.
    ///
    /// # Errors
    /// Returns `Unimplemented`, with grpc-go's message, for any compression other than gzip.
    /// etcd supports no other algorithm.
    pub fn from_headers(headers: &HeaderMap) -> Result<MessageEncoding, Status> {
        match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Ok(MessageEncoding::Identity),
            Some(b"gzip") => Ok(MessageEncoding::Gzip),
            Some(name) => {
                let name = String::from_utf8_lossy(name);
                let message =
                    format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
                Err(Status::unimplemented(message))
            }
        }
    }

    /// Checks the flag in a message's prefix: 1 means compressed.
    ///
    /// # Errors
    /// Returns `Internal`, with grpc-go's message, if the flag is unknown or contradicts the
    /// `grpc-encoding` header.
    pub(crate) fn check_compression_flag(self, flag: u8) -> Result<(), Status> {
        match (flag, self) {
            (0, _) | (1, MessageEncoding::Gzip) => Ok(()),
            (1, MessageEncoding::Identity) => {
                let message = "grpc: compressed flag set with identity or empty encoding";
                Err(Status::internal(message))
            }
            (unknown_flag, _) => {
                let message = format!("grpc: received unexpected payload format {unknown_flag}");
                Err(Status::internal(message))
            }
        }
    }
}

/// Decompresses a gzip message. Stops after `max_bytes + 1` bytes of output, so that a small input
/// cannot exhaust memory.
///
/// # Errors
/// Returns `ResourceExhausted` if the output exceeds `max_bytes`, and `Internal` if the input is
/// not valid gzip.
pub(crate) fn decompress(compressed: &[u8], max_bytes: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    let mut decoder = MultiGzDecoder::new(compressed).take(max_bytes as u64 + 1);
    decoder.read_to_end(&mut message).map_err(|error| {
        Status::internal(format!("grpc: failed to decompress the received message: {error}"))
    })?;

    if message.len() > max_bytes {
        let error_message =
            format!("grpc: received message after decompression larger than max {max_bytes}");
        return Err(Status::new(Code::ResourceExhausted, error_message));
    }
    Ok(message.into())
}
