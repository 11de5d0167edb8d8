//! A linearizability checker for single registers that uses only what clients observe. It searches
//! for an order in which each operation takes effect between its request and its reply.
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
    /// A read that returned this value, or `None` if the key did not exist.
    Get(Option<u64>),
}

/// An operation on a register, with the times of its request and its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegisterCall {
    pub(crate) invoked_at: Time,
    /// Time of the reply, or `None` if the client received none.
    pub(crate) completed_at: Option<Time>,
    pub(crate) operation: RegisterOperation,
}

/// Result of the linearizability search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinearizabilityVerdict {
    Linearizable,
    Violation,
    StepLimit,
}

/// Returns the register's value after an operation, or `None` if the operation is a read that
/// contradicts the current value.
fn apply_operation(
    current_value: Option<u64>,
    operation: RegisterOperation,
) -> Option<Option<u64>> {
    match operation {
        RegisterOperation::Put(value) => Some(Some(value)),
        RegisterOperation::Delete => Some(None),
        RegisterOperation::Get(read_value) => {
            (read_value == current_value).then_some(current_value)
        }
    }
}

/// A partial linearization: the calls that are placed in the order so far, and the resulting value.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SearchState {
    /// Index of the first call that is not placed yet.
    first_unplaced: usize,
    /// Sorted indexes of the placed calls after `first_unplaced`.
    placed_indexes: Vec<usize>,
    value: Option<u64>,
}

impl SearchState {
    /// Returns the state after placing the call at `index`, which leaves `value` in the register.
    fn place_call(&self, index: usize, value: Option<u64>) -> SearchState {
        let mut placed_indexes = self.placed_indexes.clone();
        let position = placed_indexes.partition_point(|other| *other < index);
        placed_indexes.insert(position, index);

        // Fold the gapless prefix into `first_unplaced`, so that equivalent states are equal.
        let prefix_len = placed_indexes
            .iter()
            .enumerate()
            .take_while(|(offset, index)| **index == self.first_unplaced + offset)
            .count();
        placed_indexes.drain(..prefix_len);
        SearchState { first_unplaced: self.first_unplaced + prefix_len, placed_indexes, value }
    }
}

/// Checks whether the calls on one initially empty register are linearizable.
pub(crate) fn check_linearizable(
    mut calls: Vec<RegisterCall>,
    steps_max: usize,
) -> LinearizabilityVerdict {
    // A read without a reply proves nothing.
    calls.retain(|call| {
        call.completed_at.is_some() || !matches!(call.operation, RegisterOperation::Get(_))
    });
    calls.sort_by_key(|call| call.invoked_at);

    let mut visited_states = BTreeSet::new();
    let mut stack = vec![SearchState::default()];
    let mut steps = 0;
    while let Some(state) = stack.pop() {
        steps += 1;
        if steps > steps_max {
            return LinearizabilityVerdict::StepLimit;
        }

        let unplaced_indexes = (state.first_unplaced..calls.len())
            .filter(|index| !state.placed_indexes.contains(index));
        // A call cannot come next if it was invoked after another unplaced call had completed.
        let deadline = unplaced_indexes.clone().filter_map(|index| calls[index].completed_at).min();
        let Some(deadline) = deadline else { return LinearizabilityVerdict::Linearizable };

        for index in unplaced_indexes {
            let call = calls[index];
            if call.invoked_at > deadline {
                break;
            }
            let Some(new_value) = apply_operation(state.value, call.operation) else { continue };
            let next_state = state.place_call(index, new_value);
            if visited_states.insert(next_state.clone()) {
                stack.push(next_state);
            }
        }
    }

    LinearizabilityVerdict::Violation
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a call. A `completed_at` of 0 means that the call got no reply.
    fn call(invoked_at: Time, completed_at: Time, operation: RegisterOperation) -> RegisterCall {
        let completed_at = (completed_at > 0).then_some(completed_at);
        RegisterCall { invoked_at, completed_at, operation }
    }

    #[test]
    fn linearizability_check_rejects_stale_read_after_put() {
        let put = call(1, 2, RegisterOperation::Put(7));
        let valid_history = vec![put, call(3, 4, RegisterOperation::Get(Some(7)))];
        assert_eq!(check_linearizable(valid_history, 1000), LinearizabilityVerdict::Linearizable);

        let stale_history = vec![put, call(3, 4, RegisterOperation::Get(None))];
        assert_eq!(check_linearizable(stale_history, 1000), LinearizabilityVerdict::Violation);
    }

    #[test]
    fn history_that_reads_old_value_after_new_value_is_not_linearizable() {
        let put = call(1, 9, RegisterOperation::Put(7));
        let old_value_read = call(2, 3, RegisterOperation::Get(None));
        let new_value_read = call(4, 5, RegisterOperation::Get(Some(7)));
        assert_eq!(
            check_linearizable(vec![put, old_value_read, new_value_read], 1000),
            LinearizabilityVerdict::Linearizable
        );

        let stale_read = call(6, 7, RegisterOperation::Get(None));
        assert_eq!(
            check_linearizable(vec![put, old_value_read, new_value_read, stale_read], 1000),
            LinearizabilityVerdict::Violation
        );
    }

    #[test]
    fn timed_out_put_may_take_effect_late_or_never() {
        let timed_out_put = call(1, 0, RegisterOperation::Put(7));
        let new_value_read = call(50, 51, RegisterOperation::Get(Some(7)));
        let empty_read = call(50, 51, RegisterOperation::Get(None));
        assert_eq!(
            check_linearizable(vec![timed_out_put, new_value_read], 1000),
            LinearizabilityVerdict::Linearizable
        );
        assert_eq!(
            check_linearizable(vec![timed_out_put, empty_read], 1000),
            LinearizabilityVerdict::Linearizable
        );

        let stale_read = call(60, 61, RegisterOperation::Get(None));
        assert_eq!(
            check_linearizable(vec![timed_out_put, new_value_read, stale_read], 1000),
            LinearizabilityVerdict::Violation
        );
    }
}
