//! Log lines of startup and shutdown, using the messages and keys that etcd tooling expects.

use std::time::Duration;

use mainstay_config::{
    AutoCompactionConfig, Config, ConfigNotice, FeatureGate, PEER_URL_DEFAULT, Url, number,
};
use mainstay_logging::json_strings;
use mainstay_member_runtime::{MemberHandle, MemberRuntime};
use mainstay_types::{DataDir, ETCD_VERSION, shell_quote};
use tracing::{info, warn};

use crate::options::url_strings;

/// The URLs of the bound listeners, with port 0 replaced by the port that the OS assigned.
#[derive(Clone, Debug)]
pub(crate) struct BoundUrls {
    pub(crate) clients: Vec<String>,
    pub(crate) http: Vec<String>,
    pub(crate) peers: Vec<String>,
    pub(crate) metrics: Vec<String>,
}

/// Logs the notices produced while loading the configuration.
pub fn log_notices(notices: &[ConfigNotice]) {
    for notice in notices {
        match notice {
            ConfigNotice::Info(message) => info!("{message}"),
            ConfigNotice::Warn(message) => warn!("{message}"),
            ConfigNotice::Renamed { old, replacement } => warn!(
                "--{old} is deprecated in v3.6 and decommissioned in v3.7. Use '{replacement}' \
                 instead, but only after `etcdctl upgrade finalize`: etcd 3.5 needs the old name."
            ),
            ConfigNotice::UsedVariable { name, value } => info!(
                "variable-name" = %name,
                "variable-value" = %value,
                "recognized and used environment variable"
            ),
            ConfigNotice::UnknownVariable { name, advice: None } => {
                warn!("environment-variable" = %name, "unrecognized environment variable");
            }
            ConfigNotice::UnknownVariable { name, advice: Some(advice) } => warn!(
                "environment-variable" = %name,
                advice,
                "unrecognized environment variable"
            ),
            ConfigNotice::UsedFile { path } => info!(
                path = %path,
                "loaded server configuration, other configuration command line flags and \
                 environment variables will be ignored if provided"
            ),
        }
    }
}

/// Logs the full configuration, split over two lines.
pub(crate) fn log_config(config: &Config, is_initialized: bool) {
    let format_duration = number::format_std_duration;
    let wal_dir = config.wal_dir.as_deref().unwrap_or("".as_ref()).display();
    let (retention, mode) = match config.compaction.auto {
        AutoCompactionConfig::Off => ("0s".to_owned(), "periodic"),
        AutoCompactionConfig::Periodic(age) => (format_duration(age), "periodic"),
        AutoCompactionConfig::Revision(revisions) => (revisions.to_string(), "revision"),
    };
    // Upstream prints -1 if the quota is disabled.
    let quota_bytes =
        config.backend.quota_bytes.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(-1);

    info!(
        "etcd-version" = %ETCD_VERSION,
        "mainstay-version" = env!("CARGO_PKG_VERSION"),
        "member-initialized" = is_initialized,
        name = %config.name,
        "data-dir" = %config.data_dir.display(),
        "wal-dir" = %wal_dir,
        "wal-dir-dedicated" = %wal_dir,
        "member-dir" = %DataDir::new(&config.data_dir).member.display(),
        "force-new-cluster" = config.force_new_cluster,
        "heartbeat-interval" = %format_duration(config.heartbeat_interval),
        "election-timeout" = %format_duration(config.election_timeout),
        "initial-election-tick-advance" = config.initial_election_tick_advance,
        "snapshot-count" = config.snapshot_count,
        "max-wals" = config.max_wals,
        "max-snapshots" = config.max_snapshots,
        "snapshot-catchup-entries" = config.snapshot_catchup_entries,
        "initial-advertise-peer-urls.json" = %urls_to_json(&config.initial_advertise_peer_urls),
        "listen-peer-urls.json" = %urls_to_json(&config.listen_peer_urls),
        "advertise-client-urls.json" = %urls_to_json(&config.advertise_client_urls),
        "listen-client-urls.json" = %urls_to_json(&config.listen_client_urls),
        "listen-client-http-urls.json" = %urls_to_json(&config.listen_client_http_urls),
        "listen-metrics-urls.json" = %urls_to_json(&config.listen_metrics_urls),
        "cors.json" = %json_strings(&config.cors),
        "host-whitelist.json" = %json_strings(&config.host_whitelist),
        "initial-cluster" = %config.initial_cluster,
        "initial-cluster-state" = %config.initial_cluster_state,
        "initial-cluster-token" = %config.initial_cluster_token,
        "initial-cluster-version" = %config.initial_cluster_version,
        "quota-backend-bytes" = quota_bytes,
        "max-request-bytes" = config.max_request_bytes,
        "max-concurrent-streams" = config.max_concurrent_streams,
        "pre-vote" = config.pre_vote,
        "feature-gates" = %config.gates,
        "initial-corrupt-check" = config.gates.is_enabled(FeatureGate::InitialCorruptCheck),
        "corrupt-check-time-interval" = %format_duration(config.corrupt_check_time),
        "compact-check-time-interval" = %format_duration(config.compact_hash_check_time),
        "auto-compaction-mode" = mode,
        "auto-compaction-retention" = %retention,
        "downgrade-check-interval" = %format_duration(config.downgrade_check_time),
        "max-learners" = config.max_learners,
        // etcd logs this stage whatever the flag says.
        "v2-deprecation" = "write-only",
        "drop-v2-keys" = config.drops_v2_keys,
        "starting an etcd server"
    );
    log_tuning_settings(config);
}

/// Logs the settings that upstream etcd does not log.
fn log_tuning_settings(config: &Config) {
    let format_duration = |duration: Duration| number::format_std_duration(duration);
    info!(
        "max-txn-ops" = config.max_txn_ops,
        "backend-batch-interval" = %format_duration(config.backend.batch_interval),
        "backend-batch-limit" = config.backend.batch_limit,
        "compaction-batch-limit" = config.compaction.batch_limit,
        "compaction-sleep-interval" = %format_duration(config.compaction.sleep_interval),
        "watch-progress-notify-interval" = %format_duration(config.watch_progress_notify_interval),
        "warning-apply-duration" = %format_duration(config.warning_apply_duration),
        "warning-unary-request-duration" = %format_duration(config.warning_unary_request_duration),
        "grpc-keepalive-min-time" = %format_duration(config.keepalive.min_time),
        "grpc-keepalive-interval" = %format_duration(config.keepalive.interval),
        "grpc-keepalive-timeout" = %format_duration(config.keepalive.timeout),
        "client-cert-auth" = config.client_tls.requires_client_cert(),
        "peer-client-cert-auth" = config.peer_tls.requires_client_cert(),
        "unsafe-no-fsync" = config.system.no_fsync,
        "tuning of this member"
    );
}

fn urls_to_json(urls: &[Url]) -> String {
    json_strings(urls.iter().map(Url::as_str))
}

/// Logs the member's identity and cluster version, once its data has been loaded.
pub(crate) fn log_booted(member_runtime: &MemberRuntime) {
    let handle = member_runtime.handle();
    let identity = handle.identity();
    info!(
        "cluster-id" = %identity.cluster,
        "local-member-id" = %identity.member,
        "{} local member",
        if member_runtime.is_new() { "starting" } else { "restarting" }
    );

    let version = handle.membership().version();
    let version = version.map(|version| format!("{}.{}", version.major, version.minor));
    // The applier logs the version of a new member.
    if let Some(version) = &version
        && !member_runtime.is_new()
    {
        info!("cluster-version" = version, "enabled capabilities for version");
    }
    info!(
        "local-member-id" = %identity.member,
        "local-server-version" = %ETCD_VERSION,
        "cluster-id" = %identity.cluster,
        "cluster-version" = version.as_deref().unwrap_or("to_be_decided"),
        "starting etcd server"
    );
}

/// Logs `message` for each peer listener.
pub(crate) fn log_peer_listeners(bound_urls: &BoundUrls, message: &str) {
    for url in &bound_urls.peers {
        let (_, address) = url.split_once("://").unwrap_or(("http", url));
        info!(address, "{message}");
    }
}

/// Logs the listen addresses. Clients are not yet accepted at this point.
pub(crate) fn log_listeners(config: &Config, handle: &MemberHandle, bound_urls: &BoundUrls) {
    let identity = handle.identity();
    log_peer_listeners(bound_urls, "serving peer traffic");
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
pub(crate) fn warn_about_peer_urls(config: &Config, member_runtime: &MemberRuntime) {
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

    let flag_value = shell_quote(url_strings(configured_urls).join(","));
    tracing::warn!(
        "recorded-peer-urls.json" = %json_strings(&member.peer_urls),
        command = format!("etcdctl member update {} --peer-urls={flag_value}", member.id),
        "the recorded peer URLs of this member differ from --initial-advertise-peer-urls; if other \
         members cannot reach the recorded URLs, run this command before adding a member"
    );
}

/// Logs the readiness messages that external tools wait for.
pub(crate) fn log_ready(config: &Config, member_runtime: &MemberRuntime, bound_urls: &BoundUrls) {
    let identity = member_runtime.handle().identity();
    let client_urls = url_strings(&config.advertise_client_urls).join(" ");
    tracing::info!(
        "local-member-id" = %identity.member,
        "local-member-attributes" = format!("{{Name:{} ClientURLs:[{client_urls}]}}", config.name),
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
    info!(service = "", status = "SERVING", "grpc service status changed");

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
}

/// Logs `message`, which marks the beginning or the end of a shutdown.
pub fn log_shutdown(config: &Config, message: &str) {
    info!(
        name = %config.name,
        "data-dir" = %config.data_dir.display(),
        "advertise-peer-urls.json" = %urls_to_json(&config.initial_advertise_peer_urls),
        "advertise-client-urls.json" = %urls_to_json(&config.advertise_client_urls),
        "{message}"
    );
}

/// Logs why a member that is shutting down has no leadership to transfer.
pub(crate) fn log_skipped_transfer(handle: &MemberHandle) {
    let message = if handle.is_leader() {
        "skipped leadership transfer for single voting member cluster"
    } else {
        "skipped leadership transfer; local server is not leader"
    };
    info!(
        "local-member-id" = %handle.identity().member,
        "current-leader-member-id" = %handle.raft_status().leader,
        "{message}"
    );
}
