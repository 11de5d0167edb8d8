//! Effects: the actions that a Raft node requests from the runtime.

use mainstay_raft::{
    Entry, HardState, LogRead, Message, ProposeError, Role, Snapshot, StepError, WriteId,
};
use mainstay_types::{Index, MemberId, Term};

/// An action for the runtime. Effects are started in order, without waiting for earlier ones to
/// finish. Messages that must wait for a write are part of its [`Effect::Persist`].
#[derive(Clone, Debug, Hash)]
pub enum Effect {
    /// Store the snapshot, entries and hard state in that order, send `then_send`, and then feed
    /// [`RaftInput::Persisted`](crate::RaftInput::Persisted). These writes must not be reordered.
    Persist {
        /// A snapshot that replaces the log and the state. It must be stored before the entries,
        /// and the state machine must load it before applying anything else.
        snapshot: Option<Box<Snapshot>>,
        /// The entries to append. An entry whose index already exists replaces the stored entry
        /// and all later ones.
        entries: Vec<Entry>,
        /// The term, vote and commit index, if they need to be stored.
        hard_state: Option<HardState>,
        /// Whether the storage must be synced before the write is reported as persisted.
        must_sync: bool,
        /// Identifies this write in [`RaftInput::Persisted`](crate::RaftInput::Persisted).
        write_id: WriteId,
        /// Messages to send only after this write and all earlier ones are durable.
        then_send: Vec<Message>,
    },
    /// Send these messages now.
    Send(Vec<Message>),
    /// Apply these entries in order. All are committed and durable.
    Apply(Vec<Entry>),
    /// Reads with context `ctx` or an earlier one may be served once `index` is applied.
    ReadReady {
        /// The context of [`RaftInput::ReadIndex`](crate::RaftInput::ReadIndex).
        ctx: u64,
        /// The index that must be applied first.
        index: Index,
    },
    /// A proposal was refused, and will never be applied.
    Refuse {
        /// The ID with which the proposal was submitted.
        id: u64,
        /// Why the proposal was refused.
        reason: RefuseReason,
    },
    /// Take a snapshot of the state, then feed
    /// [`RaftInput::SnapshotTaken`](crate::RaftInput::SnapshotTaken).
    TakeSnapshot {
        /// The last index applied.
        index: Index,
    },
    /// The leader or its term has changed, or the leader was lost. The node resends unconfirmed
    /// reads to the new leader by itself.
    LeaderChanged {
        /// The leader, if one is known.
        leader: Option<MemberId>,
        /// The current Raft term.
        term: Term,
        /// The role of this member.
        role: Role,
    },
    /// A follower needs a snapshot: create one and feed
    /// [`RaftInput::SnapshotReady`](crate::RaftInput::SnapshotReady). Always finish by feeding
    /// [`RaftInput::SnapshotSent`](crate::RaftInput::SnapshotSent), even after a failure.
    SendSnapshot {
        /// The follower that needs the snapshot.
        to: MemberId,
    },
    /// Read entries from the log files, then feed
    /// [`RaftInput::LogRead`](crate::RaftInput::LogRead).
    ReadLog(LogRead),
    /// This leader is too slow and is transferring leadership. The runtime should log this.
    TransferringLeadership {
        /// The voter that should become the leader.
        to: MemberId,
    },
    /// Raft cannot apply a configuration change that the state machine has accepted. The two
    /// disagree about the membership, so the runtime must stop the member.
    ConfChangeFailed {
        /// The index of the change's entry.
        index: Index,
        /// Why the change is invalid in Raft's configuration.
        reason: &'static str,
    },
    /// A peer's message was ignored. The runtime should log the error, and must stop the member
    /// after an error that [is fatal](StepError::is_fatal).
    Ignored {
        /// The peer that sent the message.
        from: MemberId,
        /// Why the message was ignored.
        error: StepError,
    },
}

/// Why a proposal was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum RefuseReason {
    /// Too many entries are waiting to be applied.
    #[error("too many requests: applying lags behind")]
    ApplyBacklog,
    /// No leader was found in time, or too many proposals are waiting for one.
    #[error("no leader")]
    NoLeader,
    /// The member is unavailable, and the client's patience has run out.
    #[error("this member is unavailable")]
    Unavailable,
    /// Raft dropped the proposal.
    #[error("raft proposal dropped: {0}")]
    Dropped(ProposeError),
}
