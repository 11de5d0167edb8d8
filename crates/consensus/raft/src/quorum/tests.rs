//! Checks the quorum functions against a simple model.

use proptest::prelude::*;

use super::*;

fn voter_set(count: u64) -> BTreeSet<MemberId> {
    (1..=count).map(MemberId).collect()
}

proptest! {
    #[test]
    fn majority_index_is_highest_index_acked_by_majority(
        acked_indexes in prop::collection::vec(0u64..20, 1..12),
    ) {
        let voters = voter_set(acked_indexes.len() as u64);
        let quorum_index = majority_index(&voters, |id| acked_indexes[id.0 as usize - 1]);

        let count_acks = |index: u64| acked_indexes.iter().filter(|ack| **ack >= index).count();
        prop_assert!(count_acks(quorum_index) > acked_indexes.len() / 2);
        prop_assert!(count_acks(quorum_index + 1) <= acked_indexes.len() / 2);
    }

    #[test]
    fn election_is_pending_only_while_missing_votes_can_change_result(
        votes in prop::collection::vec(0u8..3, 1..9),
    ) {
        const VOTE_REJECTED: u8 = 0;
        const VOTE_GRANTED: u8 = 1;
        const VOTE_MISSING: u8 = 2;

        let voters = voter_set(votes.len() as u64);
        let received_votes: BTreeMap<MemberId, bool> = votes
            .iter()
            .enumerate()
            .filter(|(_, vote)| **vote != VOTE_MISSING)
            .map(|(position, vote)| (MemberId(position as u64 + 1), *vote == VOTE_GRANTED))
            .collect();

        let grant_count = votes.iter().filter(|vote| **vote == VOTE_GRANTED).count();
        let rejection_count = votes.iter().filter(|vote| **vote == VOTE_REJECTED).count();
        let is_majority = |count: usize| count > votes.len() / 2;
        let expected = if is_majority(grant_count) {
            VoteResult::Won
        } else if !is_majority(votes.len() - rejection_count) {
            VoteResult::Lost
        } else {
            VoteResult::Pending
        };

        prop_assert_eq!(majority_vote(&voters, &received_votes), expected);
    }
}

#[test]
fn joint_vote_requires_both_majorities() {
    use VoteResult::{Lost, Pending, Won};
    assert_eq!(joint_vote(Won, Won), Won);
    assert_eq!(joint_vote(Won, Pending), Pending);
    assert_eq!(joint_vote(Pending, Lost), Lost);
    assert_eq!(joint_vote(Won, Lost), Lost);
    assert_eq!(majority_vote(&BTreeSet::new(), &BTreeMap::new()), Won);
}
