//! Connects to endpoints: parses their URLs, opens sockets, and completes TLS and HTTP/2
//! handshakes.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper_util::rt::TokioIo;
use mainstay_certificates::{
    AcceptAnyServer, CaPool, ServerVerifier, certified_key, read_certificates, read_private_key,
};
use mainstay_dial::{Proxy, TcpDialer, deadline_after};
use mainstay_types::url::split_authority;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::Options;
use crate::cluster::CallError;
use crate::encrypted::{Encrypted, explain};
use crate::first_frame::{FirstFrame, SettingsResult, causes};

/// Minimum interval of HTTP/2 pings, as in Go's client. etcd closes connections that ping too often
/// (`--grpc-keepalive-min-time`, 5 s by default).
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Reason why a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The endpoint's text is invalid.
    #[error("endpoint {0:?} is not host:port or a URL with http, https, unix or unixs")]
    Endpoint(String),
    /// The endpoint has no TLS, and [`Options::requires_tls`] is set.
    #[error(
        "no credentials are sent to {0}, because it does not use TLS and the given endpoints do"
    )]
    Plain(String),
    /// A certificate or key file cannot be used.
    #[error("{path}: {why}")]
    File {
        /// The file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The server refused the login.
    #[error("{}", .0.message())]
    Refused(#[from] tonic::Status),
    /// No reply arrived in time.
    #[error("no answer in time")]
    NoReply,
    /// Connecting failed, or the connection broke before the server had replied.
    #[error("{}", causes(.0))]
    Lost(#[from] std::io::Error),
    /// Connecting failed in the transport.
    #[error("{}", ConnectError::plain(.0))]
    Transport(#[from] tonic::transport::Error),
    /// No endpoint can be used. Each endpoint comes with its error.
    #[error("no endpoint can be used{}", listed(.0))]
    Unreachable(Vec<(String, String)>),
}

fn listed(failed: &[(String, String)]) -> String {
    failed.iter().map(|(endpoint, why)| format!("; {endpoint}: {why}")).collect()
}

/// Address of an endpoint.
#[derive(Clone, Debug)]
struct Target {
    address: Address,
    tls: bool,
}

#[derive(Clone, Debug)]
enum Address {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

impl Target {
    /// Returns the `:authority` of requests. For a unix socket this is the last part of its path,
    /// as in Go's client, or `localhost` if that part is no valid host.
    fn authority(&self) -> String {
        match &self.address {
            Address::Tcp { host, port } => format!("{host}:{port}"),
            Address::Unix(path) => {
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                let fits = name.parse::<http::uri::Authority>().is_ok();
                if fits { name } else { "localhost" }.to_owned()
            }
        }
    }

    /// Returns the host without brackets, for which the server's certificate must be valid. For a
    /// unix socket this is the last part of its path, as in Go's client.
    fn host(&self) -> String {
        match &self.address {
            Address::Tcp { host, .. } => {
                host.trim_start_matches('[').trim_end_matches(']').to_owned()
            }
            Address::Unix(_) => {
                let authority = self.authority();
                let name = authority.rsplit_once(':').map_or(&*authority, |(name, _)| name);
                name.to_owned()
            }
        }
    }
}

/// Parses `unix:PATH` and `unix://PATH`, and both with `unixs` for TLS.
fn unix_socket(endpoint: &str) -> Option<Target> {
    let (scheme, path) = endpoint.split_once(':')?;
    let tls = match scheme {
        "unixs" => true,
        "unix" => false,
        _ => return None,
    };
    let path = path.strip_prefix("//").unwrap_or(path);
    (!path.is_empty()).then(|| Target { address: Address::Unix(PathBuf::from(path)), tls })
}

pub(crate) async fn channel(endpoint: &str, options: &Options) -> Result<Channel, ConnectError> {
    let connector = Connector::new(endpoint, options, b"h2")?;
    let settings = endpoint_settings(&connector, endpoint, options)?;
    Ok(settings.connect_with_connector(connector).await?)
}

/// Connects a channel, and returns once the server's HTTP/2 SETTINGS have arrived. The channel does
/// not reconnect: after the connection is lost, calls fail with [`Closed`]. The attempt ends after
/// the dial timeout, or at `end`.
pub(crate) async fn connect_ready(
    endpoint: &str,
    options: &Options,
    end: Instant,
) -> Result<Channel, ConnectError> {
    let connector = Connector::new(endpoint, options, b"h2")?;
    let settings = endpoint_settings(&connector, endpoint, options)?;
    let deadline = deadline_after(options.dial_timeout).min(end);
    let is_plain = connector.tls.is_none();
    let (result_sender, answer) = oneshot::channel();
    let reaching = async {
        let channel = settings
            .connect_with_connector(SingleConnector(Some((connector, deadline, result_sender))))
            .await?;
        let answer = answer.await.map_err(|_| ConnectError::NoReply)?;
        answer.map_err(|error| if is_plain { explain_missing_tls(error) } else { error })?;
        Ok(channel)
    };
    timeout_at(deadline, reaching).await.unwrap_or(Err(ConnectError::NoReply))
}

fn endpoint_settings(
    connector: &Connector,
    endpoint: &str,
    options: &Options,
) -> Result<Endpoint, ConnectError> {
    let uri = format!("http://{}", connector.target.authority());
    let uri: Uri = uri.parse().map_err(|_| ConnectError::Endpoint(endpoint.to_owned()))?;
    Ok(Endpoint::from(uri)
        .http2_keep_alive_interval(options.keepalive_time.max(PING_INTERVAL_MIN))
        .keep_alive_timeout(options.keepalive_timeout)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(64 << 20))
}

/// Explains the error of a connection without TLS: a server that requires TLS closes it, mostly
/// without an alert.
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

/// Error of a channel whose connection is closed.
#[derive(Debug, thiserror::Error)]
#[error("the connection was closed")]
pub(crate) struct Closed;

/// Connector that opens a single connection, and reports when the server has replied.
struct SingleConnector(Option<(Connector, Instant, oneshot::Sender<SettingsResult>)>);

type SingleConnectFuture =
    Pin<Box<dyn Future<Output = Result<TokioIo<FirstFrame<Box<dyn Socket>>>, CallError>> + Send>>;

impl tower_service::Service<Uri> for SingleConnector {
    type Response = TokioIo<FirstFrame<Box<dyn Socket>>>;
    type Error = CallError;
    type Future = SingleConnectFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> SingleConnectFuture {
        let connection = self.0.take();
        Box::pin(async move {
            let (connector, deadline, result_sender) = connection.ok_or(Closed)?;
            Ok(TokioIo::new(FirstFrame::new(connector.open(deadline).await?, result_sender)))
        })
    }
}

/// Returns the body of an endpoint's response to a GET of `path`, for instance `/metrics`.
///
/// # Errors
/// The connection fails, the response is not 200, or it exceeds `options.receive_bytes_max`.
pub async fn http_get(endpoint: &str, options: &Options, path: &str) -> std::io::Result<String> {
    let other = std::io::Error::other::<ConnectError>;
    let connector = Connector::new(endpoint, options, b"http/1.1").map_err(other)?;
    let host = connector.target.authority();
    let socket = connector.open(deadline_after(options.dial_timeout)).await?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await;
    let (mut sender, connection) = handshake.map_err(std::io::Error::other)?;
    let request = hyper::Request::get(path).header(hyper::header::HOST, host);
    let request = request.body(String::new()).map_err(std::io::Error::other)?;
    // The connection ends when `sender` is dropped.
    let exchange = async move {
        let response = sender.send_request(request).await.map_err(std::io::Error::other)?;
        if response.status() != hyper::StatusCode::OK {
            return Err(std::io::Error::other(response.status().to_string()));
        }
        let body = Limited::new(response.into_body(), options.receive_bytes_max).collect().await;
        Ok(String::from_utf8_lossy(&body.map_err(std::io::Error::other)?.to_bytes()).into_owned())
    };
    tokio::join!(exchange, connection).0
}

/// Connects to an endpoint and completes the TLS handshake, but sends no request.
///
/// # Errors
/// The connection fails, or the server's certificate is not valid under `options`.
pub async fn probe(endpoint: &str, options: &Options) -> std::io::Result<()> {
    let connector = Connector::new(endpoint, options, b"h2");
    let connector = connector.map_err(std::io::Error::other::<ConnectError>)?;
    connector.open(deadline_after(options.dial_timeout)).await.map(drop)
}

/// Opens connections to one endpoint, for callers that speak HTTP/2 without a
/// [`Client`](crate::Client).
#[derive(Clone)]
pub struct Dialer(Connector);

impl Dialer {
    /// Parses the endpoint, and reads the files that `options` name.
    ///
    /// # Errors
    /// The endpoint is invalid, or a file cannot be used.
    pub fn new(endpoint: &str, options: &Options) -> Result<Dialer, ConnectError> {
        Connector::new(endpoint, options, b"h2").map(Dialer)
    }

    /// Returns scheme and authority of requests over such a connection.
    pub fn origin(&self) -> (&'static str, String) {
        let scheme = if self.0.tls.is_some() { "https" } else { "http" };
        (scheme, self.0.target.authority())
    }

    /// Connects and completes the endpoint's TLS handshake, by `deadline`.
    ///
    /// # Errors
    /// The connection fails, or the server's certificate is not valid under the options.
    pub async fn dial(&self, deadline: Instant) -> std::io::Result<Box<dyn Socket>> {
        self.0.clone().open(deadline).await
    }
}

fn wants_tls(options: &Options) -> bool {
    options.wants_tls
        || options.ca_file.is_some()
        || options.identity.is_some()
        || options.skip_verify
}

/// Returns whether a connection to the endpoint has TLS.
pub(crate) fn has_tls(endpoint: &str, options: &Options) -> bool {
    parse(endpoint, wants_tls(options)).is_some_and(|target| target.tls)
}

/// Reads an endpoint. Of a URL the scheme, in any case, the host and the port count, as for Go's
/// client.
fn parse(endpoint: &str, wants_tls: bool) -> Option<Target> {
    if let Some(target) = unix_socket(endpoint) {
        // Unlike `http`, the scheme `unix` does not turn TLS off.
        return Some(Target { tls: target.tls || wants_tls, ..target });
    }
    let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let tls = match scheme.to_ascii_lowercase().as_str() {
        "https" => true,
        "" => wants_tls,
        "http" => false,
        _ => return None,
    };
    let (_, host_port, _) = split_authority(rest);
    let (host, port) = host_port.rsplit_once(':')?;
    // Go dials this machine for `:2379`.
    let host = if host.is_empty() { "localhost" } else { host };
    Some(Target { address: Address::Tcp { host: host.to_owned(), port: port.parse().ok()? }, tls })
}

fn tls_config(options: &Options, protocol: &[u8]) -> Result<ClientConfig, ConnectError> {
    let builder = ClientConfig::builder();
    let provider = Arc::clone(builder.crypto_provider());
    let verifier: Arc<dyn ServerCertVerifier> = match &options.ca_file {
        _ if options.skip_verify => Arc::new(AcceptAnyServer),
        None => ServerVerifier::of_system(),
        Some(path) => {
            let trusted = CaPool::new(path, &authorities(path)?);
            ServerVerifier::new(trusted.map_err(|why| file_error(path, &why))?)
        }
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &options.identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let private = read_private_key(key).map_err(|e| file_error(key, &e))?;
            let own = certified_key(&provider, certificate, certificates(certificate)?, private);
            let own = own.map_err(|why| {
                file_error(certificate, &format!("{why} (with the key {})", key.display()))
            })?;
            builder.with_client_cert_resolver(own)
        }
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    // Each connection verifies the server again, as in Go's client.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Reads the file of the trusted CAs. If that fails, its last content counts: Go reads the
/// file once, so scripts remove a temporary one while a watch or a lock may still reconnect.
fn authorities(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    static LAST: Mutex<BTreeMap<PathBuf, Vec<CertificateDer<'static>>>> =
        Mutex::new(BTreeMap::new());
    let read = certificates(path);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    match read {
        Ok(all) => {
            last.insert(path.to_owned(), all.clone());
            Ok(all)
        }
        Err(error) => last.get(path).cloned().ok_or(error),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    read_certificates(path).map_err(|e| file_error(path, &e))
}

fn file_error(path: &Path, why: &dyn std::fmt::Display) -> ConnectError {
    ConnectError::File { path: path.to_owned(), why: why.to_string() }
}

/// TLS configuration, and the file of the client's certificate.
#[derive(Clone)]
struct Tls {
    config: Arc<ClientConfig>,
    cert_file: Option<PathBuf>,
}

/// Opens the socket of a channel, also after each reconnect.
#[derive(Clone)]
struct Connector {
    target: Target,
    tls: Option<Tls>,
    server_name: String,
    proxy: Option<Proxy>,
    dial_timeout: Duration,
}

/// A connected socket, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

type ConnectFuture =
    Pin<Box<dyn Future<Output = std::io::Result<TokioIo<Box<dyn Socket>>>> + Send>>;

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = std::io::Error;
    type Future = ConnectFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> ConnectFuture {
        let this = self.clone();
        let deadline = deadline_after(self.dial_timeout);
        Box::pin(async move { this.open(deadline).await.map(TokioIo::new) })
    }
}

impl Connector {
    fn new(endpoint: &str, options: &Options, protocol: &[u8]) -> Result<Connector, ConnectError> {
        let target = parse(endpoint, wants_tls(options));
        let target = target.ok_or_else(|| ConnectError::Endpoint(endpoint.to_owned()))?;
        if options.requires_tls && !target.tls {
            return Err(ConnectError::Plain(endpoint.to_owned()));
        }
        let tls = target.tls.then(|| tls_config(options, protocol)).transpose()?;
        let shown = options.identity.as_ref().map(|(certificate, _)| certificate.clone());
        let tls = tls.map(|config| Tls { config: Arc::new(config), cert_file: shown });
        let server_name = options.server_name.clone().unwrap_or_else(|| target.host());
        let proxy = match &target.address {
            Address::Tcp { port, .. } if options.uses_proxy_variables => {
                Proxy::for_grpc(&target.host(), *port)
            }
            _ => None,
        };
        Ok(Connector { target, tls, server_name, proxy, dial_timeout: options.dial_timeout })
    }

    /// Connects and completes the TLS handshake.
    async fn open(self, deadline: Instant) -> std::io::Result<Box<dyn Socket>> {
        let name = &self.server_name;
        let dialer = TcpDialer::default();
        let socket = match (&self.target.address, &self.proxy) {
            (Address::Unix(path), _) => {
                let socket = UnixStream::connect(path).await?;
                return timeout_at(deadline, tls_handshake(socket, name, self.tls)).await?;
            }
            (Address::Tcp { .. }, Some(proxy)) => {
                proxy.dial(dialer, Some(&self.target.authority()), deadline).await?
            }
            (Address::Tcp { port, .. }, None) => {
                dialer.dial(&self.target.host(), *port, deadline).await?
            }
        };
        timeout_at(deadline, tls_handshake(socket, name, self.tls)).await?
    }
}

async fn tls_handshake<S: Socket + 'static>(
    socket: S,
    host: &str,
    tls: Option<Tls>,
) -> std::io::Result<Box<dyn Socket>> {
    let Some(Tls { config, cert_file: shown }) = tls else { return Ok(Box::new(socket)) };
    // A certificate names an IPv6 address without its zone.
    let host = host.split_once('%').map_or(host, |(address, _)| address);
    let name = ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)?;
    let connecting = tokio_rustls::TlsConnector::from(config).connect(name, socket);
    let stream = connecting.await.map_err(|error| explain(&error, shown.as_ref()))?;
    Ok(Box::new(Encrypted { stream, cert_file: shown }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_etcd_reads_them() {
        assert!(matches!(parse("127.0.0.1:2379", false), Some(Target { tls: false, .. })));
        assert!(matches!(parse("127.0.0.1:2379", true), Some(Target { tls: true, .. })));
        assert!(matches!(parse("http://a:1/", true), Some(Target { tls: false, .. })));
        assert!(matches!(parse("https://[::1]:2379", false), Some(Target { tls: true, .. })));
        for (text, path, authority, tls) in [
            ("unix:///tmp/s", "/tmp/s", "s", false),
            ("unix:/run/etcd.sock", "/run/etcd.sock", "etcd.sock", false),
            ("unix:localhost:2379", "localhost:2379", "localhost:2379", false),
            ("unixs://a/localhost:1", "a/localhost:1", "localhost:1", true),
            ("unix:/run/a b", "/run/a b", "localhost", false),
        ] {
            let target = parse(text, false).expect(text);
            assert!(
                matches!(&target.address, Address::Unix(p) if p == Path::new(path)),
                "{target:?}"
            );
            assert_eq!((target.authority().as_str(), target.tls), (authority, tls));
        }
        for (url, authority, tls) in [
            (":2379", "localhost:2379", false),
            ("http://:2379", "localhost:2379", false),
            ("HTTPS://etcd:2379", "etcd:2379", true),
            ("http://user:word@etcd:2379/v3?a=b", "etcd:2379", false),
        ] {
            let target = parse(url, false).expect(url);
            assert_eq!((target.authority().as_str(), target.tls), (authority, tls), "{url}");
        }
        assert!(matches!(parse("unix:localhost:1", true), Some(Target { tls: true, .. })));
        assert!(parse("unix:", false).is_none());
        assert!(parse("ftp://a:1", false).is_none());
        assert!(parse("nowhere", false).is_none());
    }

    #[test]
    fn credentials_go_to_no_plain_endpoint() {
        let options = Options { skip_verify: true, requires_tls: true, ..Options::default() };
        assert!(options.have_tls(&["https://a:1".into(), "b:1".into()]));
        assert!(!options.have_tls(&["https://a:1".into(), "http://b:1".into()]));
        assert!(Dialer::new("b:1", &options).is_ok());
        assert!(matches!(Dialer::new("http://b:1", &options), Err(ConnectError::Plain(_))));
    }
}
