//! What the commands of `mainstay-operator` do on the host where they run: change [`files`], run
//! programs ([`process`]), [`wait`] for a condition, and write to the [`terminal`].
//!
//! This crate must not know about etcd or Kubernetes.
#![expect(clippy::missing_errors_doc, reason = "errors are messages that callers only print")]

pub mod crash;
pub mod files;
pub mod process;
pub mod terminal;
pub mod wait;
