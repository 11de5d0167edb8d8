//! Stops writes before the key index outgrows the memory limit (docs/design/back-pressure.md).
//!
//! This runs on every tick, because the index can grow by tens of megabytes per second.

use mainstay_apply::FULL_MEMORY_ALARM;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft_node::RaftInput;
use pb::alarm_request::AlarmAction;

use super::Consensus;

/// Memory for an idle process and for queues of the minimum size, in bytes.
const PROCESS_BYTES: usize = 32 << 20;

/// Returns the size in bytes up to which the state may grow. Three sixteenths of the limit remain
/// for clients and writes in flight or, at startup, for log entries and the sorting of rows.
fn state_bytes_max(memory_limit: usize) -> usize {
    (memory_limit / 16 * 13).saturating_sub(PROCESS_BYTES).max(memory_limit / 4)
}

impl Consensus {
    /// Tells Raft whether this member's state is too large to grow further.
    pub(super) fn check_memory(&mut self) {
        let state_bytes = self.shared.published.required_memory_bytes();
        let memory_limit = self.shared.options.memory.limit();
        let mut bytes_max = state_bytes_max(memory_limit);
        if self.is_memory_full {
            // Keep the alarm from flapping while writes compete with a compaction.
            bytes_max -= bytes_max / 32;
        }

        let is_full = state_bytes > bytes_max;
        if std::mem::replace(&mut self.is_memory_full, is_full) == is_full {
            return;
        }

        self.feed(RaftInput::MemoryFull(is_full));
        if is_full {
            tracing::warn!(
                "required-bytes" = state_bytes,
                "memory-limit-bytes" = memory_limit,
                "the keys and their history fill the memory of this member: compact, or raise the \
                 memory limit. Writes are rejected unless the other members form a quorum"
            );
        } else {
            tracing::info!("there is memory for more keys and history again");
        }
    }

    /// On the leader, raises or disarms the alarm. Its proposal overtakes queued writes.
    pub(super) fn update_memory_alarm(&mut self) {
        let Some(needs_alarm) = self.raft_node.quorum_depends_on_full_memory() else { return };
        if needs_alarm == self.shared.published.alarms().contains(FULL_MEMORY_ALARM) {
            return;
        }

        let action = if needs_alarm { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let pb::AlarmMember { member_id, alarm } = FULL_MEMORY_ALARM;
        let id = self.shared.request_ids.next();
        let request = pb::InternalRaftRequest {
            id,
            alarm: Some(pb::AlarmRequest { action: action as i32, member_id, alarm }),
            ..Default::default()
        };
        let term = self.raft_node.status().term;
        self.feed(RaftInput::ProposeAsLeader { id, term, data: request.encode_to_vec().into() });
    }
}
