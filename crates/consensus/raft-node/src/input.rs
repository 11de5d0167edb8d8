//! Inputs: the events that the runtime reports to a Raft node.

use bytes::Bytes;
use mainstay_raft::{ConfChange, Entry, LogRead, Message, Snapshot, WriteId};
use mainstay_types::{Index, MemberId, Term};

/// An event for the Raft node. Inputs must be fed in the order in which they happened.
#[derive(Debug)]
pub enum RaftInput {
    /// A heartbeat interval has passed.
    Tick,
    /// The member was paused for an election timeout, so its peers may have closed their
    /// connections. Proposals are queued for a tick, so that the transport can notice. One that is
    /// written to a dead connection is lost without a change of leader, and is not proposed again.
    Resumed,
    /// A peer's message has arrived. For `Snap`, the snapshot data must already be durable.
    Peer(Message),
    /// Append `data` to the log. If a change of leader is certain to have lost the proposal, the
    /// node proposes it again.
    Propose {
        /// Identifies the proposal in [`Effect::Refuse`](crate::Effect::Refuse).
        id: u64,
        /// The payload of the log entry.
        data: Bytes,
        /// Set if the client can use another member. The proposal is then not proposed while this
        /// member is [unavailable](crate::Unavailability), and is refused after so many ticks.
        patience_ticks: Option<u64>,
    },
    /// Append `data` to the log if this member is the leader of `term`, and otherwise drop it.
    /// The proposal is never queued or forwarded, and no limit applies to it.
    ProposeAsLeader {
        /// Identifies the proposal in [`Effect::Refuse`](crate::Effect::Refuse).
        id: u64,
        /// The term in which this member must be the leader.
        term: Term,
        /// The payload of the log entry.
        data: Bytes,
    },
    /// Propose a change to the cluster's membership.
    ProposeConfChange {
        /// Identifies the proposal in [`Effect::Refuse`](crate::Effect::Refuse).
        id: u64,
        /// The configuration change to propose.
        change: ConfChange,
    },
    /// Request the index at which a read is linearizable. The value is the read's context, which
    /// must be positive and strictly increasing over the lifetime of the node.
    ReadIndex(u64),
    /// This write and all earlier ones are durable.
    Persisted(WriteId),
    /// The state machine has applied everything up to this index.
    Applied(Index),
    /// The state machine has applied a configuration change. Feed one input per such entry, in
    /// order, before the `Applied` that covers it.
    ConfChangeApplied {
        /// The index of the entry.
        index: Index,
        /// The change, with [`MemberId::NONE`] as its node if the state machine rejected it.
        change: ConfChange,
    },
    /// A snapshot now covers the state up to `index`, so the WAL may release those entries.
    SnapshotTaken {
        /// The last index that the snapshot covers.
        index: Index,
    },
    /// The response to [`Effect::SendSnapshot`](crate::Effect::SendSnapshot).
    SnapshotReady {
        /// The follower that needs the snapshot.
        to: MemberId,
        /// The applied state. A later effect sends it like any other message.
        snapshot: Snapshot,
    },
    /// A snapshot transfer has succeeded or failed. Fed exactly once for every
    /// [`Effect::SendSnapshot`](crate::Effect::SendSnapshot).
    SnapshotSent {
        /// The follower that the snapshot was meant for.
        to: MemberId,
        /// Whether the follower received the snapshot.
        was_delivered: bool,
    },
    /// The response to [`Effect::ReadLog`](crate::Effect::ReadLog): consecutive entries, or none
    /// if the log files lack the first one.
    LogRead(LogRead, Vec<Entry>),
    /// Whether this member's disk is full.
    DiskFull(bool),
    /// The size in bytes up to which each queue may grow, if that is below its configured limit.
    QueueAllowance(u64),
    /// Proposals for the leader could not be sent. No other member has seen them, so they are safe
    /// to retry.
    ReturnUnsent(Message),
    /// A message or the connection to the given peer was lost.
    Unreachable(MemberId),
    /// The given peer's host refuses connections, which means that its process has exited.
    PeerExited(MemberId),
    /// Transfer leadership to the given member.
    TransferLeader(MemberId),
    /// Start an election now.
    Campaign,
}
