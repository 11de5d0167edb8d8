//! The reasons why a running member rejects a proposal or a message.

use mainstay_types::{Index, MemberId, Term};

use crate::MessageKind;

/// The reason why a proposal was rejected. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ProposeError {
    /// No leader is known; the caller may retry.
    #[error("no leader")]
    NoLeader,
    /// Leadership is being transferred; the caller may retry.
    #[error("leadership is being transferred")]
    Transferring,
    /// Too many bytes are uncommitted; the caller may retry.
    #[error("too many uncommitted proposals")]
    TooMuchUncommitted,
    /// The leader was removed from the configuration.
    #[error("removed from the cluster")]
    Removed,
}

/// The reason why a peer's message was rejected. The log is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum StepError {
    /// The kind is never sent between members.
    #[error("{0:?} is never sent between members")]
    Local(MessageKind),
    /// A response, or an impossible term, from a member that is not in the configuration.
    #[error("a message from {0}, which is not a member")]
    UnknownPeer(MemberId),
    /// The message has no term or no sender.
    #[error("{0:?} without a term or a sender")]
    Incomplete(MessageKind),
    /// The message is invalid, for example because its entries have a gap or decreasing terms.
    #[error("malformed {0:?}: {1}")]
    Malformed(MessageKind, &'static str),
    /// The sender claims to be the leader of a term that already has a different leader.
    #[error("{0} claims to lead term {1}, which {2} leads")]
    TwoLeaders(MemberId, Term, MemberId),
    /// The leader relies on entries that this member does not have, though it once
    /// acknowledged them: the log was damaged, truncated, or lost.
    #[error(
        "the leader relies on entry {commit}, but the log ends at {last}: was it truncated or \
         lost?"
    )]
    CommitBeyondLog {
        /// The leader's commit index.
        commit: Index,
        /// The last index of this member's log.
        last: Index,
    },
    /// The leader's history differs from what is committed on this member, which must stop.
    #[error("the leader's log contradicts the entries that are committed here, up to {commit}")]
    Diverged {
        /// The commit index of this member.
        commit: Index,
    },
    /// A leader outside this member's configuration has a different history.
    #[error("the leader belongs to another cluster with the same ID")]
    ForeignLeader,
    /// A follower has committed entries beyond this leader's log. It is ignored for the rest of the
    /// term.
    #[error(
        "the follower has committed entry {0}, which this leader never had: acknowledged writes \
         may exist only on that member, so keep its data directory (see docs/guides/repair.md)"
    )]
    FollowerDiverged(Index),
    /// A forwarded proposal was dropped.
    #[error("dropped a forwarded proposal: {0}")]
    Dropped(#[from] ProposeError),
}

impl StepError {
    /// Whether the member must stop, because continuing could lose acknowledged writes.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::CommitBeyondLog { .. } | Self::Diverged { .. } | Self::ForeignLeader)
    }
}
