//! Test helpers shared by several crates: external tools and privileges, free ports, simulated
//! hosts, HTTP and gRPC clients, S3 servers, a certificate authority, and polling for conditions.
//!
//! This crate must not depend on any other Mainstay crate, so that all of them can use it. Its
//! modules are largely independent; start reading with the functions in this file, and with
//! [`EtcdProcess`], which runs `etcd` for tests and benchmarks.
//!
//! Some tests need third-party binaries or privileges that not every machine has. Such a test is
//! marked `#[ignore = "needs …"]`. It gets its prerequisites from [`require_upstream_binary`],
//! [`require_tool`], [`require_env_path`] or [`unshare_command`], which fail the test with a remedy
//! if one is missing.

pub mod ca;
mod cgroup;
pub mod command_reference;
mod directory;
mod etcd_process;
mod go_load;
pub mod grpc;
mod hosts;
pub mod http;
pub mod http2;
mod kube_apiserver;
mod lock;
mod member_flags;
mod metrics_page;
mod ports;
pub mod s3;
mod seaweed;
pub mod signal;
mod soak;
mod temp_path;
mod upstream_binary;
mod upstream_etcd;
mod wait;
pub mod workspace_binaries;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

pub use cgroup::{MemoryCgroup, NoThreadsCgroup};
pub use directory::TestDirectory;
pub use etcd_process::{EtcdProcess, EtcdWaitError};
pub use go_load::{GoClientReport, GoLoad};
pub use hosts::{HostTraffic, SimulatedHosts, enter_private_network};
pub use kube_apiserver::{KUBERNETES_VARIABLE, KubeApiserver};
pub use lock::lock_across_tests;
pub use member_flags::MemberFlags;
pub use metrics_page::assert_metrics_documented;
pub use ports::{MemberPorts, free_ports};
pub use seaweed::SeaweedServer;
pub use soak::{SOAK_VARIABLE, enable_soak, gate_or_soak, go_env_vars, is_soak};
pub use temp_path::temp_path;
pub use upstream_binary::{UPSTREAM_TEST_VERSION, UpstreamBinary, require_upstream_binary};
pub use upstream_etcd::UpstreamEtcd;
pub use wait::{TIMEOUT, pause, pause_with_backoff, until, until_some};

/// Returns the path in the environment variable `variable`, which the output of `script` sets.
///
/// # Panics
/// Panics if the variable is not set or the path does not exist.
pub fn require_env_path(variable: &str, script: &str) -> PathBuf {
    let path = PathBuf::from(std::env::var_os(variable).unwrap_or_default());
    assert!(
        path.exists(),
        "{variable} names no file; set it with: eval \"$(bash {script} DIRECTORY)\""
    );
    path
}

/// External tools that tests may run: the name, a harmless argument with which to probe for it, and
/// what to install: Debian packages, or a language whose Debian package is too old.
const TOOLS: [(&str, &str, &str); 19] = [
    ("busybox", "true", "busybox"),
    ("chromedriver", "--version", "chromium chromium-driver"),
    ("curl", "--version", "curl"),
    ("dpkg-deb", "--version", "dpkg"),
    ("go", "version", "Go 1.27"),
    ("ip", "-V", "iproute2"),
    ("java", "--version", "Java 25"),
    ("javac", "--version", "Java 25"),
    ("mkfs.btrfs", "-V", "btrfs-progs"),
    ("mkfs.ext4", "-V", "e2fsprogs"),
    ("mkfs.xfs", "-V", "xfsprogs"),
    ("mvn", "--version", "Maven 3.10"),
    ("nbdkit", "--version", "nbdkit nbdkit-plugin-python"),
    ("node", "--version", "Node.js 26"),
    ("npm", "--version", "Node.js 26"),
    ("protoc", "--version", "protobuf-compiler libprotobuf-dev"),
    ("python3", "--version", "Python 3.15"),
    ("qemu-system-x86_64", "--version", "qemu-system-x86"),
    ("strace", "--version", "strace"),
];

/// Returns `name` as a path, after checking that the tool is installed.
///
/// # Panics
/// Panics if the tool is missing, or is not listed in `TOOLS`.
pub fn require_tool(name: &str) -> PathBuf {
    let entry = TOOLS.iter().find(|(tool_name, ..)| *tool_name == name);
    let (_, probe_arg, packages) = entry.unwrap_or_else(|| panic!("{name} is not listed in TOOLS"));
    let is_installed =
        Command::new(name).arg(probe_arg).output().is_ok_and(|output| output.status.success());
    assert!(is_installed, "{name} is missing: install {packages}");
    PathBuf::from(name)
}

/// Returns an `unshare` command with `args`.
///
/// # Panics
/// Panics if the process may not create namespaces, as in most containers.
pub fn unshare_command(args: &[&str]) -> Command {
    let build_command = || {
        let mut command = Command::new("unshare");
        command.args(args);
        command
    };
    let probe = build_command().arg("true").output();
    assert!(
        probe.as_ref().is_ok_and(|output| output.status.success()),
        "cannot create namespaces; run the test as root outside a container: {probe:?}"
    );
    build_command()
}

/// Returns the environment variables set by `.ci/jitter`, for passing on to a child process whose
/// environment is cleared.
pub fn jitter_env_vars() -> impl Iterator<Item = (&'static str, OsString)> {
    ["LD_PRELOAD", "MAINSTAY_JITTER_MS"]
        .into_iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)))
}
