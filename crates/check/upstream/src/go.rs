//! Compiles the Go test binaries, and locates the files that they need.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::suites::{CURRENT_MODULE, PREVIOUS_MODULE, Suite};

const TESTS_MODULE: &str = "go.etcd.io/etcd/tests/v3";
/// The variable with which etcd's tests compare the server's version.
const VERSION_VARIABLE: &str = "go.etcd.io/etcd/api/v3/version.Version";

/// Compiles `suite` for the version that `etcd` reports. Returns the path of the test binary.
pub(crate) fn compile_suite(
    suite: &Suite,
    etcd: &Path,
    output_dir: &Path,
) -> anyhow::Result<PathBuf> {
    let version_output = capture_stdout(Command::new(etcd).arg("--version"))?;
    let version = version_output
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "))
        .context("etcd --version printed no version")?;

    // Kubernetes' tests expect Go's usual name, which their clients report to the API server.
    let package_name = suite.package.rsplit('/').next().expect("a path has a last component");
    let path = output_dir.join(suite.name).join(version).join(format!("{package_name}.test"));
    let mut command = compile_command(suite.module, &path);
    command.arg(format!("-tags={}", suite.tags));
    command.arg(format!("-ldflags=-w -X {VERSION_VARIABLE}={version}"));
    capture_stdout(command.arg(suite.package))?;
    Ok(path)
}

/// Compiles the server of etcd's previous minor release, and returns its path.
pub(crate) fn compile_previous_release(output_dir: &Path) -> anyhow::Result<PathBuf> {
    let path = output_dir.join("etcd-last-release");
    capture_stdout(&mut compile_command(PREVIOUS_MODULE, &path))?;
    Ok(path)
}

/// Returns the directory of etcd's test certificates in Go's module cache.
pub(crate) fn locate_fixtures() -> anyhow::Result<PathBuf> {
    capture_stdout(go_command(CURRENT_MODULE).args(["mod", "download", TESTS_MODULE]))?;
    let list_args = ["list", "-m", "-f={{.Dir}}", TESTS_MODULE];
    let module_dir = capture_stdout(go_command(CURRENT_MODULE).args(list_args))?;
    Ok(Path::new(module_dir.trim()).join("fixtures"))
}

/// Returns the argument that makes a test binary run only `unit` and its subtests.
pub(crate) fn run_flag(unit: &str) -> String {
    let mut flag = "-test.run=^".to_owned();
    for character in unit.chars() {
        match character {
            // Go expects one regular expression per level.
            '/' => flag.push_str("$/^"),
            _ if character.is_ascii_punctuation() => flag.extend(['\\', character]),
            _ => flag.push(character),
        }
    }
    flag.push('$');
    flag
}

fn compile_command(module: &str, output_path: &Path) -> Command {
    let mut command = go_command(module);
    command.args(["test", "-c", "-vet=off", "-o"]).arg(output_path);
    command
}

fn go_command(module: &str) -> Command {
    let mut command = Command::new("go");
    command.current_dir(module);
    command
}

/// Runs a command that must succeed.
pub(crate) fn capture_stdout(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    command.stderr(Stdio::inherit());
    let output = command.output().with_context(|| format!("cannot run {program}"))?;

    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{program} failed with {}\n{stdout}", output.status);
    Ok(stdout)
}
