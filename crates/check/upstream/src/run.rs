//! Runs one suite: compiles it, selects its units, and runs each of them in a sandbox.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, ensure};

use crate::expected::{self, Expectation};
use crate::report::{SuiteReport, show_progress};
use crate::sandbox::{Sandbox, SandboxFiles};
use crate::suites::{Language, Suite};
use crate::transcript::{Transcript, VERBOSE_FLAG};
use crate::{go, pattern, python, verdict};

/// The number of lines that are shown from the log of an unexpected result.
const LOG_TAIL_LINES: usize = 40;

pub(crate) struct RunOptions {
    pub(crate) is_quick: bool,
    /// Patterns that select units, separated by commas.
    pub(crate) filter: String,
    /// The directory of the `etcd`, `etcdctl` and `etcdutl` under test.
    pub(crate) binaries_dir: PathBuf,
    /// The directory for test binaries and logs.
    pub(crate) output_dir: PathBuf,
}

/// Runs the selected units of `suite`. An error means that they could not be run.
pub(crate) fn run_suite(suite: &Suite, options: &RunOptions) -> anyhow::Result<SuiteReport> {
    show_progress(&format!("{}: compiling\n", suite.name));
    let runner = SuiteRunner::prepare(suite, options)?;
    let units = runner.list_units()?;

    let (omitted_units, selected_units): (Vec<&str>, Vec<&str>) = units
        .iter()
        .map(String::as_str)
        .filter(|unit| options.filter.split(',').any(|filter| pattern::matches(filter, unit)))
        .filter(|unit| !options.is_quick || pattern::matches_any(suite.quick, unit))
        .partition(|unit| runner.expectations.iter().any(|expectation| expectation.omits(unit)));
    let (solitary_units, concurrent_units): (Vec<&str>, Vec<&str>) =
        selected_units.iter().partition(|unit| pattern::matches_any(suite.alone, unit));

    let start = Instant::now();
    let mut transcripts = BTreeMap::new();
    let mut problems = Vec::new();
    let mut on_result = |unit: &str, result: UnitResult| {
        transcripts.insert(unit.to_owned(), result.transcript);
        problems.extend(result.problems);
        show_progress(&format!(
            "{}: {} of {}",
            suite.name,
            transcripts.len(),
            selected_units.len()
        ));
    };
    runner.run_units(&concurrent_units, suite.concurrency, &mut on_result)?;
    runner.run_units(&solitary_units, 1, &mut on_result)?;
    show_progress("");

    let expectations = &runner.expectations;
    problems.extend(verdict::check_suite(&units, &transcripts, expectations, options.is_quick));
    Ok(SuiteReport {
        name: suite.name,
        transcripts,
        omitted_count: omitted_units.len(),
        problems,
        duration: start.elapsed(),
    })
}

struct UnitResult {
    transcript: Transcript,
    problems: Vec<String>,
}

struct SuiteRunner<'a> {
    suite: &'a Suite,
    is_quick: bool,
    expectations: Vec<Expectation>,
    test_binary: PathBuf,
    files: SandboxFiles,
    logs_dir: PathBuf,
}

impl<'a> SuiteRunner<'a> {
    fn prepare(suite: &'a Suite, options: &RunOptions) -> anyhow::Result<SuiteRunner<'a>> {
        let RunOptions { binaries_dir, output_dir, .. } = options;
        let logs_dir = output_dir.join(suite.name).join("logs");
        fs::create_dir_all(&logs_dir)?;

        let mut binaries =
            ["etcd", "etcdctl", "etcdutl"].map(|name| binaries_dir.join(name)).to_vec();
        if suite.needs_previous_release && !options.is_quick {
            binaries.push(go::compile_previous_release(output_dir)?);
        }

        Ok(SuiteRunner {
            suite,
            is_quick: options.is_quick,
            expectations: expected::load(suite.name)?,
            test_binary: match suite.language {
                Language::Go => go::compile_suite(suite, &binaries_dir.join("etcd"), output_dir)?,
                Language::Python => python::install_suite(suite, output_dir)?,
            },
            files: SandboxFiles { binaries, fixtures_dir: go::locate_fixtures()? },
            logs_dir,
        })
    }

    /// Returns all units, after checking that the suite's own patterns are not stale.
    fn list_units(&self) -> anyhow::Result<Vec<String>> {
        let sandbox = Sandbox::create(&self.files)?;
        let result = go::capture_stdout(self.command(&sandbox).arg(self.suite.list_flag));
        sandbox.remove()?;

        let output = result.context("cannot list the tests, which needs root and iproute2")?;
        let units: Vec<String> =
            output.lines().filter(|line| line.starts_with("Test")).map(str::to_owned).collect();
        for unit_pattern in self.suite.quick.iter().chain(self.suite.alone) {
            let is_used = units.iter().any(|unit| pattern::matches(unit_pattern, unit));
            ensure!(is_used, "{unit_pattern} in suites.rs matches no test");
        }
        Ok(units)
    }

    fn run_units(
        &self,
        units: &[&str],
        concurrency: usize,
        on_result: &mut impl FnMut(&str, UnitResult),
    ) -> anyhow::Result<()> {
        let next_index = &AtomicUsize::new(0);
        thread::scope(|scope| {
            let (sender, receiver) = mpsc::channel();
            for _ in 0..concurrency {
                let sender = sender.clone();
                scope.spawn(move || {
                    while let Some(unit) = units.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                        if sender.send((unit, self.run_unit(unit))).is_err() {
                            break;
                        }
                    }
                });
            }
            drop(sender);

            for (unit, result) in receiver {
                on_result(unit, result.with_context(|| format!("cannot run {unit}"))?);
            }
            Ok(())
        })
    }

    /// Runs and judges one unit. Its sandbox is kept if there is a problem.
    fn run_unit(&self, unit: &str) -> anyhow::Result<UnitResult> {
        let sandbox = Sandbox::create(&self.files)?;
        let log_path = self.logs_dir.join(format!("{}.log", unit.replace('/', "_")));
        let log = File::create(&log_path)?;

        let mut command = self.command(&sandbox);
        command.arg(VERBOSE_FLAG).arg(go::run_flag(unit));
        for variable in self.suite.variables {
            if pattern::matches_any(variable.units, unit) {
                command.env(variable.name, variable.value);
            }
        }
        let status = command.stdout(log.try_clone()?).stderr(log).status()?;

        let output = String::from_utf8_lossy(&fs::read(&log_path)?).into_owned();
        let transcript = Transcript::parse(&output, status.success());
        let problems = verdict::check_unit(unit, &transcript, &self.expectations);
        if problems.is_empty() {
            sandbox.remove()?;
        } else {
            let lines: Vec<&str> = output.lines().collect();
            show_progress("");
            eprintln!(
                "UNEXPECTED: {unit} (log: {}, files: {})\n  | {}",
                log_path.display(),
                sandbox.root.display(),
                lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n  | ")
            );
        }
        Ok(UnitResult { transcript, problems })
    }

    fn command(&self, sandbox: &Sandbox) -> Command {
        let mut command = sandbox.command(&self.test_binary, self.suite);
        if self.is_quick {
            command.env_remove("MAINSTAY_SOAK");
        } else {
            command.env("MAINSTAY_SOAK", "1");
        }
        command
    }
}
