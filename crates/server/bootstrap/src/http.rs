//! Requests to peers and to the v2 discovery service. Each has a connection of its own.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, LOCATION};
use hyper::{Method, Request, StatusCode};
use mainstay_certificates::with_handshake_reason;
use mainstay_config::Url;
use mainstay_dial::http::{ByteStream, address_to_proxy, send_once};
use mainstay_dial::{TcpDialer, deadline_after};
use mainstay_types::limits::BOOTSTRAP_RESPONSE_BYTES_MAX;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::proxy::ProxyEndpoint;

/// The server to which a request is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HttpTarget {
    uses_tls: bool,
    address: Address,
    /// Value of the `Host` header.
    authority: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    /// Host and port. IPv6 addresses have no brackets.
    Tcp(String, u16),
    Unix(PathBuf),
}

impl HttpTarget {
    /// Converts a peer URL, which may refer to a Unix socket.
    pub(crate) fn from_peer_url(url: &Url) -> HttpTarget {
        match url.socket_path() {
            Some(path) => HttpTarget {
                uses_tls: url.is_tls(),
                address: Address::Unix(path.into()),
                authority: "localhost".to_owned(),
            },
            None => HttpTarget::tcp(url.is_tls(), url.host(), url.port()),
        }
    }

    /// Creates a TCP target. `host` is a hostname or an IP address without brackets.
    pub(crate) fn tcp(uses_tls: bool, host: &str, port: u16) -> HttpTarget {
        let url_host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        HttpTarget {
            uses_tls,
            address: Address::Tcp(host.to_owned(), port),
            authority: format!("{url_host}:{port}"),
        }
    }

    /// Parses the authority of a URL: `host`, `host:port` or `[ipv6]:port`.
    pub(crate) fn from_authority(uses_tls: bool, authority: &str) -> Option<HttpTarget> {
        let (host, port) = match authority.strip_prefix('[') {
            Some(ipv6_and_port) => {
                let (host, port) = ipv6_and_port.split_once(']')?;
                (host, if port.is_empty() { port } else { port.strip_prefix(':')? })
            }
            None => authority.split_once(':').unwrap_or((authority, "")),
        };

        let default_port = if uses_tls { 443 } else { 80 };
        let port = if port.is_empty() { default_port } else { port.parse().ok()? };
        (!host.is_empty()).then(|| HttpTarget::tcp(uses_tls, host, port))
    }

    fn host(&self) -> &str {
        match &self.address {
            Address::Tcp(host, _) => host,
            Address::Unix(_) => "localhost",
        }
    }
}

/// An HTTP request, independent of the server that it is sent to.
#[derive(Clone, Debug)]
pub(crate) struct HttpRequest {
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) path: String,
    /// URL-encoded form to send as the body.
    pub(crate) form: Option<String>,
}

impl HttpRequest {
    pub(crate) fn get(path: impl Into<String>) -> HttpRequest {
        HttpRequest { method: Method::GET, path: path.into(), form: None }
    }
}

/// A fully buffered response. The status may indicate an error.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl HttpResponse {
    /// Returns the value of a header, or `""` if it is missing or not ASCII.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the `Location` of a redirect (`""` if missing), or `None` for other responses.
    pub(crate) fn redirect_location(&self) -> Option<&str> {
        if !self.status.is_redirection() {
            return None;
        }
        Some(self.headers.get(LOCATION).and_then(|value| value.to_str().ok()).unwrap_or_default())
    }
}

/// Failure to send a request or to receive its response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    /// Connecting to the server timed out.
    #[error("dial tcp {0}: i/o timeout")]
    DialTimeout(String),
    /// The response timed out.
    #[error("context deadline exceeded")]
    Timeout,
    /// The connection failed, or the response is invalid or too long.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The request cannot be encoded.
    #[error("{0}")]
    Request(#[from] hyper::http::Error),
}

/// HTTP client that supports TLS, proxies and Unix sockets.
#[derive(Clone)]
pub(crate) struct HttpClient {
    /// TLS configuration for `https` targets.
    pub(crate) tls: Arc<ClientConfig>,
    /// Name that certificates must contain, instead of the host of the target.
    pub(crate) server_name: Option<String>,
    /// Timeout for establishing a connection, including the TLS handshake.
    pub(crate) dial_timeout: Duration,
    /// Proxy for TCP targets.
    pub(crate) proxy: Option<ProxyEndpoint>,
    /// Whether to take the proxy from environment variables instead of `proxy`.
    pub(crate) uses_proxy_variables: bool,
}

impl HttpClient {
    /// Sends one request on a new connection.
    ///
    /// # Errors
    /// Fails on a connection or protocol error, or if the response is not complete within
    /// `time_limit`.
    pub(crate) async fn send_request(
        &self,
        target: &HttpTarget,
        request: HttpRequest,
        time_limit: Duration,
    ) -> Result<HttpResponse, HttpError> {
        timeout(time_limit, self.round_trip(target, request))
            .await
            .unwrap_or(Err(HttpError::Timeout))
    }

    async fn round_trip(
        &self,
        target: &HttpTarget,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let to_timeout_error = |_| HttpError::DialTimeout(target.authority.clone());
        let proxy = self.proxy_for(target)?;
        let deadline = deadline_after(self.dial_timeout);
        let connect_future = self.connect(target, proxy.as_ref(), deadline);
        let stream = timeout_at(deadline, connect_future).await.map_err(to_timeout_error)??;

        let mut builder = Request::builder()
            .method(request.method)
            .uri(request.path)
            .header(HOST, target.authority.as_bytes());
        if request.form.is_some() {
            builder = builder.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let mut request = builder.body(Bytes::from(request.form.unwrap_or_default()))?;
        if let Some(proxy) = proxy.filter(|_| !target.uses_tls) {
            address_to_proxy(&mut request, &target.authority, proxy.authorization.as_deref());
        }

        let response = send_once(stream, request, BOOTSTRAP_RESPONSE_BYTES_MAX).await?;
        let (head, body) = response.into_parts();
        Ok(HttpResponse { status: head.status, headers: head.headers, body })
    }

    fn proxy_for(&self, target: &HttpTarget) -> Result<Option<ProxyEndpoint>, HttpError> {
        let Address::Tcp(host, port) = &target.address else { return Ok(None) };
        if self.uses_proxy_variables {
            return ProxyEndpoint::from_environment(host, *port, target.uses_tls);
        }
        Ok(self.proxy.clone())
    }

    async fn connect(
        &self,
        target: &HttpTarget,
        proxy: Option<&ProxyEndpoint>,
        deadline: Instant,
    ) -> Result<Box<dyn ByteStream>, HttpError> {
        let Some(proxy) = proxy else { return self.open_socket(target, deadline).await };

        let mut stream = self.open_socket(&proxy.target, deadline).await?;
        if !target.uses_tls {
            return Ok(stream);
        }
        proxy.open_tunnel(&mut stream, &target.authority).await?;
        self.wrap_in_tls_if_needed(stream, target).await
    }

    async fn open_socket(
        &self,
        target: &HttpTarget,
        deadline: Instant,
    ) -> Result<Box<dyn ByteStream>, HttpError> {
        match &target.address {
            Address::Tcp(host, port) => {
                let socket = TcpDialer::default().dial(host, *port, deadline).await?;
                self.wrap_in_tls_if_needed(socket, target).await
            }
            Address::Unix(path) => {
                self.wrap_in_tls_if_needed(UnixStream::connect(path).await?, target).await
            }
        }
    }

    async fn wrap_in_tls_if_needed<S: ByteStream + 'static>(
        &self,
        socket: S,
        target: &HttpTarget,
    ) -> Result<Box<dyn ByteStream>, HttpError> {
        if !target.uses_tls {
            return Ok(Box::new(socket));
        }

        let name = self.server_name.as_deref().unwrap_or(target.host());
        let name = ServerName::try_from(name.to_owned()).map_err(std::io::Error::other)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(&self.tls));
        Ok(Box::new(connector.connect(name, socket).await.map_err(with_handshake_reason)?))
    }
}
