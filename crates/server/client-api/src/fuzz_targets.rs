//! Entry points that expose the parsers of client input to the fuzzer.

use std::rc::Rc;

use http::{HeaderMap, HeaderName, HeaderValue};
use mainstay_grpc::method::Rpc;

use crate::api::{Call, ClientConn, Protocol};
use crate::gateway::websocket_frames::DecodeOutcome;
use crate::gateway::{self, websocket_frames};

/// Decodes websocket frames that arrive in chunks of `chunk_len` bytes. Returns the messages, and
/// the close code if a frame was rejected.
// RENAME websocket=decode_websocket_frames
pub fn websocket(
    bytes: &[u8],
    chunk_len: usize,
    max_message_bytes: usize,
) -> (Vec<Vec<u8>>, Option<u16>) {
    let mut protocol = websocket_frames::protocol(&[], max_message_bytes);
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
// RENAME Api=ClientProtocol
pub enum Api {
    /// Protobuf messages over HTTP/2.
    Grpc,
    /// JSON over HTTP.
    Json,
    /// JSON over a websocket.
    Websocket,
}

impl Api {
    /// All protocols.
    pub const ALL: [Api; 3] = [Api::Grpc, Api::Json, Api::Websocket];
}

/// Returns the auth token in the request headers, and whether a client certificate could
/// authenticate the call in the absence of a token.
// RENAME credentials=extract_credentials
pub fn credentials(protocol: Api, headers: &[(&[u8], &[u8])]) -> (Option<String>, bool) {
    let mut header_map = HeaderMap::new();
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name), HeaderValue::from_bytes(value))
        {
            header_map.append(name, value);
        }
    }

    let metadata = match protocol {
        Api::Grpc => header_map,
        Api::Json => gateway::build_json_metadata(&header_map),
        Api::Websocket => gateway::build_websocket_metadata(&header_map),
    };

    let client =
        Rc::new(ClientConn { common_name: Some("name".to_owned()), ..ClientConn::default() });
    let call = Call::new(Rpc::Range.method(), metadata, &client, Protocol::Grpc);
    (call.token().map(str::to_owned), call.common_name().is_some())
}
