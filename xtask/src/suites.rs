//! Test suites: the normal one, the soak tests, and a list of the tests that did not run.
//!
//! A slow test has the attribute `#[ignore = "soak"]`, with which `cargo test` skips it.

use anyhow::{Context as _, anyhow};
use mainstay_testing::{SOAK_VARIABLE, last_skipped_tests};

use crate::parallel;
use crate::watchdog::tests;

/// Tests that replace the program `etcd` while they build, so that no other test may run meanwhile.
const FAILPOINTS: &str = "failpoints::";

/// Runs every test of the workspace except the soak tests.
pub(crate) fn run_all() -> anyhow::Result<()> {
    crate::cargo(&["test", "--workspace", "--locked", "--no-run", "--quiet"])?;
    doctests().and(parallel::all_tests())
}

/// Runs the examples in comments, which are named after their files. `--doc` would also search the
/// crates that have turned doctests off.
fn doctests() -> anyhow::Result<()> {
    let mut cargo = std::process::Command::new("cargo");
    cargo.args(["test", "--workspace", "--locked", "--quiet", "--", ".rs"]);
    let done = cargo.output().context("cargo")?;
    if done.status.success() {
        return Ok(());
    }
    Err(anyhow!(
        "doctests failed:\n{}",
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat())
    ))
}

/// Runs the tests that did not run in the last `cargo test --workspace` because a program or right
/// was missing.
pub(crate) fn missed() -> anyhow::Result<()> {
    let program = std::env::current_exe()?;
    let directory = program.parent().context("xtask lies in no directory")?;
    let notes = last_skipped_tests(directory)
        .map_err(|e| anyhow!("no list of `cargo test --workspace` ({e}): run that first"))?;
    let mut names: Vec<&str> = notes.iter().map(|note| note.test.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    if names.is_empty() {
        eprintln!("every test ran in the last `cargo test --workspace`");
        return Ok(());
    }
    parallel::named_tests(&names)
}

/// Runs all tests at their full size, the soak tests among them. Mixed clusters also run with other
/// versions of etcd.
pub(crate) fn soak() -> anyhow::Result<()> {
    // The operator's scenarios take hours, and have a command of their own.
    let packages = ["test", "--workspace", "--exclude", "mainstay-kubeadm-testbed", "--locked"];
    // Some checks of a soak run measure time, so few tests run at once.
    let options = ["--no-fail-fast", "--", "--include-ignored", "--test-threads=3"];
    let run = |filter: &[&str]| {
        tests(&[&packages[..], &options, filter].concat(), &[(SOAK_VARIABLE, "1")])
    };
    // A failure does not end the run, because a second run takes as long again.
    let results = [
        run(&["--skip", FAILPOINTS]),
        run(&[FAILPOINTS]),
        with_etcd_version("3.6"),
        with_etcd_version("3.7"),
        tests(&["test", "--locked", "-p", "mainstay-failpoints", "--features", "on"], &[]),
    ];
    let failed: Vec<String> =
        results.into_iter().filter_map(Result::err).map(|e| format!("{e:#}")).collect();
    if failed.is_empty() { Ok(()) } else { Err(anyhow!(failed.join("\n"))) }
}

/// Runs the tests of the packages, for which the programs are built a second time.
pub(crate) fn packages() -> anyhow::Result<()> {
    // The tests would be silent while this builds.
    crate::packages::build_for_tests()?;
    let test = ["test", "--locked", "--workspace", "--test", "interop", "--"];
    tests(&[&test[..], &["--include-ignored", "packages::"]].concat(), &[])
}

/// Runs the acceptance scenarios of the operator whose names contain one of the words, or all.
pub(crate) fn operator(chosen: &[String]) -> anyhow::Result<()> {
    let test = ["test", "--locked", "--workspace", "--test", "operator", "--"];
    // The scenarios print their progress, so that a long one is not silent.
    let options = ["--include-ignored", "--nocapture", "--test-threads", "1"];
    let chosen: Vec<&str> = chosen.iter().map(String::as_str).collect();
    tests(&[&test[..], &options, &chosen].concat(), &[])
}

/// Runs the tests of rolling upgrades and of joining members with an etcd of another minor version.
fn with_etcd_version(version: &str) -> anyhow::Result<()> {
    eprintln!("mixed clusters with etcd {version}");
    let filters = ["--test-threads=3", "mixed::rolling::", "mixed::joining::"];
    let args = [&["test", "--workspace", "--locked", "--test", "interop", "--"], &filters[..]];
    tests(&args.concat(), &[("MAINSTAY_MIXED_WITH", version), (SOAK_VARIABLE, "1")])
}
