//! The part of consensus that deals with linearizable reads (docs/design/reads.md), and with
//! callers that wait for a commit.

use std::time::Duration;

use mainstay_raft::Role;
use mainstay_raft_node::Input;
use mainstay_types::{Index, Term};

use super::Consensus;
use crate::consensus::command::{ReadReplySender, reply_all};
use crate::request::RequestError;

/// Time without a confirmation after which waiting reads are logged (etcd's `readIndexRetryTime`).
const SLOW_READ: Duration = Duration::from_millis(500);

impl Consensus {
    /// Asks raft to confirm the leader, once for all reads of this turn.
    pub(super) fn request_read_index(&mut self) {
        if !self.new_reads.is_empty() {
            self.read_ctx += 1;
            self.unconfirmed_reads.insert(self.read_ctx, std::mem::take(&mut self.new_reads));
            self.feed(Input::ReadIndex(self.read_ctx));
        }
    }

    /// Confirms the reads of `ctx` and of all earlier contexts, because raft confirms in order.
    pub(super) fn read_confirmed(&mut self, ctx: u64, index: Index) {
        self.reads_waiting_since = None;
        let later = self.unconfirmed_reads.split_off(&(ctx + 1));
        for (_, mut slots) in std::mem::replace(&mut self.unconfirmed_reads, later) {
            reply_all(slots.extract_if(.., |slot| !slot.needs_view), &Ok(()));
            self.unapplied_reads.entry(index).or_default().extend(slots);
        }
        self.complete_reads();
    }

    pub(super) fn complete_reads(&mut self) {
        if self.unapplied_reads.is_empty() {
            return;
        }
        let later = self.unapplied_reads.split_off(&self.applied.next());
        let ready = std::mem::replace(&mut self.unapplied_reads, later);
        reply_all(ready.into_values().flatten(), &Ok(()));
    }

    /// Waits for the commit of a leader's proposal, if raft has appended it at `index`.
    pub(super) fn await_commit(&mut self, index: Index, term: Term, slot: ReadReplySender) {
        if self.member.entry_term(index) == Some(term) {
            self.uncommitted.push((index, term, slot));
        } else {
            reply_all(std::iter::once(slot), &Err(RequestError::NoLeader));
        }
    }

    pub(super) fn complete_commit_waits(&mut self) {
        if self.uncommitted.is_empty() {
            return;
        }
        let status = self.member.status();
        let is_deposed = |term| status.role != Role::Leader || status.term != term;
        let failed = self.uncommitted.extract_if(.., |(_, term, _)| is_deposed(*term));
        reply_all(failed.map(|(.., slot)| slot), &Err(RequestError::NoLeader));
        let committed = self.uncommitted.extract_if(.., |(index, ..)| *index <= status.commit);
        reply_all(committed.map(|(.., slot)| slot), &Ok(()));
    }

    pub(super) fn refuse_all_reads(&mut self, error: &RequestError) {
        let asking = std::mem::take(&mut self.unconfirmed_reads).into_values();
        let waiting = std::mem::take(&mut self.unapplied_reads).into_values();
        reply_all(asking.chain(waiting).flatten(), &Err(error.clone()));
    }

    /// Warns in etcd's words while the leader confirms no read. The member repeats the request.
    pub(super) fn warn_of_slow_reads(&mut self, now: Duration) {
        let Some(&oldest) = self.unconfirmed_reads.keys().next() else {
            self.reads_waiting_since = None;
            return;
        };
        let since = self.reads_waiting_since.get_or_insert(now);
        if now >= *since + SLOW_READ {
            *since = now;
            tracing::warn!(
                "sent-request-id" = oldest,
                "retry-timeout" = ?SLOW_READ,
                "waiting for ReadIndex response took too long, retrying"
            );
        }
    }

    /// Drops reads whose callers gave up. Without a leader no reply would ever remove them.
    pub(super) fn drop_cancelled_reads(&mut self) {
        let waits = |slots: &mut Vec<ReadReplySender>| {
            slots.retain(|slot| !slot.is_closed());
            !slots.is_empty()
        };
        self.unconfirmed_reads.retain(|_, slots| waits(slots));
        self.unapplied_reads.retain(|_, slots| waits(slots));
    }
}
