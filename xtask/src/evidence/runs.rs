//! The file of finished runs, which has one JSON object per line, oldest first.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::checks::{Check, WorkAmount};

/// One attempt to run a check.
#[derive(Deserialize, Serialize)]
pub(super) struct Run {
    pub(super) name: String,
    pub(super) command: String,
    pub(super) commit: String,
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
}

/// The result of a [`Run`].
#[derive(Deserialize, Serialize, PartialEq, Eq)]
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

/// Appends a run with a single write, so that several commands can run checks at the same time.
pub(super) fn append(path: &Path, run: &Run) -> anyhow::Result<()> {
    let line = serde_json::to_string(run)? + "\n";
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .with_context(|| path.display().to_string())
}

/// Returns the newest run of the command that `check` has now. An attempt that could not start
/// does not replace a result.
pub(super) fn find_newest<'a>(runs: &'a [Run], check: &Check) -> Option<&'a Run> {
    let matching_runs =
        runs.iter().filter(|run| run.name == check.name && run.command == check.command);
    // Of several maxima, the last is returned.
    matching_runs.max_by_key(|run| !matches!(run.outcome, Outcome::Needs(_)))
}

pub(super) fn has_passed(runs: &[Run], check: &Check) -> bool {
    find_newest(runs, check).is_some_and(|run| run.outcome == Outcome::Passed)
}
