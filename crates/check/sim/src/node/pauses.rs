//! Finds the pauses in a member's writes, after which its disk must know the last one as committed.

use std::time::Duration;

use mainstay_backend::Batch;
use mainstay_raft::NodeStatus;
use mainstay_types::Index;

use super::RunningNode;
use crate::ctx::Ctx;
use crate::plan::{MS, Time};

/// Time beyond the interval of the db's commits, after which a tick has the commit index synced.
const MARGIN: Time = 100 * MS;

/// The current pause of a member.
#[derive(Default)]
pub(super) struct Pause {
    /// The last applied entry that has written rows, until the checker knows of it.
    last_write: Option<Index>,
    /// Raft's ticks since the log has got its last committed entry.
    ticks: u64,
    /// The member's time of the last tick. A start feeds several ticks at once.
    ticked_at: Duration,
}

impl Pause {
    pub(super) fn applied(&mut self, index: Index, batch: &Batch) {
        if !batch.is_empty() {
            self.last_write = Some(index);
        }
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.ticks += u64::from(std::mem::replace(&mut self.ticked_at, now) != now);
    }
}

impl RunningNode {
    /// Tells the checker of the last write, once the pause is long enough and the log is idle. Any
    /// other part may lag. Raft had the status `before` ahead of this event.
    pub(super) fn check_pause(&mut self, ctx: &mut Ctx, before: &NodeStatus) {
        let committed = |status: &NodeStatus| status.commit.min(status.durable);
        if committed(before) != committed(&self.status) {
            self.pause.ticks = 0;
        }
        // The first tick may belong to the turn with the commit, and the second one notices it.
        if self.pause.ticks >= 2 + (ctx.plan.commit + MARGIN).div_ceil(ctx.plan.tick)
            && self.pause.last_write.is_some()
            && self.is_log_idle()
            && let Some(index) = self.pause.last_write.take()
        {
            ctx.stats.count("pauses of the writes");
            ctx.checkers.members.writes_paused(self.id, index);
        }
    }
}
