//! The KV service.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use mainstay_apply::deferred::DeferredReads;
use mainstay_apply::{ApplyError, check, classify, nested, quota};
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::DiskState;
use mainstay_mvcc::KeySizes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::KeyRange;
use mainstay_types::limits::{LARGE_RESPONSE_BYTES, SHARD_RANGE_KEYS_MAX, SMALL_MESSAGE_BYTES_MAX};
use parking_lot::Mutex;
use pb::request_op::Request as Op;
use pb::response_op::Response;

use super::Services;
use super::codec::{decode, decode_error_status, encode};
use super::observation::CallObservation;
use super::range::{encode_range, encoded_range_len};
use super::response_build::{BuildError, ResponseBuild};
use super::view_deadline::{VIEW_REFRESH_INTERVAL, refuse_stale_response, stale_view_timeout};
use crate::api::{IntoStatus, RpcCall};
use crate::authz::{self, Authorized, Caller};
use crate::local_member::{KeyReadError, LocalMember};
use crate::metrics::RequestKind;

impl Services {
    pub(super) async fn range(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let request: pb::RangeRequest = decode(request)?;
        observation.set_range(&request);
        if !request.serializable && self.member().is_learner() {
            return Err(errors::NOT_SUPPORTED_FOR_LEARNER.status());
        }
        check::validate_range(&request).map_err(IntoStatus::into_status)?;

        let result = self.serve_range(caller, call, request, out, observation).await;
        self.registry().requests.record(RequestKind::Range, observation.start, result.is_ok());
        result
    }

    /// Authorizes and executes a range request.
    async fn serve_range(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: pb::RangeRequest,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let caller = authz::confirm_read(self.member(), caller, request.serializable).await?;
        observation.mark_read_barrier_passed();
        let request = self.authorize(&caller, request).await?;

        // Reading a single key is cheaper than measuring it first.
        if request.range_end.is_empty() {
            let start = Instant::now();
            match self.member().range(&request) {
                Ok(reply) => {
                    let len = encoded_range_len(None, &reply);
                    let memory_bytes = call.protocol.response_memory_bytes(len, 1);
                    if call.try_reserve_response_memory(memory_bytes) {
                        self.record_range(start, true);
                        encode_range(out, Some(&self.header_at(reply.revision)), &reply);
                        observation.key_count = reply.kvs.len() as i64;
                        return Ok(());
                    }
                }
                Err(KeyReadError::Failed(status)) => {
                    self.record_range(start, false);
                    return Err(status);
                }
                Err(KeyReadError::NoView | KeyReadError::NotCached) => {}
            }
        }

        Box::pin(self.build_range_response(call, request, out, observation)).await
    }

    async fn build_range_response(
        &self,
        call: &RpcCall,
        request: Authorized<pb::RangeRequest>,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let prefix = out.clone();
        let header = self.header_at(0);
        let attempt = move |member: &LocalMember, build: &mut ResponseBuild| {
            if is_slow_to_count(&request) {
                build.require_read_pool()?;
            }
            let start = Instant::now();
            let (mut response, reads) = member.defer_range(&request)?;
            response.header = with_revision_of(header, response.header);
            Ok((build.encode(&prefix, &Response::ResponseRange(response), &reads)?, start))
        };

        observation.read_start = None;
        let (response, start) = self.build_range(call, attempt).await?;
        observation.read_start = Some(start);
        observation.key_count = response.key_count as i64;
        self.deliver(call, response, out);
        Ok(())
    }

    /// Like [`Services::build_response`], but records the metrics of a range read. `attempt` also
    /// returns when it started.
    pub(super) async fn build_range<T: Send + 'static>(
        &self,
        call: &RpcCall,
        attempt: impl FnMut(&LocalMember, &mut ResponseBuild) -> Result<(T, Instant), BuildError>
        + Send
        + 'static,
    ) -> Result<(T, Instant), Status> {
        let first_start = Instant::now();
        let result = self.build_response(call, attempt).await;
        self.record_range(result.as_ref().map_or(first_start, |(_, start)| *start), result.is_ok());
        result
    }

    fn record_range(&self, start: Instant, is_success: bool) {
        self.member().stats().ranges.inc();
        self.registry().requests.record_range(start, is_success);
    }

    pub(super) async fn put(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let request: pb::PutRequest = decode(request)?;
        observation.set_key("put", &request.key, true);

        self.check_quota(caller, &request, quota::put_cost_bytes(&request)).await?;
        check::validate_put(&request).map_err(IntoStatus::into_status)?;
        let request = self.authorize(caller, request).await?;
        self.check_prefix_quotas(&request, |predicate| predicate(&request.key)).await?;

        let result = self.member().put(request).await;
        if let Ok((response, _)) = &result {
            observation.revision = response.header.map_or(0, |header| header.revision);
        }
        self.registry().requests.record(RequestKind::Put, observation.start, result.is_ok());

        let (mut response, reads) = result?;
        response.header = self.complete_header(response.header);
        let Some(reads) = reads else { return encode(out, &response) };
        Box::pin(self.build_write_response(call, Response::ResponsePut(response), reads, out)).await
    }

    pub(super) async fn delete_range(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let request: pb::DeleteRangeRequest = decode(request)?;
        observation.set_key("delete", &request.key, request.range_end.is_empty());

        check::validate_delete_range(&request).map_err(IntoStatus::into_status)?;
        let request = self.authorize(caller, request).await?;
        self.reserve_deletion_memory(call, deleted_range(&request).into_iter().collect()).await?;

        let result = self.member().delete_range(request).await;
        call.response_reservation.take();
        if let Ok((response, _)) = &result
            && response.deleted > 0
        {
            observation.revision = response.header.map_or(0, |header| header.revision);
            observation.key_count = response.deleted;
        }
        self.registry().requests.record(
            RequestKind::DeleteRange,
            observation.start,
            result.is_ok(),
        );

        let (mut response, reads) = result?;
        response.header = self.complete_header(response.header);
        let Some(reads) = reads else { return encode(out, &response) };
        Box::pin(self.build_write_response(
            call,
            Response::ResponseDeleteRange(response),
            reads,
            out,
        ))
        .await
    }

    pub(super) async fn txn(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let decoded_bytes = if request.len() > SMALL_MESSAGE_BYTES_MAX {
            nested::estimate_decoded_bytes(&request)
        } else {
            0
        };
        call.reserve_response_memory(decoded_bytes).await?;
        let request = nested::decode_txn(request).map_err(decode_error_status)?;
        call.mark_response_memory_allocated();
        observation.set_txn(&request);

        self.check_quota(caller, &request, quota::txn_cost_bytes(&request)).await?;
        check::validate_txn(&request, self.member().options().max_txn_ops)
            .map_err(IntoStatus::into_status)?;

        if classify::is_read_only(&request) {
            let result = Box::pin(self.read_txn(caller, call, request, out, observation)).await;
            self.registry().requests.record(
                RequestKind::ReadonlyTxn,
                observation.start,
                result.is_ok(),
            );
            return result;
        }

        let request = self.authorize(caller, request).await?;
        self.check_prefix_quotas(&request, |predicate| {
            super::prefix_quota::puts_matching_key(&request, predicate)
        })
        .await?;
        self.reserve_deletion_memory(call, deleted_ranges(&request)).await?;

        let result = self.member().txn(request).await;
        call.response_reservation.take();
        if let Ok((response, _)) = &result {
            observation.set_outcome(response);
        }
        self.registry().requests.record(RequestKind::Txn, observation.start, result.is_ok());

        let (mut response, reads) = result?;
        response.header = self.complete_header(response.header);
        let Some(reads) = reads else { return encode(out, &response) };
        Box::pin(self.build_write_response(call, Response::ResponseTxn(response), reads, out)).await
    }

    /// Waits until there is memory to delete `ranges`. This must precede the proposal, because a
    /// committed deletion cannot be refused, and would be applied again after every restart.
    async fn reserve_deletion_memory(
        &self,
        call: &RpcCall,
        ranges: Vec<KeyRange>,
    ) -> Result<(), Status> {
        if ranges.is_empty() {
            return Ok(());
        }

        let attempt = move |member: &LocalMember, build: &mut ResponseBuild| {
            let mut sizes = KeySizes::default();
            for range in &ranges {
                sizes += member.key_sizes(range)?;
            }
            // Deleting this little takes no more memory than an ordinary put.
            if sizes.keys <= SHARD_RANGE_KEYS_MAX as u64
                && sizes.live_bytes <= LARGE_RESPONSE_BYTES as u64
            {
                return Ok(());
            }
            build.require_read_pool()?;
            build.require_memory(member.deletion_memory_bytes(&ranges)?)
        };
        Box::pin(self.build_response(call, attempt)).await
    }

    /// Completes the response to an applied write with the results of its deferred reads.
    async fn build_write_response(
        &self,
        call: &RpcCall,
        response: Response,
        reads: DeferredReads,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let prefix = out.clone();
        let reads = Arc::new(Mutex::new(reads));
        let shared_reads = Arc::clone(&reads);
        let attempt = move |_: &LocalMember, build: &mut ResponseBuild| {
            // The shard must not wait for this lock while another thread encodes.
            let reads = shared_reads.lock().clone();
            build.encode(&prefix, &response, &reads)
        };

        let mut build = pin!(self.build_response(call, attempt));
        let limits = call.client.memory_budget().limits();
        let mut view_refresh_time = Instant::now();
        let result = loop {
            if let Ok(result) = tokio::time::timeout(VIEW_REFRESH_INTERVAL, &mut build).await {
                break result;
            }
            if self.member().view().is_ok_and(|view| reads.lock().switch_view(view)) {
                view_refresh_time = Instant::now();
            } else if view_refresh_time.elapsed() > stale_view_timeout(limits) {
                break Err(refuse_stale_response(limits));
            }
        };
        let response = result.map_err(|status| {
            Status::new(status.code, format!("{} (the request was executed)", status.message))
        })?;
        self.deliver(call, response, out);
        Ok(())
    }

    /// Authorizes and executes a read-only transaction.
    async fn read_txn(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: pb::TxnRequest,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let caller =
            authz::confirm_read(self.member(), caller, classify::is_serializable(&request)).await?;
        observation.mark_read_barrier_passed();
        let request = self.authorize(&caller, request).await?;

        let compare_count = request.compare.len();
        let mut ops = request.success.iter().chain(&request.failure);
        let is_slow = request.compare.iter().any(|compare| !compare.range_end.is_empty())
            || ops.any(|op| matches!(&op.request, Some(Op::RequestRange(range)) if is_slow_to_count(range)));
        let prefix = out.clone();
        let header = self.header_at(0);
        let attempt = move |member: &LocalMember, build: &mut ResponseBuild| {
            if is_slow {
                build.require_read_pool()?;
            }
            let (mut outcome, reads) = member.read_txn(&request)?;
            outcome.header = with_revision_of(header, outcome.header);
            Ok((build.encode(&prefix, &Response::ResponseTxn(outcome.clone()), &reads)?, outcome))
        };
        let (response, outcome) = self.build_response(call, attempt).await?;

        let range_count = compare_count + outcome.responses.len();
        self.member().stats().ranges.inc_by(range_count as u64);
        self.member().stats().txns.inc_by(u64::from(range_count > 1));
        observation.set_outcome(&outcome);
        self.deliver(call, response, out);
        Ok(())
    }

    pub(super) async fn compact(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let request: pb::CompactionRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;

        let result = self.member().compact(request).await;
        self.registry().requests.record(RequestKind::Compaction, start, result.is_ok());

        let mut response = result?;
        response.header = self.complete_header(response.header);
        encode(out, &response)
    }

    /// Rejects a request that would exceed the quota, before it enters the log (semantics 9.3).
    pub(super) async fn check_quota<T: authz::AccessRule + Clone>(
        &self,
        caller: &Caller,
        request: &T,
        cost_bytes: u64,
    ) -> Result<(), Status> {
        match self.member().disk_state() {
            DiskState::HasFreeSpace => {}
            // Skip the quota check. A database on a full disk cannot shrink or commit its rows, so
            // its size says nothing about the other members' databases.
            DiskState::FullAndNotNeeded => return Ok(()),
            // The thread that detected the full disk raises the alarm.
            DiskState::FullAndNeeded if cost_bytes > 0 => {
                return Err(ApplyError::DiskFull.into_status());
            }
            DiskState::FullAndNeeded => {}
        }

        let Some(quota_bytes) = self.member().quota_bytes() else { return Ok(()) };
        // Requests that add no data always pass, because deletions are needed to free space.
        if cost_bytes == 0 || self.member().db_size() + cost_bytes < quota_bytes {
            return Ok(());
        }

        // The alarm blocks all writes, so only an authorized request may raise it.
        self.authorize(caller, request.clone()).await?;

        tracing::warn!(
            "quota-size-bytes" = quota_bytes,
            "message exceeded backend quota; raising alarm"
        );
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: self.member().identity().member.0,
            alarm: pb::AlarmType::Nospace.into(),
        };
        if let Err(status) = self.member().alarm(Authorized::from_member(alarm)).await {
            tracing::warn!(error = %status, "failed to raise alarm");
        }
        Err(errors::NO_SPACE.status())
    }
}

/// Returns the range that a request deletes, unless it is a single key.
fn deleted_range(request: &pb::DeleteRangeRequest) -> Option<KeyRange> {
    let is_range = !request.range_end.is_empty();
    is_range.then(|| KeyRange::from_wire(request.key.clone(), request.range_end.clone()))
}

/// Returns the ranges that any branch of a transaction deletes, except for single keys.
fn deleted_ranges(txn: &pb::TxnRequest) -> Vec<KeyRange> {
    let mut ranges = Vec::new();
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestDeleteRange(request)) => ranges.extend(deleted_range(request)),
            Some(Op::RequestTxn(nested_txn)) => ranges.extend(deleted_ranges(nested_txn)),
            _ => {}
        }
    }
    ranges
}

/// Returns whether counting the keys could block a shard, as it can at a past revision. The short
/// pages of a list are exempt, because their revision is recent.
fn is_slow_to_count(request: &pb::RangeRequest) -> bool {
    let is_short_page = (1..=SHARD_RANGE_KEYS_MAX).contains(&request.limit);
    request.revision > 0 && !request.range_end.is_empty() && !is_short_page
}

/// Returns `header` with the revision that the store has put into `store_header`.
fn with_revision_of(
    header: pb::ResponseHeader,
    store_header: Option<pb::ResponseHeader>,
) -> Option<pb::ResponseHeader> {
    store_header
        .map(|pb::ResponseHeader { revision, .. }| pb::ResponseHeader { revision, ..header })
}
