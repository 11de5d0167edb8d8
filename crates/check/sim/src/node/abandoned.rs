//! Follows the proposals that have not left their member, whose callers may give up.
//!
//! As in etcd, a proposal that waits for a leader ends with its caller. It could otherwise take a
//! lock for a call that has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ctx::Ctx;

/// Proposals of a member that no log has yet, by their ids.
#[derive(Default)]
pub(super) struct WaitingProposals {
    /// Proposals that the driver has accepted, but not given to raft.
    pub(super) queued: BTreeSet<u64>,
    /// Proposals that wait for a leader, with the member's time at which their caller has left.
    leaderless: BTreeMap<u64, Option<Duration>>,
}

impl WaitingProposals {
    /// Records that raft has got a proposal.
    pub(super) fn taken(&mut self, id: u64, has_leader: bool) {
        if self.queued.remove(&id) && !has_leader {
            self.leaderless.insert(id, None);
        }
    }

    /// Records that the caller of a proposal has left at the member's time `now`. A proposal that is
    /// still queued may take effect, as in etcd behind a sync that hangs.
    pub(super) fn abandon(&mut self, id: u64, now: Duration) {
        if let Some(left_at) = self.leaderless.get_mut(&id) {
            *left_at = Some(now);
        }
    }

    /// Records that raft knows a leader. The member has had one tick to notice that a caller is gone.
    pub(super) fn leader_known(&mut self, ctx: &mut Ctx, now: Duration) {
        let tick = Duration::from_micros(ctx.plan.tick);
        for (id, left_at) in std::mem::take(&mut self.leaderless) {
            if left_at.is_some_and(|left_at| left_at + tick <= now) {
                ctx.stats.count("proposals abandoned without a leader");
                ctx.checkers.record_abandoned(id);
            }
        }
    }
}
