//! Runs the test suites of etcd, Kubernetes and OpenStack against the binaries in `MAINSTAY_OURS`, and
//! compares the results with the lists in `expected/`. `.ci/upstream` builds and starts it, and
//! docs/development/upstream-suites.md describes its use.
//!
//! It knows Mainstay only as three executables, so it can test upstream etcd too. Start reading at
//! `suites.rs`. `verdict.rs` decides whether a run passes.

mod expected;
mod go;
mod pattern;
mod python;
mod report;
mod run;
mod sandbox;
mod suites;
mod transcript;
mod verdict;

use std::process::ExitCode;
use std::{env, fs, io};

use anyhow::{Context as _, bail};

use crate::run::RunOptions;
use crate::suites::{SUITES, Suite};

// Cargo would warn that this dependency, which only selects features, is unused.
#[cfg(test)]
use workspace_hack as _;

fn main() -> ExitCode {
    match run_selected_suites() {
        Ok(exit_code) => exit_code,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

fn run_selected_suites() -> anyhow::Result<ExitCode> {
    let mut args = env::args().skip(1).peekable();
    let is_quick = args.next_if_eq("--quick").is_some();
    let suite_pattern = args.next().unwrap_or_else(|| "*".to_owned());
    let filter = args.next().unwrap_or_else(|| "*".to_owned());
    let suites: Vec<&Suite> = SUITES
        .iter()
        .filter(|suite| pattern::matches(&suite_pattern, suite.name))
        .filter(|suite| !is_quick || !suite.quick.is_empty())
        .collect();
    if suites.is_empty() || args.next().is_some() {
        bail!(usage());
    }

    let binaries_dir =
        env::var("MAINSTAY_OURS").context("set MAINSTAY_OURS, or run .ci/upstream")?;
    let target_dir = env::var("CARGO_TARGET_DIR").unwrap_or_else(|_| "target".to_owned());
    let options = RunOptions {
        is_quick,
        filter,
        binaries_dir: fs::canonicalize(&binaries_dir).context(binaries_dir)?,
        output_dir: std::path::absolute(target_dir)?.join("upstream"),
    };

    let mut reports = Vec::new();
    for suite in suites {
        reports.push(run::run_suite(suite, &options).context(suite.name)?);
    }
    report::write_reports(&mut io::stdout(), &reports)?;

    let has_passed = reports.iter().all(|report| report.problems.is_empty());
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn usage() -> String {
    let suite_names: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
    format!(
        "usage: .ci/upstream [--quick] [SUITE [FILTER]]
  --quick  run only the part that CI runs
  SUITE    one of: {}
  FILTER   test names, separated by commas; * matches any text",
        suite_names.join(", ")
    )
}
