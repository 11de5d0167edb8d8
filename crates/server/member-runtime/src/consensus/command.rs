//! Commands for the consensus thread, and what a turn of it needs to know.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_raft::{ConfChange, Message, MessageKind, PeerStatus};
use mainstay_types::{MemberId, Term};
use tokio::sync::oneshot;

use crate::replies::mailbox::{self, Mailbox, QueuedReply, ReplyBatch};
use crate::request::RequestError;

/// Command for the consensus thread.
pub(crate) enum Command {
    /// Append an encoded InternalRaftRequest. The reply slot is in the waiters' table.
    Propose { id: u64, data: Bytes },
    /// As `Propose`, but only while this member leads in `term`. `on_commit` gets a reply when the
    /// entry is committed, however far the applier lags, or `NoLeader`.
    ProposeAsLeader { id: u64, term: Term, data: Bytes, on_commit: Option<ReadReplySender> },
    /// Append a change of the configuration. The reply slot is in the waiters' table.
    ProposeChange { id: u64, change: ConfChange },
    /// Reply when this member's view reflects every write acknowledged before.
    Read { slot: ReadReplySender },
    /// A message from another member, and the bytes counted for it in the inbox.
    Peer { message: Message, bytes: usize },
    /// Proposals forwarded to a leader that were never sent.
    ReturnUnsent(Message),
    /// A message to this member was lost, or its connection.
    Unreachable(MemberId),
    /// The host of this member refuses connections: the member's process has ended.
    PeerExited(MemberId),
    /// Transfer leadership to this member.
    TransferLeader(MemberId),
    /// Reply with the leader's progress table of all members.
    Peers { slot: oneshot::Sender<Vec<PeerStatus>> },
    /// Process the progress of the log thread, the apply thread, or another thread.
    Wake,
    /// Stop the consensus thread.
    Stop,
}

impl Command {
    /// Returns the bytes of a proposal's data, and 0 for other commands.
    pub(super) fn proposal_bytes(&self) -> u64 {
        match self {
            Command::Propose { data, .. } | Command::ProposeAsLeader { data, .. } => {
                data.len() as u64
            }
            _ => 0,
        }
    }

    /// Returns whether the command makes a leader append entries.
    pub(super) fn is_proposal(&self) -> bool {
        match self {
            Command::Propose { .. }
            | Command::ProposeAsLeader { .. }
            | Command::ProposeChange { .. } => true,
            Command::Peer { message, .. } => message.kind == MessageKind::Prop,
            _ => false,
        }
    }
}

/// Receives the reply of a [`ReadReplySender`].
pub(crate) type PendingRead = oneshot::Receiver<Result<(), RequestError>>;

/// Reply channel of a linearizable read or a wait for a commit, with the mailbox of the reading thread.
pub(crate) struct ReadReplySender {
    sender: oneshot::Sender<Result<(), RequestError>>,
    mailbox: Option<Arc<Mailbox>>,
    /// Whether the reply waits until the confirmed index is applied.
    pub(crate) needs_view: bool,
}

impl ReadReplySender {
    /// Creates a slot whose reply goes through the calling thread's mailbox, if the thread has one.
    pub(crate) fn new() -> (ReadReplySender, PendingRead) {
        let (sender, answer) = oneshot::channel();
        (ReadReplySender { sender, mailbox: mailbox::current(), needs_view: true }, answer)
    }

    /// Returns whether the reader has given up.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// Sends one result to many readers. A thread that gathers replies wakes once.
pub(super) fn reply_all(
    slots: impl Iterator<Item = ReadReplySender>,
    answer: &Result<(), RequestError>,
) {
    let mut batch = ReplyBatch::default();
    for ReadReplySender { sender, mailbox, .. } in slots {
        batch.add(mailbox, QueuedReply::Read(sender, answer.clone()));
    }
}

/// Whether the consensus thread continues after a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    Continue,
    Stop,
}
