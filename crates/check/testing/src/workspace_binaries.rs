//! Builds the workspace's binaries for tests that run them.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds `binaries` into `directory` (`target/PROFILE`) unless they are up to date. `extra_args`
/// are passed on to Cargo.
///
/// The build enables the same features as `cargo test --workspace`: the union of what all packages
/// and tests need. With any other set, Cargo would recompile the dependencies.
///
/// # Errors
/// Fails if Cargo cannot be run or the build fails. Cargo prints the details.
pub fn build(
    cargo: &str,
    directory: &Path,
    binaries: &[&str],
    extra_args: &[&str],
) -> io::Result<()> {
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--locked", "--workspace"]);
    command.args(binaries.iter().flat_map(|name| ["--bin", name]));
    // Cargo enables the features of dev-dependencies only when it builds a test.
    command.args(["--test", "raft"]).args(extra_args);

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
    // Test binaries are in `target/PROFILE/deps`, other binaries in `target/PROFILE`.
    let executable = std::env::current_exe()?;
    let directory = executable.parent().unwrap_or(&executable);
    let directory = if directory.ends_with("deps") {
        directory.parent().unwrap_or(directory)
    } else {
        directory
    };
    Ok(directory.to_owned())
}
