//! Boots the member, serves clients and peers, and shuts down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_cli::etcd::{EXIT_DIVERGED, EXIT_REPLACE};
use mainstay_client_api::{
    ApiServer, BoundListeners, LocalMember, LoginAuthenticator, RunningServer, ServerConfig,
};
use mainstay_config::{Config, PEER_URL_DEFAULT, Url};
use mainstay_env_os::{OsClock, OsDisk, OsRng, StopSignals};
use mainstay_limits::memory::MemoryBudget;
use mainstay_logging::json_strings;
use mainstay_member_runtime::{BootError, MemberHandle, MemberRuntime, RuntimeOptions, StopReason};
use mainstay_peer::PeerTransport;
use mainstay_tls::{ClientTls, TlsExpiryTracker};
use signal_hook::consts::SIGINT;
use tokio::sync::watch;

use crate::archive::ArchiveService;
use crate::options::{
    peer_options, peer_server_config, runtime_options, server_config, url_strings,
};
use crate::startup_log::urls_to_json;
use crate::{audit, auto_tls, insight, preflight, tokens, traces};

/// How long in-flight requests may take to finish after a signal. Unless large responses are
/// still being sent, the whole shutdown should take less than 1.5 seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);

/// The deadline after which a shutdown exits unconditionally. It leaves enough time for large
/// responses and the archive, and is shorter than the kubelet's grace period.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a removed member keeps running to send its last messages, as in upstream etcd.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The reason why the process is shutting down.
enum StopCause {
    Signal(i32),
    /// The member stopped on its own.
    Member(StopReason),
}

/// Runs the member until a stop signal arrives, and then exits with that signal. Once clients are
/// being served, calls `greet` with the configuration and whether the member is new.
///
/// # Errors
///
/// Fails if the member cannot boot, a listener cannot be opened, or the member stops on its own
/// for any reason other than its removal from the cluster.
#[expect(clippy::too_many_lines, reason = "keeps the order of startup and shutdown in one place")]
pub(crate) fn run(config: &Config, greet: impl FnOnce(&Config, bool)) -> anyhow::Result<()> {
    let insight = insight::new(config);
    let budget = crate::memory::create_budget(&config.system.limits);
    let mut options = runtime_options(config, &budget, insight.events.clone());
    preflight::prepare_process_resources(config)?;
    preflight::check_data_dir(&config.data_dir)?;
    preflight::check_permissions(&options);

    let mut config = config.clone();
    auto_tls::ensure_certificates(&mut config)?;
    let config = &config;
    let login_setup = tokens::set_up_login(config, budget.client_limits())?;
    options.simple_token_ttl = login_setup.simple_token_ttl;

    let tokio_runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _tokio_guard = tokio_runtime.enter();
    let clock = Arc::new(OsClock::new());
    let mut archive = open_archive(config, &budget, &options, clock.clone(), &tokio_runtime)?;

    // Bind first, so that no member is created if an address is already in use.
    let cert_expiry = Arc::new(TlsExpiryTracker::new(insight.events.clone()));
    let client_listeners = BoundListeners::bind(ServerConfig {
        insight: insight.clone(),
        ..server_config(config, &budget, &cert_expiry)
    })?;
    let peer_listeners = BoundListeners::bind(peer_server_config(config, &budget, &cert_expiry))?;
    let audit_log = audit::start(config.audit.as_ref())?;

    let peer_tls = bootstrap_cluster(config, &mut options, &cert_expiry)?;
    let mut data_dir_lock = preflight::DataDirLock::acquire(&options)?;
    let peer_options = peer_options(config, &budget, insight.events.clone());
    let transport = PeerTransport::start(peer_options, peer_tls)?;
    let mut member_runtime = MemberRuntime::start(
        options,
        Arc::new(OsDisk),
        clock,
        &mut OsRng::new(),
        transport.clone(),
    )?;
    data_dir_lock.lock_new_directory();

    // Install the signal handlers only now, so that a signal can interrupt a long boot by
    // killing the process.
    let mut signals = StopSignals::listen()?;
    let handle = member_runtime.handle();
    transport.attach(Arc::new(handle.clone()));
    tokio_runtime.spawn(crate::memory::track_index_memory(handle.clone(), budget));
    traces::start(config, &insight)?;
    let insight_thread = insight::InsightThread::start(insight, handle.clone())?;

    let member = local_member(config, &handle, login_setup.login);
    // Serve peers first, because serving clients requires a quorum.
    let peer_server = ApiServer::new(peer_listeners, member.clone()).with_audit(audit_log.clone());
    let peer_urls = peer_server.peer_urls();
    let peer_server =
        peer_server.with_raft(transport.handler()).serve_on(|task| transport.spawn_local(task))?;

    let (ready_tx, ready_rx) = watch::channel(false);
    let server = ApiServer::new(client_listeners, member)
        .with_network(transport.stats())
        .with_audit(audit_log.clone())
        .accept_clients_when(ready_rx);
    let bound_urls = BoundUrls::from_server(&server, peer_urls);
    // From here on, health probes and metrics are served even without a quorum.
    let client_server = server.serve()?;
    log_listeners(config, &member_runtime, &bound_urls);

    let serve_future = serve_clients(&mut member_runtime, archive.as_mut(), |member_runtime| {
        ready_tx.send_replace(true);
        member_runtime.handle().start_lease_countdown();
        warn_about_peer_urls(config, member_runtime);
        announce_ready(member_runtime, &bound_urls);
        greet(config, member_runtime.is_new());
    });
    let stop_cause = tokio_runtime.block_on(wait_for_stop(&mut signals, &handle, serve_future));

    start_shutdown_watchdog(&stop_cause);
    let was_leader_with_peers = handle.is_leader() && handle.membership().voters().len() > 1;
    tokio_runtime.block_on(prepare_shutdown(config, &stop_cause, &handle));
    let has_transferred_leadership =
        was_leader_with_peers && matches!(stop_cause, StopCause::Signal(_));
    handle.stop_lease_expiry();
    close_listeners(config, client_server, has_transferred_leadership);

    if let Some(archive) = archive {
        archive.finish();
    }
    insight_thread.finish();
    member_runtime.stop();
    transport.stop();
    peer_server.shutdown(Duration::ZERO);
    tokio_runtime.block_on(audit::finish(audit_log, DRAIN_TIMEOUT));
    exit_process(config, stop_cause)
}

/// Returns the exit code for an error returned by [`run`].
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<BootError>() {
        Some(BootError::Diverged(_)) => EXIT_DIVERGED,
        Some(error) if error.proves_damage() => EXIT_REPLACE,
        _ => error.downcast_ref().map_or(1, exit_code_for_stop),
    }
}

fn exit_code_for_stop(reason: &StopReason) -> u8 {
    match reason {
        StopReason::Removed => 0,
        StopReason::LostEntries { .. } => EXIT_REPLACE,
        StopReason::Diverged { .. } => EXIT_DIVERGED,
        StopReason::Failed(_) | StopReason::Panicked(_) => 1,
    }
}

/// Determines the cluster of a member that has no WAL. Returns the TLS settings for dialing peers.
fn bootstrap_cluster(
    config: &Config,
    options: &mut RuntimeOptions,
    cert_expiry: &Arc<TlsExpiryTracker>,
) -> anyhow::Result<Option<ClientTls>> {
    let tls = mainstay_bootstrap::load_peer_client_tls(config, cert_expiry)?;
    let Some(outcome) = preflight::bootstrap(config, options)? else { return Ok(tls) };

    options.bootstrap = outcome.bootstrap;
    Ok(tls.map(|tls| tls.with_server_name(outcome.peer_server_name)))
}

/// Opens the archive, and restores the member from it if the flags request that.
fn open_archive(
    config: &Config,
    budget: &Arc<MemoryBudget>,
    options: &RuntimeOptions,
    clock: Arc<OsClock>,
    tokio_runtime: &tokio::runtime::Runtime,
) -> anyhow::Result<Option<ArchiveService>> {
    let Some(mut archive) = ArchiveService::open(config, options, clock)? else { return Ok(None) };
    if archive.needs_restore(config, options)? {
        // Bind the listeners briefly, so that a bad address or certificate is reported now rather
        // than after the standby is promoted.
        BoundListeners::bind(server_config(config, budget, &Arc::default()))?;
        BoundListeners::bind(peer_server_config(config, budget, &Arc::default()))?;
        archive.restore_member(config, tokio_runtime)?;
    }
    Ok(Some(archive))
}

/// Calls `on_ready` once clients may be served. Returns only if the archive cannot start.
async fn serve_clients(
    member_runtime: &mut MemberRuntime,
    archive: Option<&mut ArchiveService>,
    on_ready: impl FnOnce(&MemberRuntime),
) -> anyhow::Error {
    if !member_runtime.ready().await {
        // The initial corruption check may have failed, so clients must not be served.
        return std::future::pending().await;
    }

    if let Some(archive) = archive
        && let Err(error) = archive.start(&member_runtime.handle(), member_runtime.is_new()).await
    {
        return error;
    }

    on_ready(member_runtime);
    std::future::pending().await
}

/// Runs `serve` until a signal arrives or the member stops on its own.
async fn wait_for_stop(
    signals: &mut StopSignals,
    handle: &MemberHandle,
    serve: impl Future<Output = anyhow::Error>,
) -> StopCause {
    tokio::select! {
        error = serve => StopCause::Member(StopReason::Failed(format!("{error:#}"))),
        signal = signals.recv() => StopCause::Signal(signal),
        reason = handle.stopped() => StopCause::Member(reason),
    }
}

/// Starts a thread that exits the process after [`SHUTDOWN_TIMEOUT`], which is as safe as a crash.
/// Otherwise, a member waiting for a stuck thread could stay leader forever and expire no leases.
fn start_shutdown_watchdog(stop_cause: &StopCause) {
    let (code, cause) = match stop_cause {
        StopCause::Signal(signal) => (1, signal_name(*signal).to_owned()),
        StopCause::Member(reason) => (exit_code_for_stop(reason), reason.to_string()),
    };

    let log_timeout = move || {
        tracing::error!(cause, "a thread or the disk is delaying the shutdown; exiting now")
    };
    let exit_after_timeout = move || {
        std::thread::sleep(SHUTDOWN_TIMEOUT);
        // Log from another thread, because the logger may be stuck as well.
        let _ = std::thread::Builder::new().spawn(log_timeout);
        std::thread::sleep(DRAIN_TIMEOUT);
        std::process::exit(code.into())
    };

    if let Err(error) =
        std::thread::Builder::new().name("shutdown".to_owned()).spawn(exit_after_timeout)
    {
        tracing::warn!(%error, "this shutdown has no time limit");
    }
}

/// Closes the client listeners, and waits for in-flight requests to finish.
fn close_listeners(
    config: &Config,
    client_server: RunningServer,
    has_transferred_leadership: bool,
) {
    let start = Instant::now();
    client_server.shutdown(DRAIN_TIMEOUT);
    if has_transferred_leadership {
        // Peers learn about the new leader from its first heartbeat. Until then, this member
        // must keep forwarding their requests.
        let grace_period = config.heartbeat_interval.min(DRAIN_TIMEOUT);
        std::thread::sleep(grace_period.saturating_sub(start.elapsed()));
    }
}

/// Wraps the runtime handle in the interface that the client API uses.
fn local_member(config: &Config, handle: &MemberHandle, login: LoginAuthenticator) -> LocalMember {
    LocalMember::new(handle.clone())
        .with_strict_reconfig(config.strict_reconfig_check)
        .with_login(login)
}

/// Re-raises the stop signal if there was one. Otherwise, returns the result to exit with.
fn exit_process(config: &Config, stop_cause: StopCause) -> anyhow::Result<()> {
    match stop_cause {
        // As in etcd, a removed member exits with 0, so that supervisors do not restart it.
        StopCause::Member(StopReason::Removed) => Ok(()),
        StopCause::Member(reason) => Err(reason.into()),
        StopCause::Signal(signal) => {
            tracing::info!(
                name = %config.name,
                "data-dir" = %config.data_dir.display(),
                "closed etcd server"
            );
            Ok(exit_with_signal(signal)?)
        }
    }
}

/// Logs the reason for the shutdown, and does the work that must precede closing the listeners.
async fn prepare_shutdown(config: &Config, stop_cause: &StopCause, handle: &MemberHandle) {
    match stop_cause {
        StopCause::Signal(signal) => {
            mainstay_events::emit!(
                handle.options().events,
                Stop,
                info,
                signal = signal_name(*signal),
                "received signal; shutting down"
            );
            tracing::info!(
                name = %config.name,
                "data-dir" = %config.data_dir.display(),
                "closing etcd server"
            );

            // Clients are still being served, and their requests are forwarded to the new leader.
            let transfer_result =
                tokio::time::timeout(DRAIN_TIMEOUT, handle.transfer_leadership()).await;
            if let Ok(Err(error)) = transfer_result {
                tracing::warn!(%error, "leadership transfer failed");
            }
        }
        StopCause::Member(reason @ StopReason::Removed) => {
            tracing::warn!(error = %reason, "server error");
            // The peers, and the client that removed this member, may still be waiting for its
            // responses to the last entries.
            tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
            tracing::warn!(
                advice = "move it aside, and keep it until the remaining members are healthy",
                "data-dir used by this member must be removed"
            );
        }
        StopCause::Member(_) => {}
    }
}

/// The URLs of the bound listeners, with port 0 replaced by the port that the OS assigned.
struct BoundUrls {
    clients: Vec<String>,
    http: Vec<String>,
    peers: Vec<String>,
    metrics: Vec<String>,
}

impl BoundUrls {
    fn from_server(server: &ApiServer<LocalMember>, peers: Vec<String>) -> BoundUrls {
        BoundUrls {
            clients: server.client_urls(),
            http: server.http_only_urls(),
            peers,
            metrics: server.metrics_urls(),
        }
    }
}

/// Logs the member's identity and listen addresses. Clients are not yet accepted at this point.
fn log_listeners(config: &Config, member_runtime: &MemberRuntime, bound_urls: &BoundUrls) {
    let identity = member_runtime.handle().identity();
    tracing::info!(
        "cluster-id" = %identity.cluster,
        "local-member-id" = %identity.member,
        "{} local member",
        if member_runtime.is_new() { "starting" } else { "restarting" }
    );
    tracing::info!(
        "local-member-id" = %identity.member,
        "initial-advertise-peer-urls.json" = %urls_to_json(&config.initial_advertise_peer_urls),
        "listen-peer-urls.json" = %json_strings(&bound_urls.peers),
        "advertise-client-urls.json" = %urls_to_json(&config.advertise_client_urls),
        "listen-client-urls.json" = %json_strings(&bound_urls.clients),
        "listen-client-http-urls.json" = %json_strings(&bound_urls.http),
        "listen-metrics-urls.json" = %json_strings(&bound_urls.metrics),
        "now serving peer/client/metrics"
    );
    for address in &bound_urls.metrics {
        tracing::info!(address, "serving metrics");
    }
}

/// Warns if other members would dial none of the configured peer URLs, as happens after a restore
/// without cluster flags. Call this once the member has caught up with membership changes.
fn warn_about_peer_urls(config: &Config, member_runtime: &MemberRuntime) {
    let configured_urls = &config.initial_advertise_peer_urls;
    // Skip new members, whose URLs were validated during bootstrap. Also skip the default URL,
    // because an existing member may omit the flag.
    if member_runtime.is_new() || configured_urls.iter().all(|url| url.as_str() == PEER_URL_DEFAULT)
    {
        return;
    }

    let handle = member_runtime.handle();
    let membership = handle.membership();
    let Some(member) = membership.member(handle.identity().member) else { return };
    let mut recorded_urls = member.peer_urls.iter().filter_map(|url| Url::parse(url).ok());
    let is_configured = |recorded_url: Url| {
        configured_urls.iter().any(|url| url.normalized() == recorded_url.normalized())
    };
    if recorded_urls.any(is_configured) {
        return;
    }

    let flag_value = url_strings(configured_urls).join(",");
    tracing::warn!(
        "recorded-peer-urls.json" = %json_strings(&member.peer_urls),
        command = format!("etcdctl member update {} --peer-urls={flag_value}", member.id),
        "the recorded peer URLs of this member differ from --initial-advertise-peer-urls; if other \
         members cannot reach the recorded URLs, run this command before adding a member"
    );
}

/// Logs the readiness messages that external tools wait for, and notifies systemd.
fn announce_ready(member_runtime: &MemberRuntime, bound_urls: &BoundUrls) {
    let identity = member_runtime.handle().identity();
    tracing::info!(
        "local-member-id" = %identity.member,
        "cluster-id" = %identity.cluster,
        "new-member" = member_runtime.is_new(),
        "published local member to cluster through raft"
    );
    mainstay_events::emit!(
        member_runtime.handle().options().events,
        Start,
        info,
        "ready to serve client requests"
    );

    for url in &bound_urls.clients {
        // Tools search for "serving client traffic", which both upstream messages start with.
        let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
        let is_secure = matches!(scheme, "https" | "unixs");
        tracing::info!(
            traffic = "grpc+http",
            address,
            "serving client traffic {}",
            if is_secure { "securely" } else { "insecurely; this is strongly discouraged!" }
        );
    }

    mainstay_logging::notify_ready();
}

/// Returns Go's name for SIGINT or SIGTERM.
fn signal_name(signal: i32) -> &'static str {
    if signal == SIGINT { "interrupt" } else { "terminated" }
}

/// Terminates the process by re-raising `signal`, as upstream does. PID 1 of a container cannot
/// be killed this way, so in that case this function returns `Ok`.
pub(crate) fn exit_with_signal(signal: i32) -> std::io::Result<()> {
    if std::process::id() != 1 {
        signal_hook::low_level::emulate_default_handler(signal)?;
    }
    Ok(())
}
