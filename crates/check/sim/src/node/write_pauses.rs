//! Detects pauses in a member's writes. After a pause, the commit index on disk must cover the last
//! write.

use std::time::Duration;

use mainstay_backend::Batch;
use mainstay_raft::RaftNodeStatus;
use mainstay_types::Index;

use super::RunningNode;
use crate::ctx::SimContext;
use crate::plan::{MS, Time};

/// Grace period after the database commit interval, within which the commit index must be synced.
const SYNC_MARGIN: Time = 100 * MS;

/// Measures how long a member has gone without writes.
#[derive(Default)]
pub(super) struct WritePause {
    /// Index of the last applied entry that wrote rows, until it is reported to the checker.
    last_write: Option<Index>,
    /// Number of Raft ticks since an entry last became both committed and durable.
    idle_ticks: u64,
    /// Local time of the last tick. Startup feeds Raft a burst of ticks, which counts as one.
    last_tick_time: Duration,
}

impl WritePause {
    pub(super) fn record_applied(&mut self, index: Index, batch: &Batch) {
        if !batch.is_empty() {
            self.last_write = Some(index);
        }
    }

    pub(super) fn record_tick(&mut self, now: Duration) {
        if now != self.last_tick_time {
            self.last_tick_time = now;
            self.idle_ticks += 1;
        }
    }
}

impl RunningNode {
    /// Reports the last write to the checker once the member has been idle long enough to sync its
    /// commit index. The log thread must have finished its work, but other threads may lag.
    /// `old_status` is Raft's status before the current event.
    pub(super) fn check_write_pause(&mut self, ctx: &mut SimContext, old_status: &RaftNodeStatus) {
        let durable_commit = |status: &RaftNodeStatus| status.commit.min(status.durable);
        if durable_commit(old_status) != durable_commit(&self.status) {
            self.write_pause.idle_ticks = 0;
        }

        // Allow two extra ticks. The first may be processed together with the commit, in which
        // case the runtime notices the commit only at the second.
        let required_ticks =
            2 + (ctx.plan.db_commit_interval + SYNC_MARGIN).div_ceil(ctx.plan.tick_interval);
        if self.write_pause.idle_ticks >= required_ticks
            && self.write_pause.last_write.is_some()
            && self.is_log_idle()
            && let Some(index) = self.write_pause.last_write.take()
        {
            ctx.stats.increment("pauses of the writes");
            ctx.checkers.members.record_write_pause(self.id, index);
        }
    }
}
