//! Starts and flushes the audit log that the flags describe.

use std::time::Duration;

use anyhow::anyhow;
use mainstay_audit::{AuditLog, Policy, Settings};
use mainstay_config::AuditConfig;

use crate::startup_log;

/// Starts the audit log if the flags ask for one. The policy is read once: a change needs a
/// restart, which the log shows.
///
/// # Errors
/// The policy cannot be read, or the file cannot be opened. Each error names its flag.
pub(crate) fn start(config: Option<&AuditConfig>) -> anyhow::Result<Option<AuditLog>> {
    let Some(config) = config else { return Ok(None) };
    let policy = match &config.policy {
        None => Policy::default(),
        Some(path) => mainstay_etcd::audit_policy(path)?,
    };
    let rotation = config.rotation.map(startup_log::rotation);
    let settings = Settings { path: config.path.clone(), rotation, policy };
    let audit_log =
        AuditLog::start(settings).map_err(|error| anyhow!("--audit-log-path: {error}"))?;
    tracing::info!(path = %config.path.display(), "calls are recorded in the audit log");
    Ok(Some(audit_log))
}

/// Waits until all recorded lines are in the file, for at most `timeout`. Lines that are not
/// written by then are lost.
pub(crate) async fn finish(audit_log: Option<AuditLog>, timeout: Duration) {
    if let Some(audit_log) = audit_log {
        let _ = tokio::time::timeout(timeout, audit_log.flush()).await;
    }
}
