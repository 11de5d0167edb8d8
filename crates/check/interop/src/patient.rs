//! Clients whose timeouts only end a hang. A busy machine misses the default ones.

use std::ffi::OsStr;
use std::process::Command;

use mainstay_client::Options;
use mainstay_testing::{TIMEOUT, go_variables};

/// Returns the options of our client library.
pub fn options() -> Options {
    Options { dial_timeout: TIMEOUT, keepalive_timeout: TIMEOUT, ..Options::default() }
}

/// Returns the timeout flags of any etcdctl. A later flag of the same name replaces one of them.
pub fn flags() -> [String; 3] {
    ["dial", "command", "keepalive"].map(|name| format!("--{name}-timeout={}s", TIMEOUT.as_secs()))
}

/// Returns a command of this etcdctl with [`flags`].
pub fn etcdctl(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.args(flags()).envs(go_variables());
    command
}

/// Flag for a cluster whose test expects no election. A busy machine stalls a member for seconds.
pub const PATIENT_ELECTIONS: &str = "--election-timeout=5000";
