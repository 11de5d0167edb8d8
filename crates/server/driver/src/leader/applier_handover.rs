//! Hands leadership over when this member's applier lags, and that of another voter does not.
//!
//! Raft does not wait for the applier, so such a leader would stay in office. No lease would
//! expire, and its backlog would at last stop all writes. An entry that is slow on every member is
//! no reason for an election, so the other voters are asked how far they are.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_types::{Index, MemberId};
use tokio::sync::oneshot::error::TryRecvError;

use crate::consensus::command::Command;
use crate::peers::transport::{CallError, PeerAnswer, PeerCall, PendingAnswer};
use crate::shared::Shared;

/// Election timeouts for which a committed entry may wait for the leader's applier.
const LAG_ELECTIONS: u32 = 5;

/// A leader's view of its own lag.
#[derive(Default)]
pub(crate) struct ApplierHandover {
    /// An index that is not applied yet, and a time at which it was committed.
    goal: Option<(Index, Duration)>,
    queries: BTreeMap<MemberId, PendingAnswer>,
}

impl ApplierHandover {
    /// Checks the lag, and transfers leadership if it is time. Called twice a second.
    pub(crate) fn run(&mut self, shared: &Shared) {
        if !shared.leads() {
            *self = ApplierHandover::default();
            return;
        }
        let now = shared.clock.now();
        let applied = Index(shared.status.applied.load(Ordering::Acquire));
        let Some((goal, since)) = self.goal.filter(|(goal, _)| *goal > applied) else {
            let committed = Index(shared.status.committed.load(Ordering::Acquire));
            *self = ApplierHandover { goal: Some((committed, now)), ..Default::default() };
            return;
        };
        if now < since + LAG_ELECTIONS * shared.options.election_timeout {
            return;
        }
        if let Some(to) = self.successor(shared, goal) {
            // With a full queue, the next attempt follows after the same time.
            let _ = shared.consensus.try_send(Command::TransferLeader(to));
            // Logged afterwards, because the applier may be stuck in the logger.
            tracing::warn!(
                "transferee-member-id" = %to,
                "applied-index" = applied.0,
                lag = ?now.saturating_sub(since),
                "this leader is slow to apply entries: transferring leadership"
            );
            *self = ApplierHandover::default();
            return;
        }
        let voters = shared.membership.load().voters();
        for id in voters.into_iter().filter(|id| *id != shared.identity.member) {
            self.queries.entry(id).or_insert_with(|| shared.transport.call(id, PeerCall::Features));
        }
    }

    /// Takes the responses that have arrived, and returns a voter that has applied `goal`.
    fn successor(&mut self, shared: &Shared, goal: Index) -> Option<MemberId> {
        let unapplied = u64::try_from(shared.stats.unapplied_bytes.get()).unwrap_or(0);
        let stops_writes = unapplied > shared.options.limits.backlog;
        let mut best = None;
        self.queries.retain(|id, answer| {
            let applied = match answer.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Ok(Ok(PeerAnswer::Features(about))) if !about.is_disk_full => about.applied,
                // A Go member does not tell, but cannot be worse than a leader that takes no write.
                Ok(Err(CallError::Refused { .. })) if stops_writes => goal,
                _ => return false,
            };
            best = best.max((applied >= goal).then_some((applied, *id)));
            false
        });
        best.map(|(_, id)| id)
    }
}
