//! Crashes for the acceptance tests. Optimized builds have none.
//!
//! The points of `mainstay-failpoints` have fixed names and forget their counts with the process.
//! Here each distinct change of a file, an object or a member ends the process once.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::Path;

use rustix::process::{Signal, getpid, kill_process};

/// Variable that names a directory with one file for each crash so far.
const DIRECTORY: &str = "MAINSTAY_OPERATOR_CRASHES";

/// Ends the process with SIGKILL if a test has asked for crashes and `change` is new.
pub(crate) fn after(change: impl Hash) {
    let Some(directory) = std::env::var_os(DIRECTORY).filter(|_| cfg!(debug_assertions)) else {
        return;
    };
    let mut hasher = DefaultHasher::new();
    change.hash(&mut hasher);
    if File::create_new(Path::new(&directory).join(hasher.finish().to_string())).is_ok() {
        kill_process(getpid(), Signal::KILL).expect("a process may signal itself");
    }
}
