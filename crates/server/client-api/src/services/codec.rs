//! Protobuf decoding of requests and encoding of responses.

use bytes::{Bytes, BytesMut};
use mainstay_grpc::Status;
use mainstay_proto::Message;

/// Decodes a request message.
pub(super) fn decode<T: Message + Default>(request: Bytes) -> Result<T, Status> {
    T::decode(request).map_err(decode_error_status)
}

/// Returns the status for a message that cannot be decoded.
pub(super) fn decode_error_status(error: mainstay_proto::prost::DecodeError) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: proto: {error}"))
}

/// Appends an encoded response message.
pub(super) fn encode(out: &mut BytesMut, message: &impl Message) -> Result<(), Status> {
    // Reserve up front, because growing the buffer could take up to three times the memory.
    out.reserve(message.encoded_len());
    message.encode_raw(out);
    Ok(())
}
