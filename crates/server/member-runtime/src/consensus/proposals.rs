//! Tracks proposals that are waiting: for the next replication round, for Raft to accept them, or
//! for their commit.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_raft::{Entry, RaftNodeStatus, Role};
use mainstay_types::{Index, Term};

use crate::consensus::command::{Command, ReadReplySender, reply_all};
use crate::consensus::rounds::ReplicationPacer;
use crate::replies::pending_proposals::PendingProposals;
use crate::request::RequestError;

/// Maximum number of proposals deferred to the next replication round. One more starts it early.
const DEFERRED_PROPOSALS_MAX: usize = 1024;

/// Collects the proposals for a leader's next replication round.
pub(crate) struct ProposalBatcher {
    pacer: ReplicationPacer,
    next_round_at: Option<Duration>,
    /// Empty unless a round is scheduled. Raft has not seen these proposals yet, so if the leader
    /// changes, they are treated as if they had arrived after the change.
    deferred_proposals: Vec<Command>,
}

impl ProposalBatcher {
    pub(super) fn new(round_interval_max: Duration) -> ProposalBatcher {
        ProposalBatcher {
            pacer: ReplicationPacer::new(round_interval_max),
            next_round_at: None,
            deferred_proposals: Vec::new(),
        }
    }

    /// Returns when the next round starts, if one is scheduled. The log thread runs Raft then.
    pub(crate) fn next_round_at(&self) -> Option<Duration> {
        self.next_round_at
    }

    pub(crate) fn deferred_count(&self) -> usize {
        self.deferred_proposals.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.deferred_proposals.len() > DEFERRED_PROPOSALS_MAX
    }

    /// Keeps `command` if it is a proposal that must wait for the next round, or else returns it.
    pub(super) fn defer_or_return(&mut self, command: Command) -> Option<Command> {
        if self.next_round_at.is_none() || !command.is_proposal() {
            return Some(command);
        }
        self.deferred_proposals.push(command);
        None
    }

    /// Records that `entries` are being replicated. If they start a round, returns how long the
    /// next one should wait.
    pub(super) fn record_round(&mut self, now: Duration, entries: &[Entry]) -> Option<Duration> {
        if self.next_round_at.is_some() {
            return None;
        }
        let last_entry = entries.last()?;
        Some(self.pacer.record_replication_round(now, entries.len(), last_entry.index))
    }

    pub(super) fn record_commit(&mut self, now: Duration, index: Index) {
        self.pacer.record_commit(now, index);
    }

    pub(super) fn defer_until(&mut self, next_round_at: Duration) {
        self.next_round_at = Some(next_round_at);
    }

    /// Stops deferring proposals, and returns the deferred ones.
    pub(super) fn take_batch(&mut self) -> Vec<Command> {
        self.next_round_at = None;
        std::mem::take(&mut self.deferred_proposals)
    }
}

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
