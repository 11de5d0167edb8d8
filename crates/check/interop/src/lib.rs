//! Tests of Mainstay against the real etcd and real clients, and helpers for them: processes,
//! ports, directories.
//!
//! The crate `mainstay-testing` finds the real programs, and records the tests that did not run
//! without them.

pub mod cluster;
mod crash_loop;
pub mod differential;
mod kubelet;
mod load;
mod member;
pub mod patient;
mod process;
pub mod secrets;

use std::path::PathBuf;
use std::sync::OnceLock;

use mainstay_testing::own_programs;

pub use crash_loop::CrashLoop;
pub use kubelet::{Kubelet, program};
pub use load::{Figures, Load, PREFIX, RunSummary};
pub use mainstay_testing::Directory;
pub use mainstay_testing::free_ports;
pub use mainstay_testing::{
    PEER_VERSION, RealProgram, missing, namespace, real_program, signal, tool,
};
pub use member::{Kind, Member, Start};
pub use process::InteractiveProcess;

/// Returns the path of our own program `name`, which is built first if it is not up to date. If
/// `MAINSTAY_OURS` names a directory, the program in this directory is used unchanged, for long
/// runs of a release.
///
/// # Panics
/// The build fails.
pub fn our_program(name: &str) -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    if let Some(directory) = std::env::var_os("MAINSTAY_OURS") {
        return PathBuf::from(directory).join(name);
    }
    let directory = BUILT.get_or_init(|| {
        let directory = own_programs::build_directory().expect("a running test has a path");
        let programs = ["etcd", "etcdctl", "etcdutl", "mainstay-operator", "xtask"];
        own_programs::build(env!("CARGO"), &directory, &programs, &[])
            .expect("our own programs build");
        directory
    });
    directory.join(name)
}
