//! The KV service.

use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_apply::{ApplyError, check, classify, nested, quota};
use mainstay_grpc::{Status, errors};
use mainstay_limits::memory::MemoryReservation;
use mainstay_member_runtime::DiskState;
use mainstay_mvcc::{RangeEstimate, RangeReply};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::{
    GRPC_OVERHEAD_BYTES, LARGE_RESPONSE_BYTES, SHARD_RANGE_BYTES_MAX, SHARD_RANGE_KEYS_MAX,
    SMALL_MESSAGE_BYTES_MAX,
};
use pb::request_op::Request as Op;

use super::Services;
use super::codec::{decode, decode_error_status, encode};
use super::observation::CallObservation;
use super::range::{
    decode_key, encode_length_prefix, encode_range, encoded_range_len, fits_on_shard,
    has_revision_filter, is_key_order_scan,
};
use crate::api::{IntoStatus, RequestMessages, ResponseSink, RpcCall};
use crate::authz::{self, Authorized, Caller};
use crate::grpc::check_response_len;
use crate::local_member::LocalMember;
use crate::metrics::RequestKind;

/// Number of keys in the first chunk of a RangeStream, as in etcd.
const FIRST_CHUNK_KEYS: i64 = 10;
/// Maximum number of keys per chunk. Even a tiny key has a memory overhead while it is read.
const CHUNK_KEYS_MAX: usize = 10_000;

/// The result of a range read on the read pool, along with the values moved into the job.
struct ReadPoolRangeResult {
    request: Authorized<pb::RangeRequest>,
    /// The output buffer. The response was appended only if it fit in the reserved memory.
    buffer: BytesMut,
    reservation: Option<MemoryReservation>,
    response_len: usize,
    key_count: i64,
    start: Instant,
}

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

    /// Authorizes and executes a range request. Small reads run directly on the shard's thread.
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

        if fits_on_shard(self.member(), &request, &request) {
            let range_result = self.read_range_on_shard(&request)?;
            if call.try_reserve_response_memory(
                call.response_memory_bytes(encoded_range_len(None, &range_result)),
            ) {
                let header = self.header_at(range_result.revision);
                encode_range(out, Some(&header), &range_result);
                observation.key_count = range_result.kvs.len() as i64;
                return Ok(());
            }
        }

        Box::pin(self.serve_large_range(call, request, out, observation)).await
    }

    /// Reads a range on the read pool, within the memory budget.
    async fn serve_large_range(
        &self,
        call: &RpcCall,
        mut request: Authorized<pb::RangeRequest>,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<(), Status> {
        let mut estimate = self.member().estimate_range(&request, &request);
        loop {
            let Some(unchunked_request) =
                self.start_chunked_response(call, request, &mut estimate, out, observation).await?
            else {
                return Ok(());
            };

            call.reserve_response_memory(estimate_read_memory(call, estimate)).await?;
            let permit = if estimate.bytes + estimate.list_bytes >= LARGE_RESPONSE_BYTES as u64 {
                Arc::clone(&self.0.permits.responses).acquire_owned().await.ok()
            } else {
                None
            };

            // The response is encoded on the read pool too, because copying a large one would block
            // the shard.
            let mut buffer = std::mem::take(out);
            let mut header = self.header_at(0);
            let registry = Arc::clone(&self.0.registry);
            let reservation = call.response_reservation.take();
            let reserved_bytes =
                reservation.as_ref().map_or(SMALL_MESSAGE_BYTES_MAX, MemoryReservation::bytes);
            let read_and_encode =
                move |member: &LocalMember| -> Result<ReadPoolRangeResult, Status> {
                    // The job keeps running if the call is canceled, so it owns the permit and the
                    // memory reservation.
                    let _permit = permit;
                    let start = Instant::now();
                    let result = member.range(&unchunked_request);
                    member.stats().ranges.inc();
                    registry.requests.record_range(start, result.is_ok());
                    let range_result = result?;

                    let response_len = encoded_range_len(None, &range_result);
                    if response_len <= reserved_bytes {
                        header.revision = range_result.revision;
                        encode_range(&mut buffer, Some(&header), &range_result);
                    }
                    Ok(ReadPoolRangeResult {
                        request: unchunked_request,
                        buffer,
                        reservation,
                        response_len,
                        key_count: range_result.kvs.len() as i64,
                        start,
                    })
                };

            observation.read_start = None;
            let read_result = self.member().run_on_read_pool(read_and_encode).await??;
            *out = read_result.buffer;
            observation.key_count = read_result.key_count;
            observation.read_start = Some(read_result.start);
            call.response_reservation.set(read_result.reservation);
            if read_result.response_len <= reserved_bytes {
                return Ok(());
            }

            // The estimate was too low, so retry with the actual size.
            request = read_result.request;
            estimate.bytes = read_result.response_len as u64;
        }
    }

    /// Reads a range on the current thread and records its metrics.
    fn read_range_on_shard(
        &self,
        request: &Authorized<pb::RangeRequest>,
    ) -> Result<RangeReply, Status> {
        let start = Instant::now();
        let range_result = self.member().range(request);
        self.member().stats().ranges.inc();
        self.registry().requests.record_range(start, range_result.is_ok());
        range_result
    }

    /// Reads a chunk of a RangeStream, within the memory budget.
    async fn read_chunk(
        &self,
        request: &Arc<Authorized<pb::RangeRequest>>,
        mut estimate: RangeEstimate,
        call: &RpcCall,
    ) -> Result<RangeReply, Status> {
        loop {
            call.reserve_response_memory(estimate_read_memory(call, estimate)).await?;
            let is_small_chunk = request.limit <= SHARD_RANGE_KEYS_MAX
                && estimate.bytes <= SHARD_RANGE_BYTES_MAX as u64;
            let range_result = if is_small_chunk {
                self.read_range_on_shard(request)?
            } else {
                self.read_range_on_shard_or_pool(request).await?
            };

            estimate.bytes = encoded_range_len(None, &range_result) as u64;
            if call.try_fit_response(estimate.bytes as usize) {
                return Ok(range_result);
            }
        }
    }

    /// Reads short ranges on the current thread, and others on the read pool.
    async fn read_range_on_shard_or_pool(
        &self,
        request: &Arc<Authorized<pb::RangeRequest>>,
    ) -> Result<RangeReply, Status> {
        if fits_on_shard(self.member(), request, request) {
            return self.read_range_on_shard(request);
        }

        let request = Arc::clone(request);
        let registry = Arc::clone(&self.0.registry);
        let read_range = move |member: &LocalMember| {
            let start = Instant::now();
            let range_result = member.range(&request);
            member.stats().ranges.inc();
            registry.requests.record_range(start, range_result.is_ok());
            range_result
        };
        self.member().run_on_read_pool(read_range).await?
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
        let prev_kv_bytes = self.estimate_prev_kv_memory(
            call,
            &request,
            request.prev_kv,
            &request.key,
            &Bytes::new(),
        );
        call.reserve_response_memory(prev_kv_bytes).await?;

        let result = self.member().put(request).await;
        if let Ok(response) = &result {
            observation.revision = response.header.map_or(0, |header| header.revision);
        }
        self.registry().requests.record(RequestKind::Put, observation.start, result.is_ok());

        let mut response = result?;
        response.header = self.complete_header(response.header);
        encode(out, &response)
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
        let prev_kv_bytes = self.estimate_prev_kv_memory(
            call,
            &request,
            request.prev_kv,
            &request.key,
            &request.range_end,
        );
        call.reserve_response_memory(prev_kv_bytes).await?;

        let result = self.member().delete_range(request).await;
        if let Ok(response) = &result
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

        let mut response = result?;
        response.header = self.complete_header(response.header);
        check_response_len(response.encoded_len())?;
        encode(out, &response)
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
        observation.set_txn(&request);

        self.check_quota(caller, &request, quota::txn_cost_bytes(&request)).await?;
        check::validate_txn(&request, self.member().options().max_txn_ops)
            .map_err(IntoStatus::into_status)?;

        let (kind, result) = if classify::is_read_only(&request) {
            (RequestKind::ReadonlyTxn, self.read_txn(caller, call, request, observation).await)
        } else {
            let request = self.authorize(caller, request).await?;
            self.check_prefix_quotas(&request, |predicate| {
                super::prefix_quota::puts_matching_key(&request, predicate)
            })
            .await?;
            call.reserve_response_memory(
                self.estimate_txn_memory(call, &request, &request).max(decoded_bytes),
            )
            .await?;
            (RequestKind::Txn, self.member().txn(request).await)
        };

        if let Ok(response) = &result {
            observation.set_outcome(response);
        }
        self.registry().requests.record(kind, observation.start, result.is_ok());

        let mut response = result?;
        response.header = self.complete_header(response.header);
        check_response_len(response.encoded_len())?;
        encode(out, &response)
    }

    /// Estimates the bytes needed to return a write's previous values, or 0 without `prev_kv`.
    fn estimate_prev_kv_memory<T>(
        &self,
        call: &RpcCall,
        authorized: &Authorized<T>,
        prev_kv: bool,
        key: &Bytes,
        range_end: &Bytes,
    ) -> usize {
        if !prev_kv {
            return 0;
        }

        let range = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..Default::default()
        };
        estimate_read_memory(call, self.member().estimate_range(authorized, &range))
    }

    /// Estimates the bytes needed for a transaction's response, based on its larger branch.
    fn estimate_txn_memory<T>(
        &self,
        call: &RpcCall,
        authorized: &Authorized<T>,
        txn: &pb::TxnRequest,
    ) -> usize {
        let estimate_op = |op: &pb::RequestOp| match &op.request {
            Some(Op::RequestRange(range)) => {
                estimate_read_memory(call, self.member().estimate_range(authorized, range))
            }
            Some(Op::RequestPut(put)) => {
                self.estimate_prev_kv_memory(call, authorized, put.prev_kv, &put.key, &Bytes::new())
            }
            Some(Op::RequestDeleteRange(delete)) => self.estimate_prev_kv_memory(
                call,
                authorized,
                delete.prev_kv,
                &delete.key,
                &delete.range_end,
            ),
            Some(Op::RequestTxn(nested_txn)) => {
                self.estimate_txn_memory(call, authorized, nested_txn)
            }
            None => 0,
        };

        let estimate_branch =
            |ops: &[pb::RequestOp]| ops.iter().map(estimate_op).fold(0, usize::saturating_add);
        let success_bytes = estimate_branch(&txn.success);
        let failure_bytes = if txn.compare.is_empty() { 0 } else { estimate_branch(&txn.failure) };
        success_bytes.max(failure_bytes)
    }

    /// Executes a read-only transaction. Retries if the response needs more memory than is
    /// reserved.
    async fn read_txn(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: pb::TxnRequest,
        observation: &mut CallObservation<'_>,
    ) -> Result<pb::TxnResponse, Status> {
        let caller =
            authz::confirm_read(self.member(), caller, classify::is_serializable(&request)).await?;
        observation.mark_read_barrier_passed();
        let request = Arc::new(self.authorize(&caller, request).await?);

        let compares_single_keys =
            request.compare.iter().all(|compare| compare.range_end.is_empty());
        let mut ops = request.success.iter().chain(&request.failure);
        let is_small_txn = compares_single_keys
            && ops.all(|op| match &op.request {
                Some(Op::RequestRange(range)) => fits_on_shard(self.member(), &request, range),
                _ => true,
            });

        let mut estimated_bytes = self.estimate_txn_memory(call, &request, &request);
        loop {
            call.reserve_response_memory(estimated_bytes).await?;
            let response = if is_small_txn
                && estimated_bytes <= call.response_memory_bytes(LARGE_RESPONSE_BYTES)
            {
                self.member().read_txn(&request)?
            } else {
                let request = Arc::clone(&request);
                self.member()
                    .run_on_read_pool(move |member: &LocalMember| member.read_txn(&request))
                    .await??
            };

            let range_count = request.compare.len() + response.responses.len();
            self.member().stats().ranges.inc_by(range_count as u64);
            self.member().stats().txns.inc_by(u64::from(range_count > 1));

            let response_len = response.encoded_len();
            check_response_len(response_len)?;
            if call.try_fit_response(response_len) {
                return Ok(response);
            }
            estimated_bytes = call.response_memory_bytes(response_len);
        }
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

    /// Serves RangeStream (etcd 3.7). All chunks share one revision; the last carries the header.
    pub(super) async fn range_stream(
        &self,
        caller: &Caller,
        call: &RpcCall,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let Some(request) = requests.next().await else { return Ok(()) };
        let request = request?;
        let mut observation = CallObservation::new(self, caller, call, &request);
        let request: pb::RangeRequest = decode(request)?;
        observation.set_range(&request);

        check::validate_range(&request).map_err(IntoStatus::into_status)?;
        if !has_default_order(&request) {
            let message = "RangeStream does not support custom sort orders";
            return Err(Status::unimplemented(message));
        }
        if has_revision_filter(&request) {
            let message = "RangeStream does not support revision filters";
            return Err(Status::unimplemented(message));
        }

        let caller = authz::confirm_read(self.member(), caller, request.serializable).await?;
        let request = self.authorize(&caller, request).await?;
        observation.mark_read_barrier_passed();

        let result =
            self.send_chunks(request, call, &mut responses, &mut observation.response_bytes).await;
        observation.finish(&result, 0);
        result
    }

    async fn send_chunks(
        &self,
        request: Authorized<pb::RangeRequest>,
        call: &RpcCall,
        responses: &mut impl ResponseSink,
        sent_bytes: &mut usize,
    ) -> Result<(), Status> {
        let mut remaining_keys = (request.limit > 0).then_some(request.limit);
        let max_request_bytes =
            self.member().options().max_request_bytes.max(GRPC_OVERHEAD_BYTES) as usize;
        let target_bytes = max_request_bytes.min(4 * LARGE_RESPONSE_BYTES);
        let mut keys_per_chunk = FIRST_CHUNK_KEYS;
        let mut chunk_request = Arc::new(request);
        let mut first_chunk_revision = None;
        let mut first_chunk_count = None;

        loop {
            let limit = remaining_keys.unwrap_or(keys_per_chunk).min(keys_per_chunk);
            request_mut(&mut chunk_request)?.set_limit(limit);

            // Shrink the chunk if its values are much larger than the previous chunk's.
            let estimate = self.member().estimate_range(&chunk_request, &chunk_request);
            if keys_per_chunk > 1 && estimate.bytes > 2 * target_bytes as u64 {
                keys_per_chunk /= 2;
                continue;
            }

            let mut range_result = self.read_chunk(&chunk_request, estimate, call).await?;
            *sent_bytes += encoded_range_len(None, &range_result);
            // The first chunk determines the revision of all further reads, and the count in the
            // last chunk.
            let revision = *first_chunk_revision.get_or_insert(range_result.revision);
            let total_count = *first_chunk_count.get_or_insert(range_result.count);
            if let Some(remaining_keys) = &mut remaining_keys {
                *remaining_keys -= range_result.kvs.len() as i64;
            }

            let next_key =
                range_result.kvs.last().and_then(decode_key).map(|key| successor_key(&key));
            let is_limit_reached = remaining_keys == Some(0);
            let Some(next_key) = next_key.filter(|_| range_result.more && !is_limit_reached) else {
                range_result.count = total_count;
                let header = self.header_at(revision);
                let message = encode_chunk(Some(&header), &range_result);
                drop(range_result);
                responses
                    .send(call.client.charge_response(message, call.response_reservation.take()))
                    .await;
                return Ok(());
            };

            range_result.more = false;
            range_result.count = 0;
            let message = encode_chunk(None, &range_result);
            // Compute the number of keys that fills the target size. etcd only doubles the number
            // from chunk to chunk, which is slower because of the overhead per chunk (semantics
            // 2.15).
            keys_per_chunk = (range_result.kvs.len() * target_bytes / message.len())
                .clamp(1, CHUNK_KEYS_MAX) as i64;
            drop(range_result);
            responses
                .send(call.client.charge_response(message, call.response_reservation.take()))
                .await;

            let revision =
                if chunk_request.revision > 0 { chunk_request.revision } else { revision };
            request_mut(&mut chunk_request)?.advance_to(next_key, revision);
        }
    }
}

/// Returns the bytes needed to build the response to a read of the estimated size.
fn estimate_read_memory(call: &RpcCall, estimate: RangeEstimate) -> usize {
    call.response_memory_bytes(estimate.bytes as usize).saturating_add(estimate.list_bytes as usize)
}

/// Returns mutable access to a RangeStream's request. Fails while a read still shares it.
fn request_mut(
    request: &mut Arc<Authorized<pb::RangeRequest>>,
) -> Result<&mut Authorized<pb::RangeRequest>, Status> {
    Arc::get_mut(request).ok_or_else(|| Status::internal("a piece is still being read"))
}

/// Returns whether the order is etcd's default: NONE with any target, or ascending keys.
fn has_default_order(request: &pb::RangeRequest) -> bool {
    is_key_order_scan(&pb::RangeRequest {
        sort_order: request.sort_order,
        sort_target: request.sort_target,
        ..Default::default()
    })
}

/// Returns the smallest key that is greater than `key`.
fn successor_key(key: &[u8]) -> Bytes {
    let mut successor = BytesMut::with_capacity(key.len() + 1);
    successor.put_slice(key);
    successor.put_u8(0);
    successor.freeze()
}

/// Encodes a `RangeStreamResponse`, which has a `RangeResponse` in field 1.
fn encode_chunk(header: Option<&pb::ResponseHeader>, range_result: &RangeReply) -> Bytes {
    let len = encoded_range_len(header, range_result);
    // The field's tag and varint length take at most 11 bytes.
    let mut out = BytesMut::with_capacity(len + 11);
    encode_length_prefix(&mut out, 1, len);
    encode_range(&mut out, header, range_result);
    out.freeze()
}
