//! The Maintenance service.

use std::sync::Arc;
use std::time::Instant;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status, errors};
use mainstay_limits::{ClientLimits, Limit};
use mainstay_member_runtime::{DbCopy, DiskLane, DiskState};
use mainstay_membership::{ClusterDowngrade, versions};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::SNAPSHOT_BLOB_BYTES;
use mainstay_types::{ETCD_VERSION, MemberId, Version};
use pb::downgrade_request::DowngradeAction;

use super::Services;
use super::codec::{decode, encode};
use super::view_deadline::stale_view_timeout;
use crate::api::{IntoStatus, ResponseSink, RpcCall};
use crate::authz::{Authorized, Caller};
use crate::local_member::{DISK_FULL_MESSAGE, LocalMember};
use crate::metrics::RequestKind;

/// Number of snapshot blobs that are read and hashed per job.
const BLOBS_PER_READ: usize = 16;

impl Services {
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
            && self.member().alarms().len() >= self.limits().get_usize(Limit::Alarms)
        {
            self.limits().record_refusal(Limit::Alarms, "");
            let message =
                "mainstay: too many alarms are active: disarm some, or raise --limits=alarms";
            return Err(Status::new(Code::ResourceExhausted, message));
        }

        let result = self.member().alarm(request).await;
        self.registry().requests.record(RequestKind::Alarm, start, result.is_ok());

        let mut response = result?;
        response.header = self.complete_header(response.header);
        encode(out, &response)
    }

    pub(super) async fn status(&self, caller: &Caller, out: &mut BytesMut) -> Result<(), Status> {
        self.authorize(caller, pb::StatusRequest {}).await?;
        let member = self.member();
        let raft_status = member.raft_status();
        let sizes = member.sizes();

        let mut errors = Vec::new();
        if raft_status.leader == MemberId::NONE {
            errors.push(errors::NO_LEADER.message.to_owned());
        }
        if member.disk_state() != DiskState::HasFreeSpace {
            errors.push(DISK_FULL_MESSAGE.to_owned());
        }
        for alarm in member.alarms() {
            let name = alarm.alarm().as_str_name();
            errors.push(format!("memberID:{} alarm:{name}", alarm.member_id));
        }

        let storage_version = member.storage_version();
        let response = pb::StatusResponse {
            header: Some(self.header()),
            version: ETCD_VERSION.to_string(),
            db_size: sizes.db_bytes as i64,
            leader: raft_status.leader.0,
            raft_index: raft_status.committed.0,
            raft_term: raft_status.term.0,
            raft_applied_index: raft_status.applied.0,
            errors,
            db_size_in_use: sizes.db_in_use_bytes as i64,
            is_learner: member.is_learner(),
            storage_version: storage_version.map(|version| version.to_string()).unwrap_or_default(),
            db_size_quota: member.quota_bytes().unwrap_or(0) as i64,
            downgrade_info: Some(self.downgrade_info()),
        };
        encode(out, &response)
    }

    fn downgrade_info(&self) -> pb::DowngradeInfo {
        let membership = self.member().membership();
        let ClusterDowngrade { target, enabled } = membership.downgrade();
        pb::DowngradeInfo { enabled: *enabled, target_version: target.clone() }
    }

    pub(super) async fn defragment(
        &self,
        caller: &Caller,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request = self.authorize(caller, pb::DefragmentRequest {}).await?;

        mainstay_events::emit!(self.0.insight.events, Defragmentation, info, "starting defragment");
        let _health_guard = self.registry().serving_state.begin_defrag();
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
        let result = self.member().hash_kv(&request).await?;
        self.member().stats().hash_rev.observe(start.elapsed());

        let response = pb::HashKvResponse {
            header: Some(self.header_at(result.revision)),
            hash: result.hash,
            compact_revision: result.compact_revision,
            hash_revision: result.hash_revision,
        };
        encode(out, &response)
    }

    pub(super) async fn move_leader(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::MoveLeaderRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let local_id = self.member().identity().member;
        if self.member().raft_status().leader != local_id {
            return Err(errors::NOT_LEADER.status());
        }

        let pb::MoveLeaderRequest { target_id } = *request;
        let target_id = MemberId(target_id);
        let is_voter =
            self.member().membership().member(target_id).is_some_and(|member| !member.is_learner);
        if !is_voter {
            return Err(errors::BAD_LEADER_TRANSFEREE.status());
        }

        // If this member is the target, there is nothing to do, because it is already the leader.
        if target_id != local_id {
            self.member().move_leader(request.with_request(target_id)).await?;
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
        let pb::DowngradeRequest { action, version } = &*request;
        let action = DowngradeAction::try_from(*action)
            .map_err(|_| Status::new(Code::Unknown, "etcdserver: unknown method"))?;

        match action {
            DowngradeAction::Validate => {
                self.validate_downgrade(version).await?;
            }
            DowngradeAction::Enable => {
                let target_version =
                    self.validate_downgrade(version).await.inspect_err(|error| {
                        tracing::warn!(error = %error, "reject downgrade request");
                    })?;
                let downgrade =
                    ClusterDowngrade { target: target_version.to_string(), enabled: true };
                self.member().set_downgrade(request.with_request(downgrade)).await?;
            }
            // Succeeds even if no downgrade is in progress.
            DowngradeAction::Cancel => {
                if let Err(error) = self.cancel_downgrade(&request).await {
                    tracing::warn!(error = %error, "failed to cancel downgrade");
                }
            }
        }

        let cluster_version = self
            .member()
            .cluster_version()
            .ok_or_else(|| errors::CLUSTER_VERSION_UNAVAILABLE.status())?;
        let version = format!("{}.{}", cluster_version.major, cluster_version.minor);
        encode(out, &pb::DowngradeResponse { header: Some(self.header()), version })
    }

    /// Parses the target version and checks that the cluster can downgrade to it (semantics 12.3).
    async fn validate_downgrade(&self, target: &str) -> Result<Version, Status> {
        let target = versions::parse_downgrade_target(target).map_err(IntoStatus::into_status)?;
        self.member().read_barrier().await?;
        versions::check_can_downgrade(&self.member().membership(), target)
            .map_err(IntoStatus::into_status)?;
        Ok(target)
    }

    async fn cancel_downgrade(
        &self,
        request: &Authorized<pb::DowngradeRequest>,
    ) -> Result<(), Status> {
        self.member().read_barrier().await?;
        versions::check_can_cancel_downgrade(&self.member().membership())
            .map_err(IntoStatus::into_status)?;
        self.member().set_downgrade(request.with_request(ClusterDowngrade::default())).await
    }

    /// Streams the database in blobs, followed by its SHA-256 checksum.
    pub(super) async fn snapshot(
        &self,
        caller: &Caller,
        call: &RpcCall,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let request = self.authorize(caller, pb::SnapshotRequest {}).await?;
        let storage_version = self
            .member()
            .storage_version()
            .map(|storage_version| storage_version.to_string())
            .unwrap_or_default();
        let start = Instant::now();

        // Reserve memory for the blobs being read and for those buffered in the connection.
        call.reserve_response_memory(3 * BLOBS_PER_READ * SNAPSHOT_BLOB_BYTES).await?;
        let reservation =
            call.response_reservation.take().expect("large sizes always get a reservation");

        let db_snapshot = self.member().snapshot(&request).await?;
        let total_bytes = db_snapshot.len();
        let formatted_size = mainstay_types::format_bytes(total_bytes);
        mainstay_events::emit!(
            self.0.insight.events,
            Snapshot,
            info,
            "total-bytes" = total_bytes,
            size = formatted_size,
            "storage-version" = storage_version,
            "sending database snapshot to client"
        );

        let limits = call.client.memory_budget().limits();
        let mut hasher = Context::new(&SHA256);
        let mut sent_bytes = 0;
        while sent_bytes < total_bytes {
            let db_snapshot = Arc::clone(&db_snapshot);
            let read_batch =
                move |_: &LocalMember| read_blobs(&*db_snapshot, sent_bytes, total_bytes, hasher);
            // Time spent reading from the disk must not count as a stall of the client.
            reservation.set_awaiting_client(false);
            let read_result =
                self.member().run_on_disk_thread(DiskLane::ClientSnapshots, read_batch).await?;
            reservation.set_awaiting_client(true);
            let (mut batch, updated_hasher) = read_result.map_err(snapshot_read_error)?;
            hasher = updated_hasher;

            while !batch.is_empty() {
                let blob = batch.split_to(batch.len().min(SNAPSHOT_BLOB_BYTES));
                sent_bytes += blob.len() as u64;
                let remaining_bytes = total_bytes - sent_bytes;
                send_blob(&mut responses, limits, remaining_bytes, blob, &storage_version).await?;
            }
        }

        let checksum = Bytes::copy_from_slice(hasher.finish().as_ref());
        send_blob(&mut responses, limits, 0, checksum, &storage_version).await?;
        self.member().stats().backend_snapshot.observe(start.elapsed());
        tracing::info!(
            "total-bytes" = total_bytes,
            size = formatted_size,
            took = ?start.elapsed(),
            "storage-version" = storage_version,
            "successfully sent database snapshot to client"
        );
        Ok(())
    }
}

/// Reads and hashes up to [`BLOBS_PER_READ`] blobs, starting at `offset`.
fn read_blobs(
    db_snapshot: &dyn DbCopy,
    offset: u64,
    total_bytes: u64,
    mut hasher: Context,
) -> std::io::Result<(Bytes, Context)> {
    let batch_bytes = (SNAPSHOT_BLOB_BYTES * BLOBS_PER_READ) as u64;
    let mut bytes = vec![0; batch_bytes.min(total_bytes - offset) as usize];

    // Read one blob at a time, so that the thread can yield to others between reads.
    for (index, blob) in bytes.chunks_mut(SNAPSHOT_BLOB_BYTES).enumerate() {
        db_snapshot.read_at(offset + (index * SNAPSHOT_BLOB_BYTES) as u64, blob)?;
        hasher.update(blob);
    }
    Ok((Bytes::from(bytes), hasher))
}

fn snapshot_read_error(error: std::io::Error) -> Status {
    let is_corruption = error.kind() == std::io::ErrorKind::InvalidData;
    let code = if is_corruption { Code::DataLoss } else { Code::Unknown };
    Status::new(code, format!("failed to read the database for a snapshot: {error}"))
}

/// Sends a blob, unless the client has stopped reading. Its snapshot would otherwise keep the
/// database from reusing pages forever.
async fn send_blob(
    responses: &mut impl ResponseSink,
    limits: &ClientLimits,
    remaining_bytes: u64,
    blob: Bytes,
    version: &str,
) -> Result<(), Status> {
    let version = version.to_owned();
    let message = pb::SnapshotResponse { header: None, remaining_bytes, blob, version };
    let send = responses.send(Bytes::from(message.encode_to_vec()));
    tokio::time::timeout(stale_view_timeout(limits), send).await.map_err(|_| {
        limits.record_refusal(Limit::StallSeconds, "");
        Status::new(Code::Unavailable, "the client has stopped reading the snapshot")
    })
}
