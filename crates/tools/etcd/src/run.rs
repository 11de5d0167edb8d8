//! Boots the member, serves clients and peers, and shuts down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_cli::etcd::{EXIT_DIVERGED, EXIT_REPLACE};
use mainstay_client_api::{
    BoundListeners, LocalMember, Login, RunningServer, Server, ServerConfig,
};
use mainstay_config::{Config, PEER_URL_DEFAULT, Url};
use mainstay_env_os::{OsClock, OsDisk, OsRng, StopSignals};
use mainstay_logging::json_strings;
use mainstay_member_runtime::{BootError, Driver, Handle, Options, StopReason};
use mainstay_peer::PeerTransport;
use mainstay_tls::{ClientTls, Expiry};
use signal_hook::consts::SIGINT;
use tokio::sync::watch;

use crate::archive::Archiving;
use crate::options::{options, peer_options, peer_server_config, server_config, texts};
use crate::{audit, auto_tls, insight, preflight, tokens, traces};

/// Timeout for requests in progress after a signal. Without large responses on their way, the
/// whole shutdown is expected within 1.5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);

/// Time after which a shutdown ends the process, whatever it waits for. Large responses and the
/// archive need less together, and a kubelet waits longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Time in which a removed member still sends its last messages (etcd: 1 s).
const REMOVED_DELAY: Duration = Duration::from_secs(1);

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
pub(crate) fn run(config: &Config, greet: impl FnOnce(&Config, bool)) -> anyhow::Result<()> {
    let insight = insight::new(config);
    let mut options = options(config, insight.events.clone());
    preflight::machine(config)?;
    preflight::data_dir(&config.data_dir)?;
    preflight::check_permissions(&options);
    let mut config = config.clone();
    auto_tls::certificates(&mut config)?;
    let config = &config;
    let login = tokens::login(config)?;
    options.simple_token_ttl = login.simple_ttl;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _runtime_guard = runtime.enter();
    let clock = Arc::new(OsClock::new());
    let mut archive = open_archive(config, &options, clock.clone(), &runtime)?;
    // Bind first: a start that fails because an address is in use must not create a member.
    let expiry = Arc::new(Expiry::new(insight.events.clone()));
    let sockets = BoundListeners::bind(ServerConfig {
        insight: insight.clone(),
        ..server_config(config, &expiry)
    })?;
    let peer_sockets = BoundListeners::bind(peer_server_config(config, &expiry))?;
    let audit_log = audit::start(config.audit.as_ref())?;
    let peer_tls = bootstrap(config, &mut options, &expiry)?;
    let mut data_dir_lock = preflight::DataDirLock::acquire(&options)?;
    let peer_options = peer_options(config, insight.events.clone());
    let transport = PeerTransport::start(peer_options, peer_tls)?;
    let mut driver =
        Driver::start(options, Arc::new(OsDisk), clock, &mut OsRng::new(), transport.clone())?;
    data_dir_lock.lock_new_directory();
    // Until here a signal ends the process at once, as in etcd: a long boot can be interrupted.
    let mut signals = StopSignals::listen()?;
    let handle = driver.handle();
    transport.attach(Arc::new(handle.clone()));
    runtime.spawn(crate::memory::count_index(handle.clone()));
    traces::start(config, &insight)?;
    let collector = insight::Collector::start(insight, handle.clone())?;
    let member = local_member(config, &handle, login.login);
    // Serve peers first: clients need a quorum.
    let peers = Server::new(peer_sockets, member.clone()).with_audit(audit_log.clone());
    let peer_urls = peers.peer_urls();
    let peers =
        peers.with_raft(transport.handler()).serve_on(|task| transport.spawn_local(task))?;
    let (ready, accepts_clients) = watch::channel(false);
    let server = Server::new(sockets, member)
        .with_network(transport.stats())
        .with_audit(audit_log.clone())
        .accept_clients_when(accepts_clients);
    let bound = BoundUrls::of(&server, peer_urls);
    // Probes and scrapes get responses from here on, with or without a quorum.
    let serving = server.serve()?;
    announce_listeners(config, &driver, &bound);
    let serve = serve_clients(&mut driver, archive.as_mut(), |driver| {
        ready.send_replace(true);
        driver.handle().start_lease_countdown();
        warn_about_peer_urls(config, driver);
        announce_ready(driver, &bound);
        greet(config, driver.is_new());
    });
    let end = runtime.block_on(stop_cause(&mut signals, &handle, serve));
    limit_shutdown(&end);
    let led = handle.leads() && handle.membership().voters().len() > 1;
    runtime.block_on(prepare_shutdown(config, &end, &handle));
    let is_handed_over = led && matches!(end, StopCause::Signal(_));
    handle.stop_lease_expiry();
    close_listeners(config, serving, is_handed_over);
    archive.into_iter().for_each(Archiving::finish);
    collector.finish();
    driver.stop();
    transport.stop();
    peers.shutdown(Duration::ZERO);
    runtime.block_on(audit::finish(audit_log, DRAIN_TIMEOUT));
    end_process(config, end)
}

/// Returns the exit code for an error of [`run`].
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<BootError>() {
        Some(BootError::Diverged(_)) => EXIT_DIVERGED,
        Some(error) if error.proves_damage() => EXIT_REPLACE,
        _ => error.downcast_ref().map_or(1, stop_code),
    }
}

fn stop_code(reason: &StopReason) -> u8 {
    match reason {
        StopReason::Removed => 0,
        StopReason::LostEntries { .. } => EXIT_REPLACE,
        StopReason::Diverged { .. } => EXIT_DIVERGED,
        StopReason::Failed(_) => 1,
    }
}

/// Finds the cluster of a member without a log, and returns the TLS settings for dialing peers.
fn bootstrap(
    config: &Config,
    options: &mut Options,
    expiry: &Arc<Expiry>,
) -> anyhow::Result<Option<ClientTls>> {
    let tls = mainstay_bootstrap::dialing_tls(config, expiry)?;
    let Some(result) = preflight::bootstrap(config, options)? else { return Ok(tls) };

    options.bootstrap = result.bootstrap;
    Ok(tls.map(|tls| tls.with_server_name(result.peer_server_name)))
}

/// Opens the archive, and makes the member from it if the flags ask for that.
fn open_archive(
    config: &Config,
    options: &Options,
    clock: Arc<OsClock>,
    runtime: &tokio::runtime::Runtime,
) -> anyhow::Result<Option<Archiving>> {
    let Some(mut archive) = Archiving::open(config, options, clock)? else { return Ok(None) };
    if archive.is_source(config, options)? {
        // A wrong address or certificate must not show only after a promotion.
        BoundListeners::bind(server_config(config, &Arc::default()))?;
        BoundListeners::bind(peer_server_config(config, &Arc::default()))?;
        archive.make_member(config, runtime)?;
    }
    Ok(Some(archive))
}

/// Calls `accept` once clients may be served. Returns only if the archive cannot start.
async fn serve_clients(
    driver: &mut Driver,
    archive: Option<&mut Archiving>,
    accept: impl FnOnce(&Driver),
) -> anyhow::Error {
    if !driver.ready().await {
        // The initial corruption check may have failed, so no client must be served.
        return std::future::pending().await;
    }
    if let Some(archive) = archive
        && let Err(error) = archive.start(&driver.handle(), driver.is_new()).await
    {
        return error;
    }
    accept(driver);
    std::future::pending().await
}

/// Runs `serve` until a signal comes, or until the member ends by itself.
async fn stop_cause(
    signals: &mut StopSignals,
    handle: &Handle,
    serve: impl Future<Output = anyhow::Error>,
) -> StopCause {
    tokio::select! {
        why = serve => StopCause::Member(StopReason::Failed(format!("{why:#}"))),
        signal = signals.recv() => StopCause::Signal(signal),
        reason = handle.stopped() => StopCause::Member(reason),
    }
}

/// Ends the process after [`SHUTDOWN_TIMEOUT`], which is as safe as a crash. A member that waits for
/// a stuck thread could otherwise lead for good, without expiring leases.
fn limit_shutdown(end: &StopCause) {
    let (code, cause) = match end {
        StopCause::Signal(number) => (1, signal_name(*number).to_owned()),
        StopCause::Member(reason) => (stop_code(reason), reason.to_string()),
    };
    let log = move || {
        tracing::error!(cause, "a thread or the disk is delaying the shutdown; exiting now")
    };
    let exit = move || {
        std::thread::sleep(SHUTDOWN_TIMEOUT);
        // On another thread, because the logger may be stuck as well.
        let _ = std::thread::Builder::new().spawn(log);
        std::thread::sleep(DRAIN_TIMEOUT);
        std::process::exit(code.into())
    };
    if let Err(error) = std::thread::Builder::new().name("shutdown".to_owned()).spawn(exit) {
        tracing::warn!(%error, "this shutdown has no time limit");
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
fn end_process(config: &Config, end: StopCause) -> anyhow::Result<()> {
    match end {
        // As in etcd, a removed member ends with success: a supervisor that restarts it would only
        // see it end again.
        StopCause::Member(StopReason::Removed) => Ok(()),
        StopCause::Member(reason) => Err(reason.into()),
        StopCause::Signal(number) => {
            tracing::info!(
                name = %config.name,
                "data-dir" = %config.data_dir.display(),
                "closed etcd server"
            );
            Ok(end_by(number)?)
        }
    }
}

/// Logs the reason of the shutdown and waits for last work, before the listeners close.
async fn prepare_shutdown(config: &Config, end: &StopCause, handle: &Handle) {
    match end {
        StopCause::Signal(number) => {
            mainstay_events::emit!(
                handle.options().events,
                Stop,
                info,
                signal = signal_name(*number),
                "received signal; shutting down"
            );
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
            tracing::warn!(
                advice = "move it aside, and keep it until the remaining members are healthy",
                "data-dir used by this member must be removed"
            );
        }
        StopCause::Member(_) => {}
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

/// Logs who the member is, and where it listens. Clients are accepted later.
fn announce_listeners(config: &Config, driver: &Driver, bound: &BoundUrls) {
    let identity = driver.handle().identity();
    tracing::info!(
        "cluster-id" = %identity.cluster,
        "local-member-id" = %identity.member,
        "{} local member",
        if driver.is_new() { "starting" } else { "restarting" }
    );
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

/// Warns if other members would dial none of the configured peer URLs, as happens after a restore
/// without cluster flags. Call this once the member has caught up with membership changes.
fn warn_about_peer_urls(config: &Config, driver: &Driver) {
    let configured = &config.initial_advertise_peer_urls;
    // The bootstrap has checked a new member, and an existing one may omit the flag.
    if driver.is_new() || configured.iter().all(|url| url.as_str() == PEER_URL_DEFAULT) {
        return;
    }

    let handle = driver.handle();
    let membership = handle.membership();
    let Some(member) = membership.member(handle.identity().member) else { return };
    let mut recorded = member.peer_urls.iter().filter_map(|url| Url::parse(url).ok());
    if recorded.any(|url| configured.iter().any(|own| own.normalized() == url.normalized())) {
        return;
    }

    let configured: Vec<&str> = configured.iter().map(Url::as_str).collect();
    tracing::warn!(
        "recorded-peer-urls.json" = %json_strings(&member.peer_urls),
        command = format!("etcdctl member update {} --peer-urls={}", member.id, configured.join(",")),
        "the recorded peer URLs of this member differ from --initial-advertise-peer-urls; if other \
         members cannot reach the recorded URLs, run this command before adding a member"
    );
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
    mainstay_events::emit!(
        driver.handle().options().events,
        Start,
        info,
        "ready to serve client requests"
    );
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
    mainstay_logging::notify_ready();
}

/// Go's name of a signal that ends the process.
fn signal_name(number: i32) -> &'static str {
    if number == SIGINT { "interrupt" } else { "terminated" }
}

/// Ends the process by the signal, as etcd does. The first process of a container survives the
/// signal and ends with success.
pub(crate) fn end_by(signal: i32) -> std::io::Result<()> {
    if std::process::id() != 1 {
        signal_hook::low_level::emulate_default_handler(signal)?;
    }
    Ok(())
}
