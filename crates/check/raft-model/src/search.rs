//! Breadth-first search, which finds a shortest run to a violation.

use std::collections::{BTreeSet, VecDeque};

use foldhash::HashSet;

use crate::cluster::{Action, Cluster, ReadProgress};
use crate::interner::fingerprint;
use crate::properties::{Milestone, Violation};
use crate::scenario::Scenario;
use crate::trace::format_trace;

/// A search fails beyond this number of states, instead of exhausting the memory.
const STATES_MAX: usize = 10_000_000;

/// The result of a complete search without a violation.
#[derive(Debug)]
pub(crate) struct Coverage {
    pub(crate) state_count: usize,
    pub(crate) milestones: BTreeSet<Milestone>,
}

pub(crate) struct Counterexample {
    pub(crate) violation: Violation,
    pub(crate) trace: String,
}

/// The last action of a run, and the position of the preceding step in the list of all steps.
#[derive(Clone, Copy)]
struct Step {
    previous: Option<usize>,
    action: Action,
}

/// Visits every state of `scenario`, or stops at the first violation.
pub(crate) fn search(scenario: Scenario) -> Result<Coverage, Counterexample> {
    let (mut cluster, initial_state) = Cluster::set_up(scenario);
    let mut visited = HashSet::from_iter([fingerprint(&initial_state)]);
    let mut queue = VecDeque::from([(initial_state.clone(), None)]);
    let mut steps = Vec::new();

    while let Some((state, previous)) = queue.pop_front() {
        assert!(visited.len() <= STATES_MAX, "the scenario has too many states: narrow it");
        for action in cluster.actions(&state) {
            let step = Step { previous, action };
            let mut next_state = state.clone();
            if let Err(violation) = cluster.execute(&mut next_state, action) {
                let trace = format_trace(&mut cluster, initial_state, &collect_run(&steps, step));
                return Err(Counterexample { violation, trace });
            }
            if next_state.read == ReadProgress::Served {
                continue;
            }

            let is_new = visited.insert(fingerprint(&next_state));
            if is_new {
                queue.push_back((next_state, Some(steps.len())));
                steps.push(step);
            }
        }
    }
    Ok(Coverage { state_count: visited.len(), milestones: cluster.milestones })
}

fn collect_run(steps: &[Step], last_step: Step) -> Vec<Action> {
    let run = std::iter::successors(Some(last_step), |step| Some(steps[step.previous?]));
    let mut actions: Vec<Action> = run.map(|step| step.action).collect();
    actions.reverse();
    actions
}
