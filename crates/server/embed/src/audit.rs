//! Opens the audit log at startup.

use anyhow::anyhow;
use mainstay_audit::{AuditLog, AuditLogSettings, AuditPolicy};
use mainstay_config::AuditConfig;
use mainstay_startup_files::load_audit_policy;

use crate::options::rotation_settings;

/// Starts the audit log if one is configured. The policy is read only once, so changing it
/// requires a restart, which is visible in the log.
///
/// # Errors
/// Fails if the policy cannot be read or the log file cannot be opened. The error names the flag.
pub(crate) fn start(config: Option<&AuditConfig>) -> anyhow::Result<Option<AuditLog>> {
    let Some(config) = config else { return Ok(None) };

    let policy = match &config.policy {
        None => AuditPolicy::default(),
        Some(path) => load_audit_policy(path)?,
    };
    let rotation = config.rotation.map(rotation_settings);
    let settings = AuditLogSettings { path: config.path.clone(), rotation, policy };

    let audit_log =
        AuditLog::start(settings).map_err(|error| anyhow!("--audit-log-path: {error}"))?;
    tracing::info!(path = %config.path.display(), "calls are recorded in the audit log");
    Ok(Some(audit_log))
}
