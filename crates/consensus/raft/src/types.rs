//! The data types of Raft, with the fields of raftpb. The crates `wal` and `peer` encode them.

use std::fmt;

use bytes::Bytes;
use mainstay_types::{Index, MemberId, Term};

/// The type of an entry's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A request for the state machine, or the empty first entry of a new leader.
    #[default]
    Normal,
    /// An encoded [`ConfChange`].
    ConfChange,
    /// An encoded [`ConfChangeV2`]; empty data leaves a joint configuration.
    ConfChangeV2,
}

/// One entry of the replicated log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: Term,
    /// The position in the log.
    pub index: Index,
    /// The type of `data`.
    pub kind: EntryKind,
    /// The payload. Raft decodes it only if it changes the configuration.
    pub data: Bytes,
}

impl Entry {
    /// Returns the number of bytes that this entry is charged against memory limits.
    pub fn memory_bytes(&self) -> u64 {
        self.data.len() as u64 + mainstay_types::limits::ITEM_OVERHEAD_BYTES
    }

    /// Returns the entry's size in raftpb's encoding, in bytes. Message size limits use this value.
    pub fn encoded_len(&self) -> u64 {
        const TAG_LEN: u64 = 1;

        let data_len = self.data.len() as u64;
        let kind_field_len = TAG_LEN + 1;
        let term_field_len = TAG_LEN + varint_len(self.term.0);
        let index_field_len = TAG_LEN + varint_len(self.index.0);
        // Upstream writes the data field even when it is empty.
        let data_field_len = TAG_LEN + varint_len(data_len) + data_len;
        kind_field_len + term_field_len + index_field_len + data_field_len
    }
}

fn varint_len(value: u64) -> u64 {
    u64::from((63 - (value | 1).leading_zeros()) / 7 + 1)
}

/// The state that a member must keep on disk (Raft paper, figure 2, "persistent state").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// The newest known term.
    pub term: Term,
    /// The candidate that got this member's vote in `term`, or [`MemberId::NONE`].
    pub vote: MemberId,
    /// The highest index known to be committed. The stored value may lag, because a new commit
    /// index alone needs no sync.
    pub commit: Index,
}

impl HardState {
    /// Whether nothing was ever stored.
    pub fn is_empty(&self) -> bool {
        *self == HardState::default()
    }

    /// Returns the state that member `id` must store before it starts, if it may have lost promises
    /// up to `last_term` (see [`crate::RaftConfig::lost_promises_until`]).
    ///
    /// Its term is later, so that leaders that may rely on those promises step down.
    #[must_use]
    pub fn after_lost_promises(self, id: MemberId, last_term: Term) -> HardState {
        if self.term > last_term {
            return self;
        }
        HardState { term: Term(last_term.0.saturating_add(1)), vote: id, commit: self.commit }
    }
}

/// The voters and learners of a cluster, as stored in snapshots. Lists that this crate produces are
/// sorted in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfState {
    /// The voters of the (incoming) configuration.
    pub voters: Vec<MemberId>,
    /// Members that replicate the log without voting.
    pub learners: Vec<MemberId>,
    /// The voters of the outgoing configuration; empty unless joint.
    pub voters_outgoing: Vec<MemberId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: Vec<MemberId>,
    /// Whether the leader leaves the joint configuration by itself.
    pub auto_leave: bool,
}

impl ConfState {
    /// Whether both contain the same members in the same roles, in any order.
    pub fn is_equivalent(&self, other: &ConfState) -> bool {
        fn sorted_ids(ids: &[MemberId]) -> Vec<MemberId> {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids
        }

        sorted_ids(&self.voters) == sorted_ids(&other.voters)
            && sorted_ids(&self.learners) == sorted_ids(&other.learners)
            && sorted_ids(&self.voters_outgoing) == sorted_ids(&other.voters_outgoing)
            && sorted_ids(&self.learners_next) == sorted_ids(&other.learners_next)
            && self.auto_leave == other.auto_leave
    }
}

/// The state of the state machine at an index. A snapshot replaces all entries up to that index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Snapshot {
    /// Application data, opaque to Raft.
    pub data: Bytes,
    /// The last index that the snapshot covers.
    pub index: Index,
    /// The term of the entry at `index`.
    pub term: Term,
    /// The configuration at `index`.
    pub conf_state: ConfState,
}

/// The kinds of changes to one member's role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ConfChangeKind {
    /// Makes the node a voter.
    #[default]
    AddNode,
    /// Removes the node.
    RemoveNode,
    /// Changes the member's attributes in the state machine. It has no effect on Raft.
    UpdateNode,
    /// Makes the node a learner.
    AddLearnerNode,
}

/// A change of a single member: the form that etcd proposes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfChange {
    /// The proposer's request id.
    pub id: u64,
    /// The kind of the change.
    pub kind: ConfChangeKind,
    /// The member to change. The state machine sets [`MemberId::NONE`] for a change that it
    /// rejected, and Raft then ignores the change.
    pub node: MemberId,
    /// Application data, opaque to Raft.
    pub context: Bytes,
}

/// How a [`ConfChangeV2`] takes effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConfChangeTransition {
    /// Uses a simple change if at most one member changes, and otherwise acts like `JointImplicit`.
    #[default]
    Auto,
    /// A joint configuration that the leader leaves automatically.
    JointImplicit,
    /// A joint configuration that lasts until an empty change is proposed.
    JointExplicit,
}

/// One step of a [`ConfChangeV2`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeSingle {
    /// The kind of the change.
    pub kind: ConfChangeKind,
    /// The member to change.
    pub node: MemberId,
}

/// A change of any number of members. A change without steps leaves a joint configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeV2 {
    /// How the change takes effect.
    pub transition: ConfChangeTransition,
    /// The steps, in order.
    pub changes: Vec<ConfChangeSingle>,
    /// Application data, opaque to Raft.
    pub context: Bytes,
}

impl ConfChangeV2 {
    /// Whether this change leaves a joint configuration. Only the context may be set then.
    pub fn leaves_joint(&self) -> bool {
        self.changes.is_empty() && self.transition == ConfChangeTransition::Auto
    }

    /// Returns `None` for a simple change. For a joint one, returns whether the leader leaves the
    /// joint configuration automatically.
    pub fn enters_joint(&self) -> Option<bool> {
        match self.transition {
            ConfChangeTransition::Auto if self.changes.len() <= 1 => None,
            ConfChangeTransition::Auto | ConfChangeTransition::JointImplicit => Some(true),
            ConfChangeTransition::JointExplicit => Some(false),
        }
    }
}

impl From<ConfChange> for ConfChangeV2 {
    fn from(change: ConfChange) -> ConfChangeV2 {
        ConfChangeV2 {
            transition: ConfChangeTransition::Auto,
            changes: vec![ConfChangeSingle { kind: change.kind, node: change.node }],
            context: change.context,
        }
    }
}

/// An initial member of a new cluster, see [`crate::Raft::bootstrap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialVoter {
    /// The member's id.
    pub id: MemberId,
    /// The context of the change that adds it (etcd: the member as JSON).
    pub context: Bytes,
}

/// The sequence number of a storage write. It increases with every [`crate::RaftOutput`] that
/// contains a write. If a write is durable, so are all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// The result of [`crate::Raft::read_index`]: the read may be served once the state machine has
/// applied `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadState {
    /// The context that was passed to [`crate::Raft::read_index`].
    pub ctx: u64,
    /// The index that must be applied first.
    pub index: Index,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Requests pre-votes, without changing the term.
    PreCandidate,
    /// Has started a new term and requests votes.
    Candidate,
    /// Has won the election for its term and replicates its log.
    Leader,
}

impl fmt::Display for Role {
    /// Formats the role as upstream's Raft library does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Follower => "StateFollower",
            Role::PreCandidate => "StatePreCandidate",
            Role::Candidate => "StateCandidate",
            Role::Leader => "StateLeader",
        })
    }
}
