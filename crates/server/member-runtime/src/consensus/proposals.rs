//! Tracks the callers that wait for a leader's proposal to be committed.

use mainstay_raft::{RaftNodeStatus, Role};
use mainstay_types::{Index, Term};

use crate::consensus::command::{ReadReplySender, reply_all};
use crate::request::RequestError;

/// The callers of proposals that have been passed to the Raft node.
#[derive(Default)]
pub(super) struct ProposalWaiters {
    commit_waiters: Vec<CommitWaiter>,
}

/// A caller waiting for the entry with this index and term to be committed.
struct CommitWaiter {
    index: Index,
    term: Term,
    reply_sender: ReadReplySender,
}

impl ProposalWaiters {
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
