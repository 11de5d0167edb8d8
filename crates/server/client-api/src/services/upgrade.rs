//! The `mainstaypb.Upgrade` service. The cluster version stays unchanged until an operator
//! finalizes the upgrade.

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_member_runtime::{PeerCall, PeerCallResponse};
use mainstay_membership::versions::{self, MemberVersion};
use mainstay_proto::mainstaypb;
use mainstay_types::{ETCD_VERSION, Version};
use tokio::time::{Instant, timeout_at};

use super::Services;
use super::codec::{decode, encode};
use crate::authz::Caller;

/// The versions reported by one member.
struct VersionReport {
    member: MemberVersion,
    is_learner: bool,
    /// The cluster version according to that member.
    cluster_version: Option<Version>,
}

impl Services {
    pub(super) async fn upgrade_status(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: mainstaypb::StatusRequest = decode(request)?;
        self.authorize(caller, request).await?;
        self.member().read_barrier().await?;

        let reports = self.fetch_member_versions().await;
        let member_versions: Vec<MemberVersion> =
            reports.iter().map(|report| report.member.clone()).collect();
        let membership = self.member().membership();
        let target_version = versions::finalized_version(&membership, &member_versions).ok();

        let response = mainstaypb::StatusResponse {
            header: Some(self.header()),
            cluster_version: format_version(membership.version()),
            storage_version: format_version(self.member().storage_version()),
            members: reports.into_iter().map(report_to_proto).collect(),
            holds: versions::upgrade_blockers(&membership, &member_versions)
                .iter()
                .map(ToString::to_string)
                .collect(),
            target_version: format_version(target_version),
        };
        encode(out, &response)
    }

    pub(super) async fn upgrade_finalize(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: mainstaypb::FinalizeRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        self.member().read_barrier().await?;

        let reports = self.fetch_member_versions().await;
        let member_versions: Vec<MemberVersion> =
            reports.into_iter().map(|report| report.member).collect();
        let membership = self.member().membership();
        let target_version =
            versions::finalized_version(&membership, &member_versions).map_err(|blocker| {
                let message =
                    format!("mainstay: the cluster version cannot be finalized: {blocker}");
                Status::new(Code::FailedPrecondition, message)
            })?;

        let previous_version = membership.version();
        if previous_version != Some(target_version) {
            tracing::info!(
                from = format_version(previous_version),
                to = %target_version,
                "setting the cluster version, as requested"
            );
            self.member().set_cluster_version(request.with_request(target_version)).await?;
        }

        let response = mainstaypb::FinalizeResponse {
            header: Some(self.header()),
            cluster_version: target_version.to_string(),
            previous_version: format_version(previous_version),
        };
        encode(out, &response)
    }

    /// Queries the versions of all members concurrently.
    async fn fetch_member_versions(&self) -> Vec<VersionReport> {
        let local_member = self.member();
        let local_id = local_member.identity().member;
        let membership = local_member.membership();

        let mut queries = Vec::new();
        for member in membership.members() {
            let pending_response = if member.id == local_id {
                None
            } else {
                Some(local_member.call_peer(member.id, PeerCall::Version))
            };
            queries.push((member, pending_response));
        }

        let deadline = Instant::now() + local_member.request_timeout() / 2;
        let mut reports = Vec::with_capacity(queries.len());
        for (member, pending_response) in queries {
            let (server_version, cluster_version) = match pending_response {
                None => (Some(ETCD_VERSION), membership.version()),
                Some(response) => match timeout_at(deadline, response).await {
                    Ok(Ok(Ok(PeerCallResponse::Version { server, cluster }))) => {
                        (Some(server), cluster)
                    }
                    _ => (None, None),
                },
            };
            reports.push(VersionReport {
                member: MemberVersion { id: member.id, name: member.name.clone(), server_version },
                is_learner: member.is_learner,
                cluster_version,
            });
        }
        reports
    }
}

fn report_to_proto(report: VersionReport) -> mainstaypb::MemberVersion {
    mainstaypb::MemberVersion {
        id: report.member.id.0,
        name: report.member.name,
        is_learner: report.is_learner,
        server_version: format_version(report.member.server_version),
        cluster_version: format_version(report.cluster_version),
    }
}

fn format_version(version: Option<Version>) -> String {
    version.map(|version| version.to_string()).unwrap_or_default()
}
