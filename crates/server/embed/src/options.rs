//! Translates the configuration into options for the runtime, the servers and the peer transport.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mainstay_bootstrap::InitialCluster;
use mainstay_client_api::{FeatureGateStatus, HttpAccessPolicy, ServerConfig};
use mainstay_config::{AutoCompactionConfig, Config, FeatureGate, LogRotation, Url};
use mainstay_connections::Http2Keepalive;
use mainstay_events::EventSink;
use mainstay_limits::memory::MemoryBudget;
use mainstay_logging::{RotationPolicy, json_strings};
use mainstay_member_runtime::{Bootstrap, RuntimeOptions};
use mainstay_membership::Member;
use mainstay_startup_files::tls_settings;
use mainstay_tls::TlsExpiryTracker;

/// How long a member with a damaged database or WAL tries to repair it from its peers, which may
/// still be starting up themselves.
const REPAIR_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().to_owned()).collect()
}

/// Returns the other members in `--initial-cluster`. Their IDs must not be relied on.
fn other_initial_members(config: &Config) -> Vec<Member> {
    let members = InitialCluster::parse(&config.initial_cluster)
        .and_then(|list| list.initial_members(&config.initial_cluster_token))
        .unwrap_or_default();
    members.into_iter().filter(|member| member.name != config.name).collect()
}

fn saturating_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[expect(clippy::too_many_lines, reason = "a flat mapping from flags to options")]
pub(crate) fn runtime_options(
    config: &Config,
    budget: &Arc<MemoryBudget>,
    events: EventSink,
) -> RuntimeOptions {
    let peer_urls = url_strings(&config.initial_advertise_peer_urls);
    RuntimeOptions {
        events,
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        bootstrap: Bootstrap::single(&config.name, peer_urls, &config.initial_cluster_token),
        force_new_cluster: config.force_new_cluster,
        hold_cluster_version: config.hold_cluster_version,
        learners_max: saturating_usize(config.max_learners),
        initial_election_tick_advance: config.initial_election_tick_advance,
        client_urls: url_strings(&config.advertise_client_urls),
        initial_cluster_version: config.initial_cluster_version,
        tick: config.heartbeat_interval,
        election_timeout: config.election_timeout,
        pre_vote: config.pre_vote,
        snapshot_count: config.snapshot_count,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        max_snapshots: saturating_usize(config.max_snapshots),
        max_wals: saturating_usize(config.max_wals),
        quota_bytes: config
            .backend
            .quota_bytes
            .map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        backend_batch_interval: config.backend.batch_interval,
        backend_batch_interval_max: config.backend.batch_interval_max,
        backend_batch_ops: saturating_usize(config.backend.batch_limit),
        max_txn_ops: saturating_usize(config.max_txn_ops),
        max_request_bytes: config.max_request_bytes,
        compaction_batch: saturating_usize(config.compaction.batch_limit),
        compaction_pause: config.compaction.sleep_interval,
        auto_compaction: match config.compaction.auto {
            AutoCompactionConfig::Off => None,
            AutoCompactionConfig::Periodic(retention) => {
                Some(mainstay_member_runtime::CompactionRetention::Periodic(retention))
            }
            AutoCompactionConfig::Revision(revisions) => {
                Some(mainstay_member_runtime::CompactionRetention::Revision(revisions))
            }
        },
        corrupt_check_every: Some(config.corrupt_check_time).filter(|interval| !interval.is_zero()),
        compact_hash_check_every: config
            .gates
            .is_enabled(FeatureGate::CompactHashCheck)
            .then_some(config.compact_hash_check_time),
        downgrade_check_every: Some(config.downgrade_check_time)
            .filter(|interval| !interval.is_zero()),
        lease_checkpoint_every: config
            .gates
            .is_enabled(FeatureGate::LeaseCheckpoint)
            .then_some(config.lease_checkpoint_interval),
        old_members_with_auth: config.old_members_with_auth,
        simple_token_ttl: None,
        persist_lease_checkpoints: config.gates.is_enabled(FeatureGate::LeaseCheckpointPersist),
        initial_corrupt_check: config.gates.is_enabled(FeatureGate::InitialCorruptCheck),
        defers_lease_countdown: true,
        quota_auto_disarm_percent: config.backend.quota_auto_disarm_percent,
        disk_reserve_mib: config.backend.disk_reserve_megabytes,
        bootstrap_defrag_threshold_mib: config.backend.bootstrap_defrag_threshold_megabytes,
        watch_progress_interval: config.watch_progress_notify_interval,
        warning_apply_duration: config.warning_apply_duration,
        repair_from_peers: config.repair_from_peers,
        drops_v2_keys: config.drops_v2_keys,
        archive: config
            .archive
            .as_ref()
            .map(|archive| Arc::new(mainstay_member_runtime::ArchiveLink::new(archive.log_bytes))),
        repair_timeout: REPAIR_TIMEOUT,
        scrub_period: config.scrub.period,
        scrub_bytes_per_second: config.scrub.rate_megabytes.saturating_mul(1_000_000),
        initial_cluster: other_initial_members(config),
        no_fsync: config.system.no_fsync,
        limits: mainstay_member_runtime::ByteLimits::default(),
        memory: Arc::clone(budget),
    }
}

pub(crate) fn server_config(
    config: &Config,
    budget: &Arc<MemoryBudget>,
    cert_expiry: &Arc<TlsExpiryTracker>,
) -> ServerConfig {
    let mainstay_config::KeepaliveConfig { interval, timeout, min_time } = config.keepalive;
    let interval = Some(interval).filter(|interval| !interval.is_zero());
    ServerConfig {
        client_urls: url_strings(&config.listen_client_urls),
        client_http_urls: url_strings(&config.listen_client_http_urls),
        metrics_urls: url_strings(&config.listen_metrics_urls),
        client_tls: tls_settings(config, &config.client_tls, "", cert_expiry),
        expiry: Arc::clone(cert_expiry),
        max_concurrent_streams: config.max_concurrent_streams,
        reuse_port: config.system.reuse_port,
        keepalive: Http2Keepalive { interval, timeout, min_time },
        enable_pprof: config.enable_pprof,
        access: HttpAccessPolicy {
            hosts: config.host_whitelist.clone(),
            origins: config.cors.clone(),
        },
        enable_gateway: config.enable_grpc_gateway,
        enable_v2: config.enable_v2,
        extensive_metrics: config.metrics_extensive,
        features: feature_gate_statuses(config),
        response_grace_period: config.request_timeout(),
        ..ServerConfig::new(Arc::clone(budget))
    }
}

fn feature_gate_statuses(config: &Config) -> Vec<FeatureGateStatus> {
    let gates = config.gates.states();
    gates.map(|(name, stage, is_enabled)| FeatureGateStatus { name, stage, is_enabled }).collect()
}

/// Returns the configuration of the peer listeners. They use a separate server, because peers
/// connect long before clients are served.
pub(crate) fn peer_server_config(
    config: &Config,
    budget: &MemoryBudget,
    cert_expiry: &Arc<TlsExpiryTracker>,
) -> ServerConfig {
    ServerConfig {
        peer_urls: url_strings(&config.listen_peer_urls),
        peer_tls: tls_settings(config, &config.peer_tls, "peer-", cert_expiry),
        peer_write_timeout: config.peer_write_timeout,
        reuse_port: config.system.reuse_port,
        shards: 1,
        // An upstream peer reuses an idle connection until this side closes it.
        header_timeout: mainstay_peer::peer_idle_timeout(config.peer_read_timeout),
        // A separate budget ensures that peers never wait for memory that clients hold.
        ..ServerConfig::new(budget.new_sibling())
    }
}

pub(crate) fn peer_options(
    config: &Config,
    budget: &Arc<MemoryBudget>,
    events: EventSink,
) -> mainstay_peer::PeerTransportOptions {
    let query_connections =
        mainstay_types::limits::max_query_connections(mainstay_env_os::descriptor_limit());
    let local_addr = if config.gates.is_enabled(FeatureGate::SetMemberLocalAddr) {
        select_local_addr(config)
    } else {
        None
    };

    mainstay_peer::PeerTransportOptions {
        listeners: None,
        events,
        query_connections: query_connections as usize,
        budget: Arc::clone(budget),
        peer_urls: url_strings(&config.initial_advertise_peer_urls),
        // As in upstream etcd: one second for queuing, plus one election timeout.
        dial_timeout: Duration::from_secs(1) + config.election_timeout,
        election_timeout: config.election_timeout,
        read_timeout: config.peer_read_timeout,
        write_timeout: config.peer_write_timeout,
        local_addr,
    }
}

/// Logs and returns the first advertised peer IP that is neither loopback nor unspecified.
fn select_local_addr(config: &Config) -> Option<IpAddr> {
    let urls = &config.initial_advertise_peer_urls;
    let local_addr = urls
        .iter()
        .filter_map(|url| url.host().parse::<IpAddr>().ok())
        .find(|ip| !ip.is_loopback() && !ip.is_unspecified());

    let urls_json = json_strings(url_strings(urls));
    match local_addr {
        Some(address) => tracing::info!("LocalAddr" = %address, "setting member local address"),
        None => tracing::warn!(
            "advertise-peer-urls.json" = %urls_json,
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }
    local_addr
}

/// Converts the log rotation configuration to `mainstay-logging` settings.
pub fn rotation_settings(rotation: LogRotation) -> RotationPolicy {
    RotationPolicy {
        bytes_max: rotation.bytes_max,
        backups_max: rotation.backups_max as usize,
        days_max: rotation.days_max,
        compress: rotation.compress,
        local_time: rotation.local_time,
    }
}
