//! Messages between members.

use bytes::Bytes;
use mainstay_types::{Index, MemberId, Term};

use crate::log::EntryId;
use crate::{Entry, Snapshot};

/// The kinds of messages, with the numbers of raftpb.MessageType.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum MessageKind {
    /// Local: start an election.
    #[default]
    Hup = 0,
    /// Local: send heartbeats.
    Beat = 1,
    /// Entries that a follower forwards to the leader.
    Prop = 2,
    /// Append these entries after (`index`, `log_term`).
    App = 3,
    /// Response to `App`: the log matches up to `index` and is durable. A rejection carries the
    /// next index to try.
    AppResp = 4,
    /// Request for a vote.
    Vote = 5,
    /// Response to `Vote`.
    VoteResp = 6,
    /// Snapshot that replaces the follower's log.
    Snap = 7,
    /// Heartbeat from the leader; `context` identifies the reads that a response confirms.
    Heartbeat = 8,
    /// Response to `Heartbeat`, with its `context`.
    HeartbeatResp = 9,
    /// Local: a message to `from` was lost.
    Unreachable = 10,
    /// Local: a snapshot to `from` arrived or failed.
    SnapStatus = 11,
    /// Local: check whether the leader is still in contact with a quorum.
    CheckQuorum = 12,
    /// Request to the leader to transfer leadership to `from`.
    TransferLeader = 13,
    /// Request to campaign now, sent to the target of a leadership transfer.
    TimeoutNow = 14,
    /// Request to the leader for a read index; the context is the data of the only entry.
    ReadIndex = 15,
    /// Response to `ReadIndex`.
    ReadIndexResp = 16,
    /// Request for a pre-vote.
    PreVote = 17,
    /// Response to `PreVote`.
    PreVoteResp = 18,
    /// Local, upstream only: request an asynchronous log write.
    StorageAppend = 19,
    /// Local, upstream only: response to `StorageAppend`.
    StorageAppendResp = 20,
    /// Local, upstream only: apply committed entries asynchronously.
    StorageApply = 21,
    /// Local, upstream only: response to `StorageApply`.
    StorageApplyResp = 22,
    /// Request to forget the leader, so that the receiver can grant a vote immediately.
    ForgetLeader = 23,
}

impl MessageKind {
    /// All message kinds, indexed by their wire number.
    pub const ALL: [MessageKind; 24] = [
        MessageKind::Hup,
        MessageKind::Beat,
        MessageKind::Prop,
        MessageKind::App,
        MessageKind::AppResp,
        MessageKind::Vote,
        MessageKind::VoteResp,
        MessageKind::Snap,
        MessageKind::Heartbeat,
        MessageKind::HeartbeatResp,
        MessageKind::Unreachable,
        MessageKind::SnapStatus,
        MessageKind::CheckQuorum,
        MessageKind::TransferLeader,
        MessageKind::TimeoutNow,
        MessageKind::ReadIndex,
        MessageKind::ReadIndexResp,
        MessageKind::PreVote,
        MessageKind::PreVoteResp,
        MessageKind::StorageAppend,
        MessageKind::StorageAppendResp,
        MessageKind::StorageApply,
        MessageKind::StorageApplyResp,
        MessageKind::ForgetLeader,
    ];

    /// Returns the kind with this number on the wire.
    pub fn from_number(number: i32) -> Option<MessageKind> {
        usize::try_from(number).ok().and_then(|index| Self::ALL.get(index)).copied()
    }

    /// Returns the number on the wire.
    pub fn number(self) -> i32 {
        self as i32
    }

    /// Whether this kind is internal to a member. Such a message is rejected if a peer sends it.
    pub fn is_local(self) -> bool {
        use MessageKind::{
            Beat, CheckQuorum, Hup, SnapStatus, StorageAppend, StorageAppendResp, StorageApply,
            StorageApplyResp, Unreachable,
        };
        matches!(
            self,
            Hup | Beat
                | Unreachable
                | SnapStatus
                | CheckQuorum
                | StorageAppend
                | StorageAppendResp
                | StorageApply
                | StorageApplyResp
        )
    }

    /// Whether this kind is a response. Responses count only from known members.
    pub(crate) fn is_response(self) -> bool {
        use MessageKind::{AppResp, HeartbeatResp, PreVoteResp, ReadIndexResp, VoteResp};
        matches!(self, AppResp | HeartbeatResp | PreVoteResp | ReadIndexResp | VoteResp)
    }

    /// Whether this kind is a leader message (raft.md 1.4).
    pub(crate) fn is_leader_message(self) -> bool {
        matches!(self, MessageKind::App | MessageKind::Heartbeat | MessageKind::Snap)
    }

    /// Whether messages of this kind need no term, because several members may forward them.
    pub(crate) fn is_termless(self) -> bool {
        matches!(self, MessageKind::Prop | MessageKind::ReadIndex)
    }
}

/// A message between members. The kind decides which fields are used; the others are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Message {
    /// Determines how the other fields are interpreted.
    pub kind: MessageKind,
    /// The receiver.
    pub to: MemberId,
    /// The sender; in `TransferLeader`, the transfer target.
    pub from: MemberId,
    /// The sender's term; 0 in `ReadIndex`, and in a `Prop` that is not bound to a term.
    pub term: Term,
    /// The term of the entry at `index` (or at `reject_hint`, in a rejection).
    pub log_term: Term,
    /// A position in the log.
    pub index: Index,
    /// The entries to append or propose. In a read message, one entry holds the read's context.
    pub entries: Vec<Entry>,
    /// The commit index that the receiver may adopt.
    pub commit: Index,
    /// The snapshot of a `Snap` message.
    pub snapshot: Option<Box<Snapshot>>,
    /// Whether the request is rejected.
    pub reject: bool,
    /// In a rejected `AppResp`: the highest position that may still match.
    pub reject_hint: Index,
    /// Opaque bytes that heartbeat responses echo. In `Vote`, `CampaignTransfer` indicates that the
    /// leader requested the election.
    pub context: Bytes,
}

impl Message {
    /// Whether this is a proposal that only the leader of its term may append (raft.md 9.5).
    pub fn is_bound_proposal(&self) -> bool {
        self.kind == MessageKind::Prop && self.term != Term(0)
    }

    /// Returns the position in the log that this message refers to (raft.md 1.2).
    pub(crate) fn position(&self) -> EntryId {
        EntryId { term: self.log_term, index: self.index }
    }
}

/// The member that produces a message, and its term at that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) id: MemberId,
    pub(crate) term: Term,
}

impl Origin {
    /// Returns a message with the default fields of raft.md 2.1.
    pub(crate) fn address(self, kind: MessageKind, to: MemberId) -> Message {
        assert!(to != self.id, "a member must not send messages to itself");
        let term = if kind.is_termless() { Term(0) } else { self.term };
        Message { kind, to, from: self.id, term, ..Message::default() }
    }
}

/// The context of votes in an election that the leader requested (raft.go, `campaignTransfer`).
pub(crate) const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";
