//! Inputs: the events that a driver reports to its member.

use bytes::Bytes;
use mainstay_raft::{ConfChange, Entry, LogRead, Mark, Message, Snapshot};
use mainstay_types::{Index, MemberId, Term};

/// An event for the member. Inputs are fed in the order in which they happened.
#[derive(Debug)]
pub enum Input {
    /// A heartbeat interval has passed.
    Tick,
    /// The member was paused for an election timeout, so its leader may be outdated. Proposals wait
    /// for a tick, in which the messages of a new leader arrive. Otherwise they would be lost.
    Resumed,
    /// A peer's message has arrived. For `Snap` the snapshot's bytes are durable already.
    Peer(Message),
    /// Append `data` to the log.
    Propose {
        /// Id of the proposal, returned in [`Effect::Refuse`](crate::Effect::Refuse).
        id: u64,
        /// The entry's data.
        data: Bytes,
    },
    /// Append `data` to the log if this member leads in `term`, and otherwise drop it. The proposal
    /// never waits, and is never forwarded.
    ProposeAsLeader {
        /// Id of the proposal, returned in [`Effect::Refuse`](crate::Effect::Refuse).
        id: u64,
        /// The term.
        term: Term,
        /// The entry's data.
        data: Bytes,
    },
    /// Change the configuration.
    ProposeConfChange {
        /// Id of the proposal, returned in [`Effect::Refuse`](crate::Effect::Refuse).
        id: u64,
        /// The change.
        change: ConfChange,
    },
    /// Ask for an index at which reads are linearizable. Contexts grow, and are not
    /// reused while the member runs.
    ReadIndex(u64),
    /// Everything up to this mark is durable.
    Persisted(Mark),
    /// The state machine has applied everything up to this index.
    Applied(Index),
    /// The state machine is applying a configuration change: one input per such
    /// entry, in order, before the `Applied` that covers it. A refused change comes
    /// with [`MemberId::NONE`] as its node.
    ConfChangeApplied {
        /// The index of the entry.
        index: Index,
        /// The change.
        change: ConfChange,
    },
    /// The state up to `index` is in a snapshot, so the log on disk may release all entries up to
    /// there.
    SnapshotTaken {
        /// The last index that the snapshot covers.
        index: Index,
    },
    /// The response to [`Effect::SendSnapshot`](crate::Effect::SendSnapshot).
    SnapshotReady {
        /// The follower.
        to: MemberId,
        /// The applied state. A later effect sends it like any other message.
        snapshot: Snapshot,
    },
    /// A snapshot for `to` has arrived, or could not be made or delivered. Fed once for every
    /// [`Effect::SendSnapshot`](crate::Effect::SendSnapshot).
    SnapshotSent {
        /// The follower.
        to: MemberId,
        /// Whether it arrived.
        ok: bool,
    },
    /// The response to [`Effect::ReadLog`](crate::Effect::ReadLog): consecutive entries, or none
    /// if the log files lack the first one.
    LogRead(LogRead, Vec<Entry>),
    /// Whether this member's disk is full.
    DiskFull(bool),
    /// Proposals for a leader that were never sent, so that no other member has seen them.
    ReturnUnsent(Message),
    /// A message to this member was lost, or its connection.
    Unreachable(MemberId),
    /// The host of this member refuses connections: the member's process has ended.
    PeerExited(MemberId),
    /// Transfer leadership to this member.
    TransferLeader(MemberId),
    /// Start an election now.
    Campaign,
}
