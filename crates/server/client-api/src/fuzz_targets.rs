//! Entry points that expose the parsers of client input to the fuzzer.

use std::rc::Rc;

use http::{HeaderMap, HeaderName, HeaderValue};
use mainstay_grpc::method::Rpc;

use crate::api::{ClientConn, Protocol, RpcCall};
use crate::gateway::websocket_frames::DecodeOutcome;
use crate::gateway::{self, websocket_frames};

/// Decodes websocket frames that arrive in chunks of `chunk_len` bytes. Returns the messages, and
/// the close code if a frame was rejected.
pub fn decode_websocket_frames(
    bytes: &[u8],
    chunk_len: usize,
    max_message_bytes: usize,
) -> (Vec<Vec<u8>>, Option<u16>) {
    let mut protocol = websocket_frames::new_server_protocol(&[], max_message_bytes);
    let mut payloads = Vec::new();
    for chunk in bytes.chunks(chunk_len) {
        protocol.get_mut().inbox.extend_from_slice(chunk);
        loop {
            match websocket_frames::decode(&mut protocol) {
                DecodeOutcome::Refused(code) => return (payloads, Some(code.into())),
                DecodeOutcome::Closed => return (payloads, None),
                DecodeOutcome::Incomplete => break,
                DecodeOutcome::Control => {}
                DecodeOutcome::Message(payload) => payloads.push(payload.to_vec()),
            }
        }
    }
    (payloads, None)
}

/// Protocol over which a call arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientProtocol {
    /// Protobuf messages over HTTP/2.
    Grpc,
    /// JSON over HTTP.
    Json,
    /// JSON over a websocket.
    Websocket,
}

impl ClientProtocol {
    /// All protocols.
    pub const ALL: [ClientProtocol; 3] =
        [ClientProtocol::Grpc, ClientProtocol::Json, ClientProtocol::Websocket];
}

/// Returns the auth token in the request headers, and whether a client certificate could
/// authenticate the call in the absence of a token.
pub fn extract_credentials(
    protocol: ClientProtocol,
    headers: &[(&[u8], &[u8])],
) -> (Option<String>, bool) {
    let mut header_map = HeaderMap::new();
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name), HeaderValue::from_bytes(value))
        {
            header_map.append(name, value);
        }
    }

    let metadata = match protocol {
        ClientProtocol::Grpc => header_map,
        ClientProtocol::Json => gateway::build_json_metadata(&header_map),
        ClientProtocol::Websocket => gateway::build_websocket_metadata(&header_map),
    };

    let client =
        Rc::new(ClientConn { common_name: Some("name".to_owned()), ..ClientConn::default() });
    let call = RpcCall::new(Rpc::Range.method(), metadata, &client, Protocol::Grpc);
    (call.token().map(str::to_owned), call.common_name().is_some())
}
