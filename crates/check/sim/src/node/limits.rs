//! Checks that the queues between a client and the database file stay within their limits.

use mainstay_raft::{RaftNodeStatus, Role};

use super::RunningNode;
use super::observer::WATCH_QUEUE_BYTES;
use crate::ctx::SimContext;

/// Maximum size of one entry, or of its rows plus one compaction step. A queue may exceed its
/// limit by this much.
const ITEM_BYTES_MAX: u64 = 6_000;
/// Number of kinds of applier commands that carry neither entries nor a snapshot.
const APPLY_CONTROL_COMMANDS_MAX: usize = 4;
/// Number of requests for the log that need no new entry, such as responses to each peer's votes.
const IDLE_LOG_REQUESTS_MAX: u64 = 32;

impl RunningNode {
    /// Checks all queue limits after an event. `old_status` is Raft's status before the event.
    pub(super) fn check_queue_limits(&mut self, ctx: &mut SimContext, old_status: &RaftNodeStatus) {
        let id = self.id;
        let status = self.status;
        let limits = ctx.plan.limits;
        let memory = self.member.raft_node().memory_usage();
        let queues = self.member.queue_sizes();
        let buffered_row_bytes = self.handle().backend().pending_bytes();
        let old_backlog_bytes = std::mem::replace(&mut self.unapplied_bytes, memory.unapplied);

        // A single message may carry everything that a follower lacks, so the rule is only that a
        // full queue must not grow. Leaders are exempt, because they still append their first
        // entry, lease revocations and lease checkpoints.
        let is_applier_stuck =
            old_status.applied < old_status.commit && status.applied == old_status.applied;
        let has_appended = status.last > old_status.last && status.first == old_status.first;
        if is_applier_stuck
            && has_appended
            && status.role != Role::Leader
            && old_status.role != Role::Leader
        {
            assert!(
                old_backlog_bytes <= limits.backlog,
                "{id} accepts entries despite {old_backlog_bytes} unapplied bytes"
            );
        }
        self.check_log_queue(old_status, queues.log_bytes);

        let check_limit = |queue_name: &str, bytes: u64, limit: u64| {
            assert!(bytes <= limit + ITEM_BYTES_MAX, "{id} holds {bytes} bytes of {queue_name}");
        };
        check_limit("proposals for raft", queues.proposal_bytes, 2 * limits.proposals);
        check_limit("waiting proposals", memory.proposals, 2 * limits.proposals);

        let is_db_full = self.member.disk_space_status().is_db_full;
        let old_buffered_row_bytes =
            std::mem::replace(&mut self.buffered_row_bytes, buffered_row_bytes);
        let was_db_full = std::mem::replace(&mut self.was_db_full, is_db_full);
        if buffered_row_bytes > old_buffered_row_bytes && !was_db_full && !is_db_full {
            check_limit("rows for the db", buffered_row_bytes, 2 * limits.overlay);
        }
        check_limit(
            "rows for a full disk",
            buffered_row_bytes,
            limits.buffered_rows_limit_on_full_disk(),
        );

        if status.applied > old_status.applied {
            check_limit("applied entries", memory.applied, limits.catchup);
        }
        assert!(queues.watch_bytes <= WATCH_QUEUE_BYTES, "{id} queues too many events");
        let command_count = queues.apply_control_commands;
        assert!(
            command_count <= APPLY_CONTROL_COMMANDS_MAX,
            "{id} has {command_count} control commands in its apply queue"
        );

        if status.last > old_status.last {
            ctx.stats.add("full backlogs", u64::from(memory.unapplied > limits.backlog));
            ctx.stats.add("full overlays", u64::from(buffered_row_bytes >= limits.overlay));
        }
    }

    /// Checks that only news adds to the log's queue, so that a disk can hang for any time. Each
    /// entry may still be acknowledged separately.
    fn check_log_queue(&mut self, old_status: &RaftNodeStatus, log_bytes: u64) {
        let old_log_bytes = std::mem::replace(&mut self.log_bytes, log_bytes);
        let position = |status: &RaftNodeStatus| (status.term, status.last, status.commit);
        if position(&self.status) != position(old_status) || log_bytes < old_log_bytes {
            self.idle_log_requests = 0;
        } else if log_bytes > old_log_bytes {
            self.idle_log_requests += 1;
        }

        let unapplied_count = self.status.last.0 - self.status.applied.0;
        assert!(
            self.idle_log_requests <= unapplied_count + IDLE_LOG_REQUESTS_MAX,
            "{} has queued {} requests for its log without any news",
            self.id,
            self.idle_log_requests
        );
    }
}
