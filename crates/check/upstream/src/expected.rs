//! The list of a suite's tests that are not expected to pass.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};

use crate::pattern;
use crate::transcript::Outcome;

/// A line of the form `fail|skip|omit PATTERN REASON`.
pub(crate) struct Expectation {
    pub(crate) pattern: String,
    /// `None` for units that are omitted from every run.
    pub(crate) outcome: Option<Outcome>,
}

impl Expectation {
    pub(crate) fn matches(&self, name: &str) -> bool {
        pattern::matches(&self.pattern, name)
    }

    pub(crate) fn omits(&self, unit: &str) -> bool {
        self.outcome.is_none() && self.matches(unit)
    }

    /// Returns whether the pattern names `unit` or some of its subtests.
    pub(crate) fn concerns(&self, unit: &str) -> bool {
        let depth = unit.split('/').count();
        let levels: Vec<&str> = self.pattern.split('/').take(depth).collect();
        pattern::matches(&levels.join("/"), unit)
    }
}

/// Reads a suite's list. In a suite without one, every test must pass.
pub(crate) fn load(suite_name: &str) -> anyhow::Result<Vec<Expectation>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("expected/{suite_name}.txt"));
    if !path.exists() {
        return Ok(Vec::new());
    }
    parse(&fs::read_to_string(&path)?).with_context(|| path.display().to_string())
}

pub(crate) fn parse(text: &str) -> anyhow::Result<Vec<Expectation>> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(parse_line).collect()
}

fn parse_line(line: &str) -> anyhow::Result<Expectation> {
    let words: Vec<&str> = line.split_whitespace().collect();
    ensure!(words.len() > 2, "expected a result, a test and a reason: {line}");

    let outcome = match words[0] {
        "fail" => Some(Outcome::Failed),
        "skip" => Some(Outcome::Skipped),
        "omit" => None,
        _ => bail!("expected fail, skip or omit: {line}"),
    };
    Ok(Expectation { pattern: words[1].to_owned(), outcome })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suites::SUITES;

    #[test]
    fn entry_needs_known_result_and_reason() {
        assert!(parse("# Comment\n\nfail TestA reason").is_ok());
        assert!(parse("fail TestA").is_err());
        assert!(parse("flaky TestA reason").is_err());
    }

    #[test]
    fn checked_in_lists_are_valid() {
        for suite in SUITES {
            load(suite.name).unwrap();
        }
    }
}
