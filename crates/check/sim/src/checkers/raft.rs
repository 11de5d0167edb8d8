//! Checks Raft's safety properties (Raft paper, figure 3).

use std::collections::BTreeMap;

use mainstay_backend::Batch;
use mainstay_raft::{Entry, RaftNodeStatus};
use mainstay_raft_node::RaftNode;
use mainstay_types::{Index, MemberId, Term};

/// An entry that appeared in some member's log.
#[derive(Debug)]
struct LoggedEntry {
    entry: Entry,
    /// Term of the previous entry, if known.
    prev_term: Option<Term>,
    /// The first member that logged the entry.
    member: MemberId,
}

/// The term of a committed entry, and when its commit became known.
#[derive(Clone, Copy, Debug)]
struct CommitRecord {
    term: Term,
    /// Lowest term in which a member reported the commit. The entry was committed in this term or
    /// an earlier one.
    reported_in_term: Term,
}

/// Everything that members have logged, committed and applied. Vectors have one slot per log index.
#[derive(Default)]
pub(crate) struct RaftChecker {
    leaders: BTreeMap<Term, MemberId>,
    logged_entries: Vec<Vec<LoggedEntry>>,
    commit_records: Vec<Option<CommitRecord>>,
    applied_entries: Vec<Entry>,
    row_batches: Vec<Option<Batch>>,
    /// For each applied index, the first member that reported a digest of its state, and the
    /// digest.
    state_digests: BTreeMap<Index, (MemberId, u64)>,
}

/// Converts a log index, which starts at 1, to a position in a vector.
fn log_index_to_position(index: Index) -> usize {
    (index.0 - 1) as usize
}

impl RaftChecker {
    /// Checks a new leader. Election safety: each term has at most one leader. Leader completeness:
    /// its log has all entries that were committed in earlier terms.
    pub(crate) fn check_new_leader(&mut self, raft: &RaftNode, status: &RaftNodeStatus) {
        let previous_leader = self.leaders.insert(status.term, status.id);
        if let Some(previous_leader) = previous_leader {
            assert_eq!(previous_leader, status.id, "two leaders in term {}", status.term);
        }

        for (position, record) in self.commit_records.iter().enumerate() {
            let index = Index(position as u64 + 1);
            let Some(record) = record.filter(|record| record.reported_in_term < status.term) else {
                continue;
            };
            assert!(
                index <= status.last,
                "{} leads term {} without entry {index}, which is committed; its log ends at {}",
                status.id,
                status.term,
                status.last
            );
            if index.next() < status.first {
                // The entry has been compacted, so its term is no longer available.
                continue;
            }

            let term = raft.entry_term(index);
            assert!(
                term == Some(record.term),
                "{} leads term {} with entry {index} of term {term:?}; the committed entry has term {}",
                status.id,
                status.term,
                record.term
            );
        }
    }

    /// Checks log matching: entries with equal index and term are equal, and so are all entries
    /// before them.
    pub(crate) fn check_log_matching(
        &mut self,
        member: MemberId,
        mut prev_term: Option<Term>,
        entries: &[Entry],
    ) {
        for entry in entries {
            let position = log_index_to_position(entry.index);
            if self.logged_entries.len() <= position {
                self.logged_entries.resize_with(position + 1, Vec::new);
            }

            let record = self.logged_entries[position]
                .iter_mut()
                .find(|record| record.entry.term == entry.term);
            match record {
                Some(record) => {
                    let first_member = record.member;
                    assert_eq!(
                        record.entry, *entry,
                        "{first_member} and {member} have different entries"
                    );
                    if let (Some(expected), Some(actual)) = (record.prev_term, prev_term) {
                        assert_eq!(
                            expected, actual,
                            "{first_member} and {member} diverge before entry {} of term {}",
                            entry.index, entry.term
                        );
                    }
                }
                None => self.logged_entries[position].push(LoggedEntry {
                    entry: entry.clone(),
                    prev_term,
                    member,
                }),
            }
            prev_term = Some(entry.term);
        }
    }

    /// Checks that a member's commit index never decreases and that committed entries never change.
    pub(crate) fn check_committed(
        &mut self,
        raft: &RaftNode,
        status: &RaftNodeStatus,
        previous_commit: Index,
    ) {
        assert!(
            previous_commit <= status.commit,
            "the commit index of {} falls from {previous_commit}",
            status.id
        );

        if self.commit_records.len() < status.commit.0 as usize {
            self.commit_records.resize(status.commit.0 as usize, None);
        }

        for index in (previous_commit.0 + 1..=status.commit.0).map(Index) {
            let Some(term) = raft.entry_term(index) else { continue };
            match &mut self.commit_records[log_index_to_position(index)] {
                Some(record) => {
                    assert!(
                        record.term == term,
                        "{} commits entry {index} of term {term}; another member committed term {}",
                        status.id,
                        record.term
                    );
                    record.reported_in_term = record.reported_in_term.min(status.term);
                }
                empty_slot => {
                    *empty_slot = Some(CommitRecord { term, reported_in_term: status.term })
                }
            }
        }
    }

    /// Checks state machine safety: all members apply the same entry at an index. Returns whether
    /// this member is the first to apply it.
    pub(crate) fn check_applied_entry(&mut self, member: MemberId, entry: &Entry) -> bool {
        let position = log_index_to_position(entry.index);
        if let Some(expected) = self.applied_entries.get(position) {
            assert_eq!(expected, entry, "{member} applies a different entry than its peers");
            return false;
        }

        assert_eq!(
            position,
            self.applied_entries.len(),
            "{member} applies {} too early",
            entry.index
        );
        self.applied_entries.push(entry.clone());
        self.row_batches.push(None);
        true
    }

    /// Checks that an entry writes the same rows on all members.
    pub(crate) fn check_written_rows(&mut self, member: MemberId, index: Index, batch: &Batch) {
        match &mut self.row_batches[log_index_to_position(index)] {
            Some(expected) => {
                assert_eq!(expected, batch, "{member} writes different rows for entry {index}")
            }
            empty_slot => *empty_slot = Some(batch.clone()),
        }
    }

    /// Checks that all members have the same state at the same applied index.
    pub(crate) fn check_state_digest(&mut self, member: MemberId, index: Index, digest: u64) {
        let (first_member, expected) = *self.state_digests.entry(index).or_insert((member, digest));
        assert_eq!(
            expected, digest,
            "{first_member} and {member} differ in their state at {index}"
        );
    }

    /// Returns whether no leader was elected in a term after `term`.
    pub(crate) fn is_newest_term(&self, term: Term) -> bool {
        self.leaders.last_key_value().is_none_or(|(newest_term, _)| *newest_term <= term)
    }

    /// Returns the last index that any member knows to be committed.
    pub(crate) fn commit_index(&self) -> Index {
        Index(self.commit_records.len() as u64)
    }

    /// Returns the last index that any member has applied.
    pub(crate) fn applied_index(&self) -> Index {
        Index(self.applied_entries.len() as u64)
    }
}
