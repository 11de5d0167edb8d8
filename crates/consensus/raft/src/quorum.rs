//! Majorities of simple and joint configurations. A joint configuration needs separate majorities
//! of its incoming and its outgoing voters (Raft paper, section 6).

use std::collections::{BTreeMap, BTreeSet};

use mainstay_types::MemberId;

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    Pending,
    Lost,
    Won,
}

/// Returns the highest index that a majority of `voters` has acknowledged. An empty set yields
/// `u64::MAX`, so that an empty outgoing configuration does not constrain the result.
pub(crate) fn majority_index(
    voters: &BTreeSet<MemberId>,
    mut acked_index: impl FnMut(MemberId) -> u64,
) -> u64 {
    const STACK_VOTERS_MAX: usize = 8;

    let voter_count = voters.len();
    if voter_count == 0 {
        return u64::MAX;
    }
    let quorum_size = voter_count / 2 + 1;
    let quorum_position = voter_count - quorum_size;
    if voter_count <= STACK_VOTERS_MAX {
        let mut indexes = [0u64; STACK_VOTERS_MAX];
        for (slot, id) in indexes.iter_mut().zip(voters) {
            *slot = acked_index(*id);
        }
        indexes[..voter_count].sort_unstable();
        indexes[quorum_position]
    } else {
        let mut indexes: Vec<u64> = voters.iter().map(|id| acked_index(*id)).collect();
        indexes.sort_unstable();
        indexes[quorum_position]
    }
}

/// Tallies `votes` among `voters`. An empty set yields `Won`, so that an empty outgoing
/// configuration does not constrain the result.
pub(crate) fn majority_vote(
    voters: &BTreeSet<MemberId>,
    votes: &BTreeMap<MemberId, bool>,
) -> VoteResult {
    let quorum_size = voters.len() / 2 + 1;
    let granted_votes = voters.iter().filter(|id| votes.get(id) == Some(&true)).count();
    let missing_votes = voters.iter().filter(|id| !votes.contains_key(id)).count();

    if voters.is_empty() || granted_votes >= quorum_size {
        VoteResult::Won
    } else if granted_votes + missing_votes >= quorum_size {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

/// Combines the results of both halves of a joint configuration. Winning requires both.
pub(crate) fn joint_vote(incoming_result: VoteResult, outgoing_result: VoteResult) -> VoteResult {
    match (incoming_result, outgoing_result) {
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        (VoteResult::Pending, _) | (_, VoteResult::Pending) => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests;
