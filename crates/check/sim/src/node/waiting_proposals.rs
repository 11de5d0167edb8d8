//! Tracks proposals that a member has not appended or forwarded yet, in case their callers give up.
//!
//! As in etcd, a proposal that is waiting for a leader must be dropped when its caller gives up.
//! Otherwise it could, for example, acquire a lock for a call that has already failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ctx::SimContext;

/// The IDs of a member's proposals that are not in any log yet.
#[derive(Default)]
pub(super) struct WaitingProposals {
    /// Proposals that the runtime has accepted but not yet passed to Raft.
    pub(super) queued: BTreeSet<u64>,
    /// Proposals that are waiting for a leader, with the local time at which the caller gave up.
    leaderless: BTreeMap<u64, Option<Duration>>,
}

impl WaitingProposals {
    /// Records that Raft has received a proposal.
    pub(super) fn record_proposed(&mut self, id: u64, has_leader: bool) {
        if self.queued.remove(&id) && !has_leader {
            self.leaderless.insert(id, None);
        }
    }

    /// Records that the caller of a proposal gave up at the local time `now`. A proposal that is
    /// still queued may take effect anyway, as it can in etcd when a sync hangs.
    pub(super) fn abandon(&mut self, id: u64, now: Duration) {
        if let Some(abandoned_at) = self.leaderless.get_mut(&id) {
            *abandoned_at = Some(now);
        }
    }

    /// Records that Raft has found a leader. Proposals abandoned at least one tick ago must never
    /// be applied, because the member has had time to notice.
    pub(super) fn record_leader_known(&mut self, ctx: &mut SimContext, now: Duration) {
        let tick = Duration::from_micros(ctx.plan.tick_interval);
        for (id, abandoned_at) in std::mem::take(&mut self.leaderless) {
            if abandoned_at.is_some_and(|abandoned_at| abandoned_at + tick <= now) {
                ctx.stats.increment("proposals abandoned without a leader");
                ctx.checkers.record_abandoned_proposal(id);
            }
        }
    }
}
