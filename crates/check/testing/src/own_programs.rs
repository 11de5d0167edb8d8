//! Builds our own programs for tests.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds our `programs` into `directory` (`target/PROFILE`) unless they are up to date. `more` are
/// additional arguments for `cargo`.
///
/// The build selects the features that `cargo test --workspace` does: all that any package or test
/// needs. With other features, cargo would compile all dependencies again.
///
/// # Errors
/// Cargo cannot be run, or the build fails. Cargo prints the reason.
pub fn build(cargo: &str, directory: &Path, programs: &[&str], more: &[&str]) -> io::Result<()> {
    let mut build = Command::new(cargo);
    build.args(["build", "--quiet", "--locked", "--workspace"]);
    build.args(programs.iter().flat_map(|name| ["--bin", name]));
    // Cargo includes the features of tests only if it builds a test.
    build.args(["--test", "raft"]).args(more);
    // The profile `dev` has the directory `debug`.
    let profile = directory.file_name().filter(|name| *name != "debug");
    build.arg("--profile").arg(profile.unwrap_or("dev".as_ref()));
    let target = directory.parent().unwrap_or(directory);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let status = build.env("CARGO_TARGET_DIR", target).current_dir(root).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other("our own programs do not build")) }
}

/// Returns the directory into which this program, or the current test, was built.
///
/// # Errors
/// The system does not know the path of this program.
pub fn build_directory() -> io::Result<PathBuf> {
    // A test's binary is in target/PROFILE/deps, a program in target/PROFILE.
    let me = std::env::current_exe()?;
    let directory = me.parent().unwrap_or(&me);
    let directory = if directory.ends_with("deps") {
        directory.parent().unwrap_or(directory)
    } else {
        directory
    };
    Ok(directory.to_owned())
}
