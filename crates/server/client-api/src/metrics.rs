//! Prometheus metrics: the server's counters, and the table of all metrics.

mod client_versions;
pub(crate) mod grpc;
pub(crate) mod health;
mod requests;
mod table;

use std::sync::Arc;

use mainstay_audit::AuditLog;
use mainstay_insight::InsightCollector;
use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_metrics::Counter;
use mainstay_tls::TlsExpiryTracker;

use crate::local_member::LocalMember;
use health::{HealthCounters, ServingState};

pub(crate) use client_versions::{ApiVersionCallCounters, ClientVersions};
pub(crate) use requests::{RequestDurations, RequestKind};

/// Feature gate that makes the health service report `NOT_SERVING` during a defragmentation.
const STOP_ON_DEFRAG_GATE: &str = "StopGRPCServiceOnDefrag";

/// A feature gate, as `/metrics` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureGateStatus {
    /// Name on the command line.
    pub name: &'static str,
    /// `ALPHA` or `BETA`. Empty for a stable feature.
    pub stage: &'static str,
    /// Whether the feature is enabled.
    pub is_enabled: bool,
}

/// The metrics that the client-facing server owns, shared by all shards.
pub(crate) struct MetricsRegistry {
    /// Counters of each shard.
    pub(crate) shards: Vec<Arc<grpc::ShardCounters>>,
    pub(crate) client_versions: ClientVersions,
    pub(crate) requests: RequestDurations,
    pub(crate) health: HealthCounters,
    /// State of the `grpc.health.v1` service.
    pub(crate) serving_state: ServingState,
    /// The feature gates, exported as `etcd_server_feature_enabled`.
    features: Vec<FeatureGateStatus>,
    /// Sources of the `etcd_network_*` metrics about other members.
    network: Arc<NetworkStats>,
    /// Sources of the `mainstay_tls_*` metrics.
    expiry: Arc<TlsExpiryTracker>,
    /// The audit log, if it is enabled.
    audit_log: Option<AuditLog>,
    /// Watch streams that failed because a client message could not be decoded.
    pub(crate) watch_receive_failures: Counter,
    /// Lease keep-alive streams that failed because a client message could not be decoded.
    pub(crate) keep_alive_receive_failures: Counter,
    /// Number of scrapes, exported as `promhttp_metric_handler_requests_total{code="200"}`.
    scrapes: Counter,
    insight: Arc<InsightCollector>,
    pub(crate) budget: Arc<mainstay_limits::memory::MemoryBudget>,
    /// Writes rejected by a prefix quota, exported as `mainstay_prefix_quota_refusals_total`.
    pub(crate) prefix_quota_refusals: Counter,
}

impl MetricsRegistry {
    /// Creates a registry with separate gRPC counters for each shard.
    pub(crate) fn new(
        shard_count: usize,
        config: &crate::ServerConfig,
        network: Arc<NetworkStats>,
        audit_log: Option<AuditLog>,
    ) -> MetricsRegistry {
        let new_counters = |_| Arc::new(grpc::ShardCounters::new(config.extensive_metrics));
        let features = config.features.clone();
        let stops_on_defrag = features
            .iter()
            .any(|feature| feature.is_enabled && feature.name == STOP_ON_DEFRAG_GATE);

        MetricsRegistry {
            shards: (0..shard_count).map(new_counters).collect(),
            client_versions: ClientVersions::default(),
            requests: RequestDurations::default(),
            health: HealthCounters::default(),
            serving_state: ServingState::new(stops_on_defrag),
            features,
            network,
            expiry: Arc::clone(&config.expiry),
            audit_log,
            watch_receive_failures: Counter::default(),
            keep_alive_receive_failures: Counter::default(),
            scrapes: Counter::default(),
            insight: Arc::clone(&config.insight),
            budget: Arc::clone(&config.budget),
            prefix_quota_refusals: Counter::default(),
        }
    }

    /// Counts a scrape and renders all metrics in Prometheus text format 0.0.4, sorted by name.
    pub(crate) fn scrape(&self, member: &LocalMember) -> String {
        self.scrapes.inc();
        self.render(member)
    }

    /// Renders all metrics without counting a scrape, for inclusion in a report.
    pub(crate) fn render(&self, member: &LocalMember) -> String {
        table::collect_families(self, member, &member.alarms()).into_text()
    }
}
