//! Tracks linearizable reads (docs/design/reads.md) and callers that are waiting for a commit.

use std::time::Duration;

use mainstay_raft::Role;
use mainstay_raft_node::RaftInput;
use mainstay_types::{Index, Term};

use super::Consensus;
use crate::consensus::command::{ReadReplySender, reply_all};
use crate::request::RequestError;

/// Time without a confirmation after which waiting reads are logged (etcd's `readIndexRetryTime`).
const SLOW_READ_THRESHOLD: Duration = Duration::from_millis(500);

/// A caller waiting for the entry with this index and term to be committed.
pub(super) struct CommitWaiter {
    index: Index,
    term: Term,
    reply_sender: ReadReplySender,
}

impl Consensus {
    /// Asks Raft to confirm the leader, with one ReadIndex request for all new reads.
    pub(super) fn request_read_index(&mut self) {
        if !self.new_reads.is_empty() {
            self.read_ctx += 1;
            self.unconfirmed_reads.insert(self.read_ctx, std::mem::take(&mut self.new_reads));
            self.feed(RaftInput::ReadIndex(self.read_ctx));
        }
    }

    /// Confirms the reads of `ctx` and of all earlier contexts, because Raft confirms in order.
    pub(super) fn on_read_confirmed(&mut self, ctx: u64, index: Index) {
        self.reads_waiting_since = None;
        let later_reads = self.unconfirmed_reads.split_off(&(ctx + 1));
        let confirmed_reads = std::mem::replace(&mut self.unconfirmed_reads, later_reads);

        for mut reads in confirmed_reads.into_values() {
            reply_all(reads.extract_if(.., |read| !read.needs_view), &Ok(()));
            self.unapplied_reads.entry(index).or_default().extend(reads);
        }
        self.complete_reads();
    }

    /// Replies to the confirmed reads whose read index has been applied.
    pub(super) fn complete_reads(&mut self) {
        if self.unapplied_reads.is_empty() {
            return;
        }

        let later_reads = self.unapplied_reads.split_off(&self.applied_index.next());
        let ready_reads = std::mem::replace(&mut self.unapplied_reads, later_reads);
        reply_all(ready_reads.into_values().flatten(), &Ok(()));
    }

    /// Arranges a reply for when the entry at `index` is committed. Replies `NoLeader` immediately
    /// if Raft did not append an entry there in `term`.
    pub(super) fn register_commit_waiter(
        &mut self,
        index: Index,
        term: Term,
        reply_sender: ReadReplySender,
    ) {
        if self.raft_node.entry_term(index) == Some(term) {
            self.commit_waiters.push(CommitWaiter { index, term, reply_sender });
        } else {
            reply_all(std::iter::once(reply_sender), &Err(RequestError::NoLeader));
        }
    }

    pub(super) fn complete_commit_waits(&mut self) {
        if self.commit_waiters.is_empty() {
            return;
        }

        let status = self.raft_node.status();
        let is_deposed = |term| status.role != Role::Leader || status.term != term;
        let failed_waiters = self.commit_waiters.extract_if(.., |waiter| is_deposed(waiter.term));
        reply_all(failed_waiters.map(|waiter| waiter.reply_sender), &Err(RequestError::NoLeader));

        let ready_waiters =
            self.commit_waiters.extract_if(.., |waiter| waiter.index <= status.commit);
        reply_all(ready_waiters.map(|waiter| waiter.reply_sender), &Ok(()));
    }

    pub(super) fn fail_all_reads(&mut self, error: &RequestError) {
        let unconfirmed_reads = std::mem::take(&mut self.unconfirmed_reads).into_values();
        let unapplied_reads = std::mem::take(&mut self.unapplied_reads).into_values();
        reply_all(unconfirmed_reads.chain(unapplied_reads).flatten(), &Err(error.clone()));
    }

    /// Logs upstream's warning while reads remain unconfirmed. The Raft node does the retrying.
    pub(super) fn warn_about_slow_reads(&mut self, now: Duration) {
        let Some(&oldest_ctx) = self.unconfirmed_reads.keys().next() else {
            self.reads_waiting_since = None;
            return;
        };

        let wait_start = self.reads_waiting_since.get_or_insert(now);
        if now >= *wait_start + SLOW_READ_THRESHOLD {
            *wait_start = now;
            tracing::warn!(
                "sent-request-id" = oldest_ctx,
                "retry-timeout" = ?SLOW_READ_THRESHOLD,
                "waiting for ReadIndex response took too long, retrying"
            );
        }
    }

    /// Drops reads whose callers gave up. Without a leader no reply would ever remove them.
    pub(super) fn drop_cancelled_reads(&mut self) {
        let retain_active = |reads: &mut Vec<ReadReplySender>| {
            reads.retain(|read| !read.is_closed());
            !reads.is_empty()
        };
        self.unconfirmed_reads.retain(|_, reads| retain_active(reads));
        self.unapplied_reads.retain(|_, reads| retain_active(reads));
    }
}
