//! Servers and directories for the short runs.
//!
//! The interop crate has servers with more functions, but it depends on the tools and brings many
//! clients.

use std::path::PathBuf;
use std::sync::OnceLock;

use mainstay_testing::own_programs;

/// Returns the path of our etcd, which is built first if it is not up to date.
pub(crate) fn our_etcd() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let build = || {
        let directory = own_programs::build_directory().expect("a running test has a path");
        own_programs::build(env!("CARGO"), &directory, &["etcd"], &[])
            .expect("our own etcd builds");
        directory.join("etcd")
    };
    BUILT.get_or_init(build).clone()
}

pub(crate) use mainstay_testing::Directory;
