//! Accept threads: accept connections, detect their protocol, and do TLS handshakes.
//!
//! A connection reaches its shard together with the first bytes of its first request. So a burst of
//! new connections does not delay the shards, which serve requests and carry raft messages.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mainstay_certificates::{is_refusal, reason};
use mainstay_limits::Limit;
use mainstay_tls::{RevocationGuard, ServerTls, run_until_revoked};
use mainstay_types::limits::SPARE_CONNECTIONS;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio_rustls::TlsAcceptor;

use super::admission::{Admission, AdmissionControl};
use super::client_stream::ClientStream;
use super::listener::{Acceptor, Listener, ListenerKind};
use super::rewind::{Protocol, Rewind};
use super::shutdown::Shutdown;
use super::socket::{DetachedSocket, Socket};

/// Pause after a failed accept. Go's `net/http` begins with 5 ms and doubles it.
const ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// An accepted connection on its way to its shard.
pub struct Accepted {
    /// The connection's bytes.
    pub io: ClientStream,
    /// Protocol that the client speaks.
    pub protocol: Protocol,
    /// Kind of the listener that accepted the connection.
    pub listener: ListenerKind,
    /// Common name of the client certificate, if it is a user name.
    pub common_name: Option<String>,
    /// Ends the connection when its certificate is revoked.
    pub revocation_guard: Option<RevocationGuard>,
    /// Counts against the limit for all connections.
    pub permit: OwnedSemaphorePermit,
    /// Whether the connection is a probe beyond that limit, and must end after one request.
    pub is_spare: bool,
    /// Limits for the connection while its client is untrusted.
    pub admission: Admission,
}

/// A new connection, before its handshake.
pub struct NewConnection {
    socket: DetachedSocket,
    remote: String,
    /// Index of the listener that accepted it.
    listener: usize,
    /// One of the listener's spare places, until the connection has a regular one.
    spare: OwnedSemaphorePermit,
}

/// Function that is called when a client's certificate is refused, with the remote address and the
/// reason.
pub type RefusalHook = Arc<dyn Fn(ListenerKind, &str, &str) + Send + Sync>;

/// State that the accept threads of a server share.
#[derive(Clone)]
pub struct AcceptLoop {
    /// All listeners of the server.
    pub listeners: Arc<[Listener]>,
    /// Limits for the connections of clients or peers.
    pub admission: Arc<AdmissionControl>,
    /// Limits for the connections of the metrics listeners, which clients cannot use up.
    pub metrics_admission: Arc<AdmissionControl>,
    /// Channels to the shards, used in turn. These channels and those of [`NewConnection`]s are
    /// unbounded. Their content is bounded, because each connection holds a permit.
    pub shards: Vec<mpsc::UnboundedSender<Accepted>>,
    /// Ends the accept threads.
    pub shutdown: Shutdown,
    /// Whether client listeners accept connections. Other listeners always do.
    pub accepts_clients: watch::Receiver<bool>,
    /// Called when a client's certificate is refused.
    pub on_refusal: Option<RefusalHook>,
    /// Time after which a peer connection is closed if the peer has not acknowledged written data.
    pub peer_write_timeout: Duration,
    /// Time limit for a handshake.
    pub handshake_timeout: Duration,
    /// Time limit for the first bytes, and for those after a handshake.
    pub header_timeout: Duration,
}

impl AcceptLoop {
    /// Runs an accept thread on the current thread until the server stops. `acceptors` distribute
    /// new connections to `negotiators` in turn. This thread negotiates the connections that arrive
    /// in `new_connections`. `report_progress` runs beside them.
    ///
    /// # Errors
    /// The runtime could not be built.
    pub fn run(
        self,
        number: usize,
        acceptors: Vec<(usize, Acceptor)>,
        negotiators: Vec<mpsc::UnboundedSender<NewConnection>>,
        new_connections: mpsc::UnboundedReceiver<NewConnection>,
        report_progress: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            // The blocking pool only reads certificate files.
            .max_blocking_threads(1)
            .thread_name("handshake-files")
            .enable_all()
            .build()?;
        let serving = self.serve(number, acceptors, negotiators, new_connections);
        // As a task, the report would wait behind thousands of handshakes.
        LocalSet::new().block_on(&runtime, async {
            tokio::select! {
                () = serving => {}
                () = report_progress => {}
            }
        });
        // A file that hangs must not delay the shutdown.
        runtime.shutdown_background();
        Ok(())
    }

    async fn serve(
        self,
        number: usize,
        acceptors: Vec<(usize, Acceptor)>,
        negotiators: Vec<mpsc::UnboundedSender<NewConnection>>,
        mut new_connections: mpsc::UnboundedReceiver<NewConnection>,
    ) {
        let accept_loop = Rc::new(self);
        let mut accepting = JoinSet::new();
        for (listener, acceptor) in acceptors {
            accepting.spawn_local(accept(
                Rc::clone(&accept_loop),
                listener,
                acceptor,
                negotiators.clone(),
            ));
        }
        drop(negotiators);
        let mut negotiating = JoinSet::new();
        // Each accept thread begins with another shard.
        let mut turn = number;
        loop {
            tokio::select! {
                Some(connection) = new_connections.recv() => {
                    negotiating.spawn_local(negotiate(Rc::clone(&accept_loop), connection, turn));
                    turn += 1;
                }
                Some(_) = negotiating.join_next() => {}
                () = accept_loop.shutdown.wait() => break,
            }
        }
        // Dropping the tasks closes the sockets of all connections that are still being negotiated.
    }
}

/// Accepts connections until the server stops. At the connection limit it accepts a few more, so
/// that probes are answered. Further clients wait in the kernel's queue.
async fn accept(
    accept_loop: Rc<AcceptLoop>,
    listener: usize,
    acceptor: Acceptor,
    negotiators: Vec<mpsc::UnboundedSender<NewConnection>>,
) {
    let tokio_listener = match acceptor.register() {
        Ok(tokio_listener) => tokio_listener,
        Err(error) => {
            tracing::error!(error = %error, "a listener could not be served");
            return;
        }
    };
    if accept_loop.listeners[listener].kind.serves_clients() {
        let mut ready = accept_loop.accepts_clients.clone();
        // An error means that the member shuts down before it is ready.
        if ready.wait_for(|ready| *ready).await.is_err() {
            return;
        }
    }
    let mut turn = 0;
    let spares = Arc::new(Semaphore::new(SPARE_CONNECTIONS));
    loop {
        let Ok(spare) = Arc::clone(&spares).acquire_owned().await else { return };
        let (socket, remote) = match tokio_listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(error = %error, "failed to accept a connection");
                // Most likely there are no free file descriptors, which may change soon.
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let connection = NewConnection { socket, remote, listener, spare };
        if negotiators[turn % negotiators.len()].send(connection).is_err() {
            return;
        }
        turn += 1;
    }
}

/// Negotiates a connection and sends it to a shard. Drops a connection that fails before its first
/// request.
async fn negotiate(accept_loop: Rc<AcceptLoop>, connection: NewConnection, turn: usize) {
    let NewConnection { socket, remote, listener, spare } = connection;
    let listener = &accept_loop.listeners[listener];
    let admission = match listener.kind {
        ListenerKind::Metrics => Admission::new(&accept_loop.metrics_admission, &remote),
        _ => Admission::new(&accept_loop.admission, &remote),
    };
    let mut permit = (spare, true);
    let opened = {
        let opening = pin!(open(&accept_loop, listener, socket, &admission, &mut permit));
        admission.run(opening).await
    };
    let Negotiated { mut io, protocol, revocation_guard } = match opened {
        Some(Ok(Some(opened))) => opened,
        Some(Ok(None)) | None => return,
        Some(Err(error)) => {
            if error.kind() == io::ErrorKind::PermissionDenied
                && let Some(on_refusal) = &accept_loop.on_refusal
            {
                on_refusal(listener.kind, &remote, &error.to_string());
            }
            return log_rejected(listener.kind, &remote, &error);
        }
    };
    let mut common_name = None;
    if let (ClientStream::Tls(stream), Some(tls)) = (&mut io, &listener.tls) {
        common_name = tls.user_of(stream.inner().get_ref().1.peer_certificates());
    }
    if io.deregister().is_err() {
        return;
    }
    let kind = listener.kind;
    let (permit, is_spare) = permit;
    let accepted = Accepted {
        io,
        protocol,
        listener: kind,
        common_name,
        revocation_guard,
        permit,
        is_spare,
        admission,
    };
    // If the shard is gone, the connection is dropped.
    let _ = accept_loop.shards[turn % accept_loop.shards.len()].send(accepted);
}

/// Detects the protocol, and waits for a place. `permit`
/// has the connection's place, and whether that is a spare one. Only a probe keeps a spare place.
async fn open(
    accept_loop: &AcceptLoop,
    listener: &Listener,
    socket: DetachedSocket,
    admission: &Admission,
    permit: &mut (OwnedSemaphorePermit, bool),
) -> io::Result<Option<Negotiated>> {
    let detecting = async {
        let detected = detect_protocol(accept_loop, listener, socket, admission).await;
        let Ok(Some(opened)) = &detected else { return (detected, false) };
        let is_probe = listener.kind == ListenerKind::Metrics || opened.io.is_probe();
        (detected, !is_probe)
    };
    let mut detecting = pin!(detecting);
    // Boxed, because thousands of silent connections have their places and keep this future.
    let mut placing = Box::pin(admission.take_place());
    tokio::select! {
        biased;
        place = &mut placing => {
            *permit = (place, false);
            drop(placing);
            detecting.await.0
        }
        (detected, is_client) = &mut detecting => {
            if is_client {
                *permit = (placing.await, false);
            }
            detected
        }
    }
}

/// Logs a refused connection with the messages of etcd, which operators' scripts look for.
fn log_rejected(kind: ListenerKind, remote: &str, error: &io::Error) {
    match kind {
        ListenerKind::Peer => {
            tracing::warn!("remote-addr" = remote, error = %error, "rejected connection on peer endpoint");
        }
        ListenerKind::Metrics
        | ListenerKind::Client
        | ListenerKind::ClientGrpc
        | ListenerKind::ClientHttp => {
            tracing::warn!("remote-addr" = remote, error = %error, "rejected connection on client endpoint");
        }
    }
}

/// A connection whose protocol is known.
struct Negotiated {
    io: ClientStream,
    protocol: Protocol,
    revocation_guard: Option<RevocationGuard>,
}

/// Detects the protocol, and does the TLS handshake if there is one. Returns `None` if the client
/// has sent nothing.
///
/// # Errors
/// The connection failed before its first request.
async fn detect_protocol(
    accept_loop: &AcceptLoop,
    listener: &Listener,
    socket: DetachedSocket,
    admission: &Admission,
) -> io::Result<Option<Negotiated>> {
    let mut socket = Socket::from(socket);
    socket.register()?;
    if listener.kind == ListenerKind::Peer {
        socket.set_write_timeout(accept_loop.peer_write_timeout);
    }
    let plain = listener.plain;
    let (timeout, limit) = match plain {
        true => (accept_loop.header_timeout, Limit::HeaderSeconds),
        false => (accept_loop.handshake_timeout, Limit::HandshakeSeconds),
    };
    let peeked = tokio::time::timeout(timeout, Rewind::peek_protocol(socket)).await;
    // A client that resets the connection before it sends a byte is a port probe.
    let Ok(Ok((protocol, io))) = peeked.inspect_err(|_| limit.refuse(admission.remote())) else {
        return Ok(None);
    };
    match (protocol, &listener.tls) {
        (Protocol::Closed, _) => Ok(None),
        (Protocol::Tls, Some(tls)) => {
            // Boxed, so that a silent connection takes little memory.
            Box::pin(tls_handshake(accept_loop, tls, io, admission)).await
        }
        (Protocol::Tls, None) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "a TLS handshake on a plain listener"))
        }
        (Protocol::Http1 | Protocol::Http2, _) if !plain => {
            let text = "tls: first record does not look like a TLS handshake";
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
        (protocol, _) => {
            Ok(Some(Negotiated { io: ClientStream::Plain(io), protocol, revocation_guard: None }))
        }
    }
}

/// Error for a client whose certificate was refused.
fn permission_denied(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// Does a TLS handshake, checks the certificate, and detects the protocol inside.
async fn tls_handshake(
    accept_loop: &AcceptLoop,
    tls: &Arc<ServerTls>,
    io: Rewind<Socket>,
    admission: &Admission,
) -> io::Result<Option<Negotiated>> {
    let remote = admission.remote();
    let timed_out = |_| {
        Limit::HandshakeSeconds.refuse(remote);
        io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out")
    };
    let accepting = async { TlsAcceptor::from(tls.reloaded().await).accept(io).await };
    let accepted = tokio::time::timeout(accept_loop.handshake_timeout, accepting).await;
    let stream = accepted.map_err(timed_out)?.map_err(|error| {
        if is_refusal(&error) {
            permission_denied(reason(&error))
        } else {
            io::Error::new(error.kind(), reason(&error))
        }
    })?;
    let certificates = stream.get_ref().1.peer_certificates();
    let revocation_guard = tls.register_connection(certificates).map_err(permission_denied)?;
    let checking = tls.check_san(certificates, remote);
    // The check looks host names up, and the resolver may be slow.
    let checked = tokio::time::timeout(accept_loop.handshake_timeout, checking).await;
    checked.map_err(timed_out)?.map_err(permission_denied)?;
    // The server has verified every certificate that it requested.
    if certificates.is_some() {
        admission.mark_trusted();
    }
    let peeking = tokio::time::timeout(accept_loop.header_timeout, Rewind::peek_protocol(stream));
    let peeked = run_until_revoked(revocation_guard.as_ref(), peeking).await;
    if matches!(peeked, Some(Err(_))) {
        Limit::HeaderSeconds.refuse(remote);
    }
    let Some(Ok(Ok((protocol, io)))) = peeked else { return Ok(None) };
    if protocol == Protocol::Closed {
        return Ok(None);
    }
    Ok(Some(Negotiated { io: ClientStream::Tls(Box::new(io)), protocol, revocation_guard }))
}
