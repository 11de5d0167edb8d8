//! The KV service.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_apply::deferred::{DeferredReads, encode_length_prefix};
use mainstay_apply::{ApplyError, check, classify, nested, quota};
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::DiskState;
use mainstay_mvcc::{KeySizes, RangeReply};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::KeyRange;
use mainstay_types::limits::{
    GRPC_OVERHEAD_BYTES, LARGE_RESPONSE_BYTES, SHARD_RANGE_KEYS_MAX, SMALL_MESSAGE_BYTES_MAX,
};
use parking_lot::Mutex;
use pb::range_request::SortTarget;
use pb::request_op::Request as Op;
use pb::response_op::Response;

use super::Services;
use super::codec::{decode, decode_error_status, encode};
use super::observation::CallObservation;
use super::range::{
    decode_key, encode_range, encoded_range_len, has_default_order, has_revision_filter,
};
use super::response_build::{BuildError, ResponseBuild};
use super::view_deadline::{VIEW_REFRESH_INTERVAL, refuse_stale_response, stale_view_timeout};
use crate::api::{IntoStatus, RequestMessages, ResponseSink, RpcCall};
use crate::authz::{self, Authorized, Caller};
use crate::local_member::{KeyReadError, LocalMember};
use crate::metrics::RequestKind;

/// Number of keys in the first chunk of a RangeStream, as in etcd.
const FIRST_CHUNK_KEYS: i64 = 10;
/// Maximum number of keys per chunk. Even a tiny key has a memory overhead while it is read.
const CHUNK_KEYS_MAX: usize = 10_000;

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
    async fn build_range<T: Send + 'static>(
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

    /// Reads a chunk of a RangeStream. Returns fewer keys than the request's limit if their values
    /// are much larger than `target_bytes`.
    async fn read_chunk(
        &self,
        call: &RpcCall,
        request: &Arc<Authorized<pb::RangeRequest>>,
        target_bytes: usize,
    ) -> Result<RangeReply, Status> {
        let request = Arc::clone(request);
        let protocol = call.protocol;
        let attempt = move |member: &LocalMember, build: &mut ResponseBuild| {
            if request.limit > SHARD_RANGE_KEYS_MAX || request.sort_target() != SortTarget::Key {
                build.require_read_pool()?;
            }
            let start = Instant::now();
            let (mut reply, mut chunks) = member.start_chunked_range(&request)?;
            let len = chunks.remaining_bytes().min(2 * target_bytes);
            if len >= LARGE_RESPONSE_BYTES {
                build.require_read_pool()?;
            }
            // All rows of the chunk stay in memory until it is encoded.
            build.require_memory(
                len + protocol.response_memory_bytes(len, chunks.remaining_keys()),
            )?;

            let excess_bytes = chunks.remaining_bytes() - len;
            while chunks.remaining_keys() > 0 && chunks.remaining_bytes() > excess_bytes {
                reply.kvs.extend(chunks.read(chunks.remaining_bytes() - excess_bytes)?);
            }
            reply.more |= chunks.remaining_keys() > 0;
            Ok((reply, start))
        };

        let (reply, _) = self.build_range(call, attempt).await?;
        Ok(reply)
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
            return Err(unsupported_sort_error());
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

            let mut range_result = self.read_chunk(call, &chunk_request, target_bytes).await?;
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

            // Each chunk is sorted on its own, so continuing after its last key would skip and
            // repeat keys (semantics 2.14).
            if chunk_request.sort_target() != SortTarget::Key {
                return Err(unsupported_sort_error());
            }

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

fn unsupported_sort_error() -> Status {
    Status::unimplemented("RangeStream does not support custom sort orders")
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

/// Returns mutable access to a RangeStream's request. Fails while a read still shares it.
fn request_mut(
    request: &mut Arc<Authorized<pb::RangeRequest>>,
) -> Result<&mut Authorized<pb::RangeRequest>, Status> {
    Arc::get_mut(request).ok_or_else(|| Status::internal("a piece is still being read"))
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
