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
    message.encode(out).map_err(|error| Status::internal(error.to_string()))
}
