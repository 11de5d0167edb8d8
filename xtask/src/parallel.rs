//! Runs the test programs of the workspace beside one another.
//!
//! `cargo test` runs one program at a time, and leaves processors idle while the last test of each
//! program waits. The output of a program is printed only if the program fails.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};

use crate::watchdog;

/// Number of programs that run at once, and of tests in each.
const PROGRAMS_AT_ONCE: usize = 2;
const TESTS_AT_ONCE: &str = "8";
/// The program that takes longer than all others together, and starts first.
const LONGEST: &str = "interop/interop";
/// The program that lists the tests that did not run, and runs last.
const SUMMARY: &str = "xtask/missing";

/// A compiled test program.
struct Program {
    /// `PACKAGE-DIRECTORY/TARGET`.
    name: String,
    path: PathBuf,
    /// Directory of the package, in which cargo would run the program.
    directory: PathBuf,
}

/// Builds and runs all test programs. The error names those that failed.
pub(crate) fn all_tests() -> anyhow::Result<()> {
    let (summary, programs) = programs()?;
    let failed = run_all(&programs, &[]);
    Command::new(&summary.path).status().with_context(|| SUMMARY.to_string())?;
    if failed.is_empty() { Ok(()) } else { Err(anyhow!(failed.join("; "))) }
}

/// Runs the tests with these names. A name that no program has is an error.
pub(crate) fn named_tests(names: &[&str]) -> anyhow::Result<()> {
    let (summary, programs) = programs()?;
    let failed = run_all(&programs, &[&["--exact"], names].concat());
    if !failed.is_empty() {
        return Err(anyhow!(failed.join("; ")));
    }
    let logs = programs.iter().filter_map(|p| fs::read(p.path.with_extension("log")).ok());
    let logs = String::from_utf8_lossy(&logs.flatten().collect::<Vec<u8>>()).into_owned();
    if let Some(name) = names.iter().find(|name| !logs.contains(&format!("test {name} "))) {
        bail!("no test program has the test {name:?}");
    }
    // The summary replaces the list of missed tests, which must outlast a failure.
    Command::new(&summary.path).status().map(drop).with_context(|| SUMMARY.to_string())
}

/// Returns [`SUMMARY`], and the other programs in the order in which they start.
fn programs() -> anyhow::Result<(Program, Vec<Program>)> {
    let mut programs = build()?;
    programs.sort_by_key(|program| (program.name != LONGEST, program.name.clone()));
    let summary = programs.iter().position(|program| program.name == SUMMARY);
    Ok((programs.remove(summary.context("cargo has not listed its test programs")?), programs))
}

fn build() -> anyhow::Result<Vec<Program>> {
    let mut cargo = Command::new("cargo");
    cargo.args(["test", "--workspace", "--locked", "--no-run"]);
    cargo.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    let built = cargo.output().context("cargo")?;
    if !built.status.success() {
        bail!("the tests do not compile");
    }
    Ok(String::from_utf8_lossy(&built.stdout).lines().filter_map(parse_artifact).collect())
}

/// Returns the test program that a message of cargo announces.
fn parse_artifact(line: &str) -> Option<Program> {
    let message: serde_json::Value = serde_json::from_str(line).ok()?;
    message["profile"]["test"].as_bool().filter(|is_test| *is_test)?;
    let directory = PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_owned();
    let name =
        format!("{}/{}", directory.file_name()?.display(), message["target"]["name"].as_str()?);
    Some(Program { name, path: message["executable"].as_str()?.into(), directory })
}

/// Returns one error for each program that failed.
fn run_all(programs: &[Program], args: &[&str]) -> Vec<String> {
    let queue = Mutex::new(programs.iter());
    let next = || queue.lock().expect("no thread panics with the lock").next();
    let work = || -> Vec<String> {
        let error = |p: &Program| run(p, args).err().map(|why| format!("{}: {why}", p.name));
        std::iter::from_fn(next).filter_map(error).collect()
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..PROGRAMS_AT_ONCE).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no worker panics")).collect()
    })
}

fn run(program: &Program, args: &[&str]) -> std::io::Result<()> {
    let log = program.path.with_extension("log");
    let file = File::create(&log)?;
    let mut command = Command::new(&program.path);
    command.args(args).args(["--test-threads", TESTS_AT_ONCE]).current_dir(&program.directory);
    command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
    if program.name == LONGEST {
        eprintln!("{LONGEST} takes minutes; its progress is in {}", log.display());
    }
    let begun = Instant::now();
    let status = watchdog::wait(command.spawn()?, &file, watchdog::SILENCE_MAX)?;
    let output = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    if !status.success() {
        eprintln!("{output}");
        return Err(std::io::Error::other(format!("tests failed ({status})")));
    }
    let counts = output.rsplit_once("test result: ok. ").map(|(_, counts)| counts);
    let passed = counts.and_then(|counts| counts.split(' ').next());
    let passed = passed.ok_or_else(|| std::io::Error::other("ended without a result"))?;
    if passed != "0" {
        let seconds = begun.elapsed().as_secs_f64();
        eprintln!("{:<40} {passed:>4} passed {seconds:>7.1} s", program.name);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failing_program_is_reported() {
        let directory = tempfile::tempdir().expect("a new directory");
        let directory = directory.path().to_owned();
        let programs = [("a", "false"), ("b", "true"), ("c", "echo")].map(|(name, program)| {
            let path = directory.join(name);
            std::os::unix::fs::symlink(format!("/bin/{program}"), &path).expect("a new link");
            Program { name: name.to_owned(), path, directory: directory.clone() }
        });
        let mut failed = run_all(&programs, &["test result: ok. 0 passed"]);
        failed.sort();
        assert_eq!(failed, ["a: tests failed (exit status: 1)", "b: ended without a result"]);
    }
}
