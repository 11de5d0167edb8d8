//! HTTP/1.1 client with one request for each connection, for other members and for the old
//! discovery service.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, LOCATION, PROXY_AUTHORIZATION};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use mainstay_certificates::with_reason;
use mainstay_config::Url;
use mainstay_dial::{TcpDialer, deadline_after};
use mainstay_types::limits::BOOTSTRAP_RESPONSE_BYTES_MAX;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::proxy::Proxy;

/// Address of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    tls: bool,
    address: Address,
    /// Value of the header `Host`.
    authority: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    /// Host without brackets.
    Tcp(String, u16),
    Unix(PathBuf),
}

impl Target {
    /// Returns the address of a peer URL.
    pub(crate) fn peer(url: &Url) -> Target {
        match url.socket_path() {
            Some(path) => Target {
                tls: url.is_tls(),
                address: Address::Unix(path.into()),
                authority: "localhost".to_owned(),
            },
            None => Target::tcp(url.is_tls(), url.host(), url.port()),
        }
    }

    /// Returns the address of a host, given by name or IP address.
    pub(crate) fn tcp(tls: bool, host: &str, port: u16) -> Target {
        let shown = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Target {
            tls,
            address: Address::Tcp(host.to_owned(), port),
            authority: format!("{shown}:{port}"),
        }
    }

    /// Parses `host`, `host:port` or `[v6]:port` of a URL.
    pub(crate) fn authority(tls: bool, text: &str) -> Option<Target> {
        let (host, port) = match text.strip_prefix('[') {
            Some(v6) => {
                let (host, port) = v6.split_once(']')?;
                (host, if port.is_empty() { port } else { port.strip_prefix(':')? })
            }
            None => text.split_once(':').unwrap_or((text, "")),
        };
        let usual = if tls { 443 } else { 80 };
        let port = if port.is_empty() { usual } else { port.parse().ok()? };
        (!host.is_empty()).then(|| Target::tcp(tls, host, port))
    }

    fn host(&self) -> &str {
        match &self.address {
            Address::Tcp(host, _) => host,
            Address::Unix(_) => "localhost",
        }
    }
}

/// One request.
#[derive(Clone, Debug)]
pub(crate) struct HttpRequest {
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) path: String,
    /// Encoded form, for a PUT.
    pub(crate) form: Option<String>,
}

impl HttpRequest {
    /// Returns a GET of `path`.
    pub(crate) fn get(path: impl Into<String>) -> HttpRequest {
        HttpRequest { method: Method::GET, path: path.into(), form: None }
    }
}

/// Response with any status.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl HttpResponse {
    /// Returns a header's text, or an empty text.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the target of a redirection, if the response is one.
    pub(crate) fn location(&self) -> Option<&str> {
        if !self.status.is_redirection() {
            return None;
        }
        Some(self.headers.get(LOCATION).and_then(|value| value.to_str().ok()).unwrap_or_default())
    }
}

/// Reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    /// The connection timed out.
    #[error("dial tcp {0}: i/o timeout")]
    DialTimeout(String),
    /// The response timed out.
    #[error("context deadline exceeded")]
    Timeout,
    /// The connection failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The response is not valid HTTP.
    #[error("{0}")]
    Http(#[from] hyper::Error),
    /// The request cannot be encoded.
    #[error("{0}")]
    Request(#[from] hyper::http::Error),
    /// The response's body is incomplete or too long.
    #[error("reading the answer: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
}

/// HTTP client.
#[derive(Clone)]
pub(crate) struct Http {
    /// TLS configuration for `https` targets.
    pub(crate) tls: Arc<ClientConfig>,
    /// Name that certificates must contain, instead of the host of the target.
    pub(crate) server_name: Option<String>,
    /// Timeout for a connection to come up.
    pub(crate) dial_timeout: Duration,
    /// Proxy for targets that are not unix sockets.
    pub(crate) proxy: Option<Proxy>,
    /// Whether the environment names the proxy instead.
    pub(crate) uses_proxy_variables: bool,
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Http {
    /// Sends one request on a new connection.
    ///
    /// # Errors
    /// The whole response has not arrived after `within`.
    pub(crate) async fn request(
        &self,
        target: &Target,
        ask: HttpRequest,
        within: Duration,
    ) -> Result<HttpResponse, HttpError> {
        timeout(within, self.exchange(target, ask)).await.unwrap_or(Err(HttpError::Timeout))
    }

    async fn exchange(&self, target: &Target, ask: HttpRequest) -> Result<HttpResponse, HttpError> {
        let late = |_| HttpError::DialTimeout(target.authority.clone());
        let proxy = self.proxy_for(target)?;
        let deadline = deadline_after(self.dial_timeout);
        let connecting = self.connect(target, proxy.as_ref(), deadline);
        let stream = timeout_at(deadline, connecting).await.map_err(late)??;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let by_proxy = proxy.as_ref().filter(|_| !target.tls);
        let uri = match by_proxy {
            Some(_) => format!("http://{}{}", target.authority, ask.path),
            None => ask.path,
        };
        let mut request =
            Request::builder().method(ask.method).uri(uri).header(HOST, &target.authority);
        if let Some(value) = by_proxy.and_then(|proxy| proxy.authorization.as_ref()) {
            request = request.header(PROXY_AUTHORIZATION, value);
        }
        if ask.form.is_some() {
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let body = Bytes::from(ask.form.unwrap_or_default());
        let request = request.body(Full::new(body))?;
        let answer = async {
            let (parts, body) = sender.send_request(request).await?.into_parts();
            let limited = Limited::new(body, BOOTSTRAP_RESPONSE_BYTES_MAX);
            let body = limited.collect().await.map_err(HttpError::Body)?.to_bytes();
            Ok(HttpResponse { status: parts.status, headers: parts.headers, body })
        };
        // The connection makes progress only while it is polled.
        let mut connection = std::pin::pin!(connection);
        let mut answer = std::pin::pin!(answer);
        tokio::select! {
            answer = &mut answer => answer,
            ended = &mut connection => {
                ended?;
                answer.await
            }
        }
    }

    fn proxy_for(&self, target: &Target) -> Result<Option<Proxy>, HttpError> {
        let Address::Tcp(host, port) = &target.address else { return Ok(None) };
        if self.uses_proxy_variables {
            return Proxy::from_environment(host, *port, target.tls);
        }
        Ok(self.proxy.clone())
    }

    async fn connect(
        &self,
        target: &Target,
        proxy: Option<&Proxy>,
        deadline: Instant,
    ) -> Result<Box<dyn Stream>, HttpError> {
        let Some(proxy) = proxy else { return self.open_socket(target, deadline).await };
        let mut stream = self.open_socket(&proxy.target, deadline).await?;
        if !target.tls {
            return Ok(stream);
        }
        proxy.tunnel(&mut stream, &target.authority).await?;
        self.tls_handshake(stream, target).await
    }

    async fn open_socket(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Box<dyn Stream>, HttpError> {
        match &target.address {
            Address::Tcp(host, port) => {
                let socket = TcpDialer::default().dial(host, *port, deadline).await?;
                self.tls_handshake(socket, target).await
            }
            Address::Unix(path) => {
                self.tls_handshake(UnixStream::connect(path).await?, target).await
            }
        }
    }

    async fn tls_handshake<S: Stream + 'static>(
        &self,
        socket: S,
        target: &Target,
    ) -> Result<Box<dyn Stream>, HttpError> {
        if !target.tls {
            return Ok(Box::new(socket));
        }
        let name = self.server_name.as_deref().unwrap_or(target.host());
        let name = ServerName::try_from(name.to_owned()).map_err(std::io::Error::other)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(&self.tls));
        Ok(Box::new(connector.connect(name, socket).await.map_err(with_reason)?))
    }
}
