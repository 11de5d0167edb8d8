//! What must never happen, and what must happen in some run for a scenario to be meaningful.

use std::collections::BTreeMap;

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
}

impl History {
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

        for index in (1..=status.commit.0).map(Index) {
            let term = node.entry_term(index).expect("logs are never compacted");
            self.committed
                .entry(index)
                .or_insert(CommittedEntry { term, committed_in: status.term });
        }
        for (&index, entry) in &self.committed {
            let is_required =
                index <= status.commit || (is_leader && status.term >= entry.committed_in);
            if is_required && node.entry_term(index) != Some(entry.term) {
                return Err(Violation::CommittedEntryLost);
            }
        }
        Ok(())
    }
}
