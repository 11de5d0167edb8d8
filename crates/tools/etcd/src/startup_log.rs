//! Startup log lines, using the messages and keys that etcd tooling expects.

use std::time::Duration;

use mainstay_config::{
    AutoCompactionConfig, Config, ConfigNotice, LogConfig, LogFormat, LogOutput, LogRotation, Url,
    number,
};
use mainstay_logging::{
    LogDestination, LogLineFormat, LoggerSettings, RotationPolicy, json_strings, parse_log_level,
};
use mainstay_types::{DataDir, ETCD_VERSION};
use tracing::{info, warn};

/// Converts the logging configuration to `mainstay-logging` settings.
pub(crate) fn log_settings(log: &LogConfig) -> LoggerSettings {
    LoggerSettings {
        level: parse_log_level(&log.level).expect("the configuration was checked"),
        format: match log.format {
            LogFormat::Json => LogLineFormat::Json,
            LogFormat::Console => LogLineFormat::Console,
        },
        outputs: log
            .outputs
            .iter()
            .map(|output| match output {
                LogOutput::Stderr => LogDestination::Stderr,
                LogOutput::Journal => LogDestination::Journal,
                LogOutput::Stdout => LogDestination::Stdout,
                LogOutput::File(path) => LogDestination::File(path.clone()),
            })
            .collect(),
        rotation: log.rotation.map(rotation_settings),
    }
}

/// Converts the log rotation configuration to `mainstay-logging` settings.
pub(crate) fn rotation_settings(rotation: LogRotation) -> RotationPolicy {
    RotationPolicy {
        bytes_max: rotation.bytes_max,
        backups_max: rotation.backups_max as usize,
        days_max: rotation.days_max,
        compress: rotation.compress,
        local_time: rotation.local_time,
    }
}

/// Logs the notices produced while loading the configuration.
pub(crate) fn log_notices(notices: &[ConfigNotice]) {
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

/// Logs the notices, the command-line arguments and the full configuration.
pub(crate) fn log_startup(config: &Config, args: &[String], notices: &[ConfigNotice]) {
    log_notices(notices);
    log_arguments(args);
    log_config(config);
}

/// Logs the command line, with passwords redacted.
pub(crate) fn log_arguments(args: &[String]) {
    let binary = std::env::args_os().next().unwrap_or_default().to_string_lossy().into_owned();
    let args_json = json_strings(std::iter::once(binary).chain(redact_passwords(args)));
    info!("args.json" = %args_json, "Running: ");
}

/// Replaces passwords, and archive URLs that may contain credentials, with `...`. Handles both
/// `--flag=value` and `--flag value`.
fn redact_passwords(args: &[String]) -> Vec<String> {
    let is_password_flag = |name: &str| name.trim_start_matches('-') == "discovery-password";
    let is_archive_flag = |name: &str| name.trim_start_matches('-') == "archive-url";

    let mut redacted_args = Vec::new();
    let mut previous_arg = "";
    for arg in args {
        // Archive URLs with credentials are rejected, but only after the arguments are logged.
        let has_credentials =
            arg.contains("://") && arg.contains(['@', '?']) && !arg.contains("file://");
        let is_secret_value =
            is_password_flag(previous_arg) || (has_credentials && is_archive_flag(previous_arg));

        redacted_args.push(match arg.split_once('=') {
            Some((name, _)) if has_credentials && is_archive_flag(name) => format!("{name}=..."),
            _ if is_secret_value => "...".to_owned(),
            Some((name, _)) if is_password_flag(name) => format!("{name}=..."),
            _ => arg.clone(),
        });
        previous_arg = arg;
    }
    redacted_args
}

/// Logs the full configuration, split over two lines.
fn log_config(config: &Config) {
    let (retention, mode) = match config.compaction.auto {
        AutoCompactionConfig::Off => ("0s".to_owned(), "periodic"),
        AutoCompactionConfig::Periodic(age) => (number::format_std_duration(age), "periodic"),
        AutoCompactionConfig::Revision(revisions) => (revisions.to_string(), "revision"),
    };
    // Upstream prints -1 if the quota is disabled.
    let quota_bytes =
        config.backend.quota_bytes.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(-1);

    info!(
        "etcd-version" = %ETCD_VERSION,
        "mainstay-version" = env!("CARGO_PKG_VERSION"),
        name = %config.name,
        "data-dir" = %config.data_dir.display(),
        "wal-dir" = %config.wal_dir.as_deref().unwrap_or("".as_ref()).display(),
        "member-dir" = %DataDir::new(&config.data_dir).member.display(),
        "force-new-cluster" = config.force_new_cluster,
        "heartbeat-interval" = %number::format_std_duration(config.heartbeat_interval),
        "election-timeout" = %number::format_std_duration(config.election_timeout),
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
        "initial-cluster" = %config.initial_cluster,
        "initial-cluster-state" = %config.initial_cluster_state,
        "initial-cluster-token" = %config.initial_cluster_token,
        "initial-cluster-version" = %config.initial_cluster_version,
        "quota-backend-bytes" = quota_bytes,
        "max-request-bytes" = config.max_request_bytes,
        "max-concurrent-streams" = config.max_concurrent_streams,
        "pre-vote" = config.pre_vote,
        "feature-gates" = %config.gates,
        "auto-compaction-mode" = mode,
        "auto-compaction-retention" = %retention,
        "starting an etcd server"
    );
    log_tuning_settings(config);
}

/// Logs the remaining settings separately, because a `tracing` event holds only 32 fields.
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
        "cors.json" = %json_strings(&config.cors),
        "host-whitelist.json" = %json_strings(&config.host_whitelist),
        "unsafe-no-fsync" = config.system.no_fsync,
        "tuning of this member"
    );
}

pub(crate) fn urls_to_json(urls: &[Url]) -> String {
    json_strings(urls.iter().map(Url::as_str))
}
