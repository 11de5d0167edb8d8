//! Requests to other members: HTTP/1 over TCP or unix sockets, with TLS or without.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::PROXY_AUTHORIZATION;
use http::{Method, Request, Response};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mainstay_dial::{Proxy, TcpDialer, deadline_after, host_and_port};
use mainstay_tls::{ClientTls, RevocationGuard, run_until_revoked};
use mainstay_types::limits::{PEER_DIALS_MAX, PEER_RESPONSE_BYTES_MAX};
use mainstay_types::url::{Address, Origin};
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use crate::options::Options;
use crate::tls;

/// How long a TLS handshake may take (etcd).
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two checks of the certificates while no connection is opened.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the kernel probes an idle connection (etcd: 30 s).
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// Body of a request.
pub(crate) enum RequestBody {
    Whole(Option<Bytes>),
    /// Pieces that another thread provides; an error cuts the request off.
    Parts(mpsc::Receiver<io::Result<Bytes>>),
}

impl RequestBody {
    pub(crate) fn empty() -> RequestBody {
        RequestBody::Whole(None)
    }

    pub(crate) fn whole(bytes: Bytes) -> RequestBody {
        RequestBody::Whole(Some(bytes).filter(|bytes| !bytes.is_empty()))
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
            RequestBody::Whole(bytes) => {
                Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes))))
            }
            RequestBody::Parts(parts) => {
                parts.poll_recv(cx).map(|part| part.map(|part| part.map(Frame::data)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, RequestBody::Whole(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Whole(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            RequestBody::Parts(_) => SizeHint::default(),
        }
    }
}

/// Opens connections to peers.
pub(crate) struct Dialer {
    tls: Option<Arc<ClientTls>>,
    /// How long connecting may take.
    timeout: Duration,
    /// How long written data may stay unacknowledged. Zero leaves that to the system.
    write_timeout: Duration,
    /// Local address of connections, if the system does not choose it.
    local_addr: Option<IpAddr>,
}

/// A socket with or without TLS around it.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl Dialer {
    pub(crate) fn new(tls: Option<ClientTls>, options: &Options) -> Dialer {
        let Options { dial_timeout: timeout, write_timeout, local_addr, .. } = *options;
        Dialer { tls: tls.map(Arc::new), timeout, write_timeout, local_addr }
    }

    /// Returns a dialer for callers that limit the time of their writes themselves.
    pub(crate) fn without_write_timeout(&self) -> Dialer {
        Dialer { tls: self.tls.clone(), write_timeout: Duration::ZERO, ..*self }
    }

    /// Opens a connection to `origin`, which ends when it is dropped.
    ///
    /// # Errors
    /// When the peer cannot be reached or is not trusted. The text names the address.
    pub(crate) async fn connect(&self, origin: &Origin) -> io::Result<Connection> {
        let proxy = proxy_for(origin);
        let (io, let_in) = self.open(origin, proxy.as_ref()).await?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
        let task = tokio::task::spawn_local(async move {
            if let Some(Err(error)) = run_until_revoked(let_in.as_ref(), connection).await {
                tracing::debug!(error = %error, "connection to a peer closed");
            }
        });
        let forwarder = proxy.filter(|_| !origin.tls).map(|proxy| (proxy, origin.clone()));
        Ok(Connection { sender, forwarder, task: AbortOnDrop(task) })
    }

    async fn connect_tcp(&self, origin: &Origin, proxy: Option<&Proxy>) -> io::Result<TcpStream> {
        let dialer = TcpDialer { local: self.local_addr, keepalive: TCP_KEEPALIVE };
        let deadline = deadline_after(self.timeout);
        let (host, port) = host_and_port(origin.host())?;
        let socket = match proxy {
            Some(proxy) => proxy.dial(dialer, origin.tls.then(|| origin.host()), deadline).await?,
            None => dialer.dial(host, port, deadline).await?,
        };
        // Errors are ignored: a socket that is closed already fails when it is used.
        let millis = u32::try_from(self.write_timeout.as_millis()).unwrap_or(u32::MAX);
        let _ = sockopt::set_tcp_user_timeout(&socket, millis);
        Ok(socket)
    }

    /// Opens a connection. The second value is set if the connection must end when a certificate is
    /// revoked.
    async fn open(
        &self,
        origin: &Origin,
        proxy: Option<&Proxy>,
    ) -> io::Result<(Box<dyn Io>, Option<RevocationGuard>)> {
        let named = |error: io::Error| {
            let host = origin.host();
            io::Error::new(error.kind(), format!("dial {host}: {error}"))
        };
        let socket: Box<dyn Io> = match &origin.addr {
            Address::Tcp(_) => Box::new(self.connect_tcp(origin, proxy).await?),
            Address::Unix(path) => Box::new(UnixStream::connect(path).await.map_err(named)?),
        };
        if !origin.tls {
            return Ok((socket, None));
        }
        let Some(own) = &self.tls else {
            return Err(named(io::Error::other("no certificates for an https peer URL")));
        };
        let handshake = tls::handshake(own, origin, socket);
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
        let (stream, let_in) = stream.map_err(|_| named(timed_out()))?.map_err(named)?;
        Ok((Box::new(stream), let_in))
    }

    /// Reloads changed certificates every second, also while no connection is opened, so that
    /// connections with revoked certificates end. Returns at once without TLS.
    pub(crate) async fn reload_certificates(&self) {
        while let Some(tls) = self.tls.clone() {
            // On another thread, because a list of revoked certificates may be long.
            if tokio::task::spawn_blocking(move || tls.reload_if_changed()).await.is_err() {
                return;
            }
            tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        }
    }
}

/// Returns the proxy that the environment names for a peer, as etcd's transport does.
fn proxy_for(origin: &Origin) -> Option<Proxy> {
    let Address::Tcp(address) = &origin.addr else { return None };
    let (host, port) = host_and_port(address).ok()?;
    Proxy::from_environment(host, port, origin.tls)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")
}

/// An open connection to a peer.
pub(crate) struct Connection {
    sender: SendRequest<RequestBody>,
    /// The proxy that forwards each request, and the peer behind it. `None` in a tunnel.
    forwarder: Option<(Proxy, Origin)>,
    #[expect(dead_code, reason = "ends the connection with this")]
    task: AbortOnDrop,
}

struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Connection {
    /// Adds the peer's whole URL and the credentials, if a proxy forwards the request.
    fn address(&self, mut request: Request<RequestBody>) -> Request<RequestBody> {
        let Some((proxy, origin)) = &self.forwarder else { return request };
        // The proxy refuses a request for which one of the two is invalid.
        if let Ok(url) = format!("{origin}{}", request.uri()).parse() {
            *request.uri_mut() = url;
        }
        if let Some(Ok(value)) = proxy.authorization.as_deref().map(str::parse) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
        request
    }

    /// Sends a request and waits for the head of its response. The body ends with the connection.
    ///
    /// # Errors
    /// The error of hyper.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> hyper::Result<Response<Incoming>> {
        self.sender.ready().await?;
        self.sender.send_request(self.address(request)).await
    }

    /// Sends a request like [`Connection::send`]. The error tells whether the request may have
    /// arrived.
    async fn try_send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, NoResponse> {
        self.sender.ready().await.map_err(|error| NoResponse::Unsent(to_io_error(error)))?;
        self.sender.try_send_request(self.address(request)).await.map_err(|error| {
            match error.message() {
                Some(_) => NoResponse::Unsent(to_io_error(error.into_error())),
                None => NoResponse::MaybeSent(to_io_error(error.into_error())),
            }
        })
    }
}

/// Why a request has no response, and whether it may have arrived.
#[derive(Debug)]
pub(crate) enum NoResponse {
    /// No part of the request was written.
    Unsent(io::Error),
    /// The request may have arrived.
    MaybeSent(io::Error),
}

impl From<NoResponse> for io::Error {
    fn from(unanswered: NoResponse) -> io::Error {
        match unanswered {
            NoResponse::Unsent(error) | NoResponse::MaybeSent(error) => error,
        }
    }
}

/// Connections to one peer, each of which carries one request at a time. A connection stays open
/// until the peer closes it, because a new one costs a handshake.
pub(crate) struct ConnectionPool {
    idle: Mutex<Vec<(Origin, Connection)>>,
    /// One permit for each connection. Further requests wait.
    requests: Semaphore,
    /// Permits to open a connection. Most of a burst of requests then finds an idle one.
    dials: Semaphore,
}

impl ConnectionPool {
    pub(crate) fn new(connections: usize) -> ConnectionPool {
        let requests = Semaphore::new(connections);
        let dials = Semaphore::new(PEER_DIALS_MAX);
        ConnectionPool { idle: Mutex::default(), requests, dials }
    }

    /// Closes the idle connections.
    pub(crate) fn close_idle(&self) {
        self.idle.lock().clear();
    }

    fn take(&self, origin: &Origin) -> Option<Connection> {
        let mut idle = self.idle.lock();
        // Connections to another URL are closed, so that there are never more than permits.
        std::iter::from_fn(|| idle.pop())
            .find(|(known, connection)| known == origin && !connection.sender.is_closed())
            .map(|(_, connection)| connection)
    }

    /// Sends a request, and reads the whole response. If the peer has just closed an idle
    /// connection, a new one is used. A request that may have arrived is repeated only if it is a
    /// GET: a proposal that arrives twice becomes two entries of the log.
    ///
    /// # Errors
    /// When there is no response.
    pub(crate) async fn request(
        &self,
        dialer: &Dialer,
        origin: &Origin,
        request: impl Fn() -> Request<RequestBody>,
    ) -> Result<FullResponse, NoResponse> {
        // The semaphores are never closed.
        let _permit = self.requests.acquire().await;
        let mut dial = None;
        if self.idle.lock().is_empty() {
            dial = self.dials.acquire().await.ok();
        }
        if let Some(mut idle) = self.take(origin) {
            dial = None;
            let request = request();
            let only_asks = request.method() == Method::GET;
            match idle.try_send(request).await {
                Ok(response) => return self.finish(origin, idle, response).await,
                Err(NoResponse::Unsent(_)) => {}
                Err(NoResponse::MaybeSent(_)) if only_asks => {}
                Err(maybe_sent) => return Err(maybe_sent),
            }
        }
        let mut connection = dialer.connect(origin).await.map_err(NoResponse::Unsent)?;
        drop(dial);
        let response = connection.try_send(request()).await?;
        self.finish(origin, connection, response).await
    }

    async fn finish(
        &self,
        origin: &Origin,
        connection: Connection,
        response: Response<Incoming>,
    ) -> Result<FullResponse, NoResponse> {
        let answer = read_response(response).await.map_err(NoResponse::MaybeSent)?;
        self.idle.lock().push((origin.clone(), connection));
        Ok(answer)
    }
}

/// A response that was read completely.
#[derive(Clone, Debug)]
pub(crate) struct FullResponse {
    pub(crate) status: u16,
    pub(crate) body: Bytes,
}

impl FullResponse {
    /// Returns the body as text, without its newline.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim_end_matches('\n').to_owned()
    }
}

/// Reads the body of a response, up to [`PEER_RESPONSE_BYTES_MAX`].
///
/// # Errors
/// When the connection fails, or the body is longer.
pub(crate) async fn read_response<B>(response: Response<B>) -> io::Result<FullResponse>
where
    B: http_body::Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    use http_body_util::BodyExt as _;
    let status = response.status().as_u16();
    let limited = http_body_util::Limited::new(response.into_body(), PEER_RESPONSE_BYTES_MAX);
    let body = limited.collect().await.map_err(io::Error::other)?.to_bytes();
    Ok(FullResponse { status, body })
}

/// Converts hyper's error into an IO error that names the cause.
pub(crate) fn to_io_error(error: hyper::Error) -> io::Error {
    match std::error::Error::source(&error) {
        Some(cause) => io::Error::other(format!("{error}: {cause}")),
        None => io::Error::other(error),
    }
}
