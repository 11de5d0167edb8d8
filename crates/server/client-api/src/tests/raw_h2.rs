//! Hand-written HTTP/2 frames, for tests that send what an HTTP library would refuse to.

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

/// The client connection preface, including an empty SETTINGS frame.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

// Frame types (RFC 9113, section 6).
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

// Frame flags.
pub(super) const END_STREAM: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;

/// Connects and sends the preface, without waiting for the server's SETTINGS.
pub(super) async fn connect_h2(address: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.expect("the server listens");
    socket.write_all(PREFACE).await.expect("sent");
    socket
}

/// Encodes a frame, without checking that it is valid.
pub(super) fn h2_frame(frame_type: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
    let payload_len = u32::try_from(payload.len()).expect("the length fits in u32");
    let [_, high, middle, low] = payload_len.to_be_bytes();

    let mut frame = vec![high, middle, low, frame_type, flags];
    frame.extend(stream_id.to_be_bytes());
    frame.extend(payload);
    frame
}
