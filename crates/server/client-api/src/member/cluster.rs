//! Cluster operations that the services need from a member.
//!
//! The rules for membership changes are in `mainstay_membership` and in the services, not here.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use mainstay_grpc::Status;
use mainstay_member_runtime::{PeerCall, PendingPeerResponse};
use mainstay_membership::{ClusterDowngrade, Membership, MembershipChange};
use mainstay_types::{Index, MemberId, Version};

use crate::authz::authorized::Authorized;

/// The result of a request that only the leader can serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderOnlyResult<T> {
    /// This member is the leader and has served the request.
    Done(T),
    /// This member is not the leader, so the request has to be forwarded.
    NotLeader,
}

/// Membership, version and peer operations, from the perspective of one member.
pub trait MemberClusterApi {
    /// Returns members, cluster version and downgrade job as of the last applied entry.
    fn membership(&self) -> Arc<Membership>;

    /// Returns how long the connection to a peer has been up, or `None` while it is down.
    fn connection_uptime(&self, member: MemberId) -> Option<Duration>;

    /// Returns the last log index that each member is known to hold, this member included. Empty
    /// unless this member is the leader.
    fn match_indexes(&self) -> impl Future<Output = Result<Vec<(MemberId, Index)>, Status>>;

    /// Returns whether `--strict-reconfig-check` is enabled.
    fn strict_reconfig(&self) -> bool;

    /// Proposes a change and waits until this member has applied it. Returns the new member list.
    fn change_membership(
        &self,
        change: Authorized<MembershipChange>,
    ) -> impl Future<Output = Result<Vec<mainstay_membership::Member>, Status>>;

    /// Transfers leadership to `target` and waits until this member knows the new leader.
    fn move_leader(&self, target: Authorized<MemberId>)
    -> impl Future<Output = Result<(), Status>>;

    /// Proposes to enable or cancel a downgrade.
    fn set_downgrade(
        &self,
        downgrade: Authorized<ClusterDowngrade>,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Proposes a new cluster version.
    fn set_cluster_version(
        &self,
        version: Authorized<Version>,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Sends a request directly to a peer, bypassing Raft.
    fn call_peer(&self, target: MemberId, call: PeerCall) -> PendingPeerResponse;
}
