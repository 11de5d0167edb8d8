//! The HTTP/1 client for peer requests, over TCP or Unix sockets and with optional TLS.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mainstay_dial::http::{ByteStream, address_to_proxy, read_body};
use mainstay_dial::{HttpProxy, TcpDialer, deadline_after, parse_host_and_port};
use mainstay_env_os::threads;
use mainstay_tls::{ClientTls, RevocationGuard, TlsReloadThread, run_until_revoked};
use mainstay_types::limits::{PEER_DIALS_MAX, PEER_RESPONSE_BYTES_MAX};
use mainstay_types::url::{SocketAddress, UrlOrigin};
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use crate::options::{PeerTransportOptions, peer_idle_timeout};
use crate::tls;

/// Timeout for a TLS handshake. etcd uses the same value.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the kernel probes an idle connection (etcd: 30 s).
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// The body of an outgoing request.
pub(crate) enum RequestBody {
    /// A body that is entirely in memory. `None` if it is empty or has been sent.
    Full(Option<Bytes>),
    /// Chunks that are produced while the request is being sent. An error aborts the request.
    Streaming(mpsc::Receiver<io::Result<Bytes>>),
}

impl RequestBody {
    pub(crate) fn empty() -> RequestBody {
        RequestBody::Full(None)
    }

    pub(crate) fn from_bytes(bytes: Bytes) -> RequestBody {
        RequestBody::Full(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut *self {
            RequestBody::Full(bytes) => {
                Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes))))
            }
            RequestBody::Streaming(chunks) => chunks.poll_recv(cx).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, RequestBody::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Full(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            RequestBody::Streaming(_) => SizeHint::default(),
        }
    }
}

/// Opens connections to peers.
pub(crate) struct Dialer {
    tls: Option<Arc<ClientTls>>,
    /// Timeout for establishing a TCP connection.
    timeout: Duration,
    /// How long written data may stay unacknowledged. Zero selects the system default.
    write_timeout: Duration,
    /// How long a connection may be reused after its last response.
    idle_timeout: Duration,
    /// Source address for connections, or `None` to let the system choose.
    local_addr: Option<IpAddr>,
}

impl Dialer {
    pub(crate) fn new(tls: Option<ClientTls>, options: &PeerTransportOptions) -> Dialer {
        let PeerTransportOptions { dial_timeout: timeout, write_timeout, local_addr, .. } =
            *options;
        // The peer closes an idle connection after its read timeout. The margin keeps a request
        // from crossing that on the way.
        let idle_timeout = peer_idle_timeout(options.read_timeout).mul_f64(0.9);
        Dialer { tls: tls.map(Arc::new), timeout, write_timeout, idle_timeout, local_addr }
    }

    /// Returns a dialer for callers that enforce their own write timeout.
    pub(crate) fn without_write_timeout(&self) -> Dialer {
        Dialer { tls: self.tls.clone(), write_timeout: Duration::ZERO, ..*self }
    }

    /// Opens a connection to `origin`, which closes when dropped.
    ///
    /// # Errors
    /// Fails if the peer is unreachable or the TLS handshake fails. The error includes the address.
    pub(crate) async fn connect(&self, origin: &UrlOrigin) -> io::Result<Connection> {
        let proxy = proxy_for_origin(origin);
        let (io, revocation_guard) = self.open_socket(origin, proxy.as_ref()).await?;

        let (sender, connection) =
            http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
        let task = threads::spawn_local(async move {
            if let Some(Err(error)) = run_until_revoked(revocation_guard.as_ref(), connection).await
            {
                tracing::debug!(error = %error, "connection to a peer closed");
            }
        });

        let forwarding_proxy = proxy.filter(|_| !origin.tls).map(|proxy| (proxy, origin.clone()));
        Ok(Connection { sender, forwarding_proxy, task: AbortOnDrop(task) })
    }

    async fn connect_tcp(
        &self,
        origin: &UrlOrigin,
        proxy: Option<&HttpProxy>,
    ) -> io::Result<TcpStream> {
        let dialer = TcpDialer { local_address: self.local_addr, keepalive: TCP_KEEPALIVE };
        let deadline = deadline_after(self.timeout);
        let (host, port) = parse_host_and_port(origin.host())?;
        let socket = match proxy {
            Some(proxy) => proxy.dial(dialer, origin.tls.then(|| origin.host()), deadline).await?,
            None => dialer.dial(host, port, deadline).await?,
        };

        // Errors can be ignored, because a socket that is already closed fails on first use.
        let timeout_ms = u32::try_from(self.write_timeout.as_millis()).unwrap_or(u32::MAX);
        let _ = sockopt::set_tcp_user_timeout(&socket, timeout_ms);
        Ok(socket)
    }

    /// Opens a socket and performs the TLS handshake if needed. Also returns a guard if the
    /// connection must close when a certificate is revoked.
    async fn open_socket(
        &self,
        origin: &UrlOrigin,
        proxy: Option<&HttpProxy>,
    ) -> io::Result<(Box<dyn ByteStream>, Option<RevocationGuard>)> {
        let add_dial_context = |error: io::Error| {
            let host = origin.host();
            io::Error::new(error.kind(), format!("dial {host}: {error}"))
        };

        let socket: Box<dyn ByteStream> = match &origin.addr {
            SocketAddress::Tcp(_) => Box::new(self.connect_tcp(origin, proxy).await?),
            SocketAddress::Unix(path) => {
                Box::new(UnixStream::connect(path).await.map_err(add_dial_context)?)
            }
        };
        if !origin.tls {
            return Ok((socket, None));
        }

        let Some(client_tls) = &self.tls else {
            return Err(add_dial_context(io::Error::other(
                "no certificates for an https peer URL",
            )));
        };
        let handshake = tls::handshake(client_tls, origin, socket);
        let (stream, revocation_guard) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| add_dial_context(timeout_error()))?
            .map_err(add_dial_context)?;
        Ok((Box::new(stream), revocation_guard))
    }

    /// Starts reloading changed certificates, even if no new connection is opened, so that
    /// connections with revoked certificates are closed. Returns `None` if TLS is off.
    pub(crate) fn start_reloading_certificates(&self) -> io::Result<Option<TlsReloadThread>> {
        let start_thread =
            |tls: Arc<ClientTls>| TlsReloadThread::start(move || tls.reload_if_changed());
        self.tls.clone().map(start_thread).transpose()
    }
}

/// Returns the proxy that the environment configures for a peer, as upstream does.
fn proxy_for_origin(origin: &UrlOrigin) -> Option<HttpProxy> {
    let SocketAddress::Tcp(address) = &origin.addr else { return None };
    let (host, port) = parse_host_and_port(address).ok()?;
    HttpProxy::from_environment(host, port, origin.tls)
}

fn timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")
}

/// An open connection to a peer.
pub(crate) struct Connection {
    sender: SendRequest<RequestBody>,
    /// The proxy that forwards each request, and the target peer. `None` if direct or tunneled.
    forwarding_proxy: Option<(HttpProxy, UrlOrigin)>,
    #[expect(dead_code, reason = "dropping this field closes the connection")]
    task: AbortOnDrop,
}

struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Connection {
    /// Adds the absolute URL and proxy credentials if the request goes through a forwarding proxy.
    fn prepare_for_proxy(&self, mut request: Request<RequestBody>) -> Request<RequestBody> {
        if let Some((proxy, origin)) = &self.forwarding_proxy {
            address_to_proxy(&mut request, origin.host(), proxy.authorization.as_deref());
        }
        request
    }

    /// Sends a request and waits for the response headers. Keep `self` alive to read the body.
    ///
    /// # Errors
    /// Fails if the connection breaks or the response is not valid HTTP.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> hyper::Result<Response<Incoming>> {
        self.sender.ready().await?;
        self.sender.send_request(self.prepare_for_proxy(request)).await
    }

    /// Like [`Connection::send`], but the error indicates whether the request may have arrived.
    async fn try_send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, RequestFailure> {
        self.sender.ready().await.map_err(|error| RequestFailure::Unsent(to_io_error(error)))?;
        self.sender.try_send_request(self.prepare_for_proxy(request)).await.map_err(|error| {
            // hyper hands the request back only if none of it was written.
            match error.message() {
                Some(_) => RequestFailure::Unsent(to_io_error(error.into_error())),
                None => RequestFailure::MaybeSent(to_io_error(error.into_error())),
            }
        })
    }
}

/// A failed request, classified by whether it may have reached the peer.
#[derive(Debug)]
pub(crate) enum RequestFailure {
    /// No part of the request was written.
    Unsent(io::Error),
    /// The request may have arrived.
    MaybeSent(io::Error),
}

impl From<RequestFailure> for io::Error {
    fn from(failure: RequestFailure) -> io::Error {
        match failure {
            RequestFailure::Unsent(error) | RequestFailure::MaybeSent(error) => error,
        }
    }
}

/// A pooled connection that carries no request.
struct IdleConnection {
    origin: UrlOrigin,
    connection: Connection,
    idle_since: Instant,
}

/// Connections to one peer, each of which carries one request at a time. They are reused, because a
/// new one costs a handshake. Like a stream, a connection that has been silent for the read timeout
/// is no longer trusted: a firewall may have forgotten it, and would drop the request silently.
pub(crate) struct ConnectionPool {
    idle: Mutex<Vec<IdleConnection>>,
    /// One permit for each connection. Further requests wait.
    request_permits: Semaphore,
    /// Limits concurrent dials, so that most requests in a burst reuse an idle connection.
    dial_permits: Semaphore,
}

impl ConnectionPool {
    pub(crate) fn new(max_connections: usize) -> ConnectionPool {
        let request_permits = Semaphore::new(max_connections);
        let dial_permits = Semaphore::new(PEER_DIALS_MAX);
        ConnectionPool { idle: Mutex::default(), request_permits, dial_permits }
    }

    /// Closes the idle connections.
    pub(crate) fn close_idle_connections(&self) {
        self.idle.lock().clear();
    }

    fn take_idle_connection(&self, dialer: &Dialer, origin: &UrlOrigin) -> Option<Connection> {
        let mut idle_connections = self.idle.lock();
        // Close idle connections to the peer's other URLs, so that the pool stays within its limit.
        while let Some(idle) = idle_connections.pop() {
            let is_trusted = idle.idle_since.elapsed() < dialer.idle_timeout;
            if idle.origin == *origin && is_trusted && !idle.connection.sender.is_closed() {
                return Some(idle.connection);
            }
        }
        None
    }

    /// Sends a request and reads the entire response.
    ///
    /// If the peer has just closed the idle connection, the request is retried on a new one. A
    /// request that may have arrived is retried only if it is a GET, because a proposal that
    /// arrives twice would become two log entries.
    ///
    /// # Errors
    /// Fails if no complete response is received.
    pub(crate) async fn send_request(
        &self,
        dialer: &Dialer,
        origin: &UrlOrigin,
        build_request: impl Fn() -> Request<RequestBody>,
    ) -> Result<FullResponse, RequestFailure> {
        // Acquiring a permit cannot fail, because the semaphores are never closed.
        let _permit = self.request_permits.acquire().await;
        let mut dial_permit = None;
        if self.idle.lock().is_empty() {
            dial_permit = self.dial_permits.acquire().await.ok();
        }

        if let Some(mut idle_connection) = self.take_idle_connection(dialer, origin) {
            dial_permit = None;
            let request = build_request();
            let is_idempotent = request.method() == Method::GET;
            match idle_connection.try_send(request).await {
                Ok(response) => {
                    return self.read_response_and_release(origin, idle_connection, response).await;
                }
                Err(RequestFailure::Unsent(_)) => {}
                Err(RequestFailure::MaybeSent(_)) if is_idempotent => {}
                Err(error) => return Err(error),
            }
        }

        let mut connection = dialer.connect(origin).await.map_err(RequestFailure::Unsent)?;
        drop(dial_permit);
        let response = connection.try_send(build_request()).await?;
        self.read_response_and_release(origin, connection, response).await
    }

    /// Reads the response body, then returns the connection to the pool.
    async fn read_response_and_release(
        &self,
        origin: &UrlOrigin,
        connection: Connection,
        response: Response<Incoming>,
    ) -> Result<FullResponse, RequestFailure> {
        let full_response = read_response(response).await.map_err(RequestFailure::MaybeSent)?;
        let idle =
            IdleConnection { origin: origin.clone(), connection, idle_since: Instant::now() };
        self.idle.lock().push(idle);
        Ok(full_response)
    }
}

/// A response that was read completely.
#[derive(Clone, Debug)]
pub(crate) struct FullResponse {
    pub(crate) status: u16,
    pub(crate) body: Bytes,
}

impl FullResponse {
    /// Returns the body as text, without trailing newlines.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim_end_matches('\n').to_owned()
    }
}

/// Reads the body of a response, up to [`PEER_RESPONSE_BYTES_MAX`].
///
/// # Errors
/// Fails if the connection breaks or the body exceeds the limit.
pub(crate) async fn read_response<B>(response: Response<B>) -> io::Result<FullResponse>
where
    B: http_body::Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let response = read_body(response, PEER_RESPONSE_BYTES_MAX).await?;
    Ok(FullResponse { status: response.status().as_u16(), body: response.into_body() })
}

/// Converts a hyper error into an I/O error whose message includes the cause.
pub(crate) fn to_io_error(error: hyper::Error) -> io::Error {
    match std::error::Error::source(&error) {
        Some(cause) => io::Error::other(format!("{error}: {cause}")),
        None => io::Error::other(error),
    }
}
