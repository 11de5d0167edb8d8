//! The audit log: one JSON line for each call that the policy selects.
//!
//! A line contains the caller, its address, the request with its keys, and the result. Values,
//! passwords and tokens are never logged, because a [`Record`] has no fields for them.
//!
//! **Every call is recorded before it is answered.** A call waits for a free [`Slot`] before it is
//! executed, and takes one before its response is sent. No slot is held in between, because a call
//! may wait for hours. If a caller disconnects while no slot is free, the record counts as lost. So
//! a slow disk slows recorded calls down, and nothing else.
//!
//! If the file cannot be written, the member continues. Lost lines are counted ([`AuditLog::counts`]),
//! and their number is the first line once the file can be written again.
//!
//! etcd has no audit log. The names of the flags are those of the Kubernetes API server
//! (`--audit-log-path`, `--audit-policy-file`, ...).

mod audit_log;
mod policy;
mod record;

pub use audit_log::{AuditLog, Counts, Settings, Slot};
pub use policy::{Detail, Outcomes, Policy, PolicyError};
pub use record::{Api, AuthMethod, Item, Record, RequestSummary, escape_key};

#[cfg(test)]
mod tests;
