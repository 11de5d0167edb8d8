//! Boots the member, serves clients and peers, and shuts down.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_bootstrap::MemberList;
use mainstay_config::{AutoCompaction, Config, Gate, TlsFiles, Url};
use mainstay_driver::{Bootstrap, Driver, Handle, Options, StopReason};
use mainstay_env_os::{OsClock, OsDisk, OsRng};
use mainstay_log::json_strings;
use mainstay_membership::Member;
use mainstay_net::Keepalive;
use mainstay_peer::PeerTransport;
use mainstay_server::{
    Access, BoundListeners, Feature, LocalMember, Login, RunningServer, Server, ServerConfig,
};
use mainstay_tls::{AllowList, ClientTls, Expiry, TlsError, TlsSettings};
use signal_hook::consts::{SIGINT, SIGTERM};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::{audit, auto_tls, preflight, tokens};

/// Timeout for requests in progress after a signal. The whole shutdown is expected within 1.5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);

/// Time in which a removed member still sends its last messages (etcd: 1 s).
const REMOVED_DELAY: Duration = Duration::from_secs(1);

/// Timeout of a repair from peers, for a member whose db or log is damaged. The peers may be
/// starting, too.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// Reason for the end of the member.
enum StopCause {
    Signal(i32),
    /// The member stopped by itself, for this reason.
    Member(StopReason),
}

/// Runs until a signal stops the member, then ends the process by that signal. Once the member
/// serves, `greet` is called with whether this start created it.
///
/// # Errors
///
/// The member cannot boot, a listener cannot be opened, or the member stopped by itself.
pub(crate) fn run(
    config: &Config,
    greet: impl FnOnce(&Config, bool),
) -> Result<(), Box<dyn Error>> {
    let mut options = options(config);
    preflight::machine(config)?;
    preflight::data_dir(&config.data_dir)?;
    preflight::check_permissions(&options);
    let mut config = config.clone();
    auto_tls::certificates(&mut config)?;
    let config = &config;
    let login = tokens::login(config)?;
    options.simple_token_ttl = login.simple_ttl;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _inside = runtime.enter();
    let clock = Arc::new(OsClock::new());
    // Bind before the member boots: a start that fails because an address is in use must not create
    // a member.
    let expiry = Arc::<Expiry>::default();
    let sockets = BoundListeners::bind(server_config(config, &expiry))?;
    let peer_sockets = BoundListeners::bind(peer_server_config(config, &expiry))?;
    let trail = audit::start(config.audit.as_ref())?;
    if let Some(founding) = preflight::bootstrap(config, &options)? {
        options.bootstrap = founding;
    }
    let transport = PeerTransport::start(peer_options(config), dialing_tls(config, &expiry)?)?;
    let mut driver =
        Driver::start(options, Arc::new(OsDisk), clock, &mut OsRng::new(), transport.clone())?;
    // Until here a signal ends the process at once, as in etcd. A boot may take long, and each of
    // its steps can be interrupted.
    let mut signals = Signals::listen()?;
    let handle = driver.handle();
    transport.attach(Arc::new(handle.clone()));
    let bridge = local_member(config, &handle, login.login);
    // Serve peers first: clients need a quorum.
    let peers = Server::new(peer_sockets, bridge.clone()).with_audit(trail.clone());
    let peer_urls = peers.peer_urls();
    let peers =
        peers.with_raft(transport.handler()).serve_on(|guest| transport.spawn_local(guest))?;
    let (ready, accepts_clients) = watch::channel(false);
    let server = Server::new(sockets, bridge)
        .with_network(transport.stats())
        .with_audit(trail.clone())
        .accept_clients_when(accepts_clients);
    let bound = BoundUrls::of(&server, peer_urls);
    // Probes and scrapes get responses from here on, with or without a quorum.
    let serving = server.serve()?;
    announce_listeners(config, &driver, &bound);
    let end = runtime.block_on(async {
        let end = signals.end(&handle);
        tokio::pin!(end);
        tokio::select! {
            end = &mut end => return end,
            () = driver.ready() => {}
        }
        ready.send_replace(true);
        announce_ready(&driver, &bound);
        greet(config, driver.is_new());
        end.await
    });
    let led = handle.leads() && handle.membership().voters().len() > 1;
    runtime.block_on(prepare_shutdown(config, &end, &handle));
    let is_handed_over = led && matches!(end, StopCause::Signal(_));
    close_listeners(config, serving, is_handed_over);
    driver.stop();
    transport.stop();
    peers.shutdown(Duration::ZERO);
    runtime.block_on(audit::finish(trail, DRAIN_TIMEOUT));
    end_process(config, end)
}

/// Receivers of the signals that end a member.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Starts to catch both signals, which then no longer end the process at once.
    fn listen() -> io::Result<Signals> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Signals { terminate, interrupt })
    }

    /// Waits for one of the signals, or until the member ends by itself.
    async fn end(&mut self, handle: &Handle) -> StopCause {
        tokio::select! {
            _ = self.terminate.recv() => StopCause::Signal(SIGTERM),
            _ = self.interrupt.recv() => StopCause::Signal(SIGINT),
            reason = handle.stopped() => StopCause::Member(reason),
        }
    }
}

/// Closes the listeners and lets requests in progress finish. `is_handed_over` says that another
/// member leads now.
fn close_listeners(config: &Config, serving: RunningServer, is_handed_over: bool) {
    let handed_over = Instant::now();
    serving.shutdown(DRAIN_TIMEOUT);
    if is_handed_over {
        // Peers learn of the new leader by its first heartbeat. Until then this member forwards
        // their requests.
        let beat = config.heartbeat_interval.min(DRAIN_TIMEOUT);
        std::thread::sleep(beat.saturating_sub(handed_over.elapsed()));
    }
}

/// Returns the member as the services for clients use it.
fn local_member(config: &Config, handle: &Handle, login: Login) -> LocalMember {
    LocalMember::new(handle.clone())
        .with_strict_reconfig(config.strict_reconfig_check)
        .with_login(login)
}

/// Ends the process: by the signal, with success, or with the member's error.
fn end_process(config: &Config, end: StopCause) -> Result<(), Box<dyn Error>> {
    match end {
        // As in etcd, a removed member ends with success: a supervisor that restarts it would only
        // see it end again.
        StopCause::Member(StopReason::Removed) => Ok(()),
        StopCause::Member(StopReason::Failed(reason)) => Err(reason.into()),
        StopCause::Signal(number) => {
            tracing::info!(
                name = %config.name,
                "data-dir" = %config.data_dir.display(),
                "closed etcd server"
            );
            end_by(number)
        }
    }
}

/// Logs the reason of the shutdown and waits for last work, before the listeners close.
async fn prepare_shutdown(config: &Config, end: &StopCause, handle: &Handle) {
    match end {
        StopCause::Signal(number) => {
            tracing::info!(signal = signal_name(*number), "received signal; shutting down");
            tracing::info!(
                name = %config.name,
                "data-dir" = %config.data_dir.display(),
                "closing etcd server"
            );
            // Clients are still served, and their requests go to the next leader.
            let handed_over =
                tokio::time::timeout(DRAIN_TIMEOUT, handle.transfer_leadership()).await;
            if let Ok(Err(error)) = handed_over {
                tracing::warn!(%error, "leadership transfer failed");
            }
        }
        StopCause::Member(reason @ StopReason::Removed) => {
            tracing::warn!(error = %reason, "server error");
            // Peers, and the client that removed this member, may still need its messages about the
            // last entries.
            tokio::time::sleep(REMOVED_DELAY).await;
            tracing::warn!("data-dir used by this member must be removed");
        }
        StopCause::Member(StopReason::Failed(_)) => {}
    }
}

/// URLs of the bound listeners, with the ports that the system chose for port 0.
struct BoundUrls {
    clients: Vec<String>,
    http: Vec<String>,
    peers: Vec<String>,
    metrics: Vec<String>,
}

impl BoundUrls {
    fn of(server: &Server<LocalMember>, peers: Vec<String>) -> BoundUrls {
        BoundUrls {
            clients: server.client_urls(),
            http: server.http_only_urls(),
            peers,
            metrics: server.metrics_urls(),
        }
    }
}

/// Logs where the member listens. Clients are accepted later.
fn announce_listeners(config: &Config, driver: &Driver, bound: &BoundUrls) {
    let identity = driver.handle().identity();
    tracing::info!(
        "local-member-id" = %identity.member,
        "initial-advertise-peer-urls.json" = %json_strings(texts(&config.initial_advertise_peer_urls)),
        "listen-peer-urls.json" = %json_strings(&bound.peers),
        "advertise-client-urls.json" = %json_strings(texts(&config.advertise_client_urls)),
        "listen-client-urls.json" = %json_strings(&bound.clients),
        "listen-client-http-urls.json" = %json_strings(&bound.http),
        "listen-metrics-urls.json" = %json_strings(&bound.metrics),
        "now serving peer/client/metrics"
    );
    for address in &bound.metrics {
        tracing::info!(address, "serving metrics");
    }
}

/// Logs the lines that tools wait for, and notifies systemd.
fn announce_ready(driver: &Driver, bound: &BoundUrls) {
    let identity = driver.handle().identity();
    tracing::info!(
        "local-member-id" = %identity.member,
        "cluster-id" = %identity.cluster,
        "new-member" = driver.is_new(),
        "published local member to cluster through raft"
    );
    tracing::info!("ready to serve client requests");
    for url in &bound.clients {
        // Tools search for the part that etcd's two messages share.
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        let secure = matches!(scheme, "https" | "unixs");
        tracing::info!(
            traffic = "grpc+http",
            address,
            "serving client traffic {}",
            if secure { "securely" } else { "insecurely; this is strongly discouraged!" }
        );
    }
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify systemd for readiness");
    }
}

/// Go's name of a signal that ends the process.
fn signal_name(number: i32) -> &'static str {
    if number == SIGINT { "interrupt" } else { "terminated" }
}

/// Ends the process by the signal, as etcd does. The first process of a container survives the
/// signal and ends with success.
pub(crate) fn end_by(signal: i32) -> Result<(), Box<dyn Error>> {
    if std::process::id() != 1 {
        signal_hook::low_level::emulate_default_handler(signal)?;
    }
    Ok(())
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().to_owned()).collect()
}

/// Returns the members in `--initial-cluster`. Their ids have no meaning here.
fn other_initial_members(config: &Config) -> Vec<Member> {
    let list = MemberList::parse(&config.initial_cluster);
    let all = list.and_then(|list| list.initial_members(&config.initial_cluster_token));
    all.unwrap_or_default().into_iter().filter(|member| member.name != config.name).collect()
}

fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn options(config: &Config) -> Options {
    Options {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        bootstrap: Bootstrap::single(
            &config.name,
            texts(&config.initial_advertise_peer_urls),
            &config.initial_cluster_token,
        ),
        force_new_cluster: config.force_new_cluster,
        hold_cluster_version: config.hold_cluster_version,
        learners_max: count(config.max_learners),
        initial_election_tick_advance: config.initial_election_tick_advance,
        client_urls: texts(&config.advertise_client_urls),
        initial_cluster_version: config.initial_cluster_version,
        tick: config.heartbeat_interval,
        election_timeout: config.election_timeout,
        pre_vote: config.pre_vote,
        snapshot_count: config.snapshot_count,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        max_snapshots: count(config.max_snapshots),
        max_wals: count(config.max_wals),
        quota_bytes: config
            .backend
            .quota_bytes
            .map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        backend_batch_interval: config.backend.batch_interval,
        backend_batch_ops: count(config.backend.batch_limit),
        max_txn_ops: count(config.max_txn_ops),
        max_request_bytes: config.max_request_bytes,
        compaction_batch: count(config.compaction.batch_limit),
        compaction_pause: config.compaction.sleep_interval,
        auto_compaction: match config.compaction.auto {
            AutoCompaction::Off => None,
            AutoCompaction::Periodic(age) => Some(mainstay_driver::AutoCompaction::Periodic(age)),
            AutoCompaction::Revision(keep) => Some(mainstay_driver::AutoCompaction::Revision(keep)),
        },
        corrupt_check_every: Some(config.corrupt_check_time).filter(|every| !every.is_zero()),
        compact_hash_check_every: config
            .gates
            .on(Gate::CompactHashCheck)
            .then_some(config.compact_hash_check_time),
        downgrade_check_every: Some(config.downgrade_check_time).filter(|every| !every.is_zero()),
        lease_checkpoint_every: config
            .gates
            .on(Gate::LeaseCheckpoint)
            .then_some(config.lease_checkpoint_interval),
        old_members_with_auth: config.old_members_with_auth,
        simple_token_ttl: None,
        persist_lease_checkpoints: config.gates.on(Gate::LeaseCheckpointPersist),
        initial_corrupt_check: config.gates.on(Gate::InitialCorruptCheck),
        quota_auto_disarm_percent: config.backend.quota_auto_disarm_percent,
        disk_reserve_mib: config.backend.disk_reserve_megabytes,
        bootstrap_defrag_threshold_mib: config.backend.bootstrap_defrag_threshold_megabytes,
        watch_progress_interval: config.watch_progress_notify_interval,
        warning_apply: config.warning_apply_duration,
        repair_from_peers: config.repair_from_peers,
        repair_timeout: REPAIR_TIMEOUT,
        scrub_period: config.scrub_period,
        scrub_bytes_per_second: config.scrub_rate_megabytes.saturating_mul(1_000_000),
        initial_cluster: other_initial_members(config),
        no_fsync: config.system.no_fsync,
    }
}

fn server_config(config: &Config, expiry: &Arc<Expiry>) -> ServerConfig {
    let mainstay_config::KeepaliveConfig { interval, timeout, min_time } = config.keepalive;
    let interval = Some(interval).filter(|time| !time.is_zero());
    ServerConfig {
        client_urls: texts(&config.listen_client_urls),
        client_http_urls: texts(&config.listen_client_http_urls),
        metrics_urls: texts(&config.listen_metrics_urls),
        client_tls: tls(config, &config.client_tls, "", expiry),
        expiry: Arc::clone(expiry),
        max_concurrent_streams: config.max_concurrent_streams,
        reuse_port: config.system.reuse_port,
        keepalive: Keepalive { interval, timeout, min_time },
        slow_request: config.warning_unary_request_duration,
        access: Access { hosts: config.host_whitelist.clone(), origins: config.cors.clone() },
        gateway: config.enable_grpc_gateway,
        v2: config.enable_v2,
        extensive_metrics: config.metrics_extensive,
        features: features(config),
        ..ServerConfig::default()
    }
}

fn features(config: &Config) -> Vec<Feature> {
    let gates = config.gates.states();
    gates.map(|(name, stage, on)| Feature { name, stage, on }).collect()
}

/// Configuration of the listeners for peers. Peers have a server of their own, because they connect
/// long before clients are served.
fn peer_server_config(config: &Config, expiry: &Arc<Expiry>) -> ServerConfig {
    ServerConfig {
        peer_urls: texts(&config.listen_peer_urls),
        peer_tls: tls(config, &config.peer_tls, "peer-", expiry),
        peer_write_timeout: config.peer_write_timeout,
        reuse_port: config.system.reuse_port,
        shards: 1,
        ..ServerConfig::default()
    }
}

fn peer_options(config: &Config) -> mainstay_peer::Options {
    mainstay_peer::Options {
        peer_urls: texts(&config.initial_advertise_peer_urls),
        // As in etcd: 1 s for the queue, and an election timeout.
        dial_timeout: Duration::from_secs(1) + config.election_timeout,
        read_timeout: config.peer_read_timeout,
        write_timeout: config.peer_write_timeout,
        local_addr: config.gates.on(Gate::SetMemberLocalAddr).then(|| local_addr(config)).flatten(),
    }
}

/// Returns the first advertised peer address that is not a loopback address.
fn local_addr(config: &Config) -> Option<IpAddr> {
    let urls = &config.initial_advertise_peer_urls;
    let addresses = urls.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
    let found = addresses.into_iter().find(|one| !one.is_loopback() && !one.is_unspecified());
    let shown = json_strings(texts(urls));
    match found {
        Some(address) => tracing::info!("LocalAddr" = %address, "setting member local address"),
        None => tracing::warn!(
            "advertise-peer-urls.json" = %shown,
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }
    found
}

/// Returns the certificates and authorities for dialing peers.
fn dialing_tls(config: &Config, expiry: &Arc<Expiry>) -> Result<Option<ClientTls>, TlsError> {
    let files = &config.peer_tls;
    let shown = match (&files.client_cert, &files.client_key) {
        (Some(cert), Some(key)) => {
            TlsFiles { cert: Some(cert.clone()), key: Some(key.clone()), ..files.clone() }
        }
        _ => files.clone(),
    };
    // No authority has signed the certificates of `--peer-auto-tls`.
    let load = if files.auto { ClientTls::load_trusting_any_server } else { ClientTls::load };
    tls(config, &shown, "peer-", expiry).map(load).transpose()
}

fn tls(
    config: &Config,
    files: &TlsFiles,
    prefix: &'static str,
    expiry: &Arc<Expiry>,
) -> Option<TlsSettings> {
    let (cert, key) = files.cert.as_ref().zip(files.key.as_ref())?;
    let allowed =
        AllowList { names: files.allowed_cns.clone(), hosts: files.allowed_hostnames.clone() };
    Some(TlsSettings {
        flag_prefix: prefix,
        trusted_ca_file: files.trusted_ca.clone(),
        client_cert_auth: files.requires_caller_cert(),
        common_name_is_user: prefix.is_empty() && files.cert_auth,
        crl_file: files.crl.clone(),
        // If members dial with certificates of their own, the listener's certificate may be for
        // servers alone.
        servers_only: prefix == "peer-" && allowed.allows_all() && files.client_cert.is_none(),
        allowlist: allowed,
        check_client_san: prefix == "peer-" && !files.skip_client_san_verification,
        min_version: config.tls_min_version,
        max_version: config.tls_max_version,
        cipher_suites: config.cipher_suites.clone(),
        expiry: Arc::clone(expiry),
        ..TlsSettings::new(cert, key)
    })
}
