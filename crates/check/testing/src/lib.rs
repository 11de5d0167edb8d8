//! Helpers that the tests of several crates share: access to optional programs and rights, free
//! ports, hosts in network namespaces, an HTTP client, and waiting for conditions.
//!
//! Some tests need programs of others, or rights that some machines lack. A test requests them with
//! [`real_program`], [`tool`] or [`namespace`]. If one is missing, the test, or a part of it, does
//! not run, and [`missing`] records its name.
//!
//! The last program of `cargo test --workspace` prints these records with instructions for the
//! installation (`xtask/tests/missing.rs`). If `MAINSTAY_REQUIRE_PEERS` is set, a missing program
//! is a failure.

mod directory;
mod hosts;
pub mod http;
pub mod own_programs;
mod ports;
pub mod signal;
mod skipped;
mod soak;
mod temp_path;
mod wait;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

pub use directory::Directory;
pub use hosts::{Hosts, HostsError};
pub use ports::free_ports;
pub use skipped::{SkippedTest, last_skipped_tests, skipped_tests};
pub use soak::{SOAK_VARIABLE, enable_soak, gate_or_soak, go_variables, is_soak};
pub use temp_path::temp_path;
pub use wait::{TIMEOUT, pause, pause_since, until, until_some};

/// Variable that makes a missing program or right a failure, as in CI.
const REQUIRE: &str = "MAINSTAY_REQUIRE_PEERS";

/// Version of the real etcd that most tests compare with ours.
pub const PEER_VERSION: &str = "3.5.16";

/// A program of the real etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RealProgram {
    /// `etcd` 3.5.16.
    Etcd,
    /// `etcdctl` 3.5.16.
    Etcdctl,
    /// `etcdutl` 3.5.16, from the directory of `etcdctl`.
    Etcdutl,
    /// An `etcdutl` of 3.5 that has `check v2store`: 3.5.17 or later.
    NewerEtcdutl,
    /// `etcdctl` 3.4.
    Etcdctl34,
    /// `etcd` 3.4, from the directory of its `etcdctl`.
    Etcd34,
}

impl RealProgram {
    /// Returns how to find a program. The parts are: the variable with a path, the program's name
    /// if the path is that of its neighbour, the argument that prints the version, and the expected
    /// text.
    fn lookup(self) -> (&'static str, Option<&'static str>, &'static str, &'static str) {
        match self {
            RealProgram::Etcd => ("MAINSTAY_ETCD_3516", None, "--version", PEER_VERSION),
            RealProgram::Etcdctl => ("MAINSTAY_ETCDCTL_3516", None, "version", PEER_VERSION),
            RealProgram::Etcdutl => {
                ("MAINSTAY_ETCDCTL_3516", Some("etcdutl"), "version", PEER_VERSION)
            }
            RealProgram::NewerEtcdutl => ("MAINSTAY_ETCDUTL_35", None, "version", "3.5."),
            RealProgram::Etcdctl34 => ("MAINSTAY_ETCDCTL_34", None, "version", "3.4."),
            RealProgram::Etcd34 => ("MAINSTAY_ETCDCTL_34", Some("etcd"), "--version", "3.4."),
        }
    }
}

/// Returns the path of a program of the real etcd, or `None` after [`missing`] has recorded the
/// test.
///
/// # Panics
/// The program has an unexpected version.
pub fn real_program(peer: RealProgram) -> Option<PathBuf> {
    let (variable, beside, arg, wanted) = peer.lookup();
    let named = std::env::var_os(variable).map(PathBuf::from);
    let path = named.map(|path| beside.map_or(path.clone(), |name| path.with_file_name(name)));
    let Some(path) = path.filter(|path| path.is_file()) else {
        missing(
            &format!("{} {wanted} ({variable})", beside.unwrap_or("real etcd")),
            "eval \"$(bash .ci/peers DIRECTORY)\"",
        );
        return None;
    };
    // Tests ask before each command, and the version costs as much time as most commands.
    static CHECKED: Mutex<Vec<RealProgram>> = Mutex::new(Vec::new());
    let mut checked = CHECKED.lock().unwrap_or_else(PoisonError::into_inner);
    if checked.contains(&peer) {
        return Some(path);
    }
    let told = Command::new(&path).arg(arg).env("ETCDCTL_API", "3").output();
    let told = told.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let first = String::from_utf8_lossy(&told.stdout).lines().next().unwrap_or("").to_owned();
    assert!(first.contains(wanted), "{variable} is {first:?}, and the tests are about {wanted}");
    checked.push(peer);
    Some(path)
}

/// Programs that tests start: name, argument that prints the version, and Debian's packages.
const TOOLS: [(&str, &str, &str); 15] = [
    ("bash", "--version", "bash"),
    ("busybox", "true", "busybox"),
    ("chromedriver", "--version", "chromium chromium-driver"),
    ("curl", "--version", "curl"),
    ("dpkg-deb", "--version", "dpkg"),
    ("go", "version", "golang-go, 1.26 or later"),
    ("ip", "-V", "iproute2"),
    ("mkfs.ext4", "-V", "e2fsprogs"),
    ("mkfs.xfs", "-V", "xfsprogs"),
    ("node", "--version", "nodejs npm"),
    ("npm", "--version", "npm"),
    ("protoc", "--version", "protobuf-compiler libprotobuf-dev"),
    ("python3", "--version", "python3-venv"),
    ("strace", "--version", "strace"),
    ("git", "--version", "git"),
];

/// Returns the path of a program, or `None` after [`missing`] has recorded the test.
///
/// # Panics
/// `TOOLS` has no row for this program.
pub fn tool(name: &str) -> Option<PathBuf> {
    let known = TOOLS.iter().find(|(tool, ..)| *tool == name);
    let (_, version, packages) = known.unwrap_or_else(|| panic!("{name} has a row in TOOLS"));
    let works = Command::new(name).arg(version).output().is_ok_and(|told| told.status.success());
    if works {
        return Some(PathBuf::from(name));
    }
    missing(name, &format!("apt-get install {packages}"));
    None
}

/// Returns an `unshare` command with these arguments, or `None` after [`missing`] has recorded the
/// test. Containers are rarely allowed to create namespaces.
pub fn namespace(args: &[&str]) -> Option<Command> {
    let command = || {
        let mut command = Command::new("unshare");
        command.args(args);
        command
    };
    if command().arg("true").output().is_ok_and(|told| told.status.success()) {
        return Some(command());
    }
    missing("the right to make namespaces", "run the tests as root outside a container");
    None
}

/// Returns the variables of `.ci/jitter`, for a program that starts with an empty environment.
pub fn jitter_variables() -> impl Iterator<Item = (&'static str, OsString)> {
    ["LD_PRELOAD", "MAINSTAY_JITTER_MS"]
        .into_iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)))
}

/// Records that the running test, or a part of it, does not run because `what` is missing. `remedy`
/// says how to install it.
///
/// # Panics
/// `MAINSTAY_REQUIRE_PEERS` is set.
pub fn missing(what: &str, remedy: &str) {
    assert!(std::env::var_os(REQUIRE).is_none(), "{what} is missing: {remedy}");
    eprintln!("\n*** DID NOT RUN: {what} is missing: {remedy}\n");
    skipped::add(what, remedy);
}
