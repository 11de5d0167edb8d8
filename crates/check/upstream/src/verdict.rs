//! Compares results with expectations. Every *problem* that is found here fails the run.

use std::collections::BTreeMap;

use crate::expected::Expectation;
use crate::pattern::is_subtest;
use crate::transcript::{Outcome, Transcript};

/// Returns the problems in the results of one unit.
pub(crate) fn check_unit(
    unit: &str,
    transcript: &Transcript,
    expectations: &[Expectation],
) -> Vec<String> {
    let mut problems = Vec::new();
    if !transcript.is_complete {
        problems.push(format!("{unit} crashed or timed out"));
    } else if !transcript.outcomes.contains_key(unit) {
        problems.push(format!("{unit} did not run"));
    }

    for (name, &outcome) in &transcript.outcomes {
        // Go fails the parents of a failed subtest, so only the subtest is judged.
        if has_failed_subtest(transcript, name) {
            continue;
        }

        let expectation = expectations.iter().find(|expectation| expectation.matches(name));
        let expected_outcome = expectation.and_then(|expectation| expectation.outcome);
        if outcome != expected_outcome.unwrap_or(Outcome::Passed) {
            problems.push(format!("{name} {} unexpectedly", outcome.describe()));
        }
    }
    problems
}

fn has_failed_subtest(transcript: &Transcript, parent: &str) -> bool {
    let mut outcomes = transcript.outcomes.iter();
    outcomes.any(|(name, outcome)| *outcome == Outcome::Failed && is_subtest(name, parent))
}

/// Returns the problems of a run as a whole. `units` has all units of the suite, and `transcripts`
/// those that ran.
pub(crate) fn check_suite(
    units: &[String],
    transcripts: &BTreeMap<String, Transcript>,
    expectations: &[Expectation],
    is_quick: bool,
) -> Vec<String> {
    let mut problems = Vec::new();
    if transcripts.is_empty() {
        problems.push("no test was selected".to_owned());
    }

    // A quick run lacks some subtests, such as those of mixed versions.
    let has_run_fully = |unit: &String| !is_quick && transcripts.contains_key(unit);
    for expectation in expectations {
        let mut names = transcripts.values().flat_map(|transcript| transcript.outcomes.keys());
        let is_used = names.any(|name| expectation.matches(name));
        let mut concerned_units = units.iter().filter(|unit| expectation.concerns(unit));
        if !is_used && concerned_units.all(has_run_fully) {
            problems.push(format!("the entry {} matches no test", expectation.pattern));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expected;

    const PASSED: &[&str] = &["--- PASS: TestA (0s)", "PASS"];
    const FAILED: &[&str] = &["--- FAIL: TestA (0s)", "FAIL"];
    const CRASH: [&str; 1] = ["TestA crashed or timed out"];

    fn parse(lines: &[&str], is_exit_successful: bool) -> Transcript {
        let output = format!("\u{16}{}\n", lines.join("\n\u{16}"));
        Transcript::parse(&output, is_exit_successful)
    }

    fn check(lines: &[&str], list: &str) -> Vec<String> {
        let transcript = parse(lines, lines.ends_with(&["PASS"]));
        check_unit("TestA", &transcript, &expected::parse(list).expect("the list is valid"))
    }

    /// Checks a run that selected only the first of two units.
    fn check_list(list: &str, is_quick: bool) -> Vec<String> {
        let units = ["TestA".to_owned(), "TestB".to_owned()];
        let transcripts = BTreeMap::from([("TestA".to_owned(), parse(FAILED, false))]);
        let expectations = expected::parse(list).expect("the list is valid");
        check_suite(&units, &transcripts, &expectations, is_quick)
    }

    #[test]
    fn unlisted_test_must_pass() {
        assert!(check(PASSED, "").is_empty());
        assert_eq!(check(FAILED, ""), ["TestA failed unexpectedly"]);
    }

    #[test]
    fn listed_test_must_have_listed_outcome() {
        assert!(check(FAILED, "fail TestA reason").is_empty());
        assert_eq!(check(PASSED, "fail TestA reason"), ["TestA passed unexpectedly"]);
        assert_eq!(check(FAILED, "skip TestA reason"), ["TestA failed unexpectedly"]);
    }

    #[test]
    fn skipped_subtest_of_passed_test_must_be_listed() {
        let lines = ["--- SKIP: TestA/x (0s)", "--- PASS: TestA (0s)", "PASS"];
        assert_eq!(check(&lines, ""), ["TestA/x was skipped unexpectedly"]);
        assert!(check(&lines, "skip TestA/* reason").is_empty());
    }

    #[test]
    fn entry_of_subtest_covers_parent_but_not_conversely() {
        let lines = ["--- FAIL: TestA/x (0s)", "--- FAIL: TestA (0s)", "FAIL"];
        assert!(check(&lines, "fail TestA/x reason").is_empty());
        assert_eq!(check(&lines, "fail TestA reason"), ["TestA/x failed unexpectedly"]);
    }

    #[test]
    fn crash_is_not_an_expected_failure() {
        assert_eq!(check(&["=== RUN   TestA"], "fail TestA reason"), CRASH);
        assert_eq!(check(&["--- FAIL: TestA (0s)\npanic: nil"], "fail TestA reason"), CRASH);
        assert_eq!(check(&["--- PASS: TestA (0s)", "FAIL"], ""), CRASH);
    }

    #[test]
    fn error_exit_after_pass_is_accepted_only_for_leaked_goroutines() {
        assert_eq!(check_unit("TestA", &parse(PASSED, false), &[]), CRASH);

        let lines = [PASSED[0], "PASS\nUnexpected goroutines running after all test(s)."];
        assert!(check_unit("TestA", &parse(&lines, false), &[]).is_empty());
    }

    #[test]
    fn output_of_test_is_not_taken_for_result() {
        let lines = ["=== RUN   TestA\n--- PASS: TestA (0s)", "PASS"];
        assert_eq!(check(&lines, ""), ["TestA did not run"]);
    }

    #[test]
    fn running_nothing_is_a_problem() {
        assert_eq!(check(&["PASS"], ""), ["TestA did not run"]);
        assert_eq!(check_suite(&[], &BTreeMap::new(), &[], false), ["no test was selected"]);
    }

    #[test]
    fn entry_is_stale_if_its_test_cannot_exist() {
        assert_eq!(check_list("omit TestC reason", true), ["the entry TestC matches no test"]);
        assert_eq!(check_list("skip TestA/x reason", false), ["the entry TestA/x matches no test"]);

        assert!(check_list("fail TestA reason", false).is_empty());
        assert!(check_list("skip TestA/x reason", true).is_empty());
        assert!(check_list("skip TestB/x reason", false).is_empty());
    }
}
