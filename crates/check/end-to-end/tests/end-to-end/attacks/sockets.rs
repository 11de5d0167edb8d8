//! Blocking sockets with timeouts, for attacks that stall or flood a connection.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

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
