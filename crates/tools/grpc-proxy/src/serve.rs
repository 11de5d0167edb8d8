//! Listeners and client connections.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mainstay_connections::{
    Admission, AdmissionControl, Counted, Http1, Keepalive, OpenRequest, Protocol, Rewind,
    drain_body, limit_http2, serve_http1,
};
use mainstay_dial::{TCP_KEEPALIVE, set_tcp_options};
use mainstay_limits::Limit;
use mainstay_limits::memory::Budget;
use mainstay_tls::{ServerTls, run_until_revoked};
use mainstay_types::limits::RESERVED_FDS;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;

use crate::Proxy;
use crate::grpc::{Body, refuse};
use crate::upstream::LocalExecutor;

/// Timeout for closing an encrypted connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after the system refused to accept a connection.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// Socket that accepts clients.
pub struct Listener {
    /// The bound socket.
    pub socket: TcpListener,
    /// TLS configuration; `None` for plain text.
    pub tls: Option<Arc<ServerTls>>,
    /// Whether the listener serves only health and metrics, and no calls.
    pub metrics_only: bool,
}

/// Settings for client connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionSettings {
    /// `--grpc-keepalive-interval` and `-timeout`.
    pub keepalive: Keepalive,
    /// `--max-concurrent-streams`, per connection.
    pub max_concurrent_streams: u32,
}

impl Proxy {
    /// Serves all listeners until `stop`, then removes the proxy from the registry. Must be called
    /// in a `LocalSet`.
    pub async fn serve(
        self: Rc<Proxy>,
        listeners: Vec<Listener>,
        serving: ConnectionSettings,
        stop: impl Future<Output = ()>,
    ) {
        let control = |budget, connections| {
            Arc::new(AdmissionControl::new(budget, connections, Limit::StallSeconds.time()))
        };
        let clients = control(Arc::clone(&self.budget), connections_max());
        for listener in listeners {
            // Probes have memory and descriptors of their own.
            let control = match listener.metrics_only {
                true => control(
                    Arc::new(Budget::new(self.budget.limit() / 4)),
                    RESERVED_FDS as usize / 2,
                ),
                false => Arc::clone(&clients),
            };
            let proxy = Rc::clone(&self);
            spawn_local(accept(proxy, Rc::new(listener), serving, control));
        }
        self.registry.keep_registered(stop).await;
    }

    async fn handle(
        &self,
        request: Request<Incoming>,
        admission: &Rc<Admission>,
        metrics_only: bool,
    ) -> Response<Body> {
        let kind = request.headers().get(http::header::CONTENT_TYPE);
        let is_call = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if metrics_only || !is_call {
            // Boxed, because the future of every call would otherwise be as large as this one.
            return Box::pin(async {
                let mut response = self.endpoint(&request).await;
                drain_body(request, &mut response).await;
                response
            })
            .await;
        }
        if self.logs_calls {
            // Log no contents: they include keys, values and passwords.
            tracing::info!(
                "grpc.path" = request.uri().path(),
                "peer.address" = admission.remote(),
                "received a call"
            );
        }
        self.call(request, admission).await
    }
}

/// Returns the maximum number of connections. Each one takes a descriptor, and calls to the cluster
/// take few.
fn connections_max() -> usize {
    let all = mainstay_env_os::descriptor_limit();
    let free = all.saturating_sub(RESERVED_FDS.min(all / 2));
    usize::try_from(free).unwrap_or(usize::MAX)
}

async fn accept(
    proxy: Rc<Proxy>,
    listener: Rc<Listener>,
    serving: ConnectionSettings,
    control: Arc<AdmissionControl>,
) {
    loop {
        match listener.socket.accept().await {
            Ok((socket, remote)) => {
                // The members check the credentials, so all clients get the same share.
                let admission = Rc::new(Admission::new(&control, &remote.to_string()));
                admission.mark_trusted();
                // At the limit, further connections wait in the system's queue.
                let permit = admission.take_place().await;
                let proxy = Rc::clone(&proxy);
                let listener = Rc::clone(&listener);
                spawn_local(async move {
                    admission
                        .run(pin!(handshake(proxy, &listener, serving, socket, &admission)))
                        .await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
        }
    }
}

async fn handshake(
    proxy: Rc<Proxy>,
    listener: &Listener,
    serving: ConnectionSettings,
    socket: TcpStream,
    admission: &Rc<Admission>,
) {
    let remote = admission.remote();
    set_tcp_options(&socket, TCP_KEEPALIVE);
    let metrics_only = listener.metrics_only;
    let Some(tls) = &listener.tls else {
        return serve_connection(proxy, metrics_only, serving, socket, admission).await;
    };
    let handshake = tokio::time::timeout(Limit::HandshakeSeconds.time(), tls.accept(socket)).await;
    let handshake = handshake.inspect_err(|_| Limit::HandshakeSeconds.refuse(remote));
    match handshake.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())) {
        Ok((socket, let_in)) => {
            let speaking = serve_connection(proxy, metrics_only, serving, socket, admission);
            run_until_revoked(let_in.as_ref(), speaking).await;
        }
        Err(error) => {
            tracing::warn!("remote-addr" = %remote, %error, "rejected connection on client endpoint");
        }
    }
}

async fn serve_connection<IO: AsyncRead + AsyncWrite + Unpin + 'static>(
    proxy: Rc<Proxy>,
    metrics_only: bool,
    serving: ConnectionSettings,
    io: IO,
    admission: &Rc<Admission>,
) {
    let remote = admission.remote();
    let of_calls = Rc::clone(admission);
    let service = service_fn(move |request| {
        let proxy = Rc::clone(&proxy);
        let admission = Rc::clone(&of_calls);
        // Boxed, because hyper moves the future of a call several times before it first runs.
        Box::pin(async move {
            let (response, open) = match OpenRequest::begin(&admission, &request) {
                Ok(open) => (proxy.handle(request, &admission, metrics_only).await, Some(open)),
                Err(status) => (refuse(&status.into(), None), None),
            };
            Ok::<_, Infallible>(response.map(|body| Counted::new(body, open)))
        })
    });
    let header_timeout = Limit::HeaderSeconds.time();
    let peeked = tokio::time::timeout(header_timeout, Rewind::peek_protocol(io)).await;
    let peeked = peeked.inspect_err(|_| Limit::HeaderSeconds.refuse(remote));
    let Ok(Ok((opening, io))) = peeked else { return };
    let ended = match opening {
        Protocol::Closed => return,
        Protocol::Http2 => {
            let mut builder = http2::Builder::new(LocalExecutor);
            limit_http2(&mut builder, admission.client().budget(), serving.max_concurrent_streams);
            builder
                .timer(TokioTimer::new())
                .keep_alive_interval(serving.keepalive.interval)
                .keep_alive_timeout(serving.keepalive.timeout);
            builder.serve_connection(TokioIo::new(io), service).await
        }
        Protocol::Http1 | Protocol::Tls => {
            let run = async |mut connection: Pin<&mut Http1<_, _>>| {
                poll_fn(|cx| connection.poll_without_shutdown(cx)).await
            };
            let (ended, mut io, _) = serve_http1(io, service, header_timeout, true, run).await;
            // The client may have closed the connection already.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, io.shutdown()).await;
            ended
        }
    };
    // Errors of a single connection only matter for debugging.
    if let Err(error) = ended {
        tracing::debug!(%error, "connection ended");
    }
}
