//! Finds out with which settings a deployment starts its member, for the trial, `--kubeadm`, the
//! restores and the operator.
//!
//! Each source yields a [`MemberInvocation`], which the member's own parser then
//! [loads](MemberInvocation::load). What a source cannot follow is an error or
//! [unknown](MemberInvocation::unknown). It is never treated as absent.
//!
//! | Source | Code |
//! | --- | --- |
//! | A unit that systemd has loaded, or its process | [`SystemdUnit`] |
//! | A pod manifest | [`Pod`] |
//! | Any file that a user names | [`MemberInvocation::from_file`] |
#![expect(clippy::missing_errors_doc, reason = "errors are messages that callers only print")]

mod command;
mod file;
mod invocation;
mod load;
mod pod;
mod systemd;

pub use invocation::{MemberInvocation, Remark};
pub use load::{LoadError, LoadedSettings};
pub use pod::{Container, Pod};
pub use systemd::{SystemdUnit, quote_for_systemd};

#[cfg(test)]
mod tests;
