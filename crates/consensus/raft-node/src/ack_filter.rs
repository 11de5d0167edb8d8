//! Omits the acknowledgments of appends that only announce a new commit index.
//!
//! Raft answers such an append by repeating its last acknowledgment. At low rates, that is a quarter
//! of all replication messages. It wakes the leader, and passes through the follower's log thread if
//! a write is pending.
//!
//! Raft is safe under any loss of messages. If the first acknowledgment was lost, the leader sends
//! another append after each heartbeat. It gets an answer as soon as an append brings new entries,
//! or no new commit index.

use mainstay_raft::{Message, MessageKind, RaftOutput};
use mainstay_types::{Index, Term};

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct AckFilter {
    last_ack: (Term, Index),
    /// The commit index at the time of the previous output.
    commit_index: Index,
}

impl AckFilter {
    /// Removes repeated acknowledgments from `output`, if `commit_index` has advanced.
    pub(crate) fn remove_repeated_acks(&mut self, output: &mut RaftOutput, commit_index: Index) {
        let has_commit_advanced = commit_index > self.commit_index;
        self.commit_index = commit_index;

        let mut is_needed = |message: &Message| {
            if message.kind != MessageKind::AppResp || message.reject {
                return true;
            }
            let ack = (message.term, message.index);
            let is_repeated = ack == self.last_ack;
            self.last_ack = ack;
            !(is_repeated && has_commit_advanced)
        };
        output.messages.retain(&mut is_needed);
        output.after_persist.retain(is_needed);
    }
}
