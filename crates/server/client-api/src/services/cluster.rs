//! The Cluster service: lists and changes the members.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Status, errors};
use mainstay_membership::reconfigure::{self, PeerConnectivity, ReconfigCheckError};
use mainstay_membership::{self as membership, Membership, MembershipChange};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;

use super::Services;
use super::codec::{decode, encode};
use crate::api::{IntoStatus, RpcCall};
use crate::authz::{self, AccessRule, Authorized, Caller};
use crate::services::forward_to_leader;
use crate::services::peer_urls::normalize_peer_urls;

impl Services {
    pub(super) async fn member_list(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MemberListRequest = decode(request)?;
        let mut request = self.authorize(caller, request).await?;
        let pb::MemberListRequest { linearizable } = *request;
        if linearizable {
            // During the read barrier, the member may learn that authentication is enabled.
            let caller = authz::confirm_read(self.member(), caller, false).await?;
            request = self.authorize(&caller, *request).await?;
        }

        let members = self.member().members(&request).iter().map(member_to_proto).collect();
        encode(out, &pb::MemberListResponse { header: self.header_without_revision(), members })
    }

    pub(super) async fn member_add(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MemberAddRequest = decode(request)?;
        let pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner } = &request;
        let peer_urls =
            normalize_peer_urls(peer_urls).ok_or_else(|| errors::MEMBER_BAD_URLS.status())?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let new_member = membership::Member {
            id: membership::member_id(&peer_urls, "", Some(now.as_secs() as i64)),
            peer_urls,
            is_learner: *is_learner,
            ..membership::Member::default()
        };

        let check_can_add = |membership: &Membership, connections: PeerConnectivity<'_>| {
            reconfigure::check_can_add(membership, &new_member, connections)
        };
        let request = self
            .authorize_membership_change(
                caller,
                request,
                "member add",
                new_member.id,
                check_can_add,
            )
            .await?;

        let members = self
            .member()
            .change_membership(request.with_request(MembershipChange::Add(new_member.clone())))
            .await?;
        let response = pb::MemberAddResponse {
            header: self.header_without_revision(),
            member: Some(member_to_proto(&new_member)),
            members: members.iter().map(member_to_proto).collect(),
        };
        encode(out, &response)
    }

    pub(super) async fn member_remove(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MemberRemoveRequest = decode(request)?;
        let pb::MemberRemoveRequest { id } = request;
        let id = MemberId(id);
        let check_can_remove = |membership: &Membership, connections: PeerConnectivity<'_>| {
            reconfigure::check_can_remove(membership, id, connections)
        };
        let request = self
            .authorize_membership_change(caller, request, "member remove", id, check_can_remove)
            .await?;

        let change = request.with_request(MembershipChange::Remove(id));
        let members = self.member().change_membership(change).await?;
        let members = members.iter().map(member_to_proto).collect();
        encode(out, &pb::MemberRemoveResponse { header: self.header_without_revision(), members })
    }

    /// Stores the peer URLs verbatim, as etcd does. They are validated if the cluster has other
    /// members, because an upstream member crashes on an invalid peer URL.
    pub(super) async fn member_update(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MemberUpdateRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls } = &*request;
        let has_peers = self.member().membership().members().count() > 1;
        if has_peers && normalize_peer_urls(peer_urls).is_none() {
            return Err(errors::MEMBER_BAD_URLS.status());
        }

        let change = MembershipChange::UpdatePeerUrls(MemberId(*id), peer_urls.clone());
        let members = self.member().change_membership(request.with_request(change)).await?;
        let members = members.iter().map(member_to_proto).collect();
        encode(out, &pb::MemberUpdateResponse { header: self.header_without_revision(), members })
    }

    pub(super) async fn member_promote(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MemberPromoteRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let members = forward_to_leader::promote(self.member(), &request, call.token()).await?;
        let members = members.iter().map(member_to_proto).collect();
        encode(out, &pb::MemberPromoteResponse { header: self.header_without_revision(), members })
    }

    /// Returns a header with revision 0, as etcd does for this service.
    fn header_without_revision(&self) -> Option<pb::ResponseHeader> {
        Some(self.header_at(0))
    }

    /// Authorizes a membership change and checks it against `rule`.
    async fn authorize_membership_change<T: AccessRule>(
        &self,
        caller: &Caller,
        request: T,
        operation: &str,
        id: MemberId,
        rule: impl Fn(&Membership, PeerConnectivity<'_>) -> Result<(), ReconfigCheckError>,
    ) -> Result<Authorized<T>, Status> {
        // Check the rule before authorizing. Without a quorum, the rule returns an informative
        // error, whereas authorization would just time out.
        self.check_strict_reconfig(operation, id, &rule)?;
        let request = self.authorize(caller, request).await?;
        // Check again: authorization included a read barrier, so the member list is now current.
        self.check_strict_reconfig(operation, id, &rule)?;
        Ok(request)
    }

    /// Checks the change against `rule` if `--strict-reconfig-check` is enabled.
    fn check_strict_reconfig(
        &self,
        operation: &str,
        id: MemberId,
        rule: impl FnOnce(&Membership, PeerConnectivity<'_>) -> Result<(), ReconfigCheckError>,
    ) -> Result<(), Status> {
        let member = self.member();
        if !member.strict_reconfig() {
            return Ok(());
        }

        let connection_age = |id| member.connection_uptime(id);
        let connections = PeerConnectivity {
            local_id: member.identity().member,
            connection_age: &connection_age,
        };
        let Err(refusal) = rule(&member.membership(), connections) else { return Ok(()) };

        let reason = match refusal {
            ReconfigCheckError::Unhealthy => {
                "local member has not been connected to a majority of members"
            }
            _ => "not enough healthy members",
        };
        tracing::warn!(
            "local-member-id" = %member.identity().member,
            "requested-member-id" = %id,
            error = %refusal,
            "rejecting {operation} request; {reason}"
        );
        Err(refusal.into_status())
    }
}

fn member_to_proto(member: &membership::Member) -> pb::Member {
    pb::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}
