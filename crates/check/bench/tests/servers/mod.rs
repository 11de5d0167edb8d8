//! Provides the server binary and temporary directories for the smoke tests.
//!
//! The interop crate has richer server fixtures, but it depends on the command-line tools and pulls
//! in many clients.

use std::path::PathBuf;
use std::sync::OnceLock;

use mainstay_testing::workspace_binaries;

/// Returns the path of Mainstay's `etcd` binary, building it first if it is out of date.
pub(crate) fn mainstay_binary() -> PathBuf {
    static BINARY_PATH: OnceLock<PathBuf> = OnceLock::new();
    let build_binary = || {
        let directory =
            workspace_binaries::build_directory().expect("failed to locate the build directory");
        workspace_binaries::build(env!("CARGO"), &directory, &["etcd"], &[])
            .expect("failed to build the etcd binary");
        directory.join("etcd")
    };
    BINARY_PATH.get_or_init(build_binary).clone()
}

pub(crate) use mainstay_testing::TestDirectory;
