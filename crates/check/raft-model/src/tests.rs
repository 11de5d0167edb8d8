//! The scenarios, each with the planted bugs that its search must find.

mod forwarded_reads;
mod local_reads;
mod lost_log;
mod lost_proposals;

use crate::bug::Bug;
use crate::properties::Violation;
use crate::scenario::Scenario;
use crate::search::search;

fn assert_safe(scenario: Scenario) {
    let coverage = match search(scenario) {
        Ok(coverage) => coverage,
        Err(counterexample) => panic!("found a violation:\n{}", counterexample.trace),
    };
    eprintln!("checked {} states", coverage.state_count);
    for milestone in scenario.milestones {
        assert!(coverage.milestones.contains(milestone), "no run reaches {milestone:?}");
    }
}

fn assert_found(scenario: Scenario, bug: Bug, expected_violation: Violation) {
    let result = search(Scenario { bug: Some(bug), ..scenario });
    let counterexample = result.expect_err("the search must find the planted bug");
    eprintln!("{bug:?}:\n{}", counterexample.trace);
    assert_eq!(counterexample.violation, expected_violation);
}
