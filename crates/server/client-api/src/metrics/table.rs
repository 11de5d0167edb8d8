//! The metrics that a scrape reads from the member, the shards and the process.
//!
//! Alerts and dashboards rely on the names and labels of etcd 3.7.1, so they are kept. Some of its
//! gauges end in `_total`.

mod peers;

use std::sync::atomic::{AtomicU64, Ordering};

use mainstay_apply::Op;
use mainstay_audit::AuditLog;
use mainstay_grpc::Code;
use mainstay_grpc::method::{METHODS, Method};
use mainstay_member_runtime::DiskState;
use mainstay_member_runtime::stats::Stats;
use mainstay_metrics::{Labels, Sample, Table, Type};
use mainstay_proto::etcdserverpb::{self as pb, AlarmMember};
use mainstay_tls::{Expiry, ExpiryEntry};
use mainstay_types::{ETCD_VERSION, MemberId};

use super::grpc::MethodCounters;
use super::{Registry, process};
use crate::authz::Authorized;
use crate::member::MemberApi;

/// Returns all metric families.
pub(super) fn families<M: MemberApi>(
    registry: &Registry,
    member: &M,
    alarms: &[AlarmMember],
) -> Table {
    let mut table = Table::default();
    member.stats().report(&mut table);
    if let Some(archive) = &member.stats().archive {
        archive.report(&mut table, std::time::UNIX_EPOCH.elapsed().unwrap_or_default());
    }
    server(&mut table, member);
    features(&mut table, registry);
    requests(&mut table, registry);
    audit(&mut table, registry);
    mainstay_connections::report_limits(&mut table, &registry.budget);
    prefix_quotas(&mut table, registry, member);
    applied(&mut table, member.stats());
    queues(&mut table, member);
    mvcc(&mut table, member);
    active_alarms(&mut table, alarms);
    health(&mut table, registry);
    grpc(&mut table, registry);
    network(&mut table, registry);
    peers::show(&mut table, member, &registry.network);
    certificates(&mut table, &registry.expiry);
    operating_system(&mut table);
    table
}

fn server<M: MemberApi>(t: &mut Table, member: &M) {
    let raft_status = member.raft_status();
    let sizes = member.sizes();
    let stats = member.stats();
    let identity = member.identity();
    let flag = |on: bool| if on { 1.0 } else { 0.0 };
    t.gauge(
        "etcd_server_has_leader",
        "Whether this member has a leader.",
        flag(raft_status.leader != MemberId::NONE),
    );
    t.gauge(
        "etcd_server_is_leader",
        "Whether this member is the leader.",
        flag(raft_status.leader == identity.member),
    );
    t.gauge(
        "etcd_server_is_learner",
        "Whether this member is a learner.",
        flag(raft_status.learner),
    );
    t.counter(
        "etcd_server_leader_changes_seen_total",
        "Total number of leader changes seen.",
        sizes.leader_changes,
    );
    let failures = stats.learners_not_promoted.get();
    let by_reason = |(reason, count)| Sample::Value(vec![("Reason", reason)], count as f64);
    t.add(
        Type::Counter,
        "etcd_server_learner_promote_failures",
        "Total number of failed learner promotions while this member was the leader.",
        failures.into_iter().map(by_reason).collect(),
    );
    proposals(t, member);
    build_info(t, member);
}

fn proposals<M: MemberApi>(t: &mut Table, member: &M) {
    let raft_status = member.raft_status();
    let sizes = member.sizes();
    let stats = member.stats();
    t.gauge(
        "etcd_server_proposals_committed_total",
        "Index of the last committed entry.",
        raft_status.committed.0 as f64,
    );
    t.gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last applied entry.",
        raft_status.applied.0 as f64,
    );
    t.gauge(
        "mainstay_raft_round_interval_seconds",
        "Minimum time between this leader's last replication round and the next; 0 on followers.",
        stats.round_interval_micros.get() as f64 / 1e6,
    );
    t.gauge(
        "etcd_server_proposals_pending",
        "Number of pending proposals.",
        sizes.proposals_pending as f64,
    );
    t.counter(
        "etcd_server_proposals_failed_total",
        "Total number of proposals that failed or were abandoned.",
        sizes.proposals_failed,
    );
    let quota = member.settings().quota_bytes.unwrap_or(0) as f64;
    t.gauge("etcd_server_quota_backend_bytes", "Quota of the backend in bytes.", quota);
    let sizes = member.sizes();
    t.gauge(
        "mainstay_disk_free_bytes",
        "Free bytes on the disk of the data directory.",
        sizes.disk_free as f64,
    );
    t.gauge(
        "mainstay_disk_reserve_bytes",
        "Bytes of disk space that this member reserves for when the disk is full.",
        sizes.disk_reserve as f64,
    );
    t.gauge(
        "mainstay_disk_full",
        "1 while the disk of this member's database or WAL is full.",
        f64::from(u8::from(member.disk_state() != DiskState::HasRoom)),
    );
}

/// Bytes in the queues between a client and the db file, and threads that do not empty theirs.
fn queues<M: MemberApi>(t: &mut Table, member: &M) {
    let sizes = member.sizes();
    t.gauge(
        "mainstay_db_pending_bytes",
        "Bytes of rows that are applied but not yet written to the database file.",
        sizes.db_pending as f64,
    );
    t.gauge(
        "mainstay_stuck_threads",
        "Number of threads that have pending work and have made no progress for five seconds.",
        member.stats().stuck.load().names.len() as f64,
    );
    t.counter(
        "mainstay_contained_panics_total",
        "Total number of internal errors in the archive, KMS, insight or tracing after which the \
         member kept serving.",
        mainstay_env_os::contained_panics(),
    );
}

/// Expiry times of certificates and revocation lists, and failed reloads. Empty without TLS.
fn certificates(t: &mut Table, expiry: &Expiry) {
    let end = |ends: ExpiryEntry| {
        let file = ends.path.display().to_string();
        let labels = vec![
            ("side", ends.side.to_owned()),
            ("what", ends.material.name().to_owned()),
            ("file", file),
        ];
        Sample::Value(labels, ends.expires_at as f64)
    };
    t.add(
        Type::Gauge,
        "mainstay_tls_not_after_timestamp_seconds",
        "Unix time at which the first certificate in a file expires, or a revocation list is due \
         for an update.",
        expiry.all().into_iter().map(end).collect(),
    );
    let count =
        |(side, count): (&str, u64)| Sample::Value(vec![("side", side.to_owned())], count as f64);
    t.add(
        Type::Counter,
        "mainstay_tls_reload_failures_total",
        "Total number of failed reloads of certificates, keys or revocation lists. The previous \
         ones stay in use.",
        expiry.failures().into_iter().map(count).collect(),
    );
}

/// Empty without `--prefix-quota`. Only the operator's own prefixes become labels.
fn prefix_quotas<M: MemberApi>(t: &mut Table, registry: &Registry, member: &M) {
    let quotas = registry.insight.settings.prefix_quotas();
    if quotas.is_empty() {
        return;
    }
    let index = member.key_index(&Authorized::from_member(pb::StatusRequest {}));
    let sample =
        |prefix: &str, bytes: u64| Sample::Value(vec![("prefix", prefix.to_owned())], bytes as f64);
    let limits = quotas.iter().map(|it| sample(&it.prefix, it.bytes)).collect();
    t.add(
        Type::Gauge,
        "mainstay_prefix_quota_bytes",
        "Size in bytes at which new keys under a prefix are rejected.",
        limits,
    );
    let used = quotas
        .iter()
        .map(|it| sample(&it.prefix, mainstay_insight::live_bytes(&index, it.prefix.as_bytes())))
        .collect();
    t.add(
        Type::Gauge,
        "mainstay_prefix_quota_used_bytes",
        "Size of the live keys and values under a prefix with a quota.",
        used,
    );
    t.metric(
        "mainstay_prefix_quota_refusals_total",
        "Total number of writes rejected by a prefix quota.",
        &registry.prefix_refusals,
    );
}

fn audit(t: &mut Table, registry: &Registry) {
    let audited = registry.audit_log.as_ref().map(AuditLog::counts).unwrap_or_default();
    t.counter(
        "mainstay_audit_records_total",
        "Total number of calls recorded in the audit log.",
        audited.written,
    );
    t.counter(
        "mainstay_audit_lost_total",
        "Total number of calls that could not be recorded in the audit log.",
        audited.lost,
    );
}

fn build_info<M: MemberApi>(t: &mut Table, member: &M) {
    let version = ETCD_VERSION.to_string();
    t.info(
        "etcd_server_version",
        "The etcd version that this server implements.",
        "server_version",
        version,
    );
    let rust = option_env!("CARGO_PKG_RUST_VERSION").unwrap_or("unknown");
    t.info(
        "etcd_server_go_version",
        "The compiler that the server was built with (Rust, not Go).",
        "server_go_version",
        format!("rust{rust}"),
    );
    let identity = member.identity();
    t.info("etcd_server_id", "The member's ID.", "server_id", identity.member.to_string());
    if let Some(version) = member.cluster_version() {
        let line = format!("{}.{}", version.major, version.minor);
        t.info("etcd_cluster_version", "The cluster's version.", "cluster_version", line);
    }
}

fn features(t: &mut Table, registry: &Registry) {
    let samples = registry.features.iter().map(|feature| {
        let labels = vec![("name", feature.name.to_owned()), ("stage", feature.stage.to_owned())];
        Sample::Value(labels, if feature.on { 1.0 } else { 0.0 })
    });
    t.add(
        Type::Gauge,
        "etcd_server_feature_enabled",
        "Whether a feature gate is enabled.",
        samples.collect(),
    );
}

fn requests(t: &mut Table, registry: &Registry) {
    let kinds = registry.requests.kinds().map(|(kind, success, histogram)| {
        let labels = vec![("success", success.to_string()), ("type", kind.to_owned())];
        Sample::of(labels, histogram)
    });
    t.add(
        Type::Histogram,
        "etcd_server_request_duration_seconds",
        "Latency of requests, both proposals and reads.",
        kinds.collect(),
    );
    let ranges = registry
        .requests
        .ranges()
        .map(|(success, histogram)| Sample::of(vec![("success", success.to_string())], histogram));
    t.add(
        Type::Histogram,
        "etcd_server_range_duration_seconds",
        "Latency of range requests.",
        ranges.collect(),
    );
    let mut calls = Vec::new();
    for (version, counts) in registry.clients.all() {
        for (kind, count) in [("stream", counts.stream.get()), ("unary", counts.unary.get())] {
            if count > 0 {
                let labels =
                    vec![("client_api_version", version.clone()), ("type", kind.to_owned())];
                calls.push(Sample::Value(labels, count as f64));
            }
        }
    }
    t.add(
        Type::Counter,
        "etcd_server_client_requests_total",
        "Total number of client requests, by client API version.",
        calls,
    );
}

fn applied(t: &mut Table, stats: &Stats) {
    let mut samples = Vec::new();
    for (op, outcomes) in Op::ALL.iter().zip(&stats.apply) {
        for (success, histogram) in [("false", &outcomes.failure), ("true", &outcomes.success)] {
            if histogram.counts().iter().any(|count| *count > 0) {
                let labels = vec![
                    ("op", op.name().to_owned()),
                    ("success", success.to_owned()),
                    ("version", "v3".to_owned()),
                ];
                samples.push(Sample::of(labels, histogram));
            }
        }
    }
    t.add(
        Type::Histogram,
        "etcd_server_apply_duration_seconds",
        "Latency of applying entries.",
        samples,
    );
}

fn mvcc<M: MemberApi>(t: &mut Table, member: &M) {
    let sizes = member.sizes();
    t.gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Allocated size of the database in bytes.",
        sizes.db as f64,
    );
    t.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Size of the database that is in use, in bytes.",
        sizes.db_in_use as f64,
    );
    t.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "Number of open read transactions.",
        sizes.open_readers as f64,
    );
    t.gauge("etcd_debugging_mvcc_keys_total", "Live keys.", sizes.keys as f64);
    t.gauge("etcd_debugging_mvcc_current_revision", "The store's revision.", sizes.revision as f64);
    t.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction.",
        sizes.compacted as f64,
    );
    t.gauge(
        "etcd_debugging_auth_revision",
        "The revision of the auth store.",
        member.auth().revision() as f64,
    );
}

fn active_alarms(t: &mut Table, alarms: &[AlarmMember]) {
    let samples = alarms.iter().map(|alarm| {
        let labels = vec![
            ("alarm_type", alarm.alarm().as_str_name().to_owned()),
            ("server_id", MemberId(alarm.member_id).to_string()),
        ];
        Sample::Value(labels, 1.0)
    });
    t.add(Type::Gauge, "etcd_debugging_server_alarms", "Active alarms.", samples.collect());
}

fn health(t: &mut Table, registry: &Registry) {
    let health = &registry.health;
    t.counter(
        "etcd_server_health_success",
        "Total number of successful /health checks.",
        health.success.get(),
    );
    t.counter(
        "etcd_server_health_failures",
        "Total number of failed /health checks.",
        health.failures.get(),
    );
    let mut last = Vec::new();
    let mut totals = Vec::new();
    for count in health.counts() {
        let labels = |status: Option<&str>| -> Labels {
            let both = [("name", count.check.to_owned()), ("type", count.endpoint.to_owned())];
            let [name, kind] = both;
            let status = status.map(|status| ("status", status.to_owned()));
            [Some(name), status, Some(kind)].into_iter().flatten().collect()
        };
        last.push(Sample::Value(labels(None), count.last as f64));
        for (status, n) in [("error", count.failures), ("success", count.success)] {
            if n > 0 {
                totals.push(Sample::Value(labels(Some(status)), n as f64));
            }
        }
    }
    t.add(
        Type::Gauge,
        "etcd_server_healthcheck",
        "1 if the last run of a health check succeeded.",
        last,
    );
    t.add(
        Type::Counter,
        "etcd_server_healthchecks_total",
        "Total number of runs of a health check.",
        totals,
    );
}

fn grpc(t: &mut Table, registry: &Registry) {
    let sum = |pick: &dyn Fn(&MethodCounters) -> &AtomicU64, method: &Method| -> f64 {
        let counters = registry.shards.iter().map(|shard| &shard.methods[method.rpc as usize]);
        counters.map(|counters| pick(counters).load(Ordering::Relaxed)).sum::<u64>() as f64
    };
    let labels = |method: &'static Method| -> Labels {
        vec![
            ("grpc_method", method.name().to_owned()),
            ("grpc_service", method.service().to_owned()),
            ("grpc_type", method.kind.label().to_owned()),
        ]
    };
    type Pick = fn(&MethodCounters) -> &AtomicU64;
    let plain: [(&'static str, &'static str, Pick); 3] = [
        ("grpc_server_started_total", "Calls started.", |counters| &counters.started),
        ("grpc_server_msg_received_total", "Messages received.", |counters| &counters.received),
        ("grpc_server_msg_sent_total", "Messages sent.", |counters| &counters.sent),
    ];
    for (name, help, pick) in plain {
        let samples =
            METHODS.iter().map(|method| Sample::Value(labels(method), sum(&pick, method)));
        t.add(Type::Counter, name, help, samples.collect());
    }
    let mut handled = Vec::new();
    for method in METHODS {
        for code in Code::ALL {
            let mut labels = labels(method);
            labels.insert(0, ("grpc_code", code.name().to_owned()));
            let count = sum(&|counters| &counters.handled[code as usize], method);
            handled.push(Sample::Value(labels, count));
        }
    }
    t.add(
        Type::Counter,
        "grpc_server_handled_total",
        "Total number of completed RPCs, by status code.",
        handled,
    );
    let handling = METHODS.iter().filter_map(|method| handling(registry, method, labels(method)));
    t.add(
        Type::Histogram,
        "grpc_server_handling_seconds",
        "Latency of completed RPCs.",
        handling.collect(),
    );
}

/// Traffic of client connections, and counters of scrapes.
fn network(t: &mut Table, registry: &Registry) {
    let bytes = |pick: fn(&super::grpc::ShardCounters) -> &AtomicU64| -> u64 {
        registry.shards.iter().map(|shard| pick(shard).load(Ordering::Relaxed)).sum()
    };
    t.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Total bytes received from gRPC clients.",
        bytes(|shard| &shard.received_bytes),
    );
    t.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Total bytes sent to gRPC clients.",
        bytes(|shard| &shard.sent_bytes),
    );
    let failures = registry.stream_failures.iter().filter(|(_, count)| count.get() > 0);
    let failures = failures.map(|(api, count)| {
        let labels = vec![("API", (*api).to_owned()), ("Type", "receive".to_owned())];
        Sample::Value(labels, count.get() as f64)
    });
    t.add(
        Type::Counter,
        "etcd_network_server_stream_failures_total",
        "Streams that ended because a message could not be read.",
        failures.collect(),
    );
    t.gauge("promhttp_metric_handler_requests_in_flight", "Number of scrapes in progress.", 1.0);
    let code = vec![("code", "200".to_owned())];
    t.add(
        Type::Counter,
        "promhttp_metric_handler_requests_total",
        "Scrapes by status.",
        vec![Sample::Value(code, registry.scrapes.get() as f64)],
    );
}

/// Returns the durations of a method, summed over all shards. `None` unless they are measured.
fn handling(registry: &Registry, method: &Method, labels: Labels) -> Option<Sample> {
    let shards = registry.shards.iter().filter_map(|shard| shard.handling.as_ref());
    let mut shards = shards.map(|handling| &handling[method.rpc as usize]);
    let first = shards.next()?;
    let mut counts = first.counts();
    let mut sum = first.sum();
    for shard in shards {
        counts.iter_mut().zip(shard.counts()).for_each(|(total, count)| *total += count);
        sum += shard.sum();
    }
    Some(Sample::Buckets { labels, bounds: first.bounds().to_vec(), counts, sum })
}

fn operating_system(t: &mut Table) {
    let limit = process::fd_limit() as f64;
    t.gauge("os_fd_limit", "Maximum number of open file descriptors.", limit);
    t.gauge("process_max_fds", "Maximum number of open file descriptors.", limit);
    let Some(process) = process::read() else { return };
    t.gauge("os_fd_used", "Number of open file descriptors.", process.open_fds as f64);
    t.gauge("process_open_fds", "Number of open file descriptors.", process.open_fds as f64);
    let cpu = Sample::Value(Vec::new(), process.cpu_seconds);
    t.add(
        Type::Counter,
        "process_cpu_seconds_total",
        "User and system CPU time in seconds.",
        vec![cpu],
    );
    t.gauge(
        "process_resident_memory_bytes",
        "Resident memory in bytes.",
        process.resident_bytes as f64,
    );
    t.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory in bytes.",
        process.virtual_bytes as f64,
    );
    t.gauge(
        "process_virtual_memory_max_bytes",
        "Maximum virtual memory in bytes.",
        process.virtual_bytes_max,
    );
    t.gauge(
        "process_start_time_seconds",
        "When the process started, in unix seconds.",
        process.start_seconds,
    );
    t.counter(
        "process_network_receive_bytes_total",
        "Bytes received over the network.",
        process.received_bytes,
    );
    t.counter(
        "process_network_transmit_bytes_total",
        "Bytes sent over the network.",
        process.transmitted_bytes,
    );
}
