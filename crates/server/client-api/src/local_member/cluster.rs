//! Membership changes, version changes and peer calls for [`LocalMember`].

use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::{ApplyReply, AuthInfo};
use mainstay_grpc::Status;
use mainstay_member_runtime::{PeerCall, PendingPeerResponse, RequestField};
use mainstay_membership::{ClusterDowngrade, Member, Membership, MembershipChange};
use mainstay_proto::{Message, etcdserverpb as pb, membershippb};
use mainstay_types::{Index, MemberId, Version};

use super::{LocalMember, unexpected_reply};
use crate::api::IntoStatus;
use crate::authz::Authorized;

impl LocalMember {
    /// Proposes a request whose reply has no content.
    async fn propose_and_wait(
        &self,
        auth_info: &AuthInfo,
        field: RequestField,
        request: &(impl Message + Clone + 'static),
    ) -> Result<(), Status> {
        let proposal = self.handle.propose_as(auth_info, field, request);
        match proposal.await.map_err(IntoStatus::into_status)? {
            ApplyReply::Done => Ok(()),
            other => unexpected_reply(other),
        }
    }

    /// Returns members, cluster version and downgrade job as of the last applied entry.
    pub(crate) fn membership(&self) -> Arc<Membership> {
        self.handle.membership()
    }

    /// Returns the members for a client, ordered by ID.
    pub(crate) fn members(&self, _: &Authorized<pb::MemberListRequest>) -> Vec<Member> {
        self.membership().members().cloned().collect()
    }

    /// Returns how long the connection to a peer has been up, or `None` while it is down.
    pub(crate) fn connection_uptime(&self, member: MemberId) -> Option<Duration> {
        self.handle.transport().connected_for(member)
    }

    /// Returns the last log index that each member is known to hold, this member included. Empty
    /// unless this member is the leader.
    pub(crate) async fn match_indexes(&self) -> Result<Vec<(MemberId, Index)>, Status> {
        let peers = self.handle.replication_progress().await.map_err(IntoStatus::into_status)?;
        Ok(peers.into_iter().map(|peer| (peer.id, peer.matched)).collect())
    }

    /// Returns whether `--strict-reconfig-check` is enabled.
    pub(crate) fn strict_reconfig(&self) -> bool {
        self.strict_reconfig
    }

    /// Proposes a change and waits until this member has applied it. Returns the new member list.
    pub(crate) async fn change_membership(
        &self,
        change: Authorized<MembershipChange>,
    ) -> Result<Vec<Member>, Status> {
        let was_only_member = self.handle.membership().members().len() == 1;
        let result = match &*change {
            MembershipChange::Remove(id) => self.handle.remove_member(*id).await,
            change => self.handle.change_membership(change).await,
        };
        let members = result.map_err(IntoStatus::into_status)?;

        // Commit the database now. If the WAL lost this entry and the database did not have it
        // either, the member would restart as a single-member cluster.
        if was_only_member && let Err(error) = self.handle.commit_backend().await {
            tracing::warn!(%error, "failed to commit the database after a membership change");
        }
        Ok(members)
    }

    /// Transfers leadership to `target` and waits until this member knows the new leader.
    pub(crate) async fn move_leader(&self, target: Authorized<MemberId>) -> Result<(), Status> {
        self.handle.move_leader(*target).await.map_err(IntoStatus::into_status)
    }

    /// Proposes to enable or cancel a downgrade.
    pub(crate) async fn set_downgrade(
        &self,
        downgrade: Authorized<ClusterDowngrade>,
    ) -> Result<(), Status> {
        let (ClusterDowngrade { target, enabled }, auth_info) = downgrade.into_parts();
        let request = membershippb::DowngradeInfoSetRequest { enabled, ver: target };
        self.propose_and_wait(&auth_info, RequestField::DowngradeInfoSet, &request).await
    }

    /// Proposes a new cluster version.
    pub(crate) async fn set_cluster_version(
        &self,
        version: Authorized<Version>,
    ) -> Result<(), Status> {
        let (version, auth_info) = version.into_parts();
        let request = membershippb::ClusterVersionSetRequest { ver: version.to_string() };
        self.propose_and_wait(&auth_info, RequestField::ClusterVersionSet, &request).await
    }

    /// Sends a request directly to a peer, bypassing Raft.
    pub(crate) fn call_peer(&self, target: MemberId, call: PeerCall) -> PendingPeerResponse {
        self.handle.transport().call(target, call)
    }
}
