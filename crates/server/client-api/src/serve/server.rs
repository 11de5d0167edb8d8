//! The server: binds listeners, starts the shards, and shuts them down.

use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use mainstay_audit::AuditLog;
use mainstay_connections::{
    AcceptLoop, Accepted, AdmissionControl, DRAIN_TIMEOUT, InFlightCount, Keepalive, Listener,
    ListenerKind, LocalTask, RaftHttpHandler, RefusalHook, Shutdown, ShutdownTrigger,
};
use mainstay_insight::Insight;
use mainstay_limits::Limit;
use mainstay_limits::memory::{Account, Budget};
use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_tls::{Expiry, ReloadThread, ServerTls, TlsError, TlsSettings};
use mainstay_types::limits::{
    self, ACCEPT_THREADS_MAX, EVENT_LOOP_FDS, GRPC_OVERHEAD_BYTES, METRICS_CONNECTIONS_MIN,
    PEER_CONNECTIONS_MAX, PEER_CONNECTIONS_MIN, RESERVED_FDS, SHARDS_MAX, SPARE_CONNECTIONS,
};
use mainstay_types::url::{Address, Origin};
use tokio::sync::{mpsc, watch};

use super::shard::Shard;
use super::shard_context::ShardContext;
use crate::api::BuildPermits;
use crate::audit::HandshakeRefusals;
use crate::gateway::Gateway;
use crate::http::{Access, Http};
use crate::member::MemberApi;
use crate::metrics::grpc::GrpcCounters;
use crate::metrics::{Feature, Registry, process};
use crate::services::Services;
use crate::v2::V2;

/// Settings of the server, which the binary fills from its flags.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// `--listen-client-urls`.
    pub client_urls: Vec<String>,
    /// `--listen-client-http-urls`. If set, [`ServerConfig::client_urls`] serve gRPC only.
    pub client_http_urls: Vec<String>,
    /// `--listen-metrics-urls`.
    pub metrics_urls: Vec<String>,
    /// `--listen-peer-urls`.
    pub peer_urls: Vec<String>,
    /// `--socket-reuse-port`: other processes may listen on the same ports, if they set the option
    /// too.
    pub reuse_port: bool,
    /// TLS files for client and metrics URLs that begin with `https` or `unixs`.
    pub client_tls: Option<TlsSettings>,
    /// TLS files for peer URLs.
    pub peer_tls: Option<TlsSettings>,
    /// Expiry times of all certificates and revocation lists in use, exported as metrics.
    pub expiry: Arc<Expiry>,
    /// Number of shards. 0 means one per core.
    pub shards: usize,
    /// `--max-concurrent-streams`, per connection.
    pub max_concurrent_streams: u32,
    /// `--grpc-keepalive-interval`, `-timeout` and `-min-time`.
    pub keepalive: Keepalive,
    /// `--raft-write-timeout`: time after which a peer connection is closed if the peer has not
    /// acknowledged written data.
    pub peer_write_timeout: Duration,
    /// Time limit for a TLS handshake (etcd 3.7.1, CVE-2026-73500).
    pub handshake_timeout: Duration,
    /// Time limit for the first bytes of a connection and for the headers of an HTTP/1 request.
    pub header_timeout: Duration,
    /// Time limit for the rest of an HTTP/1 request body that the response does not need.
    pub drain_timeout: Duration,
    /// Time for which a connection may hold memory without progress while others wait. Also the age
    /// from which an untrusted connection is closed to admit a new one.
    pub stall_timeout: Duration,
    /// `--host-whitelist` and `--cors`.
    pub access: Access,
    /// `--enable-grpc-gateway`: whether client listeners serve JSON below `/v3/`.
    pub gateway: bool,
    /// `--enable-v2`: whether client listeners serve the v2 API below `/v2/`.
    pub v2: bool,
    /// The memory for connections and their calls.
    pub budget: Arc<Budget>,
    /// Takes the counts of requests, and has the settings that change without a restart.
    pub insight: Arc<Insight>,
    /// `--enable-pprof`.
    pub pprof: bool,
    /// `--metrics=extensive`: also measures the duration of calls.
    pub extensive_metrics: bool,
    /// The feature gates, for `/metrics`.
    pub features: Vec<Feature>,
    /// Maximum number of open connections. `None` means the limit for file descriptors, less those
    /// that the member needs itself.
    pub max_connections: Option<usize>,
}

impl Default for ServerConfig {
    /// etcd's defaults, without any listener.
    fn default() -> ServerConfig {
        ServerConfig {
            client_urls: Vec::new(),
            client_http_urls: Vec::new(),
            metrics_urls: Vec::new(),
            peer_urls: Vec::new(),
            reuse_port: false,
            client_tls: None,
            peer_tls: None,
            expiry: Arc::default(),
            shards: 0,
            max_concurrent_streams: u32::MAX,
            keepalive: Keepalive::default(),
            peer_write_timeout: Duration::from_secs(5),
            handshake_timeout: Limit::HandshakeSeconds.time(),
            header_timeout: Limit::HeaderSeconds.time(),
            drain_timeout: DRAIN_TIMEOUT,
            stall_timeout: Limit::StallSeconds.time(),
            access: Access::default(),
            gateway: true,
            v2: false,
            budget: Arc::default(),
            insight: Arc::default(),
            pprof: false,
            extensive_metrics: false,
            features: Vec::new(),
            max_connections: None,
        }
    }
}

/// Reasons why the server cannot listen.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The URL cannot be listened on.
    #[error("{flag}: {url:?} is not of the form http://host:port, https://, unix:// or unixs://")]
    Url {
        /// The flag that contains the URL.
        flag: &'static str,
        /// The URL.
        url: String,
    },
    /// The URL needs TLS, but no certificate is configured.
    #[error("{tls} TLS key/cert ({certs}) must be provided for {what} url {url}")]
    NoCertificate {
        /// `client` or `peer`.
        tls: &'static str,
        /// The flags that configure a certificate.
        certs: &'static str,
        /// Kind of URL.
        what: &'static str,
        /// The URL.
        url: String,
    },
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The operating system refused to bind the address.
    #[error(transparent)]
    Listen(#[from] io::Error),
}

/// Bound listeners. Clients can connect, and wait until a [`Server`] uses the listeners. Binding is
/// a separate step, so that an address in use is detected before the member is created.
pub struct BoundListeners {
    config: ServerConfig,
    listeners: Arc<[Listener]>,
}

impl BoundListeners {
    /// Binds every listener.
    ///
    /// # Errors
    /// A URL, certificate or address that cannot be used.
    pub fn bind(config: ServerConfig) -> Result<BoundListeners, BindError> {
        let listeners = bind_all(&config)?.into();
        Ok(BoundListeners { config, listeners })
    }
}

/// A server with bound listeners that does not serve yet.
pub struct Server<M> {
    config: ServerConfig,
    member: M,
    listeners: Arc<[Listener]>,
    raft: Option<Arc<dyn RaftHttpHandler>>,
    network: Arc<NetworkStats>,
    audit_log: Option<AuditLog>,
    /// Whether client listeners accept connections.
    accepts_clients: watch::Receiver<bool>,
}

impl<M: MemberApi> Server<M> {
    /// Binds every listener. From now on, clients can connect and wait.
    ///
    /// # Errors
    /// A URL, certificate or address that cannot be used.
    pub fn bind(config: ServerConfig, member: M) -> Result<Server<M>, BindError> {
        Ok(Server::new(BoundListeners::bind(config)?, member))
    }

    /// Makes a server for `member` with listeners that are already bound.
    pub fn new(bound: BoundListeners, member: M) -> Server<M> {
        let BoundListeners { config, listeners } = bound;
        Server {
            config,
            member,
            listeners,
            raft: None,
            network: Arc::default(),
            audit_log: None,
            accepts_clients: watch::channel(true).1,
        }
    }

    /// Makes client listeners accept only after `ready` becomes true. Until then, clients wait in
    /// the queues of the sockets. Metrics and health are served at once.
    #[must_use]
    pub fn accept_clients_when(self, ready: watch::Receiver<bool>) -> Server<M> {
        Server { accepts_clients: ready, ..self }
    }

    /// Records all calls in `audit_log`.
    #[must_use]
    pub fn with_audit(self, audit_log: Option<AuditLog>) -> Server<M> {
        Server { audit_log, ..self }
    }

    /// Sets the handler for raft's paths on the peer listeners.
    #[must_use]
    pub fn with_raft(self, raft: Arc<dyn RaftHttpHandler>) -> Server<M> {
        Server { raft: Some(raft), ..self }
    }

    /// Adds `network` to the metrics.
    #[must_use]
    pub fn with_network(self, network: Arc<NetworkStats>) -> Server<M> {
        Server { network, ..self }
    }

    /// Returns the bound client URLs. Port 0 is replaced by the actual port.
    pub fn client_urls(&self) -> Vec<String> {
        self.urls(&[ListenerKind::Client, ListenerKind::ClientGrpc])
    }

    /// Returns the bound URLs of `--listen-client-http-urls`.
    pub fn http_only_urls(&self) -> Vec<String> {
        self.urls(&[ListenerKind::ClientHttp])
    }

    /// Returns the bound metrics URLs.
    pub fn metrics_urls(&self) -> Vec<String> {
        self.urls(&[ListenerKind::Metrics])
    }

    /// Returns the bound peer URLs.
    pub fn peer_urls(&self) -> Vec<String> {
        self.urls(&[ListenerKind::Peer])
    }

    fn urls(&self, kinds: &[ListenerKind]) -> Vec<String> {
        let wanted = self.listeners.iter().filter(|listener| kinds.contains(&listener.kind));
        wanted.flat_map(Listener::urls).collect()
    }

    /// Starts the shards.
    ///
    /// # Errors
    /// A thread could not be started.
    pub fn serve(self) -> io::Result<RunningServer> {
        let count = match self.config.shards {
            0 => std::thread::available_parallelism().map_or(1, usize::from).min(SHARDS_MAX),
            shards => shards,
        };
        let (mut running, shards) = self.shards(count)?;
        for (number, (shard, make_context)) in shards.into_iter().enumerate() {
            let name = format!("shard-{number}");
            let thread = std::thread::Builder::new().name(name).spawn(move || {
                if let Err(error) = shard.run(make_context) {
                    tracing::error!(error = %error, "a network shard could not run");
                }
            })?;
            running.threads.push(thread);
        }
        Ok(running)
    }

    /// Serves with one shard on an existing thread. `host` must run the [`LocalTask`] on that
    /// thread.
    ///
    /// # Errors
    /// A listener is already in use.
    pub fn serve_on(self, host: impl FnOnce(LocalTask)) -> io::Result<RunningServer> {
        let (mut running, mut shards) = self.shards(1)?;
        let (shard, make_context) = shards.pop().expect("one was asked for");
        let (ended, end) = std::sync::mpsc::channel();
        running.local_shards.push(end);
        host(Box::new(move || {
            Box::pin(async move {
                shard.serve(Rc::new(make_context())).await;
                drop(ended);
            })
        }));
        Ok(running)
    }

    /// Makes `count` shards and starts the accept threads.
    #[expect(clippy::type_complexity, reason = "a shard, and a function that makes its context")]
    fn shards(
        &self,
        count: usize,
    ) -> io::Result<(RunningServer, Vec<(Shard, impl FnOnce() -> ShardContext<M> + Send + use<M>)>)>
    {
        let registry = Arc::new(Registry::new(
            count,
            &self.config,
            Arc::clone(&self.network),
            self.audit_log.clone(),
        ));
        let access = Arc::new(self.config.access.clone());
        let (shutdown_trigger, shutdown) = Shutdown::pair();
        let (drain_timeout, drain_timeout_receiver) = watch::channel(Duration::ZERO);
        let (senders, receivers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let mut shards = Vec::with_capacity(count);
        let permits = BuildPermits::default();
        for (number, accepted) in receivers.into_iter().enumerate() {
            let shard = Shard { accepted, drain_timeout: drain_timeout_receiver.clone() };
            shards
                .push((shard, self.shard_context(&registry, &access, &shutdown, &permits, number)));
        }
        let threads = self.spawn_accept_threads(senders, &shutdown)?;
        let encrypted = self.listeners.iter().filter_map(|listener| listener.tls.as_ref());
        let reload_thread = ReloadThread::start(encrypted)?;
        let running = RunningServer {
            shutdown_trigger,
            drain_timeout,
            budget: Arc::clone(&self.config.budget),
            threads,
            local_shards: Vec::new(),
            reload_thread,
        };
        Ok((running, shards))
    }

    /// Starts the accept threads. TLS handshakes need much CPU time, so with TLS there are
    /// several. Only the first thread accepts.
    fn spawn_accept_threads(
        &self,
        shards: Vec<mpsc::UnboundedSender<Accepted>>,
        shutdown: &Shutdown,
    ) -> io::Result<Vec<JoinHandle<()>>> {
        let encrypted = self.listeners.iter().any(|listener| listener.tls.is_some());
        let count = if encrypted { shards.len().min(ACCEPT_THREADS_MAX) } else { 1 };
        let ServerConfig { budget, stall_timeout, .. } = &self.config;
        let control =
            |budget, limit| Arc::new(AdmissionControl::new(budget, limit, *stall_timeout));
        let accept_loop = AcceptLoop {
            listeners: Arc::clone(&self.listeners),
            admission: control(Arc::clone(budget), self.connection_limit(shards.len() + count)),
            // Probes must not wait for the memory of clients.
            metrics_admission: control(
                Arc::new(Budget::new(budget.limit() / 4)),
                self.metrics_connection_limit(),
            ),
            shards,
            shutdown: shutdown.clone(),
            accepts_clients: self.accepts_clients.clone(),
            on_refusal: self.audit_log.clone().map(record_refusals),
            peer_write_timeout: self.config.peer_write_timeout,
            handshake_timeout: self.config.handshake_timeout,
            header_timeout: self.config.header_timeout,
        };
        let mut acceptors = Vec::new();
        for (n, listener) in self.listeners.iter().enumerate() {
            acceptors.push((n, listener.acceptor()?));
        }
        let (negotiators, new_connections): (Vec<_>, Vec<_>) =
            (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let mut threads = Vec::with_capacity(count);
        for (number, new_connections) in new_connections.into_iter().enumerate() {
            let accept_loop = accept_loop.clone();
            let acceptors = std::mem::take(&mut acceptors);
            let negotiators = if acceptors.is_empty() { Vec::new() } else { negotiators.clone() };
            let name = format!("accept-{number}");
            let member = self.member.clone();
            threads.push(std::thread::Builder::new().name(name).spawn(move || {
                let report = member.report_progress();
                if let Err(error) =
                    accept_loop.run(number, acceptors, negotiators, new_connections, report)
                {
                    tracing::error!(error = %error, "no accept thread is running");
                }
            })?);
        }
        Ok(threads)
    }

    /// Returns a function that makes a shard's resources. The function runs on the thread of the
    /// shard.
    fn shard_context(
        &self,
        registry: &Arc<Registry>,
        access: &Arc<Access>,
        shutdown: &Shutdown,
        permits: &BuildPermits,
        number: usize,
    ) -> impl FnOnce() -> ShardContext<M> + Send + use<M> {
        let registry = Arc::clone(registry);
        let access = Arc::clone(access);
        let member = self.member.clone();
        let shutdown = shutdown.clone();
        let config = self.config.clone();
        let raft = self.raft.clone();
        let audit_log = self.audit_log.clone();
        let permits = permits.clone();
        let message_bytes = self.message_bytes();
        let accepts_clients = self.accepts_clients.clone();
        move || {
            let counters = GrpcCounters::new(Arc::clone(&registry.shards[number]));
            let services = Services::new(
                member.clone(),
                Arc::clone(&registry),
                shutdown.clone(),
                (Arc::clone(&config.insight), number),
                audit_log,
                permits,
            );
            let gateway = || Gateway::new(services.clone(), &counters, message_bytes);
            let gateway = config.gateway.then(gateway);
            let v2 = || V2::new(services.clone(), message_bytes);
            let v2 = config.v2.then(v2);
            ShardContext {
                http: Http {
                    member,
                    access,
                    registry,
                    gateway,
                    v2,
                    pprof: config.pprof,
                    accepts_clients,
                },
                services,
                counters,
                message_bytes,
                max_concurrent_streams: config.max_concurrent_streams,
                keepalive: config.keepalive,
                header_timeout: config.header_timeout,
                drain_timeout: config.drain_timeout,
                shutdown,
                raft,
                raft_responses: InFlightCount::default(),
            }
        }
    }

    /// Returns the maximum length of a request message in bytes.
    fn message_bytes(&self) -> usize {
        let max = self.member.settings().max_request_bytes + GRPC_OVERHEAD_BYTES;
        usize::try_from(max).unwrap_or(usize::MAX)
    }

    /// Returns the maximum number of connections. File descriptors are divided, so that clients,
    /// peers, the event loops of `threads` and the member's files
    /// cannot take those of each other.
    fn connection_limit(&self, threads: usize) -> usize {
        self.config.max_connections.unwrap_or_else(|| {
            let all = process::fd_limit();
            let peers = limits::peer_connections(all);
            let of_peers =
                self.listeners.iter().all(|listener| listener.kind == ListenerKind::Peer);
            // After an election, the connections to the former leader are still open.
            let queries = 2 * limits::query_connections(all);
            let clients = all.saturating_sub(RESERVED_FDS - PEER_CONNECTIONS_MIN + peers + queries);
            if of_peers {
                return usize::try_from(peers).unwrap_or(usize::MAX);
            }
            // The reserved descriptors include the spare connections of the peer listener.
            let others = self.metrics_connection_limit()
                + SPARE_CONNECTIONS * self.listeners.len()
                + EVENT_LOOP_FDS * threads;
            let clients = usize::try_from(clients).unwrap_or(usize::MAX);
            clients.saturating_sub(others).max(clients / 2)
        })
    }

    /// Returns the maximum number of connections of the metrics listeners.
    fn metrics_connection_limit(&self) -> usize {
        if !self.listeners.iter().any(|listener| listener.kind == ListenerKind::Metrics) {
            return 0;
        }
        let limit = (process::fd_limit() / 64).clamp(METRICS_CONNECTIONS_MIN, PEER_CONNECTIONS_MAX);
        usize::try_from(limit).unwrap_or(usize::MAX)
    }
}

/// Returns a function that records refused handshakes in `audit_log`.
fn record_refusals(audit_log: AuditLog) -> RefusalHook {
    let refusals = HandshakeRefusals::new(audit_log);
    Arc::new(move |listener, remote, reason| {
        refusals.record(listener == ListenerKind::Peer, remote, reason);
    })
}

/// Time for large responses at a shutdown (etcd, `ReqTimeout` with the default election timeout).
const LARGE_RESPONSE_DRAIN_TIMEOUT: Duration = Duration::from_secs(7);

/// A running server. Dropping it does not stop the server. Use [`RunningServer::shutdown`].
pub struct RunningServer {
    shutdown_trigger: ShutdownTrigger,
    drain_timeout: watch::Sender<Duration>,
    budget: Arc<Budget>,
    threads: Vec<JoinHandle<()>>,
    /// Each channel closes when a shard on an existing thread has ended.
    local_shards: Vec<std::sync::mpsc::Receiver<Infallible>>,
    /// Reloads changed certificates.
    reload_thread: Option<ReloadThread>,
}

impl RunningServer {
    /// Shuts the server down: stops accepting, ends streaming calls, and gives unary calls up to
    /// `deadline` to finish. Large responses on their way get etcd's time, seven seconds. Returns
    /// when every connection is closed.
    pub fn shutdown(self, mut deadline: Duration) {
        if self.budget.used(Account::Responses) > 0 {
            deadline = deadline.max(LARGE_RESPONSE_DRAIN_TIMEOUT);
        }
        // An error means that the shards have already ended.
        let _ = self.drain_timeout.send(deadline);
        self.shutdown_trigger.trigger();
        drop(self.reload_thread);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a network shard has panicked");
            }
        }
        for shard in self.local_shards {
            // No value is ever sent. This waits until the sender is dropped.
            let _ = shard.recv();
        }
    }
}

/// Properties of the URLs of one flag.
struct ListenerGroup<'a> {
    flag: &'static str,
    what: &'static str,
    kind: ListenerKind,
    urls: &'a [String],
    tls: &'a Option<TlsSettings>,
}

fn bind_all(config: &ServerConfig) -> Result<Vec<Listener>, BindError> {
    let split = !config.client_http_urls.is_empty();
    let groups = [
        ListenerGroup {
            flag: "--listen-client-urls",
            what: "client",
            kind: if split { ListenerKind::ClientGrpc } else { ListenerKind::Client },
            urls: &config.client_urls,
            tls: &config.client_tls,
        },
        ListenerGroup {
            flag: "--listen-client-http-urls",
            what: "client-http",
            kind: ListenerKind::ClientHttp,
            urls: &config.client_http_urls,
            tls: &config.client_tls,
        },
        ListenerGroup {
            flag: "--listen-metrics-urls",
            what: "metrics secure",
            kind: ListenerKind::Metrics,
            urls: &config.metrics_urls,
            tls: &config.client_tls,
        },
        ListenerGroup {
            flag: "--listen-peer-urls",
            what: "peer",
            kind: ListenerKind::Peer,
            urls: &config.peer_urls,
            tls: &config.peer_tls,
        },
    ];
    let mut listeners = Vec::new();
    // Certificates are loaded once for all client listeners, and once for all peer listeners.
    let mut clients = None;
    let mut peers = None;
    for group in groups {
        let tls = if group.kind == ListenerKind::Peer { &mut peers } else { &mut clients };
        bind_group(&group, config.reuse_port, tls, &mut listeners)?;
    }
    Ok(listeners)
}

fn bind_group(
    group: &ListenerGroup<'_>,
    reuse_port: bool,
    tls: &mut Option<Arc<ServerTls>>,
    listeners: &mut Vec<Listener>,
) -> Result<(), BindError> {
    // If an address has both an http and an https URL, one socket serves both protocols.
    let mut bound: Vec<(Address, Listener)> = Vec::new();
    for url in group.urls {
        let wrong = || BindError::Url { flag: group.flag, url: url.clone() };
        let parsed = Origin::parse(url).ok_or_else(wrong)?;
        let addr = parsed.addr.clone();
        if parsed.tls && tls.is_none() {
            let files = group.tls.clone().ok_or_else(|| no_certificate(group, url))?;
            *tls = Some(Arc::new(ServerTls::load(files)?));
        }
        let at = match bound.iter().position(|(known, _)| *known == addr) {
            Some(at) => at,
            None => {
                bound.push((addr.clone(), Listener::bind(group.kind, addr, reuse_port)?));
                bound.len() - 1
            }
        };
        let listener = &mut bound[at].1;
        if parsed.tls {
            listener.tls = tls.clone();
        } else {
            listener.plain = true;
        }
    }
    listeners.extend(bound.into_iter().map(|(_, listener)| listener));
    Ok(())
}

fn no_certificate(group: &ListenerGroup<'_>, url: &str) -> BindError {
    let (tls, certs) = match group.kind {
        ListenerKind::Peer => ("peer", "--peer-cert-file, --peer-key-file"),
        ListenerKind::Client
        | ListenerKind::ClientGrpc
        | ListenerKind::ClientHttp
        | ListenerKind::Metrics => ("client", "--cert-file, --key-file"),
    };
    BindError::NoCertificate { tls, certs, what: group.what, url: url.to_owned() }
}
