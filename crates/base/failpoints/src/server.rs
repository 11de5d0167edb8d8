//! An HTTP server that controls failpoints, compatible with etcd's gofail.
//!
//! `GOFAIL_FAILPOINTS` sets failpoints at startup, and `GOFAIL_HTTP` is the server's address.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use crate::points::{self, FailPointError};

/// Maximum number of bytes read from a request body. A body holds only gofail *terms*, which are
/// short actions such as `sleep(100)`.
const BODY_BYTES_MAX: u64 = 64 * 1024;
/// Read timeout for each connection.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// Sets the failpoints in `GOFAIL_FAILPOINTS`, and starts the server if `GOFAIL_HTTP` is set.
///
/// # Errors
/// Fails if a failpoint or its terms are not recognized, or the address cannot be bound.
pub fn init_from_env() -> io::Result<()> {
    if let Ok(assignments) = std::env::var("GOFAIL_FAILPOINTS") {
        points::set_many(&assignments).map_err(io::Error::other)?;
    }

    if let Ok(address) = std::env::var("GOFAIL_HTTP") {
        let listener = TcpListener::bind(&address)?;
        std::thread::Builder::new().name("failpoints".into()).spawn(move || {
            for socket in listener.incoming().flatten() {
                // A broken connection affects only its own client.
                let _ = serve_connection(socket);
            }
        })?;
    }
    Ok(())
}

fn serve_connection(mut socket: TcpStream) -> io::Result<()> {
    socket.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    let mut reader = BufReader::new(socket.try_clone()?);

    let mut line = String::new();
    reader.read_line(&mut line)?;
    let mut request_line_fields = line.split(' ');
    let method = request_line_fields.next().unwrap_or("").to_owned();
    let target = request_line_fields.next().unwrap_or("").to_owned();

    let mut content_length = 0;
    loop {
        line.clear();
        if reader.read_line(&mut line)? == 0 || line.trim().is_empty() {
            break;
        }
        let (name, value) = line.split_once(':').unwrap_or(("", ""));
        if name.eq_ignore_ascii_case("content-length") {
            content_length = value.trim().parse().unwrap_or(0);
        } else if name.eq_ignore_ascii_case("expect") {
            socket.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
    }

    let mut request_body = String::new();
    reader.take(u64::min(content_length, BODY_BYTES_MAX)).read_to_string(&mut request_body)?;

    // A failpoint that kills the process must wait until the response has been sent.
    let _guard = points::suppress_panics();
    let (status, response_body) = handle_request(&method, &target, &request_body);
    let response_head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        response_body.len()
    );
    socket.write_all(response_head.as_bytes())?;
    socket.write_all(response_body.as_bytes())?;
    socket.flush()
}

/// Executes a request, and returns the same status line and body as gofail's runtime.
fn handle_request(method: &str, target: &str, body: &str) -> (&'static str, String) {
    const OK: &str = "200 OK";
    const NO_CONTENT: &str = "204 No Content";
    const BAD_REQUEST: &str = "400 Bad Request";
    const NOT_FOUND: &str = "404 Not Found";

    let Some(name) = target.strip_prefix('/') else {
        return (BAD_REQUEST, "malformed request URI\n".into());
    };
    let to_response = |result: Result<(), FailPointError>, error_prefix: &str| match result {
        Ok(()) => (NO_CONTENT, String::new()),
        Err(error) => (BAD_REQUEST, format!("{error_prefix}{error}\n")),
    };

    match (method, name.strip_suffix("/count")) {
        ("PUT", _) if name.eq_ignore_ascii_case("failpoints") => {
            to_response(points::set_many(body), "fail to set failpoint: ")
        }
        ("PUT", _) => to_response(points::set(name, body), "fail to set failpoint: "),
        ("DELETE", _) => to_response(points::clear(name), "failed to delete failpoint "),
        ("GET", None) if name.is_empty() => {
            let lines = points::list().into_iter().map(|(name, terms)| format!("{name}={terms}\n"));
            (OK, lines.collect())
        }
        ("GET", Some(name)) => match points::trigger_count(name) {
            Ok(count) => (OK, count.to_string()),
            Err(error) => (NOT_FOUND, format!("failed to GET: {error}\n")),
        },
        ("GET", None) => match points::terms(name) {
            Ok(terms) => (OK, format!("{terms}\n")),
            Err(error) => (NOT_FOUND, format!("failed to GET: {error}\n")),
        },
        _ => ("405 Method Not Allowed", "Method not allowed\n".into()),
    }
}
