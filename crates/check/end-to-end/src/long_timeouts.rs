//! Client settings with timeouts so long that only a hang triggers them. The default timeouts would
//! make tests flaky on a busy machine.

use std::ffi::OsStr;
use std::process::Command;

use mainstay_client::ClientOptions;
use mainstay_testing::{TIMEOUT, go_env_vars};

/// Returns options for `mainstay-client` with long dial and keepalive timeouts.
pub fn options() -> ClientOptions {
    ClientOptions { dial_timeout: TIMEOUT, keepalive_timeout: TIMEOUT, ..ClientOptions::default() }
}

/// Returns long timeouts as etcdctl flags. Repeating one of the flags later overrides it.
pub fn flags() -> [String; 3] {
    ["dial", "command", "keepalive"].map(|name| format!("--{name}-timeout={}s", TIMEOUT.as_secs()))
}

/// Returns a command that runs the given etcdctl binary with [`flags`].
pub fn etcdctl(binary: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(binary);
    command.args(flags()).envs(go_env_vars());
    command
}

/// Member flag for tests that expect no election. A busy machine can stall a member for seconds.
pub const LONG_ELECTION_TIMEOUT_FLAG: &str = "--election-timeout=5000";
