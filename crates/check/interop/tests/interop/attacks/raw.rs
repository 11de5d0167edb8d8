//! Raw bytes on a socket, for requests that no library would send.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Types of HTTP/2 frames.
pub(crate) mod frame_type {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PING: u8 = 6;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

// Flags of HTTP/2 frames.
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// Encodes an HTTP/2 frame with its nine-byte header.
pub(crate) fn encode_frame(frame_type: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("the length fits in u32").to_be_bytes();
    [&len[1..], &[frame_type, flags], &stream_id.to_be_bytes(), payload].concat()
}

/// Returns the connection preface of an HTTP/2 client.
pub(crate) fn preface() -> Vec<u8> {
    [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &encode_frame(frame_type::SETTINGS, 0, 0, &[])]
        .concat()
}

/// Encodes a header field as a literal without indexing.
pub(crate) fn encode_header_field(name: &str, value: &str) -> Vec<u8> {
    let encode_string = |text: &str| {
        let mut buffer = Vec::new();
        if text.len() < 127 {
            buffer.push(text.len() as u8);
        } else {
            // Longer lengths continue in groups of seven bits, lowest first (RFC 7541, 5.1).
            buffer.push(127);
            let mut remaining_len = text.len() - 127;
            while remaining_len >= 128 {
                buffer.push((remaining_len % 128) as u8 | 128);
                remaining_len /= 128;
            }
            buffer.push(remaining_len as u8);
        }
        buffer.extend_from_slice(text.as_bytes());
        buffer
    };

    [vec![0], encode_string(name), encode_string(value)].concat()
}

/// Encodes the headers of a gRPC call to `path`, which may be invalid.
pub(crate) fn encode_grpc_headers(path: &str) -> Vec<u8> {
    [
        encode_header_field(":method", "POST"),
        encode_header_field(":scheme", "http"),
        encode_header_field(":path", path),
        encode_header_field(":authority", "member"),
        encode_header_field("content-type", "application/grpc"),
        encode_header_field("te", "trailers"),
    ]
    .concat()
}

/// Opens a socket with timeouts.
pub(crate) fn open(endpoint: &str) -> TcpStream {
    let socket = TcpStream::connect(endpoint).expect("the member accepts connections");
    let timeout = Some(Duration::from_secs(10));
    socket.set_read_timeout(timeout).expect("the timeout is valid");
    socket.set_write_timeout(timeout).expect("the timeout is valid");
    socket
}

/// Reads until the other end closes the connection, or sends nothing for `idle_timeout`.
pub(crate) fn drain(socket: &mut TcpStream, idle_timeout: Duration) -> Vec<u8> {
    socket.set_read_timeout(Some(idle_timeout)).expect("the timeout is valid");
    let mut received_bytes = Vec::new();
    let mut chunk = [0; 4096];
    while let Ok(read_len @ 1..) = socket.read(&mut chunk) {
        received_bytes.extend_from_slice(&chunk[..read_len]);
    }
    received_bytes
}

/// Returns whether the other end closes the connection within `timeout`.
pub(crate) fn closes_within(socket: &mut TcpStream, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let mut chunk = [0; 4096];
    loop {
        let remaining_time = deadline.saturating_duration_since(Instant::now());
        if remaining_time.is_zero() {
            return false;
        }

        socket.set_read_timeout(Some(remaining_time)).expect("the timeout is valid");
        match socket.read(&mut chunk) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => {
                use std::io::ErrorKind::{TimedOut, WouldBlock};
                return !matches!(error.kind(), TimedOut | WouldBlock);
            }
        }
    }
}

/// Sends `chunk` up to `max_repeats` times, and stops at the first error or write timeout.
pub(crate) fn send_until_blocked(socket: &mut TcpStream, chunk: &[u8], max_repeats: usize) {
    for _ in 0..max_repeats {
        if socket.write_all(chunk).is_err() {
            break;
        }
    }
}

/// Sends an HTTP/1.1 request, and returns the whole response.
pub(crate) fn send_http_request(endpoint: &str, head: &str, body: &str) -> String {
    let mut socket = open(endpoint);
    let len = body.len();
    let request = format!("{head}\r\nConnection: close\r\nContent-Length: {len}\r\n\r\n{body}");
    // The member may refuse the request before the body is sent.
    let _ = socket.write_all(request.as_bytes());

    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}
