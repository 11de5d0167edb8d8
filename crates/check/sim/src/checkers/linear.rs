//! Linearizability checker for single registers, which knows only the clients' view. The checker
//! searches for an order in which each operation takes effect between its request and its reply.
//!
//! The algorithm is Wing and Gong's search with Lowe's cache of visited states. An operation
//! without a reply may take effect at any time after its request, or never. The search has a step
//! limit. Reaching the limit is counted, but is not a failure.

use std::collections::BTreeSet;

use crate::plan::Time;

/// Effect of an operation on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegisterOperation {
    Put(u64),
    Delete,
    /// Read of this value.
    Get(Option<u64>),
}

/// One operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub(crate) invoked: Time,
    /// Time of the reply; `None` without a reply.
    pub(crate) completed: Option<Time>,
    pub(crate) operation: RegisterOperation,
}

/// Result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Linearizable,
    Violation,
    StepLimit,
}

/// Returns the register after an operation; `None` if the operation is impossible in this state.
fn after(state: Option<u64>, does: RegisterOperation) -> Option<Option<u64>> {
    match does {
        RegisterOperation::Put(value) => Some(Some(value)),
        RegisterOperation::Delete => Some(None),
        RegisterOperation::Get(found) => (found == state).then_some(state),
    }
}

/// State of the search: all operations before the index are placed, and these behind it, with the
/// register's value.
type SearchState = (usize, Vec<usize>, Option<u64>);

/// Checks the operations on one register, which is empty at first.
pub(crate) fn check(mut calls: Vec<Call>, steps_max: usize) -> Verdict {
    // A read without a reply proves nothing.
    calls.retain(|call| {
        call.completed.is_some() || !matches!(call.operation, RegisterOperation::Get(_))
    });
    calls.sort_by_key(|call| call.invoked);
    let mut seen: BTreeSet<SearchState> = BTreeSet::new();
    let mut todo: Vec<SearchState> = vec![(0, Vec::new(), None)];
    let mut steps = 0;
    while let Some((first, placed, state)) = todo.pop() {
        steps += 1;
        if steps > steps_max {
            return Verdict::StepLimit;
        }
        let open = |at: &usize| !placed.contains(at);
        // An operation cannot come next if its request follows the reply of another unplaced
        // operation.
        let deadline = (first..calls.len()).filter(open).filter_map(|at| calls[at].completed).min();
        let Some(deadline) = deadline else { return Verdict::Linearizable };
        for at in (first..calls.len()).filter(open) {
            let call = calls[at];
            if call.invoked > deadline {
                break;
            }
            let Some(next) = after(state, call.operation) else { continue };
            let visited = search_state(first, &placed, at, next);
            if seen.insert(visited.clone()) {
                todo.push(visited);
            }
        }
    }
    Verdict::Violation
}

fn search_state(first: usize, placed: &[usize], at: usize, state: Option<u64>) -> SearchState {
    let mut placed = placed.to_vec();
    let position = placed.partition_point(|other| *other < at);
    placed.insert(position, at);
    let run = placed.iter().enumerate().take_while(|(n, at)| **at == first + n).count();
    placed.drain(..run);
    (first + run, placed, state)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(asked: Time, answered: Time, does: RegisterOperation) -> Call {
        let answered = (answered > 0).then_some(answered);
        Call { invoked: asked, completed: answered, operation: does }
    }

    #[test]
    fn later_reads_must_see_earlier_writes() {
        let put = call(1, 2, RegisterOperation::Put(7));
        let fine = vec![put, call(3, 4, RegisterOperation::Get(Some(7)))];
        assert_eq!(check(fine, 1000), Verdict::Linearizable);
        let stale = vec![put, call(3, 4, RegisterOperation::Get(None))];
        assert_eq!(check(stale, 1000), Verdict::Violation);
    }

    #[test]
    fn concurrent_operations_have_one_order_for_all_reads() {
        let put = call(1, 9, RegisterOperation::Put(7));
        let before = call(2, 3, RegisterOperation::Get(None));
        let behind = call(4, 5, RegisterOperation::Get(Some(7)));
        assert_eq!(check(vec![put, before, behind], 1000), Verdict::Linearizable);
        let back = call(6, 7, RegisterOperation::Get(None));
        assert_eq!(check(vec![put, before, behind, back], 1000), Verdict::Violation);
    }

    #[test]
    fn operations_without_a_reply_may_take_effect_later() {
        let unknown = call(1, 0, RegisterOperation::Put(7));
        let late = call(50, 51, RegisterOperation::Get(Some(7)));
        let never = call(50, 51, RegisterOperation::Get(None));
        assert_eq!(check(vec![unknown, late], 1000), Verdict::Linearizable);
        assert_eq!(check(vec![unknown, never], 1000), Verdict::Linearizable);
        let undone = call(60, 61, RegisterOperation::Get(None));
        assert_eq!(check(vec![unknown, late, undone], 1000), Verdict::Violation);
    }
}
