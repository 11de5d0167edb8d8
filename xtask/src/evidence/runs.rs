//! The file of finished runs, which has one JSON object per line, oldest first. It keeps the runs
//! of every version.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::checks::{Check, CheckRow, WorkAmount};

/// One attempt to run a check.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Run {
    pub(super) name: String,
    pub(super) command: String,
    pub(super) commit: String,
    /// Mainstay's version at that commit.
    pub(super) version: String,
    /// In a copy of an earlier run, the version for which the check did not have to be repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reused_for: Option<String>,
    pub(super) date: String,
    pub(super) processors: usize,
    /// Checksum of the binaries, if `.ci/shipped` has built them.
    pub(super) checksum: Option<String>,
    pub(super) seconds: u64,
    pub(super) work: Vec<WorkAmount>,
    pub(super) outcome: Outcome,
    /// For a failure, the lines of the output that most likely explain it. The next run of the
    /// check overwrites the full log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) output: Vec<String>,
    /// For a failure, what a maintainer has found out about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cause: Option<Cause>,
}

impl Run {
    fn counts_for(&self, version: &str) -> bool {
        self.reused_for.as_ref().unwrap_or(&self.version) == version
    }

    fn is_unexplained_failure(&self) -> bool {
        self.outcome.is_failure() && self.cause.is_none()
    }
}

/// The explanation of a failure, for the readers of the page.
#[derive(Clone, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cause {
    pub(super) culprit: Culprit,
    pub(super) sentence: String,
}

/// What had the bug that made a run fail. The page lists failures in this order.
#[derive(Clone, Copy, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Culprit {
    /// Mainstay or its guides.
    Product,
    /// The cause was not found, or not proven.
    Unknown,
    /// The test, its tools, or the way in which it was run.
    Test,
}

/// The result of a [`Run`].
#[derive(Clone, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Passed,
    Failed,
    /// The command succeeded, but its output lacks one of the units of work.
    RanNothing,
    /// The command did not start, because the machine does not meet this requirement.
    Needs(String),
}

impl Outcome {
    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Outcome::Failed | Outcome::RanNothing)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Passed => write!(formatter, "Passed"),
            Outcome::Failed => write!(formatter, "Failed"),
            Outcome::RanNothing => write!(formatter, "Failed: reported no work"),
            Outcome::Needs(requirement) => write!(formatter, "Not run: needs {requirement}"),
        }
    }
}

/// Reads all runs. A missing file has none.
pub(super) fn load(path: &Path) -> anyhow::Result<Vec<Run>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        result => result.with_context(|| path.display().to_string())?,
    };
    let runs: Result<_, _> = serde_json::Deserializer::from_str(&text).into_iter().collect();
    runs.with_context(|| path.display().to_string())
}

/// Reads the runs that count for `version`.
pub(super) fn load_version(path: &Path, version: &str) -> anyhow::Result<Vec<Run>> {
    let mut runs = load(path)?;
    runs.retain(|run| run.counts_for(version));
    Ok(runs)
}

/// Appends a run with a single write, so that a concurrent reader sees all of it or nothing.
pub(super) fn append(path: &Path, run: &Run) -> anyhow::Result<()> {
    let line = serde_json::to_string(run)? + "\n";
    open_locked(path)?.write_all(line.as_bytes()).with_context(|| path.display().to_string())
}

/// Gives `cause` to all failures of the check `name` with `version` that have none yet.
pub(super) fn explain_failures(
    path: &Path,
    version: &str,
    name: &str,
    cause: &Cause,
) -> anyhow::Result<()> {
    let _lock = open_locked(path)?;
    let mut runs = load(path)?;
    let needs_cause =
        |run: &Run| run.name == name && run.counts_for(version) && run.is_unexplained_failure();
    ensure!(runs.iter().any(needs_cause), "{name} has no failure without a cause");

    let mut text = String::new();
    for run in &mut runs {
        if needs_cause(run) {
            run.cause = Some(cause.clone());
        }
        text += &serde_json::to_string(run)?;
        text.push('\n');
    }
    fs::write(path, text).with_context(|| path.display().to_string())
}

/// Opens the file for appending. The lock lets several commands record results at the same time.
fn open_locked(path: &Path) -> anyhow::Result<File> {
    let describe_path = || path.display().to_string();
    let file = File::options().create(true).append(true).open(path).with_context(describe_path)?;
    file.lock().with_context(describe_path)?;
    Ok(file)
}

/// Fails if a check has passed after a failure that has no cause.
pub(super) fn require_causes(runs: &[Run]) -> anyhow::Result<()> {
    let mut failed_names = BTreeSet::new();
    let mut unexplained_names = BTreeSet::new();
    for run in runs {
        if run.is_unexplained_failure() {
            failed_names.insert(&run.name);
        } else if run.outcome == Outcome::Passed && failed_names.contains(&run.name) {
            unexplained_names.insert(run.name.as_str());
        }
    }

    ensure!(
        unexplained_names.is_empty(),
        "these checks failed before they passed: {}\nSay why, in one sentence for each:\n  \
         cargo xtask evidence CHECK --bug-in product|test|unknown --cause SENTENCE",
        Vec::from_iter(unexplained_names).join(" ")
    );
    Ok(())
}

/// Returns the newest run of the command of `check`. An attempt that could not start
/// does not replace a result.
pub(super) fn find_newest<'a>(runs: &'a [Run], check: &CheckRow) -> Option<&'a Run> {
    let matching_runs =
        runs.iter().filter(|run| run.name == check.name && run.command == check.command);
    // Of several maxima, the last is returned.
    matching_runs.max_by_key(|run| !matches!(run.outcome, Outcome::Needs(_)))
}

pub(super) fn has_passed(runs: &[Run], check: &Check) -> bool {
    find_newest(runs, &check.row()).is_some_and(|run| run.outcome == Outcome::Passed)
}
