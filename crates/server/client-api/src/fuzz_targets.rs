//! Entry points for the fuzzer to the parsers of client input.

use std::rc::Rc;

use http::{HeaderMap, HeaderName, HeaderValue};
use mainstay_grpc::method::Rpc;

use crate::api::{Call, ClientConn, Protocol};
use crate::gateway::websocket_frames::Decoded;
use crate::gateway::{self, websocket_frames};

/// Parses websocket frames that arrive in pieces of `piece` bytes. Returns the messages, and the
/// close code if a frame was refused.
pub fn websocket(bytes: &[u8], piece: usize, max: usize) -> (Vec<Vec<u8>>, Option<u16>) {
    let mut protocol = websocket_frames::protocol(&[], max);
    let mut payloads = Vec::new();
    for piece in bytes.chunks(piece) {
        protocol.get_mut().inbox.extend_from_slice(piece);
        loop {
            match websocket_frames::decode(&mut protocol) {
                Decoded::Refused(code) => return (payloads, Some(code.into())),
                Decoded::Closed => return (payloads, None),
                Decoded::Incomplete => break,
                Decoded::Control => {}
                Decoded::Message(payload) => payloads.push(payload.to_vec()),
            }
        }
    }
    (payloads, None)
}

/// Protocol over which a call arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// gRPC.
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

/// Returns the token in the headers of a request, and whether the client's certificate would count
/// without a token.
pub fn credentials(api: Api, headers: &[(&[u8], &[u8])]) -> (Option<String>, bool) {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name), HeaderValue::from_bytes(value))
        {
            map.append(name, value);
        }
    }
    let metadata = match api {
        Api::Grpc => map,
        Api::Json => gateway::metadata_of_json(&map),
        Api::Websocket => gateway::metadata_of_websocket(&map),
    };
    let peer =
        Rc::new(ClientConn { common_name: Some("name".to_owned()), ..ClientConn::default() });
    let call = Call::new(Rpc::Range.method(), metadata, &peer, Protocol::Grpc);
    (call.token().map(str::to_owned), call.common_name().is_some())
}
