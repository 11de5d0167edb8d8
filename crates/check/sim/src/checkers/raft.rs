//! Checker for raft's invariants (paper, figure 3).

use std::collections::BTreeMap;

use mainstay_backend::Batch;
use mainstay_raft::{Entry, NodeStatus};
use mainstay_raft_node::MemberCore;
use mainstay_types::{Index, MemberId, Term};

/// Entry that was in the log of any member.
#[derive(Debug)]
struct Logged {
    entry: Entry,
    /// Term of the previous entry, if known.
    before: Option<Term>,
    by: MemberId,
}

/// Term of a committed entry.
#[derive(Clone, Copy, Debug)]
struct Committed {
    term: Term,
    /// Term in which a member first reported the commit. The real commit was in this term or
    /// earlier.
    seen_in: Term,
}

/// History of the run.
#[derive(Default)]
pub(crate) struct RaftChecker {
    leaders: BTreeMap<Term, MemberId>,
    logged: Vec<Vec<Logged>>,
    committed: Vec<Option<Committed>>,
    applied: Vec<Entry>,
    batches: Vec<Option<Batch>>,
    digests: BTreeMap<Index, (MemberId, u64)>,
}

fn position(index: Index) -> usize {
    (index.0 - 1) as usize
}

impl RaftChecker {
    /// Checks a new leader. Election safety: each term has at most one leader. Leader completeness:
    /// its log has all entries that were committed in earlier terms.
    pub(crate) fn check_elected(&mut self, core: &MemberCore, status: &NodeStatus) {
        let before = self.leaders.insert(status.term, status.id);
        if let Some(other) = before {
            assert_eq!(other, status.id, "two leaders in term {}", status.term);
        }
        for (at, committed) in self.committed.iter().enumerate() {
            let index = Index(at as u64 + 1);
            let Some(committed) = committed.filter(|committed| committed.seen_in < status.term)
            else {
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
                continue;
            }
            let term = core.entry_term(index);
            assert!(
                term == Some(committed.term),
                "{} leads term {} with entry {index} of term {term:?}; committed is that of {}",
                status.id,
                status.term,
                committed.term
            );
        }
    }

    /// Checks log matching: entries with equal index and term are equal, and so are all entries
    /// before them.
    pub(crate) fn check_logged(&mut self, by: MemberId, before: Option<Term>, entries: &[Entry]) {
        let mut before = before;
        for entry in entries {
            let at = position(entry.index);
            if self.logged.len() <= at {
                self.logged.resize_with(at + 1, Vec::new);
            }
            let known = self.logged[at].iter_mut().find(|known| known.entry.term == entry.term);
            match known {
                Some(known) => {
                    let one = known.by;
                    let other = by;
                    assert_eq!(known.entry, *entry, "{one} and {other} have different entries");
                    if let (Some(theirs), Some(ours)) = (known.before, before) {
                        assert_eq!(
                            theirs, ours,
                            "{one} and {other} part before entry {} of term {}",
                            entry.index, entry.term
                        );
                    }
                }
                None => self.logged[at].push(Logged { entry: entry.clone(), before, by }),
            }
            before = Some(entry.term);
        }
    }

    /// Checks that a commit index never falls, and that committed entries never change.
    pub(crate) fn check_committed(&mut self, core: &MemberCore, status: &NodeStatus, seen: Index) {
        assert!(seen <= status.commit, "the commit index of {} falls from {seen}", status.id);
        if self.committed.len() < status.commit.0 as usize {
            self.committed.resize(status.commit.0 as usize, None);
        }
        for at in seen.0 + 1..=status.commit.0 {
            let index = Index(at);
            let Some(term) = core.entry_term(index) else { continue };
            match &mut self.committed[position(index)] {
                Some(known) => {
                    assert!(
                        known.term == term,
                        "{} commits entry {index} of term {term}; another committed that of {}",
                        status.id,
                        known.term
                    );
                    known.seen_in = known.seen_in.min(status.term);
                }
                free => *free = Some(Committed { term, seen_in: status.term }),
            }
        }
    }

    /// Checks state machine safety: all members apply the same entry at an index. Returns whether
    /// this is the first one.
    pub(crate) fn check_applying(&mut self, by: MemberId, entry: &Entry) -> bool {
        let at = position(entry.index);
        if let Some(known) = self.applied.get(at) {
            assert_eq!(known, entry, "{by} applies another entry than the others");
            return false;
        }
        assert_eq!(at, self.applied.len(), "{by} applies {} too early", entry.index);
        self.applied.push(entry.clone());
        self.batches.push(None);
        true
    }

    /// Checks that an entry writes equal rows on all members.
    pub(crate) fn check_batch(&mut self, by: MemberId, index: Index, batch: &Batch) {
        match &mut self.batches[position(index)] {
            Some(known) => assert_eq!(known, batch, "{by} writes other rows for entry {index}"),
            free => *free = Some(batch.clone()),
        }
    }

    /// Checks that members have equal states at equal indexes.
    pub(crate) fn check_digest(&mut self, by: MemberId, index: Index, digest: u64) {
        let (first, known) = *self.digests.entry(index).or_insert((by, digest));
        assert_eq!(known, digest, "{first} and {by} differ in their state at {index}");
    }

    /// Returns whether no leader was elected in a term after `term`.
    pub(crate) fn is_newest_term(&self, term: Term) -> bool {
        self.leaders.last_key_value().is_none_or(|(newest, _)| *newest <= term)
    }

    /// Returns the last index that any member knows to be committed.
    pub(crate) fn commit_index(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// Returns the last index that any member has applied.
    pub(crate) fn applied_index(&self) -> Index {
        Index(self.applied.len() as u64)
    }
}
