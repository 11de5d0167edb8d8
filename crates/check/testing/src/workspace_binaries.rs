//! Builds the workspace's binaries for tests that run them.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// Environment variable that names a directory with the binaries to test.
const BINARIES_VARIABLE: &str = "MAINSTAY_OURS";

/// Returns the path of the binary `name`, after building it if it is out of date.
///
/// If `MAINSTAY_OURS` names a directory, the binary is taken from there and nothing is built.
///
/// # Panics
/// Panics if the build fails.
pub fn mainstay_binary(name: &str) -> PathBuf {
    match std::env::var_os(BINARIES_VARIABLE) {
        Some(directory) => PathBuf::from(directory).join(name),
        None => development_binary(name),
    }
}

/// Returns the path of the binary `name` in the test's own build directory.
///
/// This is for tests that need what a release lacks: `xtask`, failpoints, injected panics or dynamic
/// linking. If `MAINSTAY_OURS` is set, nothing is built, because `.ci/test` has done that.
///
/// # Panics
/// Panics if the build fails.
pub fn development_binary(name: &str) -> PathBuf {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        let directory = build_directory().expect("the path of the test binary is known");
        if std::env::var_os(BINARIES_VARIABLE).is_none() {
            build_binaries(&directory).expect("Mainstay's binaries should build");
        }
        directory
    });
    DIRECTORY.join(name)
}

/// Builds the binaries into `directory` (`target/PROFILE`) unless they are up to date.
fn build_binaries(directory: &Path) -> io::Result<()> {
    let binaries = ["etcd", "etcdctl", "etcdutl", "mainstay-operator", "xtask"];
    let mut command = Command::new(env!("CARGO"));
    command.args(["build", "--quiet", "--locked", "--workspace"]);
    command.args(binaries.iter().flat_map(|name| ["--bin", name]));

    // The `dev` profile builds into `debug`; other directories are named after their profile.
    let profile = directory.file_name().filter(|name| *name != "debug");
    command.arg("--profile").arg(profile.unwrap_or("dev".as_ref()));

    let target_dir = directory.parent().unwrap_or(directory);
    let workspace_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let status =
        command.env("CARGO_TARGET_DIR", target_dir).current_dir(workspace_root).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other("failed to build the binaries")) }
}

/// Returns the `target/PROFILE` directory of the running binary or test.
///
/// # Errors
/// Fails if the path of the current executable cannot be determined.
pub fn build_directory() -> io::Result<PathBuf> {
    let executable = std::env::current_exe()?;
    let own_directory = executable.parent().unwrap_or(&executable);
    // Cargo keeps test binaries at a depth that depends on its version.
    let profile_directory =
        own_directory.ancestors().find(|directory| directory.join(".cargo-lock").exists());
    Ok(profile_directory.unwrap_or(own_directory).to_owned())
}
