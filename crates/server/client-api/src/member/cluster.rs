//! Cluster operations that the services need from a member.
//!
//! The rules for membership changes are in `mainstay_membership` and in the services, not here.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use mainstay_grpc::Status;
use mainstay_member_runtime::{PeerCall, PendingAnswer};
use mainstay_membership::{Change, Downgrade, Membership};
use mainstay_types::{Index, MemberId, Version};

use crate::authz::authorized::Authorized;

/// Answer to a request that only the leader can serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IfLeader<T> {
    /// The response of this member, which leads.
    Done(T),
    /// Another member leads, so the caller has to ask it.
    NotLeader,
}

/// The cluster as one of its members sees it.
pub trait Cluster {
    /// Returns members, cluster version and downgrade job as of the last applied entry.
    fn membership(&self) -> Arc<Membership>;

    /// Returns for how long the connection to another member has been up, or `None` while it is
    /// down.
    fn connected_for(&self, member: MemberId) -> Option<Duration>;

    /// Returns the last log index that each member is known to hold, this member included. Empty
    /// while this member does not lead.
    fn progress(&self) -> impl Future<Output = Result<Vec<(MemberId, Index)>, Status>>;

    /// Returns whether `--strict-reconfig-check` is on.
    fn strict_reconfig(&self) -> bool;

    /// Proposes a change and waits until it is applied here. Returns the members after the change.
    fn change_membership(
        &self,
        change: Authorized<Change>,
    ) -> impl Future<Output = Result<Vec<mainstay_membership::Member>, Status>>;

    /// Transfers the leadership and waits until this member knows the new leader.
    fn move_leader(&self, to: Authorized<MemberId>) -> impl Future<Output = Result<(), Status>>;

    /// Proposes the start or the end of a downgrade.
    fn set_downgrade(
        &self,
        downgrade: Authorized<Downgrade>,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Proposes a new cluster version.
    fn set_cluster_version(
        &self,
        version: Authorized<Version>,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Sends a request to another member, outside raft.
    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer;
}
