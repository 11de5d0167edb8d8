//! Blocking HTTP/1.1 client for well-formed requests, built on ureq.
//!
//! The caller opens the connections and therefore controls TLS, Unix sockets and timeouts. The
//! client does not use proxies, follow redirects or retry. Error statuses are returned as ordinary
//! responses.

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

/// Maximum size of a response body. For scale, a list of 10,000 Kubernetes Secrets is 10 MB.
const BODY_BYTES_MAX: u64 = 256 << 20;
/// Size of a connection's input and output buffers. The longest request path must fit.
const BUFFER_BYTES: usize = 64 << 10;

/// Request headers as name-value pairs.
pub type HttpHeaderPairs<'a> = &'a [(&'a str, &'a str)];

/// An HTTP response whose body has been read completely.
#[derive(Debug)]
pub struct TestHttpResponse {
    /// Status code, such as 200.
    pub status: u16,
    /// Headers, with names in lower case.
    pub headers: HeaderMap,
    /// Response body, with any chunked transfer encoding removed.
    pub body: Vec<u8>,
}

impl TestHttpResponse {
    /// Returns the body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the first value of a header, if it is text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Sends one request on a new TCP connection to `host:port`, with a read timeout of [`TIMEOUT`].
///
/// # Errors
/// See [`TestHttpClient::request`].
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    headers: HttpHeaderPairs<'_>,
    body: &[u8],
) -> io::Result<TestHttpResponse> {
    TestHttpClient::tcp(address, TIMEOUT).request_once(method, path, headers, body)
}

/// Connection to a server, with or without TLS.
pub trait TestHttpStream: Read + Write + Send + Sync {}

impl<S: Read + Write + Send + Sync> TestHttpStream for S {}

/// HTTP client for one server. It reuses its connection until a request fails or either side sends
/// `Connection: close`.
pub struct TestHttpClient(Agent);

impl TestHttpClient {
    /// Creates a client that calls `connect`, on the requesting thread, for each new connection.
    pub fn new(
        connect: impl Fn() -> io::Result<Box<dyn TestHttpStream>> + Send + Sync + 'static,
    ) -> TestHttpClient {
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
        TestHttpClient(Agent::with_parts(config, CallbackConnector(Box::new(connect)), NoResolver))
    }

    /// Creates a client that connects to `host:port` over plain TCP, with a read `timeout`.
    pub fn tcp(address: &str, timeout: Duration) -> TestHttpClient {
        let address = address.to_owned();
        TestHttpClient::new(move || {
            let socket = TcpStream::connect(&address)?;
            socket.set_read_timeout(Some(timeout))?;
            Ok(Box::new(socket))
        })
    }

    /// Sends a request and reads the whole response. The `Host` header defaults to `127.0.0.1`.
    ///
    /// # Errors
    /// Fails if the request is malformed, the server is unreachable, or the response is invalid or
    /// incomplete. The request may have taken effect nonetheless.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: HttpHeaderPairs<'_>,
        body: &[u8],
    ) -> io::Result<TestHttpResponse> {
        let mut builder = Request::builder().method(method).uri(format!("http://127.0.0.1{path}"));
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }

        let response = if body.is_empty() && matches!(method, "GET" | "HEAD") {
            self.0.run(builder.body(()).map_err(io::Error::other)?)
        } else {
            self.0.run(builder.body(body).map_err(io::Error::other)?)
        };

        let (head, body) = response.map_err(ureq::Error::into_io)?.into_parts();
        let body = body
            .into_with_config()
            .limit(BODY_BYTES_MAX)
            .read_to_vec()
            .map_err(ureq::Error::into_io)?;
        Ok(TestHttpResponse { status: head.status.as_u16(), headers: head.headers, body })
    }

    /// Sends a request with `Connection: close`.
    ///
    /// # Errors
    /// See [`TestHttpClient::request`].
    pub fn request_once(
        self,
        method: &str,
        path: &str,
        headers: HttpHeaderPairs<'_>,
        body: &[u8],
    ) -> io::Result<TestHttpResponse> {
        self.request(method, path, &[headers, &[("Connection", "close")]].concat(), body)
    }
}

/// Resolver that does nothing, because [`CallbackConnector`] already knows where to connect.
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

/// Opens ureq's connections with the caller's callback.
struct CallbackConnector(Box<dyn Fn() -> io::Result<Box<dyn TestHttpStream>> + Send + Sync>);

impl fmt::Debug for CallbackConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallbackConnector")
    }
}

impl Connector for CallbackConnector {
    type Out = StreamTransport;

    fn connect(
        &self,
        _: &ConnectionDetails,
        _: Option<()>,
    ) -> Result<Option<StreamTransport>, ureq::Error> {
        let buffers = LazyBuffers::new(BUFFER_BYTES, BUFFER_BYTES);
        Ok(Some(StreamTransport { stream: (self.0)()?, buffers, pending_output: Vec::new() }))
    }
}

/// Adapts the caller's stream to ureq. Only the stream's own timeouts apply.
struct StreamTransport {
    stream: Box<dyn TestHttpStream>,
    buffers: LazyBuffers,
    pending_output: Vec<u8>,
}

impl fmt::Debug for StreamTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamTransport")
    }
}

impl Transport for StreamTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), ureq::Error> {
        // Buffer the request and write it all together. Otherwise etcd sometimes closes the
        // connection.
        self.pending_output.extend_from_slice(&self.buffers.output()[..amount]);
        Ok(())
    }

    fn await_input(&mut self, _: NextTimeout) -> Result<bool, ureq::Error> {
        if !self.pending_output.is_empty() {
            self.stream.write_all(&std::mem::take(&mut self.pending_output))?;
            self.stream.flush()?;
        }

        let read_len = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        self.buffers.input_appended(read_len);
        Ok(read_len > 0)
    }

    fn is_open(&mut self) -> bool {
        // Reconnecting silently would hide from the test that the server closed the connection.
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fake connection that returns one canned response per read, followed by EOF.
    struct ScriptedServer(std::slice::Iter<'static, &'static str>);

    impl Read for ScriptedServer {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.next().map_or(Ok(0), |response| response.as_bytes().read(buffer))
        }
    }

    impl Write for ScriptedServer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            assert!(bytes.ends_with(b"\r\n\r\nbody"), "the request must be sent in a single write");
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn http_client_reuses_connection_until_request_fails() {
        const RESPONSES: &[&str] = &[
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n",
            "HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nno",
        ];
        let client = TestHttpClient::new(|| Ok(Box::new(ScriptedServer(RESPONSES.iter()))));
        let send_request = || {
            let response = client.request("POST", "/", &[], b"body").ok()?;
            Some((response.status, response.text()))
        };

        assert_eq!(send_request(), Some((200, "abcd".to_owned())));
        assert_eq!(send_request(), Some((404, "no".to_owned())));
        assert_eq!(send_request(), None);
        assert_eq!(send_request(), Some((200, "abcd".to_owned())));
    }
}
