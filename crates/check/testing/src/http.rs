//! Blocking client for well-formed requests of HTTP/1.1, on ureq.
//!
//! The caller opens the streams, so it chooses TLS, unix sockets and timeouts. The client uses no
//! proxy, follows no redirect, and sends no request twice. No status is an error.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use ureq::Agent;
use ureq::config::{AutoHeaderValue, Config};
use ureq::http::{HeaderMap, Request, Uri};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

use crate::wait::TIMEOUT;

/// Longest body that is read. A list of 10,000 Secrets of Kubernetes has 10 MB.
const BODY_BYTES_MAX: u64 = 256 << 20;
/// Size of each buffer of a connection. The longest path must fit.
const BUFFER_BYTES: usize = 64 << 10;

/// Names and values of the headers of a request.
pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// Response of a server.
#[derive(Debug)]
pub struct Response {
    /// Status code, such as 200.
    pub status: u16,
    /// Headers, with names in lower case.
    pub headers: HeaderMap,
    /// Body without its transfer encoding.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body as text. Bytes that are no UTF-8 are replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the first value of a header, if it is text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Sends one request on a new TCP connection to `host:port`. Each read waits for [`TIMEOUT`].
///
/// # Errors
/// See [`Client::request`].
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    headers: Headers<'_>,
    body: &[u8],
) -> io::Result<Response> {
    Client::tcp(address, TIMEOUT).request_once(method, path, headers, body)
}

/// Connection to a server, with or without TLS.
pub trait Stream: Read + Write + Send + Sync {}

impl<S: Read + Write + Send + Sync> Stream for S {}

/// Client of one server. It uses a connection again until a request fails or a header ends it.
pub struct Client(Agent);

impl Client {
    /// Returns a client that calls `open` for each new connection, on the thread of the request.
    pub fn new(open: impl Fn() -> io::Result<Box<dyn Stream>> + Send + Sync + 'static) -> Client {
        let config = Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_age(Duration::MAX)
            .allow_non_standard_methods(true)
            .user_agent(AutoHeaderValue::None)
            .accept(AutoHeaderValue::None)
            .accept_encoding(AutoHeaderValue::None)
            .build();
        Client(Agent::with_parts(config, Opener(Box::new(open)), NoResolver))
    }

    /// Returns a client for plain TCP to `host:port`. Each read waits for `timeout`.
    pub fn tcp(address: &str, timeout: Duration) -> Client {
        let address = address.to_owned();
        Client::new(move || {
            let socket = TcpStream::connect(&address)?;
            socket.set_read_timeout(Some(timeout))?;
            Ok(Box::new(socket))
        })
    }

    /// Sends a request and reads the whole response. `Host` is `127.0.0.1` unless it is given.
    ///
    /// # Errors
    /// The request is malformed, the server cannot be reached, or its response is no complete HTTP.
    /// The request may have had its effect.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: &[u8],
    ) -> io::Result<Response> {
        let mut head = Request::builder().method(method).uri(format!("http://127.0.0.1{path}"));
        for (name, value) in headers {
            head = head.header(*name, *value);
        }
        let response = if body.is_empty() && matches!(method, "GET" | "HEAD") {
            self.0.run(head.body(()).map_err(io::Error::other)?)
        } else {
            self.0.run(head.body(body).map_err(io::Error::other)?)
        };
        let (head, body) = response.map_err(ureq::Error::into_io)?.into_parts();
        let body = body.into_with_config().limit(BODY_BYTES_MAX).read_to_vec();
        let body = body.map_err(ureq::Error::into_io)?;
        Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
    }

    /// Sends a request with `Connection: close`.
    ///
    /// # Errors
    /// See [`Client::request`].
    pub fn request_once(
        self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: &[u8],
    ) -> io::Result<Response> {
        self.request(method, path, &[headers, &[("Connection", "close")]].concat(), body)
    }
}

/// Looks up no name, because the [`Opener`] knows the server.
#[derive(Debug)]
struct NoResolver;

impl Resolver for NoResolver {
    fn resolve(
        &self,
        _: &Uri,
        _: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        Ok(self.empty())
    }
}

/// Gives ureq the streams of the caller.
struct Opener(Box<dyn Fn() -> io::Result<Box<dyn Stream>> + Send + Sync>);

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Opener")
    }
}

impl Connector for Opener {
    type Out = Open;

    fn connect(&self, _: &ConnectionDetails, _: Option<()>) -> Result<Option<Open>, ureq::Error> {
        let buffers = LazyBuffers::new(BUFFER_BYTES, BUFFER_BYTES);
        Ok(Some(Open { stream: (self.0)()?, buffers, unsent: Vec::new() }))
    }
}

/// Open connection. Its only timeouts are those of the stream.
struct Open {
    stream: Box<dyn Stream>,
    buffers: LazyBuffers,
    unsent: Vec<u8>,
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Open")
    }
}

impl Transport for Open {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), ureq::Error> {
        // A request leaves in one piece, because etcd sometimes closes the connection otherwise.
        self.unsent.extend_from_slice(&self.buffers.output()[..amount]);
        Ok(())
    }

    fn await_input(&mut self, _: NextTimeout) -> Result<bool, ureq::Error> {
        if !self.unsent.is_empty() {
            self.stream.write_all(&std::mem::take(&mut self.unsent))?;
            self.stream.flush()?;
        }
        let amount = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        // A silent new connection would hide from a test that the server closed the old one.
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Server that gives one response to each read, and then ends the connection.
    struct Script(std::slice::Iter<'static, &'static str>);

    impl Read for Script {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.next().map_or(Ok(0), |response| response.as_bytes().read(buffer))
        }
    }

    impl Write for Script {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            assert!(bytes.ends_with(b"\r\n\r\nbody"), "a request is one piece");
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_connection_is_used_until_a_request_fails() {
        const RESPONSES: &[&str] = &[
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n",
            "HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nno",
        ];
        let client = Client::new(|| Ok(Box::new(Script(RESPONSES.iter()))));
        let ask = || {
            let response = client.request("POST", "/", &[], b"body").ok()?;
            Some((response.status, response.text()))
        };
        assert_eq!(ask(), Some((200, "abcd".to_owned())));
        assert_eq!(ask(), Some((404, "no".to_owned())));
        assert_eq!(ask(), None);
        assert_eq!(ask(), Some((200, "abcd".to_owned())));
    }
}
