//! Extracts the results from the output of a Go test binary.

use std::collections::BTreeMap;

/// The flag that makes Go put [`MARKER`] before its own lines, which sets them apart from the
/// output of the tests.
pub(crate) const VERBOSE_FLAG: &str = "-test.v=test2json";
const MARKER: char = '\u{16}';

/// etcd's suites print this and exit with an error if the test binary itself leaks a goroutine.
/// Some tests do so with any server, because they do not wait for it to exit.
const LEAK_REPORT: &str = "Unexpected goroutines running after all test";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    Failed,
    Skipped,
}

impl Outcome {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Outcome::Passed => "passed",
            Outcome::Failed => "failed",
            Outcome::Skipped => "was skipped",
        }
    }
}

/// What the process of one unit reported.
pub(crate) struct Transcript {
    /// The tests and subtests that finished, by their full names.
    pub(crate) outcomes: BTreeMap<String, Outcome>,
    /// Whether the process ran to its end, and `outcomes` explains its exit status.
    pub(crate) is_complete: bool,
    /// The texts after `SUMMARY: `, with which a driver reports what it covered.
    pub(crate) summaries: Vec<String>,
}

impl Transcript {
    pub(crate) fn parse(output: &str, is_exit_successful: bool) -> Transcript {
        let marked_lines: Vec<&str> =
            output.split(MARKER).skip(1).filter_map(|chunk| chunk.lines().next()).collect();
        let outcomes: BTreeMap<String, Outcome> =
            marked_lines.iter().copied().filter_map(parse_outcome).collect();

        let is_complete = match marked_lines.last().copied() {
            Some("PASS") => is_exit_successful || output.contains(LEAK_REPORT),
            Some("FAIL") => outcomes.values().any(|outcome| *outcome == Outcome::Failed),
            _ => false,
        };
        let summaries = output
            .lines()
            .filter_map(|line| line.split_once("SUMMARY: "))
            .map(|(_, text)| text.to_owned())
            .collect();
        Transcript { outcomes, is_complete, summaries }
    }
}

/// Parses a line such as `--- PASS: TestPut/NoTLS (0.12s)`.
fn parse_outcome(line: &str) -> Option<(String, Outcome)> {
    let mut words = line.trim_start().strip_prefix("--- ")?.split(' ');
    let outcome = match words.next()? {
        "PASS:" => Outcome::Passed,
        "FAIL:" => Outcome::Failed,
        "SKIP:" => Outcome::Skipped,
        _ => return None,
    };
    Some((words.next()?.to_owned(), outcome))
}
