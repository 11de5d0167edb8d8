//! The Maintenance service.

use std::sync::Arc;
use std::time::Instant;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status, errors};
use mainstay_limits::Limit;
use mainstay_member_runtime::{DbCopy, DiskState};
use mainstay_membership::{Downgrade, versions};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::SNAPSHOT_BLOB_BYTES;
use mainstay_types::{ETCD_VERSION, MemberId, Version};
use pb::downgrade_request::DowngradeAction;

use super::Services;
use super::codec::{decode, encode};
use crate::api::{Call, IntoStatus, ResponseSink};
use crate::authz::{Authorized, Caller};
use crate::member::{DISK_IS_FULL, MemberApi};
use crate::metrics::Kind;

/// Number of snapshot blobs that are read and hashed in one go.
const BLOBS_PER_READ: usize = 16;

impl<M: MemberApi> Services<M> {
    pub(super) async fn alarm(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let request: pb::AlarmRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        if request.action() == pb::alarm_request::AlarmAction::Activate
            && self.member().alarms().await?.len() >= Limit::Alarms.size()
        {
            Limit::Alarms.refuse("");
            let text =
                "mainstay: too many alarms are active: disarm some, or raise --limits=alarms";
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        let reply = self.member().alarm(request).await;
        self.registry().requests.record(Kind::Alarm, start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }

    pub(super) async fn status(&self, caller: &Caller, out: &mut BytesMut) -> Result<(), Status> {
        self.authorize(caller, pb::StatusRequest {}).await?;
        let member = self.member();
        let raft_status = member.raft_status();
        let sizes = member.sizes();
        let mut errors = Vec::new();
        if raft_status.leader == MemberId::NONE {
            errors.push(errors::NO_LEADER.text.to_owned());
        }
        if member.disk_state() != DiskState::HasRoom {
            errors.push(DISK_IS_FULL.to_owned());
        }
        for alarm in member.alarms().await? {
            let name = alarm.alarm().as_str_name();
            errors.push(format!("memberID:{} alarm:{name}", alarm.member_id));
        }
        let storage_version = member.storage_version();
        let reply = pb::StatusResponse {
            header: Some(self.header()),
            version: ETCD_VERSION.to_string(),
            db_size: sizes.db as i64,
            leader: raft_status.leader.0,
            raft_index: raft_status.committed.0,
            raft_term: raft_status.term.0,
            raft_applied_index: raft_status.applied.0,
            errors,
            db_size_in_use: sizes.db_in_use as i64,
            is_learner: raft_status.learner,
            storage_version: storage_version.map(|v| v.to_string()).unwrap_or_default(),
            db_size_quota: member.settings().quota_bytes.unwrap_or(0) as i64,
            downgrade_info: Some(self.downgrade_info()),
        };
        encode(out, &reply)
    }

    fn downgrade_info(&self) -> pb::DowngradeInfo {
        let membership = self.member().membership();
        let Downgrade { target, enabled } = membership.downgrade();
        pb::DowngradeInfo { enabled: *enabled, target_version: target.clone() }
    }

    pub(super) async fn defragment(
        &self,
        caller: &Caller,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request = self.authorize(caller, pb::DefragmentRequest {}).await?;
        mainstay_events::emit!(self.0.insight.events, Defragmentation, info, "starting defragment");
        let _not_serving = self.registry().serving.defragmenting();
        if let Err(status) = self.member().defragment(&request).await {
            mainstay_events::emit!(
                self.0.insight.events,
                Defragmentation,
                warn,
                error = %status,
                "failed to defragment"
            );
            return Err(status);
        }
        tracing::info!("finished defragment");
        encode(out, &pb::DefragmentResponse { header: None })
    }

    pub(super) async fn hash(&self, caller: &Caller, out: &mut BytesMut) -> Result<(), Status> {
        let start = Instant::now();
        let request = self.authorize(caller, pb::HashRequest {}).await?;
        let hash = self.member().hash(&request).await?;
        self.member().stats().hash.observe(start.elapsed());
        encode(out, &pb::HashResponse { header: Some(self.header()), hash })
    }

    pub(super) async fn hash_kv(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::HashKvRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let start = Instant::now();
        let hashed = self.member().hash_kv(&request).await?;
        self.member().stats().hash_rev.observe(start.elapsed());
        let reply = pb::HashKvResponse {
            header: Some(self.header_at(hashed.revision)),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.hash_revision,
        };
        encode(out, &reply)
    }

    pub(super) async fn move_leader(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MoveLeaderRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let own = self.member().identity().member;
        if self.member().raft_status().leader != own {
            return Err(errors::NOT_LEADER.status());
        }
        let to = MemberId(request.target_id);
        let votes = self.member().membership().member(to).is_some_and(|member| !member.is_learner);
        if !votes {
            return Err(errors::BAD_LEADER_TRANSFEREE.status());
        }
        // If this member is the target, there is nothing to do, because it already leads.
        if to != own {
            tracing::info!(
                "local-member-id" = %own,
                "transferee-member-id" = %to,
                "leadership transfer starting"
            );
            self.member().move_leader(request.map(to)).await?;
        }
        encode(out, &pb::MoveLeaderResponse { header: None })
    }

    pub(super) async fn downgrade(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::DowngradeRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let action = DowngradeAction::try_from(request.action)
            .map_err(|_| Status::new(Code::Unknown, "etcdserver: unknown method"))?;
        match action {
            DowngradeAction::Validate => {
                self.may_downgrade(&request.version).await?;
            }
            DowngradeAction::Enable => {
                let target = self.may_downgrade(&request.version).await.inspect_err(|error| {
                    tracing::warn!(error = %error, "reject downgrade request");
                })?;
                let job = Downgrade { target: target.to_string(), enabled: true };
                self.member().set_downgrade(request.map(job)).await?;
            }
            // Succeeds even if no downgrade is in progress.
            DowngradeAction::Cancel => {
                if let Err(error) = self.cancel_downgrade(&request).await {
                    tracing::warn!(error = %error, "failed to cancel downgrade");
                }
            }
        }
        let cluster = self.member().cluster_version();
        let cluster = cluster.ok_or_else(|| errors::CLUSTER_VERSION_UNAVAILABLE.status())?;
        let version = format!("{}.{}", cluster.major, cluster.minor);
        encode(out, &pb::DowngradeResponse { header: Some(self.header()), version })
    }

    /// Returns the target version if a downgrade to it may begin (semantics 12.3).
    async fn may_downgrade(&self, target: &str) -> Result<Version, Status> {
        let target = versions::downgrade_target(target).map_err(IntoStatus::into_status)?;
        self.member().linearizable().await?;
        versions::may_downgrade(&self.member().membership(), target)
            .map_err(IntoStatus::into_status)?;
        Ok(target)
    }

    async fn cancel_downgrade(
        &self,
        request: &Authorized<pb::DowngradeRequest>,
    ) -> Result<(), Status> {
        self.member().linearizable().await?;
        versions::may_cancel_downgrade(&self.member().membership())
            .map_err(IntoStatus::into_status)?;
        self.member().set_downgrade(request.map(Downgrade::default())).await
    }

    /// Sends the db in blobs, followed by its SHA-256.
    pub(super) async fn snapshot(
        &self,
        caller: &Caller,
        call: &Call,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let request = self.authorize(caller, pb::SnapshotRequest {}).await?;
        let version = self.member().storage_version();
        let version = version.map(|version| version.to_string()).unwrap_or_default();
        let start = Instant::now();
        // The blobs that are read, and those that the connection has taken.
        call.reserve(3 * BLOBS_PER_READ * SNAPSHOT_BLOB_BYTES).await?;
        let reservation = call.reservation.take().expect("so many bytes are reserved");
        let source = self.member().snapshot(&request).await?;
        let total = source.len();
        let size = mainstay_types::format_bytes(total);
        mainstay_events::emit!(
            self.0.insight.events,
            Snapshot,
            info,
            "total-bytes" = total,
            size = size,
            "storage-version" = version,
            "sending database snapshot to client"
        );
        let mut hasher = Context::new(&SHA256);
        let mut sent = 0;
        while sent < total {
            let source = Arc::clone(&source);
            let work = move || read_blobs(&*source, sent, total, hasher);
            reservation.set_awaited(false);
            let read = self.member().on_background_thread(work).await?;
            reservation.set_awaited(true);
            let (bytes, hashed) = read.map_err(read_failed)?;
            hasher = hashed;
            let mut rest = bytes;
            while !rest.is_empty() {
                let blob = rest.split_to(rest.len().min(SNAPSHOT_BLOB_BYTES));
                sent += blob.len() as u64;
                send_blob(&mut responses, total - sent, blob, &version).await;
            }
        }
        let sum = Bytes::copy_from_slice(hasher.finish().as_ref());
        send_blob(&mut responses, 0, sum, &version).await;
        self.member().stats().backend_snapshot.observe(start.elapsed());
        tracing::info!("total-bytes" = total, size, took = ?start.elapsed(), "storage-version" = version, "successfully sent database snapshot to client");
        Ok(())
    }
}

/// Reads and hashes the next few blobs.
fn read_blobs(
    source: &dyn DbCopy,
    at: u64,
    total: u64,
    mut hasher: Context,
) -> std::io::Result<(Bytes, Context)> {
    let turn = (SNAPSHOT_BLOB_BYTES * BLOBS_PER_READ) as u64;
    let mut bytes = vec![0; turn.min(total - at) as usize];
    // Reads in small steps, because the thread may yield to others after each read.
    for (n, blob) in bytes.chunks_mut(SNAPSHOT_BLOB_BYTES).enumerate() {
        source.read_at(at + (n * SNAPSHOT_BLOB_BYTES) as u64, blob)?;
        hasher.update(blob);
    }
    Ok((Bytes::from(bytes), hasher))
}

fn read_failed(error: std::io::Error) -> Status {
    let is_damage = error.kind() == std::io::ErrorKind::InvalidData;
    let code = if is_damage { Code::DataLoss } else { Code::Unknown };
    Status::new(code, format!("failed to read the database for a snapshot: {error}"))
}

async fn send_blob(
    responses: &mut impl ResponseSink,
    remaining_bytes: u64,
    blob: Bytes,
    version: &str,
) {
    let version = version.to_owned();
    let message = pb::SnapshotResponse { header: None, remaining_bytes, blob, version };
    responses.send(Bytes::from(message.encode_to_vec())).await;
}
