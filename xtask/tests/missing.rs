//! Lists the tests that this `cargo test` run skipped, and what to install to run them.
//!
//! Cargo runs test binaries in order of package name, so this one runs last.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use mainstay_testing::{SkippedTest, take_skipped_tests};

/// Column at which the list of test names wraps.
const LINE_WIDTH: usize = 100;

fn main() {
    let report = format_report(&take_skipped_tests());
    // Write to stdout directly, because the workspace lints forbid `print!`. Errors are ignored.
    let _ = std::io::Write::write_all(&mut std::io::stdout(), report.as_bytes());
}

fn format_report(skipped_tests: &[SkippedTest]) -> String {
    if skipped_tests.is_empty() {
        return "\nAll selected tests ran.\n\n".to_owned();
    }

    let mut tests_by_requirement: BTreeMap<(&str, &str), Vec<String>> = BTreeMap::new();
    for skipped_test in skipped_tests {
        let tests = tests_by_requirement
            .entry((&skipped_test.prerequisite, &skipped_test.remedy))
            .or_default();
        tests.push(format!("{}::{}", skipped_test.binary, skipped_test.test));
    }

    let test_count = count_distinct_tests(skipped_tests);
    let mut report = format!("\n{test_count} tests were skipped in whole or in part:\n");
    for ((requirement, remedy), tests) in tests_by_requirement {
        let _ = write!(report, "\n  missing: {requirement}\n    to fix: {remedy}\n");
        let mut line = String::from("   ");
        for test in tests {
            if line.len() + test.len() > LINE_WIDTH {
                let _ = writeln!(report, "{line}");
                line = String::from("   ");
            }
            let _ = write!(line, " {test}");
        }
        let _ = writeln!(report, "{line}");
    }
    report + "\n"
}

fn count_distinct_tests(skipped_tests: &[SkippedTest]) -> usize {
    let mut names: Vec<_> = skipped_tests
        .iter()
        .map(|skipped_test| (&skipped_test.binary, &skipped_test.test))
        .collect();
    names.sort();
    names.dedup();
    names.len()
}
