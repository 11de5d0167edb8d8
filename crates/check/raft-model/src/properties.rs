//! What must never happen, and what must happen in some run for a scenario to be meaningful.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_raft::Role;
use mainstay_raft_node::RaftNode;
use mainstay_types::{Index, MemberId, Term};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    /// A read misses an entry that some member had applied before the read began.
    StaleRead,
    /// One term has had two leaders.
    TwoLeaders,
    /// A later leader lacks a committed entry, or a member has committed another in its place.
    CommittedEntryLost,
    /// A member has found an inconsistency that makes it exit.
    MemberHalted,
    /// The client's write is applied at two indexes.
    ExecutedTwice,
    /// A proposal with a term is sent to another member than the leader of that term.
    ProposalMisdirected,
}

/// A situation that shows that a rule was exercised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Milestone {
    /// The only member serves a read from its own state.
    LocalRead,
    /// The only voter leads, but may not serve a read from its own state.
    LocalReadRefused,
    /// A leader answers a forwarded read without heartbeats.
    ShortcutTaken,
    /// It does so while the reader has applied a different set of voters.
    ShortcutWithOtherVoters,
    /// A leader sends heartbeats for a forwarded read.
    ShortcutRefused,
    /// A reader receives the response of an earlier term's leader.
    OutdatedResponse,
    /// A read completes after a ReadIndex request.
    ConfirmedRead,
    /// The leaders of two terms have different sets of voters.
    LeadersWithOtherVoters,
    /// A member that has lost the end of its log rejects a candidate.
    VoteWithheld,
    /// Such a member has caught up, and grants a vote.
    VoteAfterCatchUp,
    /// A member ignores a removed member's message.
    RemovedMemberIgnored,
    /// The client's write is applied in a later term than that of its first proposal.
    WriteProposedAgain,
    /// A bound proposal reaches a member that no longer leads in its term.
    OutdatedProposal,
    /// A member installs a snapshot while its client is waiting.
    SnapshotDuringWrite,
}

#[derive(Clone, Hash)]
struct CommittedEntry {
    /// Identifies the entry at its index, since a term has only one leader.
    term: Term,
    committed_in: Term,
}

/// What has happened in a run, even if the members have forgotten it.
#[derive(Clone, Default, Hash)]
pub(crate) struct History {
    leaders: BTreeMap<Term, MemberId>,
    committed: BTreeMap<Index, CommittedEntry>,
    /// The highest index that any member has applied, and may have shown to a client.
    pub(crate) visible_index: Index,
    /// The indexes at which the client's write was applied.
    write_indexes: BTreeSet<Index>,
}

impl History {
    /// Returns whether `id` has been the leader of `term`.
    pub(crate) fn has_led(&self, id: MemberId, term: Term) -> bool {
        self.leaders.get(&term) == Some(&id)
    }

    /// Adds the indexes at which one member has applied the client's write.
    pub(crate) fn record_writes(&mut self, indexes: &BTreeSet<Index>) -> Result<(), Violation> {
        self.write_indexes.extend(indexes);
        if self.write_indexes.len() > 1 { Err(Violation::ExecutedTwice) } else { Ok(()) }
    }

    /// Adds the state of `node`, and checks it against everything that was recorded before.
    pub(crate) fn record(
        &mut self,
        node: &RaftNode,
        applied_index: Index,
    ) -> Result<(), Violation> {
        let status = node.status();
        let is_leader = status.role == Role::Leader;
        self.visible_index = self.visible_index.max(applied_index);

        if is_leader {
            let first_leader = *self.leaders.entry(status.term).or_insert(status.id);
            if first_leader != status.id {
                return Err(Violation::TwoLeaders);
            }
        }

        // Of the compacted entries, only the last one's term is known.
        let first_index = Index(status.first.0.saturating_sub(1).max(1));
        for index in (first_index.0..=status.commit.0).map(Index) {
            let term = node.entry_term(index).expect("the entry is in the log");
            self.committed
                .entry(index)
                .or_insert(CommittedEntry { term, committed_in: status.term });
        }
        for (&index, entry) in self.committed.range(first_index..) {
            let is_required =
                index <= status.commit || (is_leader && status.term >= entry.committed_in);
            if is_required && node.entry_term(index) != Some(entry.term) {
                return Err(Violation::CommittedEntryLost);
            }
        }
        Ok(())
    }
}
