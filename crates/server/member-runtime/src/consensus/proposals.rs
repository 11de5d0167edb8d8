//! Tracks proposals that are waiting for Raft to accept them, or for their commit.

use std::collections::BTreeSet;

use mainstay_raft::{RaftNodeStatus, Role};
use mainstay_types::{Index, Term};

use crate::consensus::command::{ReadReplySender, reply_all};
use crate::replies::pending_proposals::PendingProposals;
use crate::request::RequestError;

/// The callers of proposals that have been passed to the Raft node.
#[derive(Default)]
pub(super) struct ProposalWaiters {
    /// IDs of proposals that still had a caller when the Raft node queued them internally.
    queued_ids: Vec<u64>,
    commit_waiters: Vec<CommitWaiter>,
}

/// A caller waiting for the entry with this index and term to be committed.
struct CommitWaiter {
    index: Index,
    term: Term,
    reply_sender: ReadReplySender,
}

impl ProposalWaiters {
    /// Records that the Raft node has queued a proposal whose caller is waiting.
    pub(super) fn record_queued(&mut self, id: u64) {
        self.queued_ids.push(id);
    }

    /// Returns the IDs of the queued proposals that no longer have a caller.
    pub(super) fn take_abandoned(&mut self, pending_proposals: &PendingProposals) -> BTreeSet<u64> {
        self.queued_ids.extract_if(.., |id| !pending_proposals.is_pending(*id)).collect()
    }

    /// Arranges a reply for when the entry that this leader has appended at `index` is committed.
    pub(super) fn add_commit_waiter(
        &mut self,
        index: Index,
        term: Term,
        reply_sender: ReadReplySender,
    ) {
        self.commit_waiters.push(CommitWaiter { index, term, reply_sender });
    }

    /// Replies to the callers whose entry is committed, or whose leader has been deposed.
    pub(super) fn complete_commit_waits(&mut self, status: &RaftNodeStatus) {
        if self.commit_waiters.is_empty() {
            return;
        }

        let is_deposed = |term| status.role != Role::Leader || status.term != term;
        let failed_waiters = self.commit_waiters.extract_if(.., |waiter| is_deposed(waiter.term));
        reply_all(failed_waiters.map(|waiter| waiter.reply_sender), &Err(RequestError::NoLeader));

        let ready_waiters =
            self.commit_waiters.extract_if(.., |waiter| waiter.index <= status.commit);
        reply_all(ready_waiters.map(|waiter| waiter.reply_sender), &Ok(()));
    }
}
