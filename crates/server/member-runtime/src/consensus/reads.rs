//! Tracks linearizable reads (docs/design/reads.md).
//!
//! # Invariants
//!
//! - A confirmed read context was issued here. Contexts never come from peers: the Raft node sends
//!   its own request IDs, and drops responses whose ID it has not issued since startup.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_types::Index;

use crate::consensus::command::{ReadReplySender, reply_all};
use crate::request::RequestError;

/// Time without a confirmation after which waiting reads are logged (etcd's `readIndexRetryTime`).
const SLOW_READ_THRESHOLD: Duration = Duration::from_millis(500);

/// The linearizable reads that have no reply yet.
#[derive(Default)]
pub(super) struct PendingReads {
    /// Context of the most recent ReadIndex request. The first one is 1.
    last_ctx: u64,
    /// Time since which reads have been waiting without a confirmation or a warning.
    waiting_since: Option<Duration>,
    /// Reads for which no ReadIndex request has been made yet.
    new_reads: Vec<ReadReplySender>,
    /// Reads that wait for this member to become available, or to be turned away.
    held_reads: Vec<ReadReplySender>,
    /// Reads that wait for Raft to confirm the leader, by context.
    unconfirmed_reads: BTreeMap<u64, Vec<ReadReplySender>>,
    /// Confirmed reads that wait for their index to be applied.
    unapplied_reads: BTreeMap<Index, Vec<ReadReplySender>>,
}

impl PendingReads {
    pub(super) fn add(&mut self, read: ReadReplySender) {
        self.new_reads.push(read);
    }

    /// Returns the context of one ReadIndex request for all new reads, if there are any. While the
    /// member is unavailable, those that may be turned away are held back.
    pub(super) fn issue_context(&mut self, is_available: bool) -> Option<u64> {
        if is_available {
            self.new_reads.append(&mut self.held_reads);
        } else {
            let reads = self.new_reads.extract_if(.., |read| read.turn_away_at.is_some());
            self.held_reads.extend(reads);
        }
        if self.new_reads.is_empty() {
            return None;
        }

        self.last_ctx += 1;
        self.unconfirmed_reads.insert(self.last_ctx, std::mem::take(&mut self.new_reads));
        Some(self.last_ctx)
    }

    /// Confirms the reads of `ctx` and of all earlier contexts, because Raft confirms in order.
    pub(super) fn confirm(&mut self, ctx: u64, index: Index) {
        assert!(
            (1..=self.last_ctx).contains(&ctx),
            "a confirmed read context must have been issued here: {ctx} is not in 1..={}",
            self.last_ctx
        );

        self.waiting_since = None;
        let later_reads = self.unconfirmed_reads.split_off(&(ctx + 1));
        let confirmed_reads = std::mem::replace(&mut self.unconfirmed_reads, later_reads);

        for mut reads in confirmed_reads.into_values() {
            reply_all(reads.extract_if(.., |read| !read.needs_view), &Ok(()));
            self.unapplied_reads.entry(index).or_default().extend(reads);
        }
    }

    /// Replies to the confirmed reads whose read index has been applied.
    pub(super) fn complete_up_to(&mut self, applied_index: Index) {
        if self.unapplied_reads.is_empty() {
            return;
        }

        let later_reads = self.unapplied_reads.split_off(&applied_index.next());
        let ready_reads = std::mem::replace(&mut self.unapplied_reads, later_reads);
        reply_all(ready_reads.into_values().flatten(), &Ok(()));
    }

    /// Turns away the reads whose clients have waited long enough for this unavailable member.
    ///
    /// Confirmed reads stay. On a slow disk they need two syncs, and the member is unavailable
    /// during each, so a client with one endpoint would never get a response.
    pub(super) fn turn_away(&mut self, now: Duration) {
        let is_due = |read: &mut ReadReplySender| read.turn_away_at.is_some_and(|time| time <= now);
        let lists = self.unconfirmed_reads.values_mut().chain([&mut self.held_reads]);
        let due_reads = lists.flat_map(|reads| reads.extract_if(.., is_due));
        reply_all(due_reads, &Err(RequestError::TurnedAway));
    }

    pub(super) fn fail_all(&mut self, error: &RequestError) {
        reply_all(self.held_reads.drain(..), &Err(error.clone()));
        let unconfirmed_reads = std::mem::take(&mut self.unconfirmed_reads).into_values();
        let unapplied_reads = std::mem::take(&mut self.unapplied_reads).into_values();
        reply_all(unconfirmed_reads.chain(unapplied_reads).flatten(), &Err(error.clone()));
    }

    /// Logs upstream's warning while reads remain unconfirmed. The Raft node does the retrying.
    pub(super) fn warn_if_slow(&mut self, now: Duration) {
        let Some(&oldest_ctx) = self.unconfirmed_reads.keys().next() else {
            self.waiting_since = None;
            return;
        };

        let wait_start = self.waiting_since.get_or_insert(now);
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
    pub(super) fn drop_cancelled(&mut self) {
        let retain_active = |reads: &mut Vec<ReadReplySender>| {
            reads.retain(|read| !read.is_closed());
            !reads.is_empty()
        };
        retain_active(&mut self.held_reads);
        self.unconfirmed_reads.retain(|_, reads| retain_active(reads));
        self.unapplied_reads.retain(|_, reads| retain_active(reads));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "a confirmed read context must have been issued here")]
    fn confirming_unissued_context_panics() {
        let mut reads = PendingReads::default();
        let (read, _reply) = ReadReplySender::new();
        reads.add(read);
        let ctx = reads.issue_context(true).expect("a read is waiting");
        reads.confirm(ctx + 1, Index(1));
    }
}
