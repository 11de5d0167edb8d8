//! The logger's settings, and the log line that shows the command line.

use mainstay_config::{LogConfig, LogFormat, LogOutput};
use mainstay_embed::binaries::rotation_settings;
use mainstay_logging::{
    LogDestination, LogLineFormat, LoggerSettings, json_strings, parse_log_level,
};
use tracing::info;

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
