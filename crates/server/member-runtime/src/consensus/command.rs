//! The commands that are queued for Raft, and their reply channels.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_raft::{ConfChange, Message, PeerStatus};
use mainstay_types::{MemberId, Term};
use tokio::sync::oneshot;

use crate::replies::mailbox::{self, Mailbox, QueuedReply, ReplyBatch};
use crate::request::RequestError;
use crate::storage::snapshot_cleanup::ReceivedDbClaim;

/// The ID of a [`Command::Propose`] whose outcome nobody awaits, so that it is never abandoned.
pub(crate) const NO_CALLER_ID: u64 = 0;

/// A command for Raft, processed by whichever thread holds the Raft lock.
pub(crate) enum Command {
    /// Append an encoded `InternalRaftRequest`. The reply goes through `PendingProposals`.
    Propose { id: u64, data: Bytes, patience: Option<Duration> },
    /// Like `Propose`, but only if this member is the leader in `term`. `on_commit` is notified as
    /// soon as the entry is committed, however far the applier lags, or receives `NoLeader`.
    ProposeAsLeader { id: u64, term: Term, data: Bytes, on_commit: Option<ReadReplySender> },
    /// Append a configuration change. The reply goes through `PendingProposals`.
    ProposeChange { id: u64, change: ConfChange },
    /// Reply once this member's view includes every previously acknowledged write.
    Read { reply_sender: ReadReplySender },
    /// A message from a peer, with the size that was added to `inbox_bytes` for it.
    /// A snapshot message also has a claim on its database.
    Peer { message: Message, bytes: usize, db_claim: Option<ReceivedDbClaim> },
    /// Proposals that were to be forwarded to the leader but could not be sent.
    ReturnUnsent(Message),
    /// A message or the connection to the given peer was lost.
    Unreachable(MemberId),
    /// The given peer's host refuses connections, so its process has exited.
    PeerExited(MemberId),
    /// Transfer leadership to the given member.
    TransferLeader(MemberId),
    /// Reply with the leader's replication progress for each member.
    Peers { reply_sender: oneshot::Sender<Vec<PeerStatus>> },
    /// Process the progress of the log thread, the apply thread, or another thread.
    Wake,
    /// Stop the consensus thread.
    Stop,
}

impl Command {
    /// Returns the size of a proposal's data, or 0 for other commands.
    pub(super) fn proposal_bytes(&self) -> u64 {
        match self {
            Command::Propose { data, .. } | Command::ProposeAsLeader { data, .. } => {
                data.len() as u64
            }
            _ => 0,
        }
    }
}

/// Receives the reply of a [`ReadReplySender`].
pub(crate) type PendingRead = oneshot::Receiver<Result<(), RequestError>>;

/// The reply channel for a linearizable read or a wait for a commit, with the caller's mailbox.
pub(crate) struct ReadReplySender {
    sender: oneshot::Sender<Result<(), RequestError>>,
    mailbox: Option<Arc<Mailbox>>,
    /// Whether the reply waits until the confirmed index is applied.
    pub(crate) needs_view: bool,
    /// When an unavailable member turns the read away, if its client can use another member.
    pub(crate) turn_away_at: Option<Duration>,
}

impl ReadReplySender {
    /// Creates a channel whose reply goes through the calling thread's mailbox, if it has one.
    pub(crate) fn new() -> (ReadReplySender, PendingRead) {
        let (sender, receiver) = oneshot::channel();
        let mailbox = mailbox::current();
        (ReadReplySender { sender, mailbox, needs_view: true, turn_away_at: None }, receiver)
    }

    /// Returns whether the reader has given up.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// Sends the same result to many readers, waking each thread that has a mailbox only once.
pub(super) fn reply_all(
    reply_senders: impl Iterator<Item = ReadReplySender>,
    result: &Result<(), RequestError>,
) {
    let mut batch = ReplyBatch::default();
    for ReadReplySender { sender, mailbox, .. } in reply_senders {
        batch.add(mailbox, QueuedReply::Read(sender, result.clone()));
    }
}

/// Whether the consensus thread keeps running after a batch of commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoopControl {
    Continue,
    Stop,
}
