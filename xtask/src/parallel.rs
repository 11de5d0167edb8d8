//! Runs the workspace's test binaries in parallel.
//!
//! `cargo test` runs one binary at a time, which leaves CPUs idle while each binary's last test
//! finishes. Here, a binary's output is printed only if it fails.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};

use crate::watchdog;

const CONCURRENT_BINARIES: usize = 2;
const TEST_THREADS_PER_BINARY: &str = "8";
/// This binary takes longer than all the others combined, so it starts first.
const SLOWEST_BINARY: &str = "interop/interop";
/// This binary lists the skipped tests, so it runs last.
const SUMMARY_BINARY: &str = "xtask/missing";

/// A test executable that Cargo has built.
struct TestBinary {
    /// The display name, in the form `PACKAGE-DIRECTORY/TARGET`.
    name: String,
    path: PathBuf,
    /// The package directory, which Cargo would use as the working directory.
    directory: PathBuf,
}

/// Builds and runs all test binaries. The error lists the ones that failed.
pub(crate) fn run_all_tests() -> anyhow::Result<()> {
    let (summary_binary, binaries) = prepare_binaries()?;
    let failures = run_binaries(&binaries, &[]);
    Command::new(&summary_binary.path).status().with_context(|| SUMMARY_BINARY.to_string())?;
    if failures.is_empty() { Ok(()) } else { Err(anyhow!(failures.join("; "))) }
}

/// Runs the tests with exactly these names. Fails if one of them does not exist.
pub(crate) fn run_named_tests(names: &[&str]) -> anyhow::Result<()> {
    let (summary_binary, binaries) = prepare_binaries()?;
    let failures = run_binaries(&binaries, &[&["--exact"], names].concat());
    if !failures.is_empty() {
        return Err(anyhow!(failures.join("; ")));
    }

    let log_bytes: Vec<u8> = binaries
        .iter()
        .filter_map(|binary| fs::read(binary.path.with_extension("log")).ok())
        .flatten()
        .collect();
    let logs = String::from_utf8_lossy(&log_bytes);
    if let Some(name) = names.iter().find(|name| !logs.contains(&format!("test {name} "))) {
        bail!("no test binary contains the test {name:?}");
    }

    // The summary binary overwrites the list of skipped tests. Run it only on success, so that the
    // same tests can be retried after a failure.
    Command::new(&summary_binary.path).status().with_context(|| SUMMARY_BINARY.to_string())?;
    Ok(())
}

/// Builds the test binaries. Returns [`SUMMARY_BINARY`] and, in start order, all the others.
fn prepare_binaries() -> anyhow::Result<(TestBinary, Vec<TestBinary>)> {
    let mut binaries = build_test_binaries()?;
    binaries.sort_by_key(|binary| (binary.name != SLOWEST_BINARY, binary.name.clone()));

    let summary_index = binaries
        .iter()
        .position(|binary| binary.name == SUMMARY_BINARY)
        .context("cargo did not list the test binaries")?;
    let summary_binary = binaries.remove(summary_index);
    Ok((summary_binary, binaries))
}

fn build_test_binaries() -> anyhow::Result<Vec<TestBinary>> {
    let mut cargo = Command::new("cargo");
    cargo.args(["test", "--workspace", "--locked", "--no-run"]);
    cargo.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    let output = cargo.output().context("cargo")?;
    if !output.status.success() {
        bail!("the tests do not compile");
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(parse_artifact).collect())
}

/// Parses one of Cargo's JSON messages. Returns `None` unless it describes a test binary.
fn parse_artifact(line: &str) -> Option<TestBinary> {
    let message: serde_json::Value = serde_json::from_str(line).ok()?;
    if !message["profile"]["test"].as_bool()? {
        return None;
    }

    let directory = PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_owned();
    let name =
        format!("{}/{}", directory.file_name()?.display(), message["target"]["name"].as_str()?);
    Some(TestBinary { name, path: message["executable"].as_str()?.into(), directory })
}

/// Runs the binaries concurrently and returns an error message for each one that failed.
fn run_binaries(binaries: &[TestBinary], args: &[&str]) -> Vec<String> {
    let queue = Mutex::new(binaries.iter());
    let next_binary = || queue.lock().expect("no thread panics with the lock").next();
    let run_worker = || -> Vec<String> {
        let mut failures = Vec::new();
        while let Some(binary) = next_binary() {
            if let Err(error) = run_binary(binary, args) {
                failures.push(format!("{}: {error}", binary.name));
            }
        }
        failures
    };

    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..CONCURRENT_BINARIES).map(|_| scope.spawn(run_worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no worker panics")).collect()
    })
}

fn run_binary(binary: &TestBinary, args: &[&str]) -> std::io::Result<()> {
    let log_path = binary.path.with_extension("log");
    let log_file = File::create(&log_path)?;
    let mut command = Command::new(&binary.path);
    command
        .args(args)
        .args(["--test-threads", TEST_THREADS_PER_BINARY])
        .current_dir(&binary.directory);
    command.stdin(Stdio::null()).stdout(log_file.try_clone()?).stderr(log_file.try_clone()?);
    if binary.name == SLOWEST_BINARY {
        eprintln!("{SLOWEST_BINARY} takes minutes; its progress is in {}", log_path.display());
    }

    let start_time = Instant::now();
    let status = watchdog::wait_or_kill(command.spawn()?, &log_file, watchdog::SILENCE_TIMEOUT)?;
    let output = String::from_utf8_lossy(&fs::read(&log_path)?).into_owned();
    if !status.success() {
        eprintln!("{output}");
        return Err(std::io::Error::other(format!("tests failed ({status})")));
    }

    let passed_count = output
        .rsplit_once("test result: ok. ")
        .and_then(|(_, counts)| counts.split(' ').next())
        .ok_or_else(|| std::io::Error::other("ended without a result"))?;
    if passed_count != "0" {
        let seconds = start_time.elapsed().as_secs_f64();
        eprintln!("{:<40} {passed_count:>4} passed {seconds:>7.1} s", binary.name);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_runner_reports_every_failing_test_binary() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().to_owned();
        let binaries = [("a", "false"), ("b", "true"), ("c", "echo")].map(|(name, binary)| {
            let path = directory.join(name);
            std::os::unix::fs::symlink(format!("/bin/{binary}"), &path).unwrap();
            TestBinary { name: name.to_owned(), path, directory: directory.clone() }
        });

        let mut failures = run_binaries(&binaries, &["test result: ok. 0 passed"]);
        failures.sort();
        assert_eq!(failures, ["a: tests failed (exit status: 1)", "b: ended without a result"]);
    }
}
