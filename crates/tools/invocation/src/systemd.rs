//! Finds out how a systemd unit starts etcd.
//!
//! `loaded_unit.rs` asks systemd. The other modules follow its manual, for a unit that cannot be
//! asked about. The parsers on crates.io keep the layout of such files, but not their meaning.

pub(crate) mod environment_file;
mod loaded_unit;
mod service;
mod unit_file;
pub(crate) mod words;

use std::path::Path;

use anyhow::Result;

use crate::MemberInvocation;
pub use loaded_unit::SystemdUnit;
pub use words::quote_for_systemd;

/// Settings that make a path or an address mean something else inside the unit.
const ISOLATING_SETTINGS: [&str; 5] =
    ["RootDirectory", "RootImage", "BindPaths", "MountImages", "NetworkNamespacePath"];

/// Variables that systemd derives from other settings of the unit.
const DIRECTORY_VARIABLES: [&str; 6] = [
    "CACHE_DIRECTORY",
    "CONFIGURATION_DIRECTORY",
    "CREDENTIALS_DIRECTORY",
    "LOGS_DIRECTORY",
    "RUNTIME_DIRECTORY",
    "STATE_DIRECTORY",
];

/// Returns how the unit in the file at `path` starts etcd.
pub(crate) fn read_unit(path: &Path) -> Result<MemberInvocation> {
    match SystemdUnit::find_by_file(path)? {
        Some(unit) => unit.read_invocation(|| None),
        None => service::read_invocation(path),
    }
}
