//! Checks that the queues between a client and the db file stay within their limits.

use mainstay_raft::{NodeStatus, Role};

use super::RunningNode;
use super::observer::WATCH_QUEUE_BYTES;
use crate::ctx::Ctx;

/// Most bytes of one entry or its rows, with a slice of a compaction. Limits hold give or take so
/// many.
const ITEM_BYTES_MAX: u64 = 6_000;
/// Kinds of orders for the apply thread that have neither entries nor a snapshot.
const OTHER_APPLY_ORDERS: usize = 4;

impl RunningNode {
    /// Checks the limits after an event, before which raft had the status `before`.
    pub(super) fn check_limits(&mut self, ctx: &mut Ctx, before: &NodeStatus) {
        let id = self.id;
        let status = self.status;
        let limits = ctx.plan.limits;
        let memory = self.member.core().memory();
        let queues = self.member.queues();
        let overlay = self.handle().backend().pending_bytes();
        let backlog = std::mem::replace(&mut self.unapplied_bytes, memory.unapplied);
        let log_bytes = std::mem::replace(&mut self.log_bytes, queues.log_bytes);
        // One message may bring all that a follower lacks, so the rule is that a full queue does
        // not grow. A leader still appends its first entry, revocations and checkpoints.
        let lags = before.applied < before.commit && status.applied == before.applied;
        let has_taken = status.last > before.last && status.first == before.first;
        if lags && has_taken && status.role != Role::Leader && before.role != Role::Leader {
            assert!(
                backlog <= limits.backlog,
                "{id} takes entries behind {backlog} unapplied bytes"
            );
        }
        if queues.log_bytes > log_bytes && status.durable == before.durable && self.is_log_stalled()
        {
            assert!(log_bytes <= 2 * limits.backlog, "{id} adds to {log_bytes} bytes for its log");
        }
        let check = |what: &str, bytes: u64, limit: u64| {
            assert!(bytes <= limit + ITEM_BYTES_MAX, "{id} holds {bytes} bytes of {what}");
        };
        check("proposals for raft", queues.proposal_bytes, 2 * limits.proposals);
        check("waiting proposals", memory.proposals, 2 * limits.proposals);
        let is_db_full = self.member.space().db_full;
        let (old_overlay, was_db_full) =
            std::mem::replace(&mut self.overlay, (overlay, is_db_full));
        if overlay > old_overlay && !was_db_full && !is_db_full {
            check("rows for the db", overlay, 2 * limits.overlay);
        }
        check("rows for a full disk", overlay, limits.overlay_on_full_disk());
        if status.applied > before.applied {
            check("applied entries", memory.applied, limits.catchup);
        }
        assert!(queues.watch_bytes <= WATCH_QUEUE_BYTES, "{id} queues too many events");
        let orders = queues.other_apply_orders;
        assert!(orders <= OTHER_APPLY_ORDERS, "{id} has {orders} orders without entries queued");
        if status.last > before.last {
            ctx.stats.add("full backlogs", u64::from(memory.unapplied > limits.backlog));
            ctx.stats.add("full overlays", u64::from(overlay >= limits.overlay));
        }
    }
}
