//! The audit log: one JSON line for each call that the policy selects.
//!
//! Each line contains the caller, its address, the request with its keys, and the result. Values,
//! passwords and tokens are never logged, because an [`AuditRecord`] has no fields for them.
//!
//! **Every call is queued for the log before its response is sent.** An [`AuditSlot`] is space for
//! one record in the writer's queue. A call waits until a slot is free before it executes, and
//! reserves one before it responds. It holds no slot in between, because a call may block for
//! hours. If a caller disconnects while no slot is free, its record counts as lost. A slow disk
//! delays only the calls that are audited.
//!
//! If the file cannot be written, the member keeps serving. Lost records are counted
//! ([`AuditLog::counts`]), and the first line written after the failure reports their number.
//!
//! The queue and its thread are those of `mainstay-logging`, so every exit of the process writes the
//! waiting records or reports their number.
//!
//! Upstream etcd has no audit log, so the flags are named as in the Kubernetes API server
//! (`--audit-log-path`, `--audit-policy-file`, ...).
//!
//! This crate must not depend on gRPC or the request types; `mainstay-client-api` converts calls
//! to records. Start reading at [`AuditLog`], and then see [`AuditPolicy`].

mod audit_log;
mod policy;
mod policy_file;
mod record;

pub use audit_log::{AuditLog, AuditLogSettings, AuditSlot};
pub use policy::{AuditDetail, AuditPolicy, OutcomeFilter};
pub use record::{
    AuditRecord, AuditedOperation, AuthMethod, CallProtocol, RequestSummary, escape_key,
};

/// Call names of refused client and peer TLS handshakes in the audit log and the audit policy.
pub const HANDSHAKE_CALL_NAMES: [&str; 2] = ["tls.Client/Handshake", "tls.Peer/Handshake"];

#[cfg(test)]
mod tests;
