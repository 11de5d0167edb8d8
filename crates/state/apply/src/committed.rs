//! The last committed state of the database file, for a snapshot.

use bytes::Bytes;
use mainstay_backend::Backend;
use mainstay_backend::bolt::Reader;
use mainstay_membership::Membership;
use mainstay_raft::{ConfState, Snapshot};

use crate::LoadError;
use crate::load::load_membership;

/// A snapshot message and the database file of the same commit.
pub struct CommittedState {
    /// The index, the term, the configuration, and the v2 store from which etcd 3.5 boots.
    pub snapshot: Snapshot,
    /// A reader that pins this version of the database file.
    pub reader: Reader,
}

/// Returns the last committed state of `backend`. All parts are read from the file, so the index,
/// the members and the rows are consistent. etcd-io/etcd#20426 describes an inconsistency between
/// two of them.
///
/// # Errors
/// When the disk fails or a row cannot be decoded.
pub fn committed_state(backend: &Backend) -> Result<CommittedState, LoadError> {
    // One view for all parts, because the apply thread may install another file meanwhile.
    let view = backend.snapshot();
    let reader = view.reader().clone();
    let meta = view.meta()?;
    let membership = load_membership(&view)?;
    let snapshot = Snapshot {
        index: meta.applied,
        term: meta.term,
        conf_state: conf_state_of(&membership),
        data: Bytes::from(membership.to_v2_json()),
    };
    Ok(CommittedState { snapshot, reader })
}

/// Returns the raft configuration for a membership. A member uses this configuration at its start
/// and ignores those in files, as etcd 3.7 does.
pub(crate) fn conf_state_of(membership: &Membership) -> ConfState {
    ConfState {
        voters: membership.voters(),
        learners: membership.learners(),
        ..ConfState::default()
    }
}
