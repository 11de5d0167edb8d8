//! The metrics that a scrape reads from the member, the shards and the process.
//!
//! Names and labels match etcd 3.7.1, because alerts and dashboards rely on them. This is why some
//! gauges end in `_total`.

mod peers;

use std::sync::atomic::{AtomicU64, Ordering};

use mainstay_apply::ApplyOp;
use mainstay_audit::AuditLog;
use mainstay_grpc::Code;
use mainstay_grpc::method::{METHODS, Method};
use mainstay_member_runtime::stats::Stats;
use mainstay_member_runtime::{DiskState, Unavailability};
use mainstay_metrics::{Labels, MetricSample, MetricsTable, Type};
use mainstay_proto::etcdserverpb::{self as pb, AlarmMember};
use mainstay_tls::{TlsExpiryTracker, TlsFileExpiry};
use mainstay_types::{ETCD_VERSION, MemberId};

use super::MetricsRegistry;
use super::grpc::MethodCounters;
use crate::authz::Authorized;
use crate::local_member::LocalMember;

/// Returns all metric families.
pub(super) fn collect_families(
    registry: &MetricsRegistry,
    member: &LocalMember,
    alarms: &[AlarmMember],
) -> MetricsTable {
    let mut table = MetricsTable::default();
    member.stats().report(&mut table);
    if let Some(archive) = &member.stats().archive {
        archive.report(&mut table, std::time::UNIX_EPOCH.elapsed().unwrap_or_default());
    }

    report_server(&mut table, member);
    report_feature_gates(&mut table, registry);
    report_requests(&mut table, registry);
    report_audit_log(&mut table, registry);
    mainstay_connections::add_limit_metrics(&mut table, &registry.budget);
    report_prefix_quotas(&mut table, registry, member);
    report_apply_durations(&mut table, member.stats());
    report_internal_health(&mut table, member);
    report_mvcc(&mut table, member);
    report_alarms(&mut table, alarms);
    report_health_checks(&mut table, registry);
    report_grpc_calls(&mut table, registry);
    report_client_traffic(&mut table, registry);
    peers::report_peers(&mut table, member, &registry.network);
    report_certificates(&mut table, &registry.expiry);
    mainstay_metrics::process::report(&mut table);
    table
}

fn report_server(table: &mut MetricsTable, member: &LocalMember) {
    let raft_status = member.raft_status();
    let sizes = member.sizes();
    let stats = member.stats();
    let identity = member.identity();
    let bool_to_gauge = |is_set: bool| if is_set { 1.0 } else { 0.0 };

    table.gauge(
        "etcd_server_has_leader",
        "Whether this member has a leader.",
        bool_to_gauge(raft_status.leader != MemberId::NONE),
    );
    table.gauge(
        "etcd_server_is_leader",
        "Whether this member is the leader.",
        bool_to_gauge(raft_status.leader == identity.member),
    );
    table.gauge(
        "etcd_server_is_learner",
        "Whether this member is a learner.",
        bool_to_gauge(member.is_learner()),
    );
    table.counter(
        "etcd_server_leader_changes_seen_total",
        "Total number of leader changes seen.",
        sizes.leader_changes,
    );

    let promotion_failures = stats.learners_not_promoted.get();
    let to_sample = |(reason, count)| MetricSample::Value(vec![("Reason", reason)], count as f64);
    table.add(
        Type::Counter,
        "etcd_server_learner_promote_failures",
        "Total number of failed learner promotions while this member was the leader.",
        promotion_failures.into_iter().map(to_sample).collect(),
    );

    report_proposals(table, member);
    report_disk_space(table, member);
    report_build_info(table, member);
}

fn report_proposals(table: &mut MetricsTable, member: &LocalMember) {
    let raft_status = member.raft_status();
    let sizes = member.sizes();

    table.gauge(
        "etcd_server_proposals_committed_total",
        "Index of the last committed entry.",
        raft_status.committed.0 as f64,
    );
    table.gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last applied entry.",
        raft_status.applied.0 as f64,
    );
    table.gauge(
        "mainstay_raft_last_log_term",
        "Term of the last entry in the log.",
        raft_status.last_log_term.0 as f64,
    );
    table.gauge(
        "mainstay_raft_last_log_index",
        "Index of the last entry in the log.",
        raft_status.last_log_index.0 as f64,
    );
    table.gauge(
        "etcd_server_proposals_pending",
        "Number of pending proposals.",
        sizes.proposals_pending as f64,
    );
    table.counter(
        "etcd_server_proposals_failed_total",
        "Total number of proposals that failed or were abandoned.",
        sizes.proposals_failed,
    );
}

fn report_disk_space(table: &mut MetricsTable, member: &LocalMember) {
    let quota_bytes = member.quota_bytes().unwrap_or(0) as f64;
    table.gauge("etcd_server_quota_backend_bytes", "Quota of the backend in bytes.", quota_bytes);

    let sizes = member.sizes();
    table.gauge(
        "mainstay_disk_free_bytes",
        "Free bytes on the disk of the data directory.",
        sizes.disk_free_bytes as f64,
    );
    table.gauge(
        "mainstay_disk_reserve_bytes",
        "Bytes of disk space that this member reserves for when the disk is full.",
        sizes.disk_reserve_bytes as f64,
    );
    table.gauge(
        "mainstay_disk_full",
        "1 while the disk of this member's database or WAL is full.",
        f64::from(u8::from(member.disk_state() != DiskState::HasFreeSpace)),
    );
}

/// Reports the bytes queued for the database file, stuck threads, and panics that were caught.
fn report_internal_health(table: &mut MetricsTable, member: &LocalMember) {
    let sizes = member.sizes();
    table.gauge(
        "mainstay_db_pending_bytes",
        "Bytes of rows that are applied but not yet written to the database file.",
        sizes.db_pending_bytes as f64,
    );
    table.gauge(
        "mainstay_stuck_threads",
        "Number of threads that have pending work and have made no progress for five seconds.",
        member.stats().stuck.load().names.len() as f64,
    );
    let current_reason = *member.unavailability().borrow();
    let to_sample = |reason: Unavailability| {
        let labels = vec![("reason", reason.name().to_owned())];
        MetricSample::Value(labels, f64::from(current_reason == Some(reason)))
    };
    table.add(
        Type::Gauge,
        "mainstay_unavailable",
        "Whether this member cannot serve writes, and sends clients to other members.",
        Unavailability::ALL.map(to_sample).into(),
    );
    table.counter(
        "mainstay_contained_panics_total",
        "Total number of internal errors in the archive, KMS, insight or tracing after which the \
         member kept serving.",
        mainstay_env_os::contained_panic_count(),
    );
    table.counter(
        "mainstay_log_lines_dropped_total",
        "Total number of log lines that were dropped because an output was too slow or failed.",
        mainstay_logging::dropped_line_count(),
    );
}

/// Reports when certificates and revocation lists expire, and failed reloads. Empty without TLS.
fn report_certificates(table: &mut MetricsTable, expiry: &TlsExpiryTracker) {
    let to_expiry_sample = |entry: TlsFileExpiry| {
        let file = entry.path.display().to_string();
        let labels = vec![
            ("side", entry.side.to_owned()),
            ("what", entry.kind.name().to_owned()),
            ("file", file),
        ];
        MetricSample::Value(labels, entry.expires_at as f64)
    };
    let to_client_sample = |(common_name, expires_at): (String, i64)| {
        let labels = vec![
            ("side", "client".to_owned()),
            ("what", "client".to_owned()),
            ("subject", common_name),
        ];
        MetricSample::Value(labels, expires_at as f64)
    };
    let client_samples = expiry.list_expiring_clients().into_iter().map(to_client_sample);
    table.add(
        Type::Gauge,
        "mainstay_tls_not_after_timestamp_seconds",
        "Unix time at which the first certificate in a file expires, or a revocation list is due \
         for an update. A client's certificate appears in its last 30 days, with a subject \
         instead of a file.",
        expiry.entries().into_iter().map(to_expiry_sample).chain(client_samples).collect(),
    );

    let to_failure_sample = |(side, count): (&str, u64)| {
        MetricSample::Value(vec![("side", side.to_owned())], count as f64)
    };
    table.add(
        Type::Counter,
        "mainstay_tls_reload_failures_total",
        "Total number of failed reloads of certificates, keys or revocation lists. The previous \
         ones stay in use.",
        expiry.reload_failures().into_iter().map(to_failure_sample).collect(),
    );
}

/// Reports usage for each `--prefix-quota`. Only configured prefixes become labels.
fn report_prefix_quotas(
    table: &mut MetricsTable,
    registry: &MetricsRegistry,
    member: &LocalMember,
) {
    let quotas = registry.insight.settings.prefix_quotas();
    if quotas.is_empty() {
        return;
    }

    let to_sample = |prefix: &str, bytes: u64| {
        MetricSample::Value(vec![("prefix", prefix.to_owned())], bytes as f64)
    };
    let limit_samples = quotas.iter().map(|quota| to_sample(&quota.prefix, quota.bytes)).collect();
    table.add(
        Type::Gauge,
        "mainstay_prefix_quota_bytes",
        "Size in bytes at which new keys under a prefix are rejected.",
        limit_samples,
    );

    let Ok(key_index) = member.key_index(&Authorized::from_member(pb::StatusRequest {})) else {
        return;
    };
    let usage_samples = quotas
        .iter()
        .map(|quota| {
            to_sample(
                &quota.prefix,
                mainstay_insight::live_bytes(&key_index, quota.prefix.as_bytes()),
            )
        })
        .collect();
    table.add(
        Type::Gauge,
        "mainstay_prefix_quota_used_bytes",
        "Size of the live keys and values under a prefix with a quota.",
        usage_samples,
    );

    table.metric(
        "mainstay_prefix_quota_refusals_total",
        "Total number of writes rejected by a prefix quota.",
        &registry.prefix_quota_refusals,
    );
}

fn report_audit_log(table: &mut MetricsTable, registry: &MetricsRegistry) {
    let audit_counts = registry.audit_log.as_ref().map(AuditLog::counts).unwrap_or_default();
    table.counter(
        "mainstay_audit_records_total",
        "Total number of calls recorded in the audit log.",
        audit_counts.written,
    );
    table.counter(
        "mainstay_audit_lost_total",
        "Total number of calls that could not be recorded in the audit log.",
        audit_counts.lost,
    );
}

fn report_build_info(table: &mut MetricsTable, member: &LocalMember) {
    let version = ETCD_VERSION.to_string();
    table.info(
        "etcd_server_version",
        "The etcd version that this server implements.",
        "server_version",
        version,
    );

    table.info(
        "mainstay_server_version",
        "The version of Mainstay.",
        "version",
        env!("CARGO_PKG_VERSION").to_owned(),
    );

    let rust_version = option_env!("CARGO_PKG_RUST_VERSION").unwrap_or("unknown");
    table.info(
        "etcd_server_go_version",
        "The compiler that the server was built with (Rust, not Go).",
        "server_go_version",
        format!("rust{rust_version}"),
    );

    let identity = member.identity();
    table.info("etcd_server_id", "The member's ID.", "server_id", identity.member.to_string());
    if let Some(version) = member.cluster_version() {
        let major_minor = format!("{}.{}", version.major, version.minor);
        table.info(
            "etcd_cluster_version",
            "The cluster's version.",
            "cluster_version",
            major_minor,
        );
    }
}

fn report_feature_gates(table: &mut MetricsTable, registry: &MetricsRegistry) {
    let samples = registry.features.iter().map(|feature| {
        let labels = vec![("name", feature.name.to_owned()), ("stage", feature.stage.to_owned())];
        MetricSample::Value(labels, if feature.is_enabled { 1.0 } else { 0.0 })
    });
    table.add(
        Type::Gauge,
        "etcd_server_feature_enabled",
        "Whether a feature gate is enabled.",
        samples.collect(),
    );
}

fn report_requests(table: &mut MetricsTable, registry: &MetricsRegistry) {
    let request_samples = registry.requests.request_histograms().map(|series| {
        let labels = vec![
            ("success", series.is_success.to_string()),
            ("type", series.request_type.to_owned()),
        ];
        MetricSample::from_metric(labels, series.histogram)
    });
    table.add(
        Type::Histogram,
        "etcd_server_request_duration_seconds",
        "Latency of requests, both proposals and reads.",
        request_samples.collect(),
    );

    let range_samples = registry.requests.range_histograms().map(|(success, histogram)| {
        MetricSample::from_metric(vec![("success", success.to_string())], histogram)
    });
    table.add(
        Type::Histogram,
        "etcd_server_range_duration_seconds",
        "Latency of range requests.",
        range_samples.collect(),
    );

    let mut version_samples = Vec::new();
    for (version, counts) in registry.client_versions.entries() {
        for (kind, count) in [("stream", counts.stream.get()), ("unary", counts.unary.get())] {
            if count > 0 {
                let labels =
                    vec![("client_api_version", version.clone()), ("type", kind.to_owned())];
                version_samples.push(MetricSample::Value(labels, count as f64));
            }
        }
    }
    table.add(
        Type::Counter,
        "etcd_server_client_requests_total",
        "Total number of client requests, by client API version.",
        version_samples,
    );
}

fn report_apply_durations(table: &mut MetricsTable, stats: &Stats) {
    let mut samples = Vec::new();
    for (op, outcomes) in ApplyOp::ALL.iter().zip(&stats.apply) {
        for (success, histogram) in [("false", &outcomes.failure), ("true", &outcomes.success)] {
            if histogram.counts().iter().any(|count| *count > 0) {
                let labels = vec![
                    ("op", op.name().to_owned()),
                    ("success", success.to_owned()),
                    ("version", "v3".to_owned()),
                ];
                samples.push(MetricSample::from_metric(labels, histogram));
            }
        }
    }

    table.add(
        Type::Histogram,
        "etcd_server_apply_duration_seconds",
        "Latency of applying entries.",
        samples,
    );
}

fn report_mvcc(table: &mut MetricsTable, member: &LocalMember) {
    let sizes = member.sizes();
    table.gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Allocated size of the database in bytes.",
        sizes.db_bytes as f64,
    );
    table.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Size of the database that is in use, in bytes.",
        sizes.db_in_use_bytes as f64,
    );
    table.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "Number of open read transactions.",
        sizes.open_readers as f64,
    );
    table.gauge("etcd_debugging_mvcc_keys_total", "Live keys.", sizes.key_count as f64);
    table.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The store's revision.",
        sizes.revision as f64,
    );
    table.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction.",
        sizes.compact_revision as f64,
    );
    table.gauge(
        "etcd_debugging_auth_revision",
        "The revision of the auth store.",
        member.auth().revision() as f64,
    );
}

fn report_alarms(table: &mut MetricsTable, alarms: &[AlarmMember]) {
    let samples = alarms.iter().map(|alarm| {
        let labels = vec![
            ("alarm_type", alarm.alarm().as_str_name().to_owned()),
            ("server_id", MemberId(alarm.member_id).to_string()),
        ];
        MetricSample::Value(labels, 1.0)
    });
    table.add(Type::Gauge, "etcd_debugging_server_alarms", "Active alarms.", samples.collect());
}

fn report_health_checks(table: &mut MetricsTable, registry: &MetricsRegistry) {
    let health = &registry.health;
    table.counter(
        "etcd_server_health_success",
        "Total number of successful /health checks.",
        health.success.get(),
    );
    table.counter(
        "etcd_server_health_failures",
        "Total number of failed /health checks.",
        health.failures.get(),
    );

    let mut last_result_samples = Vec::new();
    let mut total_samples = Vec::new();
    for snapshot in health.counts() {
        let build_labels = |status: Option<&str>| -> Labels {
            let mut labels = vec![("name", snapshot.check.to_owned())];
            if let Some(status) = status {
                labels.push(("status", status.to_owned()));
            }
            labels.push(("type", snapshot.endpoint.to_owned()));
            labels
        };
        last_result_samples
            .push(MetricSample::Value(build_labels(None), snapshot.last_result as f64));
        for (status, run_count) in [("error", snapshot.failures), ("success", snapshot.success)] {
            if run_count > 0 {
                total_samples
                    .push(MetricSample::Value(build_labels(Some(status)), run_count as f64));
            }
        }
    }

    table.add(
        Type::Gauge,
        "etcd_server_healthcheck",
        "1 if the last run of a health check succeeded.",
        last_result_samples,
    );
    table.add(
        Type::Counter,
        "etcd_server_healthchecks_total",
        "Total number of runs of a health check.",
        total_samples,
    );
}

fn report_grpc_calls(table: &mut MetricsTable, registry: &MetricsRegistry) {
    let sum_over_shards =
        |select_counter: &dyn Fn(&MethodCounters) -> &AtomicU64, method: &Method| -> f64 {
            let counters = registry.shards.iter().map(|shard| &shard.methods[method.rpc as usize]);
            counters.map(|counters| select_counter(counters).load(Ordering::Relaxed)).sum::<u64>()
                as f64
        };
    let method_labels = |method: &'static Method| -> Labels {
        vec![
            ("grpc_method", method.name().to_owned()),
            ("grpc_service", method.service().to_owned()),
            ("grpc_type", method.kind.label().to_owned()),
        ]
    };

    type CounterSelector = fn(&MethodCounters) -> &AtomicU64;
    let simple_counters: [(&'static str, &'static str, CounterSelector); 3] = [
        ("grpc_server_started_total", "Calls started.", |counters| &counters.started),
        ("grpc_server_msg_received_total", "Messages received.", |counters| &counters.received),
        ("grpc_server_msg_sent_total", "Messages sent.", |counters| &counters.sent),
    ];
    for (name, help, select_counter) in simple_counters {
        let samples = METHODS.iter().map(|method| {
            MetricSample::Value(method_labels(method), sum_over_shards(&select_counter, method))
        });
        table.add(Type::Counter, name, help, samples.collect());
    }

    let mut handled_samples = Vec::new();
    for method in METHODS {
        for code in Code::ALL {
            let mut labels = method_labels(method);
            labels.insert(0, ("grpc_code", code.name().to_owned()));
            let count = sum_over_shards(&|counters| &counters.handled[code as usize], method);
            handled_samples.push(MetricSample::Value(labels, count));
        }
    }
    table.add(
        Type::Counter,
        "grpc_server_handled_total",
        "Total number of completed RPCs, by status code.",
        handled_samples,
    );

    let duration_samples = METHODS
        .iter()
        .filter_map(|method| merge_handling_durations(registry, method, method_labels(method)));
    table.add(
        Type::Histogram,
        "grpc_server_handling_seconds",
        "Latency of completed RPCs.",
        duration_samples.collect(),
    );
}

/// Reports the traffic and stream failures of client connections, and the number of scrapes.
fn report_client_traffic(table: &mut MetricsTable, registry: &MetricsRegistry) {
    let sum_over_shards = |select_counter: fn(&super::grpc::ShardCounters) -> &AtomicU64| -> u64 {
        registry.shards.iter().map(|shard| select_counter(shard).load(Ordering::Relaxed)).sum()
    };
    table.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Total bytes received from gRPC clients.",
        sum_over_shards(|shard| &shard.received_bytes),
    );
    table.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Total bytes sent to gRPC clients.",
        sum_over_shards(|shard| &shard.sent_bytes),
    );

    let failures_by_api = [
        ("watch", &registry.watch_receive_failures),
        ("lease-keepalive", &registry.keep_alive_receive_failures),
    ];
    let failure_samples =
        failures_by_api.iter().filter(|(_, count)| count.get() > 0).map(|(api, count)| {
            let labels = vec![("API", (*api).to_owned()), ("Type", "receive".to_owned())];
            MetricSample::Value(labels, count.get() as f64)
        });
    table.add(
        Type::Counter,
        "etcd_network_server_stream_failures_total",
        "Streams that ended because a message could not be read.",
        failure_samples.collect(),
    );

    table.gauge(
        "promhttp_metric_handler_requests_in_flight",
        "Number of scrapes in progress.",
        1.0,
    );
    let labels = vec![("code", "200".to_owned())];
    table.add(
        Type::Counter,
        "promhttp_metric_handler_requests_total",
        "Scrapes by status.",
        vec![MetricSample::Value(labels, registry.scrapes.get() as f64)],
    );
}

/// Merges a method's latency histograms from all shards. `None` without `--metrics=extensive`.
fn merge_handling_durations(
    registry: &MetricsRegistry,
    method: &Method,
    labels: Labels,
) -> Option<MetricSample> {
    let mut histograms = registry
        .shards
        .iter()
        .filter_map(|shard| shard.handling_durations.as_ref())
        .map(|durations| &durations[method.rpc as usize]);
    let first_histogram = histograms.next()?;

    let mut counts = first_histogram.counts();
    let mut sum = first_histogram.sum();
    for histogram in histograms {
        for (total, count) in counts.iter_mut().zip(histogram.counts()) {
            *total += count;
        }
        sum += histogram.sum();
    }
    Some(MetricSample::Buckets { labels, bounds: first_histogram.bounds().to_vec(), counts, sum })
}
