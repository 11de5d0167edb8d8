//! Decoding of requests, and encoding of responses.

use bytes::{Bytes, BytesMut};
use mainstay_grpc::Status;
use mainstay_proto::Message;

/// Decodes a request message.
pub(super) fn decode<T: Message + Default>(request: Bytes) -> Result<T, Status> {
    T::decode(request).map_err(undecodable)
}

/// Returns the status for a message that cannot be decoded.
pub(super) fn undecodable(error: mainstay_proto::prost::DecodeError) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: proto: {error}"))
}

/// Appends an encoded response message.
pub(super) fn encode(out: &mut BytesMut, message: &impl Message) -> Result<(), Status> {
    // A buffer that grows would take up to three times the memory.
    out.reserve(message.encoded_len());
    message.encode_raw(out);
    Ok(())
}
