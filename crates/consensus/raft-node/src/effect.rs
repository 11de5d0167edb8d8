//! Effects: the actions that a member requests from its driver.

use mainstay_raft::{
    Entry, HardState, LogRead, Mark, Message, ProposeError, Role, Snapshot, StepError,
};
use mainstay_types::{Index, MemberId, Term};

/// An action for the driver. Effects are executed in the given order, and none waits for another.
/// Only [`Effect::Persist`] has messages that wait for it.
#[derive(Debug)]
pub enum Effect {
    /// Store the fields in their order, then send `then_send`, then feed
    /// [`Input::Persisted`](crate::Input::Persisted). Persists are executed in order.
    Persist {
        /// Snapshot that replaces log and state, to be recorded before the entries. The state
        /// machine loads it before it applies anything further.
        snapshot: Option<Box<Snapshot>>,
        /// The entries. An entry whose index is stored already replaces the stored one, and all
        /// after it.
        entries: Vec<Entry>,
        /// The hard state.
        hard_state: Option<HardState>,
        /// Whether the storage must be synced before the mark counts.
        must_sync: bool,
        /// The mark to report.
        mark: Mark,
        /// Messages that may leave only after this persist and all before it are durable.
        then_send: Vec<Message>,
    },
    /// Send these messages now.
    Send(Vec<Message>),
    /// Apply these entries in order. All are committed and durable.
    Apply(Vec<Entry>),
    /// Reads under `ctx` and all earlier contexts may be served once `index` is applied.
    ReadReady {
        /// The context of [`Input::ReadIndex`](crate::Input::ReadIndex).
        ctx: u64,
        /// The index that must be applied first.
        index: Index,
    },
    /// A proposal was refused, and will never be applied.
    Refuse {
        /// The id of the proposal.
        id: u64,
        /// The reason.
        reason: RefuseReason,
    },
    /// Take a snapshot of the state, then feed
    /// [`Input::SnapshotTaken`](crate::Input::SnapshotTaken).
    TakeSnapshot {
        /// The last index applied.
        index: Index,
    },
    /// Segments of the log on disk that only hold entries up to `to` may be removed.
    ReleaseLog {
        /// The last index covered by a snapshot.
        to: Index,
    },
    /// The leader or its term has changed, or there is no leader any more. The member repeats
    /// unconfirmed reads at the new leader.
    LeaderChanged {
        /// The leader, if one is known.
        leader: Option<MemberId>,
        /// The term.
        term: Term,
        /// The role of this member.
        role: Role,
    },
    /// A follower needs a snapshot: make one and feed
    /// [`Input::SnapshotReady`](crate::Input::SnapshotReady). In any case, feed
    /// [`Input::SnapshotSent`](crate::Input::SnapshotSent) at the end.
    SendSnapshot {
        /// The follower.
        to: MemberId,
    },
    /// Read entries from the log files, then feed [`Input::LogRead`](crate::Input::LogRead).
    ReadLog(LogRead),
    /// This leader has held the cluster back, and transfers leadership. The driver should log that.
    HandingOver {
        /// The successor.
        to: MemberId,
    },
    /// A peer's message was invalid and was ignored. The driver should log the error, and must stop
    /// the member after [`StepError::CommitBeyondLog`] or [`StepError::Diverged`].
    Ignored {
        /// The sender.
        from: MemberId,
        /// The error.
        error: StepError,
    },
}

/// Why a proposal was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefuseReason {
    /// Applying lags too far behind committing.
    #[error("too many requests: applying lags behind")]
    ApplyBacklog,
    /// No leader was found in time, or too many proposals wait for one.
    #[error("no leader")]
    NoLeader,
    /// Raft dropped it.
    #[error("raft proposal dropped: {0}")]
    Dropped(ProposeError),
}
