//! The work that accumulates between two outputs.

use std::collections::VecDeque;

use mainstay_types::{Index, MemberId, Term};

use crate::{HardState, Message, ReadState, Role, WriteId};

/// The leader and role as this member sees them. This state is not persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SoftState {
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// The current term, with or without a leader.
    pub term: Term,
    /// The role of this member.
    pub role: Role,
}

/// A request to read entries that a follower needs but that are no longer in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LogRead {
    /// The follower that needs the entries.
    pub to: MemberId,
    /// The first index to read. Storage returns about as many entries as fit into one message.
    pub from: Index,
    /// The index and term of the last entry that may be returned, which is already applied.
    pub last: (Index, Term),
}

/// A term and vote that were passed to storage but are not durable yet.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct PendingVote {
    pub(crate) write_id: WriteId,
    pub(crate) term: Term,
    pub(crate) vote: MemberId,
}

/// Pending output, and the last state that was reported.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Outbox {
    pub(crate) messages: Vec<Message>,
    pub(crate) after_persist: Vec<Message>,
    pub(crate) read_states: Vec<ReadState>,
    pub(crate) snapshot_requests: Vec<MemberId>,
    pub(crate) log_read_requests: Vec<LogRead>,
    pub(crate) last_hard_state: HardState,
    pub(crate) last_soft_state: Option<SoftState>,
    pub(crate) last_write_id: WriteId,
    pub(crate) pending_votes: VecDeque<PendingVote>,
    /// The newest term and vote known to be durable.
    pub(crate) durable_vote: (Term, MemberId),
    /// Whether a tick has passed since the last write. A new commit index is then written even if
    /// there is nothing else to store.
    pub(crate) is_commit_write_due: bool,
}

impl Outbox {
    /// Queues a message that may be sent without waiting for storage.
    pub(crate) fn send(&mut self, message: Message) {
        self.messages.push(message);
    }

    /// Queues a message that must not be sent until all preceding writes are durable.
    pub(crate) fn send_after_persist(&mut self, message: Message) {
        self.after_persist.push(message);
    }
}
