//! Conversions between the Raft crate's types and their protobuf messages.
//!
//! Only this module and the `peer` crate convert them. Scalar fields are written even if they are
//! zero, because upstream does so before 3.7 and its readers expect it.

use mainstay_proto::raftpb;
use mainstay_raft::{ConfState, Entry, EntryKind, Snapshot};
use mainstay_types::{Index, MemberId, Term};

/// The error for an entry or message of a kind that this version does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} kind {number} is not known; a newer version wrote it", self.type_name)]
pub struct UnknownRaftKind {
    /// The type of the value: `entry` or `message`.
    pub type_name: &'static str,
    /// The unrecognized protobuf enum value.
    pub number: i32,
}

/// Converts an entry to protobuf. The data is shared, not copied.
pub fn entry_to_pb(entry: &Entry) -> raftpb::Entry {
    raftpb::Entry {
        term: Some(entry.term.0),
        index: Some(entry.index.0),
        r#type: Some(entry_kind_number(entry.kind) as i32),
        data: (!entry.data.is_empty()).then(|| entry.data.clone()),
    }
}

/// Converts an entry from protobuf. Missing fields default to zero.
///
/// # Errors
/// Fails if the entry's kind is unknown.
pub fn entry_from_pb(entry: raftpb::Entry) -> Result<Entry, UnknownRaftKind> {
    let number = entry.r#type.unwrap_or_default();
    Ok(Entry {
        term: Term(entry.term.unwrap_or_default()),
        index: Index(entry.index.unwrap_or_default()),
        kind: entry_kind_from_number(number as u64)
            .ok_or(UnknownRaftKind { type_name: "entry", number })?,
        data: entry.data.unwrap_or_default(),
    })
}

/// Returns the `raftpb.EntryType` value for an entry kind.
pub(crate) fn entry_kind_number(kind: EntryKind) -> u64 {
    match kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    }
}

/// Returns the entry kind for a `raftpb.EntryType` value, or `None` if it is unknown.
pub(crate) fn entry_kind_from_number(number: u64) -> Option<EntryKind> {
    match number {
        0 => Some(EntryKind::Normal),
        1 => Some(EntryKind::ConfChange),
        2 => Some(EntryKind::ConfChangeV2),
        _ => None,
    }
}

/// Converts a Raft configuration to protobuf.
pub fn conf_state_to_pb(state: &ConfState) -> raftpb::ConfState {
    let to_raw_ids = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
    raftpb::ConfState {
        voters: to_raw_ids(&state.voters),
        learners: to_raw_ids(&state.learners),
        voters_outgoing: to_raw_ids(&state.voters_outgoing),
        learners_next: to_raw_ids(&state.learners_next),
        auto_leave: Some(state.auto_leave),
    }
}

/// Converts a Raft configuration from protobuf.
pub fn conf_state_from_pb(state: raftpb::ConfState) -> ConfState {
    let to_member_ids = |ids: Vec<u64>| ids.into_iter().map(MemberId).collect();
    ConfState {
        voters: to_member_ids(state.voters),
        learners: to_member_ids(state.learners),
        voters_outgoing: to_member_ids(state.voters_outgoing),
        learners_next: to_member_ids(state.learners_next),
        auto_leave: state.auto_leave.unwrap_or_default(),
    }
}

/// Converts a snapshot to protobuf. The data is shared, not copied.
pub fn snapshot_to_pb(snapshot: &Snapshot) -> raftpb::Snapshot {
    raftpb::Snapshot {
        data: (!snapshot.data.is_empty()).then(|| snapshot.data.clone()),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(conf_state_to_pb(&snapshot.conf_state)),
            index: Some(snapshot.index.0),
            term: Some(snapshot.term.0),
        }),
    }
}

/// Converts a snapshot from protobuf. Missing fields default to zero.
pub fn snapshot_from_pb(snapshot: raftpb::Snapshot) -> Snapshot {
    let metadata = snapshot.metadata.unwrap_or_default();
    Snapshot {
        data: snapshot.data.unwrap_or_default(),
        index: Index(metadata.index.unwrap_or_default()),
        term: Term(metadata.term.unwrap_or_default()),
        conf_state: conf_state_from_pb(metadata.conf_state.unwrap_or_default()),
    }
}
