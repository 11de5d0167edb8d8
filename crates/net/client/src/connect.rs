//! Connects to endpoints: parses their URLs, opens sockets, and completes TLS and HTTP/2
//! handshakes.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use mainstay_certificates::{
    AcceptAnyServer, CaPool, ServerVerifier, certified_key, read_certificates, read_private_key,
    read_trusted_certificates,
};
use mainstay_dial::http::{ByteStream, send_once};
use mainstay_dial::{HttpProxy, TcpDialer, deadline_after};
use mainstay_types::url::split_authority;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::aws_lc_rs;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::ClientOptions;
use crate::cluster::CallError;
use crate::first_frame::{SettingsDetector, SettingsResult, format_error_chain};
use crate::tls_stream::{EncryptedStream, explain_tls_error};

/// Minimum interval of HTTP/2 pings, as in Go's client. etcd closes connections that ping too often
/// (`--grpc-keepalive-min-time`, 5 s by default).
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// An error that occurred while connecting or logging in.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The endpoint could not be parsed.
    #[error("endpoint {0:?} is not host:port or a URL with http, https, unix or unixs")]
    InvalidEndpoint(String),
    /// The endpoint has no TLS, and [`ClientOptions::requires_tls`] is set.
    #[error(
        "no credentials are sent to {0}, because it does not use TLS and the given endpoints do"
    )]
    TlsRequired(String),
    /// A certificate or key file cannot be used.
    #[error("{path}: {reason}")]
    File {
        /// Path of the certificate or key file.
        path: PathBuf,
        /// Why the file could not be read or used.
        reason: String,
    },
    /// The server rejected the login.
    #[error("{}", .0.message())]
    LoginRejected(#[from] tonic::Status),
    /// The server did not respond in time.
    #[error("no answer in time")]
    TimedOut,
    /// Connecting failed, or the connection broke before the server had replied.
    #[error("{}", format_error_chain(.0))]
    Io(#[from] std::io::Error),
    /// tonic could not establish the channel.
    #[error("{}", ConnectError::format_transport_error(.0))]
    Transport(#[from] tonic::transport::Error),
    /// All endpoints failed. Contains an `(endpoint, error message)` pair for each.
    #[error("no endpoint can be used{}", format_endpoint_errors(.0))]
    Unreachable(Vec<(String, String)>),
}

fn format_endpoint_errors(errors: &[(String, String)]) -> String {
    errors.iter().map(|(endpoint, message)| format!("; {endpoint}: {message}")).collect()
}

/// A parsed endpoint: the address to dial, and whether to use TLS.
#[derive(Clone, Debug)]
struct DialTarget {
    address: DialAddress,
    uses_tls: bool,
}

#[derive(Clone, Debug)]
enum DialAddress {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

impl DialTarget {
    /// Returns the `:authority` for requests. For a unix socket this is its file name, as in
    /// Go's client, or `localhost` if the file name is not a valid host.
    fn authority(&self) -> String {
        match &self.address {
            DialAddress::Tcp { host, port } => format!("{host}:{port}"),
            DialAddress::Unix(path) => {
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                let is_valid_host = name.parse::<http::uri::Authority>().is_ok();
                if is_valid_host { name } else { "localhost" }.to_owned()
            }
        }
    }

    /// Returns the host without brackets, for which the server's certificate must be valid. For a
    /// unix socket this is the last part of its path, as in Go's client.
    fn host(&self) -> String {
        match &self.address {
            DialAddress::Tcp { host, .. } => {
                host.trim_start_matches('[').trim_end_matches(']').to_owned()
            }
            DialAddress::Unix(_) => {
                let authority = self.authority();
                let name = authority.rsplit_once(':').map_or(&*authority, |(name, _)| name);
                name.to_owned()
            }
        }
    }
}

/// Parses `unix:PATH` and `unix://PATH`, and both with `unixs` for TLS.
fn parse_unix_endpoint(endpoint: &str) -> Option<DialTarget> {
    let (scheme, path) = endpoint.split_once(':')?;
    let tls = match scheme {
        "unixs" => true,
        "unix" => false,
        _ => return None,
    };
    let path = path.strip_prefix("//").unwrap_or(path);
    (!path.is_empty())
        .then(|| DialTarget { address: DialAddress::Unix(PathBuf::from(path)), uses_tls: tls })
}

/// Opens a channel that reconnects automatically.
pub(crate) async fn open_channel(
    endpoint: &str,
    options: &ClientOptions,
) -> Result<Channel, ConnectError> {
    let connector = Connector::new(endpoint, options, b"h2")?;
    let channel_builder = configure_endpoint(&connector, endpoint, options)?;
    Ok(channel_builder.connect_with_connector(connector).await?)
}

/// Opens a channel and waits for the server's HTTP/2 SETTINGS frame, giving up after the dial
/// timeout or at `overall_deadline`. The channel does not reconnect: once the connection is lost,
/// calls fail with [`ConnectionClosed`].
pub(crate) async fn connect_and_await_settings(
    endpoint: &str,
    options: &ClientOptions,
    overall_deadline: Instant,
) -> Result<Channel, ConnectError> {
    let connector = Connector::new(endpoint, options, b"h2")?;
    let channel_builder = configure_endpoint(&connector, endpoint, options)?;
    let deadline = deadline_after(options.dial_timeout).min(overall_deadline);
    let is_plaintext = connector.tls.is_none();

    let (result_sender, result_receiver) = oneshot::channel();
    let handshake = async {
        let dial = PendingDial { connector, deadline, result_sender };
        let channel = channel_builder.connect_with_connector(OneShotConnector(Some(dial))).await?;
        let result = result_receiver.await.map_err(|_| ConnectError::TimedOut)?;
        result.map_err(|error| if is_plaintext { explain_missing_tls(error) } else { error })?;
        Ok(channel)
    };
    timeout_at(deadline, handshake).await.unwrap_or(Err(ConnectError::TimedOut))
}

fn configure_endpoint(
    connector: &Connector,
    endpoint: &str,
    options: &ClientOptions,
) -> Result<Endpoint, ConnectError> {
    let uri = format!("http://{}", connector.target.authority());
    let uri: Uri = uri.parse().map_err(|_| ConnectError::InvalidEndpoint(endpoint.to_owned()))?;
    Ok(Endpoint::from(uri)
        .http2_keep_alive_interval(options.keepalive_time.max(PING_INTERVAL_MIN))
        .keep_alive_timeout(options.keepalive_timeout)
        .max_frame_size(crate::FRAME_BYTES_MAX)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(64 << 20))
}

/// Adds a hint to the error from a plaintext connection. A server that requires TLS usually closes
/// such a connection without sending an alert.
fn explain_missing_tls(error: std::io::Error) -> std::io::Error {
    use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
    let kind = error.kind();
    match kind {
        ConnectionReset | UnexpectedEof => {
            std::io::Error::new(kind, format!("{error}; a server with TLS needs https://"))
        }
        _ => error,
    }
}

/// The error returned when a one-shot channel is used after losing its connection.
#[derive(Debug, thiserror::Error)]
#[error("the connection was closed")]
pub(crate) struct ConnectionClosed;

/// A connector that opens only one connection, and reports when the server has responded.
struct OneShotConnector(Option<PendingDial>);

struct PendingDial {
    connector: Connector,
    deadline: Instant,
    result_sender: oneshot::Sender<SettingsResult>,
}

type OneShotConnectFuture = Pin<
    Box<
        dyn Future<Output = Result<TokioIo<SettingsDetector<Box<dyn ByteStream>>>, CallError>>
            + Send,
    >,
>;

impl tower_service::Service<Uri> for OneShotConnector {
    type Response = TokioIo<SettingsDetector<Box<dyn ByteStream>>>;
    type Error = CallError;
    type Future = OneShotConnectFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> OneShotConnectFuture {
        let pending_dial = self.0.take();
        Box::pin(async move {
            let PendingDial { connector, deadline, result_sender } =
                pending_dial.ok_or(ConnectionClosed)?;
            let socket = connector.open(deadline).await?;
            Ok(TokioIo::new(SettingsDetector::new(socket, result_sender)))
        })
    }
}

/// Sends an HTTP GET request for `path`, such as `/metrics`, and returns the response body.
///
/// # Errors
/// Fails if the connection fails, the status is not 200, or the body is larger than
/// `options.receive_bytes_max`.
pub async fn http_get(
    endpoint: &str,
    options: &ClientOptions,
    path: &str,
) -> std::io::Result<String> {
    let connector =
        Connector::new(endpoint, options, b"http/1.1").map_err(std::io::Error::other)?;
    let host = connector.target.authority();
    let socket = connector.open(deadline_after(options.dial_timeout)).await?;
    let request = hyper::Request::get(path)
        .header(hyper::header::HOST, host.as_bytes())
        .body(Bytes::new())
        .map_err(std::io::Error::other)?;

    let response = send_once(socket, request, options.receive_bytes_max).await?;
    if response.status() != hyper::StatusCode::OK {
        return Err(std::io::Error::other(response.status().to_string()));
    }
    Ok(String::from_utf8_lossy(response.body()).into_owned())
}

/// Connects to an endpoint and completes the TLS handshake, but sends no request.
///
/// # Errors
/// Fails if the endpoint is unreachable or the server's certificate cannot be verified.
pub async fn probe_endpoint(endpoint: &str, options: &ClientOptions) -> std::io::Result<()> {
    let connector = Connector::new(endpoint, options, b"h2").map_err(std::io::Error::other)?;
    connector.open(deadline_after(options.dial_timeout)).await.map(drop)
}

/// Opens connections to one endpoint, for callers that speak HTTP/2 without a
/// [`Client`](crate::Client).
#[derive(Clone)]
pub struct Dialer(Connector);

impl Dialer {
    /// Parses the endpoint and loads the certificate files specified in `options`.
    ///
    /// # Errors
    /// Fails if the endpoint is invalid or a certificate file is unusable.
    pub fn new(endpoint: &str, options: &ClientOptions) -> Result<Dialer, ConnectError> {
        Connector::new(endpoint, options, b"h2").map(Dialer)
    }

    /// Returns the `:scheme` and `:authority` to use in requests to this endpoint.
    pub fn scheme_and_authority(&self) -> (&'static str, String) {
        let scheme = if self.0.tls.is_some() { "https" } else { "http" };
        (scheme, self.0.target.authority())
    }

    /// Connects and completes the TLS handshake, if any, before `deadline`.
    ///
    /// # Errors
    /// Fails if the endpoint is unreachable or the server's certificate cannot be verified.
    pub async fn dial(&self, deadline: Instant) -> std::io::Result<Box<dyn ByteStream>> {
        self.0.clone().open(deadline).await
    }
}

fn wants_tls(options: &ClientOptions) -> bool {
    options.wants_tls
        || options.ca_file.is_some()
        || options.cert_and_key_files.is_some()
        || options.skip_verify
}

/// Returns whether a connection to `endpoint` would use TLS.
pub(crate) fn has_tls(endpoint: &str, options: &ClientOptions) -> bool {
    parse_endpoint(endpoint, wants_tls(options)).is_some_and(|target| target.uses_tls)
}

/// Parses an endpoint. As in Go's client, only a URL's scheme (case-insensitive), host and port
/// are used.
fn parse_endpoint(endpoint: &str, wants_tls: bool) -> Option<DialTarget> {
    if let Some(target) = parse_unix_endpoint(endpoint) {
        // Unlike `http`, the scheme `unix` does not turn TLS off.
        return Some(DialTarget { uses_tls: target.uses_tls || wants_tls, ..target });
    }

    let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let tls = match scheme.to_ascii_lowercase().as_str() {
        "https" => true,
        "" => wants_tls,
        "http" => false,
        _ => return None,
    };

    let host_port = split_authority(rest).host_port;
    let (host, port) = host_port.rsplit_once(':')?;
    // Go treats an empty host, as in `:2379`, as the local machine.
    let host = if host.is_empty() { "localhost" } else { host };
    Some(DialTarget {
        address: DialAddress::Tcp { host: host.to_owned(), port: port.parse().ok()? },
        uses_tls: tls,
    })
}

fn build_tls_config(
    options: &ClientOptions,
    alpn_protocol: &[u8],
) -> Result<ClientConfig, ConnectError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions");
    let verifier: Arc<dyn ServerCertVerifier> = match &options.ca_file {
        _ if options.skip_verify => Arc::new(AcceptAnyServer),
        None => ServerVerifier::with_system_cas(),
        Some(path) => {
            let ca_pool = CaPool::new(path, &load_ca_certificates(path)?)
                .map_err(|error| file_error(path, &error))?;
            ServerVerifier::new(ca_pool)
        }
    };

    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &options.cert_and_key_files {
        None => builder.with_no_client_auth(),
        Some((cert_file, key_file)) => {
            let private_key =
                read_private_key(key_file).map_err(|error| file_error(key_file, &error))?;
            let chain = load_certificates(cert_file)?;
            let cert_resolver =
                certified_key(&provider, cert_file, chain, private_key).map_err(|error| {
                    file_error(cert_file, &format!("{error} (with the key {})", key_file.display()))
                })?;
            builder.with_client_cert_resolver(cert_resolver)
        }
    };

    config.alpn_protocols = vec![alpn_protocol.to_vec()];
    // Each connection verifies the server again, as in Go's client.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Reads the trusted CA certificates, falling back to the last successful read of the file.
///
/// Go's client reads the file only once, so scripts may delete a temporary CA file while a watch
/// or a lock still needs to reconnect.
fn load_ca_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    static CA_CACHE: Mutex<BTreeMap<PathBuf, Vec<CertificateDer<'static>>>> =
        Mutex::new(BTreeMap::new());

    let result = read_trusted_certificates(path).map_err(|error| file_error(path, &error));
    let mut cache = CA_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    match result {
        Ok(ca_certificates) => {
            cache.insert(path.to_owned(), ca_certificates.clone());
            Ok(ca_certificates)
        }
        Err(error) => cache.get(path).cloned().ok_or(error),
    }
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    read_certificates(path).map_err(|error| file_error(path, &error))
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> ConnectError {
    ConnectError::File { path: path.to_owned(), reason: error.to_string() }
}

/// The TLS configuration, and the path of the client certificate for error messages.
#[derive(Clone)]
struct TlsSettings {
    config: Arc<ClientConfig>,
    cert_file: Option<PathBuf>,
}

/// Opens a socket each time a channel connects or reconnects.
#[derive(Clone)]
struct Connector {
    target: DialTarget,
    tls: Option<TlsSettings>,
    server_name: String,
    proxy: Option<HttpProxy>,
    dial_timeout: Duration,
}

type ConnectFuture =
    Pin<Box<dyn Future<Output = std::io::Result<TokioIo<Box<dyn ByteStream>>>> + Send>>;

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn ByteStream>>;
    type Error = std::io::Error;
    type Future = ConnectFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> ConnectFuture {
        let connector = self.clone();
        let deadline = deadline_after(self.dial_timeout);
        Box::pin(async move { connector.open(deadline).await.map(TokioIo::new) })
    }
}

impl Connector {
    fn new(
        endpoint: &str,
        options: &ClientOptions,
        alpn_protocol: &[u8],
    ) -> Result<Connector, ConnectError> {
        let target = parse_endpoint(endpoint, wants_tls(options))
            .ok_or_else(|| ConnectError::InvalidEndpoint(endpoint.to_owned()))?;
        if options.requires_tls && !target.uses_tls {
            return Err(ConnectError::TlsRequired(endpoint.to_owned()));
        }

        let tls = if target.uses_tls {
            let config = Arc::new(build_tls_config(options, alpn_protocol)?);
            let cert_file =
                options.cert_and_key_files.as_ref().map(|(cert_file, _)| cert_file.clone());
            Some(TlsSettings { config, cert_file })
        } else {
            None
        };

        let server_name = options.server_name.clone().unwrap_or_else(|| target.host());
        let proxy = match &target.address {
            DialAddress::Tcp { port, .. } if options.uses_proxy_variables => {
                HttpProxy::for_grpc(&target.host(), *port)
            }
            _ => None,
        };

        Ok(Connector { target, tls, server_name, proxy, dial_timeout: options.dial_timeout })
    }

    /// Connects and completes the TLS handshake.
    async fn open(self, deadline: Instant) -> std::io::Result<Box<dyn ByteStream>> {
        let server_name = &self.server_name;
        let dialer = TcpDialer::default();
        let socket = match (&self.target.address, &self.proxy) {
            (DialAddress::Unix(path), _) => {
                let socket = UnixStream::connect(path).await?;
                return timeout_at(deadline, tls_handshake(socket, server_name, self.tls)).await?;
            }
            (DialAddress::Tcp { .. }, Some(proxy)) => {
                proxy.dial(dialer, Some(&self.target.authority()), deadline).await?
            }
            (DialAddress::Tcp { port, .. }, None) => {
                dialer.dial(&self.target.host(), *port, deadline).await?
            }
        };
        timeout_at(deadline, tls_handshake(socket, server_name, self.tls)).await?
    }
}

async fn tls_handshake<S: ByteStream + 'static>(
    socket: S,
    host: &str,
    tls: Option<TlsSettings>,
) -> std::io::Result<Box<dyn ByteStream>> {
    let Some(TlsSettings { config, cert_file }) = tls else { return Ok(Box::new(socket)) };

    // Certificates list IPv6 addresses without the zone suffix.
    let host = host.split_once('%').map_or(host, |(address, _)| address);
    let server_name = ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)?;

    let handshake = tokio_rustls::TlsConnector::from(config).connect(server_name, socket);
    let stream = handshake.await.map_err(|error| explain_tls_error(&error, cert_file.as_ref()))?;
    Ok(Box::new(EncryptedStream { stream, cert_file }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_scheme_selects_tls() {
        assert!(matches!(
            parse_endpoint("127.0.0.1:2379", false),
            Some(DialTarget { uses_tls: false, .. })
        ));
        assert!(matches!(
            parse_endpoint("127.0.0.1:2379", true),
            Some(DialTarget { uses_tls: true, .. })
        ));
        assert!(matches!(
            parse_endpoint("http://a:1/", true),
            Some(DialTarget { uses_tls: false, .. })
        ));
        assert!(matches!(
            parse_endpoint("https://[::1]:2379", false),
            Some(DialTarget { uses_tls: true, .. })
        ));
        assert!(matches!(
            parse_endpoint("unix:localhost:1", true),
            Some(DialTarget { uses_tls: true, .. })
        ));
    }

    #[test]
    fn unix_endpoint_uses_file_name_as_authority() {
        for (endpoint, path, authority, tls) in [
            ("unix:///tmp/s", "/tmp/s", "s", false),
            ("unix:/run/etcd.sock", "/run/etcd.sock", "etcd.sock", false),
            ("unix:localhost:2379", "localhost:2379", "localhost:2379", false),
            ("unixs://a/localhost:1", "a/localhost:1", "localhost:1", true),
            ("unix:/run/a b", "/run/a b", "localhost", false),
        ] {
            let target = parse_endpoint(endpoint, false).expect(endpoint);
            assert!(
                matches!(&target.address, DialAddress::Unix(actual) if actual == Path::new(path)),
                "{target:?}"
            );
            assert_eq!((target.authority().as_str(), target.uses_tls), (authority, tls));
        }
    }

    #[test]
    fn tcp_endpoint_is_normalized_to_host_and_port() {
        for (url, authority, tls) in [
            (":2379", "localhost:2379", false),
            ("http://:2379", "localhost:2379", false),
            ("HTTPS://etcd:2379", "etcd:2379", true),
            ("http://user:word@etcd:2379/v3?a=b", "etcd:2379", false),
        ] {
            let target = parse_endpoint(url, false).expect(url);
            assert_eq!((target.authority().as_str(), target.uses_tls), (authority, tls), "{url}");
        }
    }

    #[test]
    fn parse_endpoint_rejects_invalid_input() {
        assert!(parse_endpoint("unix:", false).is_none());
        assert!(parse_endpoint("ftp://a:1", false).is_none());
        assert!(parse_endpoint("nowhere", false).is_none());
    }

    #[test]
    fn dialer_rejects_plaintext_endpoint_when_tls_is_required() {
        let options =
            ClientOptions { skip_verify: true, requires_tls: true, ..ClientOptions::default() };
        assert!(options.uses_tls_for_all(&["https://a:1".into(), "b:1".into()]));
        assert!(!options.uses_tls_for_all(&["https://a:1".into(), "http://b:1".into()]));
        assert!(Dialer::new("b:1", &options).is_ok());
        assert!(matches!(Dialer::new("http://b:1", &options), Err(ConnectError::TlsRequired(_))));
    }
}
