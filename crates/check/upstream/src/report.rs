//! Prints the progress and the table of results.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Write};
use std::time::Duration;

use crate::pattern::is_subtest;
use crate::transcript::{Outcome, Transcript};

pub(crate) struct SuiteReport {
    pub(crate) name: &'static str,
    /// The units that ran, by name.
    pub(crate) transcripts: BTreeMap<String, Transcript>,
    pub(crate) omitted_count: usize,
    pub(crate) problems: Vec<String>,
    /// The time that the tests took, without compiling.
    pub(crate) duration: Duration,
}

impl SuiteReport {
    /// Formats the number of units with `outcome`, and in parentheses that of their subtests.
    fn format_count(&self, outcome: Outcome) -> String {
        let mut unit_count = 0;
        let mut subtest_count = 0;
        for (unit, transcript) in &self.transcripts {
            let unit_outcome = transcript.outcomes.get(unit).filter(|_| transcript.is_complete);
            if *unit_outcome.unwrap_or(&Outcome::Failed) == outcome {
                unit_count += 1;
            }

            let subtests = transcript.outcomes.iter().filter(|(name, _)| is_subtest(name, unit));
            subtest_count += subtests.filter(|(_, actual)| **actual == outcome).count();
        }
        format!("{unit_count} ({subtest_count})")
    }

    fn count_summaries(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for summary in self.transcripts.values().flat_map(|transcript| &transcript.summaries) {
            *counts.entry(summary.as_str()).or_default() += 1;
        }
        counts
    }
}

/// Replaces the current line of the terminal. Prints nothing to a file or pipe.
pub(crate) fn show_progress(text: &str) {
    if io::stderr().is_terminal() {
        eprint!("\r\x1b[K{text}");
    }
}

pub(crate) fn write_reports(output: &mut impl Write, reports: &[SuiteReport]) -> io::Result<()> {
    let headings = ["passed", "failed", "skipped", "omitted", "unexpected", "seconds"];
    write_row(output, "tests (subtests)", &headings.map(str::to_owned))?;
    for report in reports {
        let cells = [
            report.format_count(Outcome::Passed),
            report.format_count(Outcome::Failed),
            report.format_count(Outcome::Skipped),
            report.omitted_count.to_string(),
            report.problems.len().to_string(),
            report.duration.as_secs().to_string(),
        ];
        write_row(output, report.name, &cells)?;
    }
    writeln!(output)?;

    for report in reports {
        for (summary, count) in report.count_summaries() {
            writeln!(output, "{}: {summary} ({count}x)", report.name)?;
        }
    }
    for report in reports {
        for problem in &report.problems {
            writeln!(output, "error: {}: {problem}", report.name)?;
        }
    }
    Ok(())
}

fn write_row(output: &mut impl Write, title: &str, cells: &[String]) -> io::Result<()> {
    write!(output, "{title:<22}")?;
    for cell in cells {
        write!(output, "{cell:>12}")?;
    }
    writeln!(output)
}
