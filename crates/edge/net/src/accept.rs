//! Accept threads: accept connections, detect their protocol, and do TLS handshakes.
//!
//! A connection reaches its shard together with the first bytes of its first request. So a burst of
//! new connections does not delay the shards, which serve requests and carry raft messages. Accept
//! threads also have a lower priority than all other threads.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mainstay_certificates::{is_refusal, reason};
use mainstay_env_os::yield_core;
use mainstay_tls::{RevocationGuard, ServerTls, run_until_revoked};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio_rustls::TlsAcceptor;

use super::admission::{Admission, AdmissionControl, TLS_BYTES};
use super::client_stream::ClientStream;
use super::connection_permit::connection_permit;
use super::listener::{Acceptor, Listener, ListenerKind};
use super::rewind::{Protocol, Rewind};
use super::shutdown::Shutdown;
use super::socket::{DetachedSocket, Socket};

/// Pause after a failed accept. Go's `net/http` begins with 5 ms and doubles it.
const ACCEPT_RETRY: Duration = Duration::from_millis(20);
/// Niceness of the accept threads. They get about a third of a core when another thread wants it
/// too.
const NICENESS: i32 = 5;

/// An accepted connection on its way to its shard.
pub struct Accepted {
    /// The connection's bytes.
    pub io: ClientStream,
    /// Protocol that the client speaks.
    pub protocol: Protocol,
    /// Remote address. Empty on a unix socket.
    pub remote: String,
    /// Kind of the listener that accepted the connection.
    pub listener: ListenerKind,
    /// Common name of the client certificate, if it is a user name.
    pub common_name: Option<String>,
    /// Ends the connection when its certificate is revoked.
    pub revocation_guard: Option<RevocationGuard>,
    /// Counts against the limit for all connections.
    pub permit: OwnedSemaphorePermit,
    /// Limits for the connection while its client is untrusted.
    pub admission: Admission,
}

/// A new connection, before its handshake.
pub struct NewConnection {
    socket: DetachedSocket,
    remote: String,
    /// Index of the listener that accepted it.
    listener: usize,
    permit: OwnedSemaphorePermit,
    admission: Admission,
}

/// Function that is called when a client's certificate is refused, with the remote address and the
/// reason.
pub type RefusalHook = Arc<dyn Fn(ListenerKind, &str, &str) + Send + Sync>;

/// State that the accept threads of a server share.
#[derive(Clone)]
pub struct AcceptLoop {
    /// All listeners of the server.
    pub listeners: Arc<[Listener]>,
    /// Limits for all connections of untrusted clients.
    pub admission: Arc<AdmissionControl>,
    /// Limit for the number of connections.
    pub connection_permits: Arc<Semaphore>,
    /// Channels to the shards, used in turn. These channels and those of [`NewConnection`]s are
    /// unbounded. Their content is bounded, because each connection holds one of
    /// `connection_permits`, and is either counted by `admission` or has a verified certificate.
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
    /// in `new_connections`.
    ///
    /// # Errors
    /// The runtime could not be built.
    pub fn run(
        self,
        number: usize,
        acceptors: Vec<(usize, Acceptor)>,
        negotiators: Vec<mpsc::UnboundedSender<NewConnection>>,
        new_connections: mpsc::UnboundedReceiver<NewConnection>,
    ) -> io::Result<()> {
        // Applies to the current thread only. Without permission, the thread keeps its normal
        // priority.
        let _ = rustix::process::setpriority_process(None, NICENESS);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serving = self.serve(number, acceptors, negotiators, new_connections);
        LocalSet::new().block_on(&runtime, serving);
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

/// Accepts connections until the server stops. At the connection limit it pauses, and clients wait
/// in the kernel's queue.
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
    loop {
        accept_loop.admission.wait_for_capacity().await;
        let Ok(permit) = connection_permit(&accept_loop.connection_permits).await else {
            return;
        };
        let (socket, remote) = match tokio_listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(error = %error, "failed to accept a connection");
                // Most likely there are no free file descriptors, which may change soon.
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let admission = accept_loop.admission.admit();
        let connection = NewConnection { socket, remote, listener, permit, admission };
        if negotiators[turn % negotiators.len()].send(connection).is_err() {
            return;
        }
        turn += 1;
        yield_core();
    }
}

/// Negotiates a connection and sends it to a shard. Drops a connection that fails before its first
/// request.
async fn negotiate(accept_loop: Rc<AcceptLoop>, connection: NewConnection, turn: usize) {
    yield_core();
    let NewConnection { socket, remote, listener, permit, admission } = connection;
    let listener = &accept_loop.listeners[listener];
    let detecting = detect_protocol(&accept_loop, listener, socket, &remote, &admission);
    let opened = admission.cancel_token().run_until_cancelled(detecting).await;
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
        let certificates = stream.inner().get_ref().1.peer_certificates();
        common_name = tls.user_of(certificates);
        // The server has verified every certificate that it requested.
        if certificates.is_some() {
            admission.mark_trusted();
        }
    }
    if io.deregister().is_err() {
        return;
    }
    let kind = listener.kind;
    let accepted = Accepted {
        io,
        protocol,
        remote,
        listener: kind,
        common_name,
        revocation_guard,
        permit,
        admission,
    };
    // If the shard is gone, the connection is dropped.
    let _ = accept_loop.shards[turn % accept_loop.shards.len()].send(accepted);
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
    remote: &str,
    admission: &Admission,
) -> io::Result<Option<Negotiated>> {
    let mut socket = Socket::from(socket);
    socket.register()?;
    if listener.kind == ListenerKind::Peer {
        socket.set_write_timeout(accept_loop.peer_write_timeout);
    }
    let plain = listener.plain;
    let timeout = if plain { accept_loop.header_timeout } else { accept_loop.handshake_timeout };
    // A client that resets the connection before it sends a byte is a port probe.
    let Ok(Ok((protocol, io))) = tokio::time::timeout(timeout, Rewind::peek_protocol(socket)).await
    else {
        return Ok(None);
    };
    match (protocol, &listener.tls) {
        (Protocol::Closed, _) => Ok(None),
        (Protocol::Tls, Some(tls)) => {
            admission.add_fixed_bytes(TLS_BYTES);
            tls_handshake(accept_loop, tls, io, remote).await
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
fn permission_denied(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// Does a TLS handshake, checks the certificate, and detects the protocol inside.
async fn tls_handshake(
    accept_loop: &AcceptLoop,
    tls: &Arc<ServerTls>,
    io: Rewind<Socket>,
    remote: &str,
) -> io::Result<Option<Negotiated>> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out");
    let acceptor = TlsAcceptor::from(tls.current());
    let accepted = tokio::time::timeout(accept_loop.handshake_timeout, acceptor.accept(io)).await;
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
    let peeking = tokio::time::timeout(accept_loop.header_timeout, Rewind::peek_protocol(stream));
    let peeked = run_until_revoked(revocation_guard.as_ref(), peeking).await;
    let Some(Ok(Ok((protocol, io)))) = peeked else { return Ok(None) };
    if protocol == Protocol::Closed {
        return Ok(None);
    }
    Ok(Some(Negotiated { io: ClientStream::Tls(Box::new(io)), protocol, revocation_guard }))
}
