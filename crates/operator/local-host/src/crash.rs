//! Crash injection for the acceptance tests. It is active only in builds with debug assertions.
//!
//! Each distinct change to a file, object or member kills the process once. `mainstay-failpoints`
//! cannot do this, because its failpoints have fixed names and its counters do not survive a crash.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::Path;

use rustix::process::{Signal, getpid, kill_process};

/// The environment variable that enables crashes. It names a directory with one file per crash.
const CRASH_DIR_ENV_VAR: &str = "MAINSTAY_OPERATOR_CRASHES";

/// Kills this process with SIGKILL if crash injection is enabled, at most once for each `change`.
pub fn inject_after(change: impl Hash) {
    let Some(directory) = std::env::var_os(CRASH_DIR_ENV_VAR).filter(|_| cfg!(debug_assertions))
    else {
        return;
    };

    let mut hasher = DefaultHasher::new();
    change.hash(&mut hasher);
    let marker_path = Path::new(&directory).join(hasher.finish().to_string());
    if File::create_new(marker_path).is_ok() {
        kill_process(getpid(), Signal::KILL).expect("a process may signal itself");
    }
}
