//! Asserts that each of Raft's writes is consistent with the earlier ones.
//!
//! # Invariants
//!
//! - The saved term never decreases, and a vote stays for its term.
//! - Saved entries may overwrite earlier ones, but leave no gap.
//! - The commit index is at most the last index.
//!
//! Raft rejects stored logs and peer messages that would break these rules, so a violation is a bug
//! in this member. The WAL itself does not assert them, because recovery tools also use it to copy
//! what remains of damaged logs.

use mainstay_raft::HardState;
use mainstay_types::{Index, MemberId};

use super::writer::PersistRequest;
use crate::hooks::{RuntimeHooks, SafetyStep};

/// The state of the log after the writes that have been checked so far.
///
/// Requests are checked before they are merged, because a batch keeps only its last hard state.
pub(crate) struct LogWriteChecker {
    hard_state: HardState,
    last_index: Index,
}

impl LogWriteChecker {
    /// Creates a checker from the WAL's hard state and the last stored entry that Raft has loaded.
    ///
    /// The WAL's own last index may be higher, because it also counts a leader's snapshot that was
    /// never committed.
    pub(crate) fn new(
        mut hard_state: HardState,
        last_index: Index,
        hooks: &dyn RuntimeHooks,
    ) -> LogWriteChecker {
        if hooks.has_planted_bug(SafetyStep::RestoreVote) {
            hard_state.vote = MemberId::NONE;
        }
        if hooks.has_planted_bug(SafetyStep::RestoreLastEntry) {
            hard_state.commit = hard_state.commit.min(last_index);
        }
        LogWriteChecker { hard_state, last_index }
    }

    /// Records the next write, and panics if it breaks an invariant.
    pub(super) fn record(&mut self, request: &PersistRequest) {
        if let Some(snapshot) = &request.snapshot {
            self.last_index = snapshot.index;
        }
        for entry in &request.entries {
            assert!(
                entry.index <= self.last_index.next(),
                "saved entries must leave no gap: entry {} follows entry {}",
                entry.index,
                self.last_index
            );
            self.last_index = entry.index;
        }
        if let Some(hard_state) = request.hard_state {
            self.record_hard_state(hard_state);
        }

        assert!(
            self.hard_state.commit <= self.last_index,
            "the commit index must be within the log: it is {}, but the log ends at {}",
            self.hard_state.commit,
            self.last_index
        );
    }

    fn record_hard_state(&mut self, new_state: HardState) {
        let HardState { term, vote, .. } = self.hard_state;
        assert!(
            new_state.term >= term,
            "the saved term must not decrease: term {} follows term {term}",
            new_state.term
        );
        assert!(
            new_state.term > term || vote == MemberId::NONE || new_state.vote == vote,
            "a vote must stay for its term: {} replaces {vote} in term {term}",
            new_state.vote
        );
        self.hard_state = new_state;
    }
}

#[cfg(test)]
mod tests {
    use mainstay_raft::{Entry, Snapshot};
    use mainstay_types::Term;

    use super::*;

    const SAVED_STATE: HardState = HardState { term: Term(3), vote: MemberId(1), commit: Index(5) };

    /// Returns the checker of a log that ends at entry 10.
    fn new_checker() -> LogWriteChecker {
        LogWriteChecker::new(SAVED_STATE, Index(10), &())
    }

    fn state_request(hard_state: HardState) -> PersistRequest {
        PersistRequest { hard_state: Some(hard_state), ..PersistRequest::default() }
    }

    fn entry_request(index: u64) -> PersistRequest {
        let entry = Entry { index: Index(index), ..Entry::default() };
        PersistRequest { entries: vec![entry], ..PersistRequest::default() }
    }

    #[test]
    fn log_write_may_overwrite_entries_follow_snapshot_and_vote_in_new_term() {
        let mut checker = new_checker();
        checker.record(&entry_request(11));
        checker.record(&entry_request(6));

        let snapshot = Box::new(Snapshot { index: Index(20), ..Snapshot::default() });
        checker.record(&PersistRequest { snapshot: Some(snapshot), ..entry_request(21) });

        for vote in [MemberId::NONE, MemberId(2), MemberId(2)] {
            checker.record(&state_request(HardState { term: Term(4), vote, commit: Index(21) }));
        }
    }

    #[test]
    #[should_panic(expected = "the saved term must not decrease")]
    fn log_write_with_lower_term_panics() {
        new_checker().record(&state_request(HardState { term: Term(2), ..SAVED_STATE }));
    }

    #[test]
    #[should_panic(expected = "a vote must stay for its term")]
    fn log_write_with_second_vote_in_term_panics() {
        new_checker().record(&state_request(HardState { vote: MemberId(2), ..SAVED_STATE }));
    }

    #[test]
    #[should_panic(expected = "saved entries must leave no gap")]
    fn log_write_with_gap_after_overwritten_entry_panics() {
        let mut checker = new_checker();
        checker.record(&entry_request(7));
        checker.record(&entry_request(9));
    }

    #[test]
    #[should_panic(expected = "the commit index must be within the log")]
    fn log_write_with_commit_index_beyond_log_panics() {
        new_checker().record(&state_request(HardState { commit: Index(11), ..SAVED_STATE }));
    }
}
