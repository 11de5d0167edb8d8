//! Reads the last committed state of the database file, to send or save it as a snapshot.

use bytes::Bytes;
use mainstay_backend::Backend;
use mainstay_backend::bolt::BoltReader;
use mainstay_membership::Membership;
use mainstay_raft::{ConfState, Snapshot};

use crate::StateLoadError;
use crate::load::load_membership;

/// A Raft snapshot together with the version of the database file that it describes.
pub struct CommittedState {
    /// The index, the term, the configuration, and the v2 store from which etcd 3.5 boots.
    pub snapshot: Snapshot,
    /// A reader that pins this version of the database file.
    pub reader: BoltReader,
}

/// Returns the last committed state of `backend`.
///
/// Everything is read from the same commit, so the index, the membership and the rows are
/// consistent with each other. See etcd-io/etcd#20426 for an upstream bug in which they are not.
///
/// # Errors
/// Fails if a row cannot be read or decoded.
pub fn committed_state(backend: &Backend) -> Result<CommittedState, StateLoadError> {
    // Use a single view, because the applier may install another database file concurrently.
    let view = backend.snapshot();
    let reader = view.reader().clone();
    let meta = view.meta()?;
    let membership = load_membership(&view)?;

    let snapshot = Snapshot {
        index: meta.applied_index,
        term: meta.term,
        conf_state: derive_conf_state(&membership),
        data: Bytes::from(membership.to_v2_json()),
    };
    Ok(CommittedState { snapshot, reader })
}

/// Derives the Raft configuration from a membership. As in etcd 3.7, a member starts with the
/// derived configuration and ignores those stored on disk.
pub(crate) fn derive_conf_state(membership: &Membership) -> ConfState {
    ConfState {
        voters: membership.voters(),
        learners: membership.learners(),
        ..ConfState::default()
    }
}
