//! The KV service.

use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_apply::{ApplyError, check, classify, nested, quota};
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::DiskState;
use mainstay_mvcc::Estimate;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::{
    GRPC_OVERHEAD_BYTES, LARGE_RESPONSE_BYTES, SHARD_RANGE_BYTES_MAX, SHARD_RANGE_KEYS_MAX,
    SMALL_MESSAGE_BYTES_MAX,
};
use pb::request_op::Request as Op;

use super::Services;
use super::codec::{decode, encode, undecodable};
use super::observation::Observation;
use super::range::{
    bytes_field_head, encode_range, fits_on_shard, has_revision_filter, is_plain, key_of, range_len,
};
use crate::api::{Call, IntoStatus, RequestMessages, ResponseSink};
use crate::authz::{self, Authorized, Caller};
use crate::grpc::check_response_len;
use crate::member::{MemberApi, RangeResult};
use crate::metrics::Kind;

/// Number of keys in the first chunk of a RangeStream (etcd).
const FIRST_CHUNK_KEYS: i64 = 10;
/// Maximum keys of a chunk. Each key takes memory while the chunk is read, however small it is.
const CHUNK_KEYS_MAX: usize = 10_000;

impl<M: MemberApi> Services<M> {
    pub(super) async fn range(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let request: pb::RangeRequest = decode(request)?;
        seen.set_range(&request);
        if !request.serializable && self.member().raft_status().learner {
            return Err(errors::NOT_SUPPORTED_FOR_LEARNER.status());
        }
        check::range(&request).map_err(IntoStatus::into_status)?;
        let result = self.read(caller, call, request, out, seen).await;
        self.registry().requests.record(Kind::Range, seen.start, result.is_ok());
        result
    }

    async fn read(
        &self,
        caller: &Caller,
        call: &Call,
        request: pb::RangeRequest,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let caller = authz::confirm_read(self.member(), caller, request.serializable).await?;
        seen.confirm();
        let request = self.authorize(&caller, request).await?;
        if fits_on_shard(self.member(), &request, &request) {
            let answer = self.range_here(&request)?;
            if call.try_reserve(call.memory_for(range_len(None, &answer))) {
                let header = self.header_at(answer.revision);
                encode_range(out, Some(&header), &answer);
                seen.count = answer.kvs.len() as i64;
                return Ok(());
            }
        }
        Box::pin(self.read_long(call, request, out, seen)).await
    }

    /// Reads a range on the read pool, within the memory budget.
    async fn read_long(
        &self,
        call: &Call,
        mut request: Authorized<pb::RangeRequest>,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let mut estimate = self.member().estimate(&request, &request);
        loop {
            let Some(whole) = self.begin_pieces(call, (request, &mut estimate), out, seen).await?
            else {
                return Ok(());
            };
            call.reserve(memory_of(call, estimate)).await?;
            let turn = match estimate.bytes + estimate.lists >= LARGE_RESPONSE_BYTES as u64 {
                true => Arc::clone(&self.0.permits.responses).acquire_owned().await.ok(),
                false => None,
            };
            // The response is encoded on the read pool too, because copying a large one would block
            // the shard.
            let mut appended = std::mem::take(out);
            let mut header = self.header_at(0);
            let registry = Arc::clone(&self.0.registry);
            let reservation = call.reservation.take();
            let room = reservation.as_ref().map_or(SMALL_MESSAGE_BYTES_MAX, |it| it.bytes());
            let work = move |member: &M| {
                // Permit and memory last until the response is built, even if the caller has left.
                let _turn = turn;
                let start = Instant::now();
                let answer = member.range(&whole);
                member.stats().ranges.inc();
                registry.requests.record_range(start, answer.is_ok());
                answer.map(|answer| {
                    let len = range_len(None, &answer);
                    if len <= room {
                        header.revision = answer.revision;
                        encode_range(&mut appended, Some(&header), &answer);
                    }
                    (whole, appended, len, reservation, answer.kvs.len() as i64, Some(start))
                })
            };
            let (len, reservation);
            seen.read_from = None;
            (request, *out, len, reservation, seen.count, seen.read_from) =
                self.member().on_read_pool(work).await??;
            call.reservation.set(reservation);
            if len <= room {
                return Ok(());
            }
            estimate.bytes = len as u64;
        }
    }

    /// Reads on the current thread.
    fn range_here(&self, request: &Authorized<pb::RangeRequest>) -> Result<RangeResult, Status> {
        let start = Instant::now();
        let answer = self.member().range(request);
        self.member().stats().ranges.inc();
        self.registry().requests.record_range(start, answer.is_ok());
        answer
    }

    /// Reads a chunk of a RangeStream, within the memory budget.
    async fn read_chunk(
        &self,
        request: &Arc<Authorized<pb::RangeRequest>>,
        mut estimate: Estimate,
        call: &Call,
    ) -> Result<RangeResult, Status> {
        loop {
            call.reserve(memory_of(call, estimate)).await?;
            let is_small = request.limit <= SHARD_RANGE_KEYS_MAX
                && estimate.bytes <= SHARD_RANGE_BYTES_MAX as u64;
            let answer = if is_small {
                self.range_here(request)?
            } else {
                self.range_anywhere(request).await?
            };
            estimate.bytes = range_len(None, &answer) as u64;
            if call.has_room_for(estimate.bytes as usize) {
                return Ok(answer);
            }
        }
    }

    /// Reads short ranges on the current thread, and others on the read pool.
    async fn range_anywhere(
        &self,
        request: &Arc<Authorized<pb::RangeRequest>>,
    ) -> Result<RangeResult, Status> {
        if fits_on_shard(self.member(), request, request) {
            return self.range_here(request);
        }
        let request = Arc::clone(request);
        let registry = Arc::clone(&self.0.registry);
        let work = move |member: &M| {
            let start = Instant::now();
            let answer = member.range(&request);
            member.stats().ranges.inc();
            registry.requests.record_range(start, answer.is_ok());
            answer
        };
        self.member().on_read_pool(work).await?
    }

    pub(super) async fn put(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let request: pb::PutRequest = decode(request)?;
        seen.set_key("put", &request.key, true);
        self.check_quota(caller, &request, quota::put_cost(&request)).await?;
        check::put(&request).map_err(IntoStatus::into_status)?;
        let request = self.authorize(caller, request).await?;
        self.check_prefix_quotas(&request, |test| test(&request.key)).await?;
        call.reserve(self.memory_of_previous(
            call,
            &request,
            request.prev_kv,
            [&request.key, &Bytes::new()],
        ))
        .await?;
        let reply = self.member().put(request).await;
        seen.revision = reply.as_ref().ok().and_then(|it| it.header).map_or(0, |it| it.revision);
        self.registry().requests.record(Kind::Put, seen.start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }

    pub(super) async fn delete_range(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let request: pb::DeleteRangeRequest = decode(request)?;
        seen.set_key("delete", &request.key, request.range_end.is_empty());
        check::delete_range(&request).map_err(IntoStatus::into_status)?;
        let request = self.authorize(caller, request).await?;
        call.reserve(self.memory_of_previous(
            call,
            &request,
            request.prev_kv,
            [&request.key, &request.range_end],
        ))
        .await?;
        let reply = self.member().delete_range(request).await;
        if let Some(reply) = reply.as_ref().ok().filter(|it| it.deleted > 0) {
            (seen.revision, seen.count) = (reply.header.map_or(0, |it| it.revision), reply.deleted);
        }
        self.registry().requests.record(Kind::DeleteRange, seen.start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        check_response_len(reply.encoded_len())?;
        encode(out, &reply)
    }

    pub(super) async fn txn(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let decoded = if request.len() > SMALL_MESSAGE_BYTES_MAX {
            nested::decoded_bytes(&request)
        } else {
            0
        };
        call.reserve(decoded).await?;
        let request = nested::decode_txn(request).map_err(undecodable)?;
        seen.set_txn(&request);
        self.check_quota(caller, &request, quota::txn_cost(&request)).await?;
        check::txn(&request, self.member().settings().max_txn_ops)
            .map_err(IntoStatus::into_status)?;
        let (kind, reply) = if classify::is_read_only(&request) {
            (Kind::ReadonlyTxn, self.read_txn(caller, call, request, seen).await)
        } else {
            let request = self.authorize(caller, request).await?;
            self.check_prefix_quotas(&request, |test| {
                super::prefix_quota::puts_any(&request, test)
            })
            .await?;
            call.reserve(self.memory_of_txn(call, &request, &request).max(decoded)).await?;
            (Kind::Txn, self.member().txn(request).await)
        };
        reply.iter().for_each(|reply| seen.set_outcome(reply));
        self.registry().requests.record(kind, seen.start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        check_response_len(reply.encoded_len())?;
        encode(out, &reply)
    }

    /// Returns the memory for the response of a write that may ask for the previous values.
    fn memory_of_previous<T>(
        &self,
        call: &Call,
        permitted: &Authorized<T>,
        prev_kv: bool,
        range: [&Bytes; 2],
    ) -> usize {
        if !prev_kv {
            return 0;
        }
        let [key, range_end] = range.map(Bytes::clone);
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        memory_of(call, self.member().estimate(permitted, &range))
    }

    /// Returns the memory for the response of a transaction, by its larger branch.
    fn memory_of_txn<T>(
        &self,
        call: &Call,
        permitted: &Authorized<T>,
        txn: &pb::TxnRequest,
    ) -> usize {
        let of_op = |op: &pb::RequestOp| match &op.request {
            Some(Op::RequestRange(range)) => {
                memory_of(call, self.member().estimate(permitted, range))
            }
            Some(Op::RequestPut(put)) => {
                self.memory_of_previous(call, permitted, put.prev_kv, [&put.key, &Bytes::new()])
            }
            Some(Op::RequestDeleteRange(it)) => {
                self.memory_of_previous(call, permitted, it.prev_kv, [&it.key, &it.range_end])
            }
            Some(Op::RequestTxn(nested)) => self.memory_of_txn(call, permitted, nested),
            None => 0,
        };
        let of_ops = |ops: &[pb::RequestOp]| ops.iter().map(of_op).fold(0, usize::saturating_add);
        of_ops(&txn.success).max(if txn.compare.is_empty() { 0 } else { of_ops(&txn.failure) })
    }

    /// Returns the response of a transaction that only reads.
    async fn read_txn(
        &self,
        caller: &Caller,
        call: &Call,
        request: pb::TxnRequest,
        seen: &mut Observation<'_, M>,
    ) -> Result<pb::TxnResponse, Status> {
        let caller =
            authz::confirm_read(self.member(), caller, classify::is_serializable(&request)).await?;
        seen.confirm();
        let request = Arc::new(self.authorize(&caller, request).await?);
        let compares_keys = request.compare.iter().all(|compare| compare.range_end.is_empty());
        let mut ops = request.success.iter().chain(&request.failure);
        let short = compares_keys
            && ops.all(|op| match &op.request {
                Some(Op::RequestRange(range)) => fits_on_shard(self.member(), &request, range),
                _ => true,
            });
        let mut bytes = self.memory_of_txn(call, &request, &request);
        loop {
            call.reserve(bytes).await?;
            let reply = if short && bytes <= call.memory_for(LARGE_RESPONSE_BYTES) {
                self.member().read_txn(&request)?
            } else {
                let request = Arc::clone(&request);
                self.member().on_read_pool(move |member: &M| member.read_txn(&request)).await??
            };
            let ranges = request.compare.len() + reply.responses.len();
            self.member().stats().ranges.inc_by(ranges as u64);
            self.member().stats().txns.inc_by(u64::from(ranges > 1));
            let len = reply.encoded_len();
            check_response_len(len)?;
            if call.has_room_for(len) {
                return Ok(reply);
            }
            bytes = call.memory_for(len);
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
        let reply = self.member().compact(request).await;
        self.registry().requests.record(Kind::Compaction, start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }

    /// Refuses a request that does not fit into the db, before it enters the log (semantics 9.3).
    pub(super) async fn check_quota<T: authz::AccessRule + Clone>(
        &self,
        caller: &Caller,
        request: &T,
        cost: u64,
    ) -> Result<(), Status> {
        match self.member().disk_state() {
            DiskState::HasRoom => {}
            // A db on a full disk cannot shrink or commit its rows, so its size says
            // nothing about the others.
            DiskState::NotNeeded => return Ok(()),
            // The thread that detected the full disk raises the alarm.
            DiskState::Needed if cost > 0 => return Err(ApplyError::DiskFull.into_status()),
            DiskState::Needed => {}
        }
        let Some(quota) = self.member().settings().quota_bytes else { return Ok(()) };
        // Requests without a cost always pass, because deletions are needed to free space.
        if cost == 0 || self.member().db_size() + cost < quota {
            return Ok(());
        }
        // The alarm blocks all writes, so only callers with permission for the request may raise
        // it.
        self.authorize(caller, request.clone()).await?;
        tracing::warn!("quota-size-bytes" = quota, "message exceeded backend quota; raising alarm");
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

    /// Serves RangeStream (3.7): chunks at one revision, with the header in the last chunk.
    pub(super) async fn range_stream(
        &self,
        caller: &Caller,
        call: &Call,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let Some(request) = requests.next().await else { return Ok(()) };
        let request = request?;
        let mut seen = Observation::begin(self, caller, call, &request);
        let request: pb::RangeRequest = decode(request)?;
        seen.set_range(&request);
        check::range(&request).map_err(IntoStatus::into_status)?;
        if !has_default_order(&request) {
            let text = "RangeStream does not support custom sort orders";
            return Err(Status::unimplemented(text));
        }
        if has_revision_filter(&request) {
            let text = "RangeStream does not support revision filters";
            return Err(Status::unimplemented(text));
        }
        let caller = authz::confirm_read(self.member(), caller, request.serializable).await?;
        let request = self.authorize(&caller, request).await?;
        seen.confirm();
        let result =
            self.send_chunks(request, call, &mut responses, &mut seen.response_bytes).await;
        seen.end(&result, 0);
        result
    }

    async fn send_chunks(
        &self,
        request: Authorized<pb::RangeRequest>,
        call: &Call,
        responses: &mut impl ResponseSink,
        sent_bytes: &mut usize,
    ) -> Result<(), Status> {
        let mut left = (request.limit > 0).then_some(request.limit);
        let target = self.member().settings().max_request_bytes.max(GRPC_OVERHEAD_BYTES) as usize;
        let target = target.min(4 * LARGE_RESPONSE_BYTES);
        let mut keys = FIRST_CHUNK_KEYS;
        let mut chunk = Arc::new(request);
        let mut first: Option<(i64, i64)> = None;
        loop {
            piece(&mut chunk)?.set_limit(left.map_or(keys, |left| left.min(keys)));
            // The next values may be far larger than the last ones.
            let estimate = self.member().estimate(&chunk, &chunk);
            if keys > 1 && estimate.bytes > 2 * target as u64 {
                keys /= 2;
                continue;
            }
            let mut answer = self.read_chunk(&chunk, estimate, call).await?;
            *sent_bytes += range_len(None, &answer);
            // The first chunk determines the revision of all further reads, and the count in the
            // last chunk.
            let (revision, total) = *first.get_or_insert((answer.revision, answer.count));
            if let Some(left) = &mut left {
                *left -= answer.kvs.len() as i64;
            }
            let next = answer.kvs.last().and_then(key_of).map(|key| after(&key));
            let cut_by_limit = left == Some(0);
            let Some(next) = next.filter(|_| answer.more && !cut_by_limit) else {
                answer.count = total;
                let header = self.header_at(revision);
                let message = chunk_message(Some(&header), &answer);
                drop(answer);
                responses.send(call.client.unread(message, call.reservation.take())).await;
                return Ok(());
            };
            (answer.more, answer.count) = (false, 0);
            let message = chunk_message(None, &answer);
            // etcd doubles the number, but each chunk has a cost of its own (semantics 2.15).
            keys = (answer.kvs.len() * target / message.len()).clamp(1, CHUNK_KEYS_MAX) as i64;
            drop(answer);
            responses.send(call.client.unread(message, call.reservation.take())).await;
            let revision = if chunk.revision > 0 { chunk.revision } else { revision };
            piece(&mut chunk)?.advance_to(next, revision);
        }
    }
}

/// Returns the memory in which the response to a read is built.
fn memory_of(call: &Call, estimate: Estimate) -> usize {
    call.memory_for(estimate.bytes as usize).saturating_add(estimate.lists as usize)
}

/// Returns the request of a stream for changes between two reads.
fn piece(
    chunk: &mut Arc<Authorized<pb::RangeRequest>>,
) -> Result<&mut Authorized<pb::RangeRequest>, Status> {
    Arc::get_mut(chunk).ok_or_else(|| Status::internal("a piece is still being read"))
}

/// Returns whether the order is etcd's default: NONE with any target, or ascending keys.
fn has_default_order(request: &pb::RangeRequest) -> bool {
    is_plain(&pb::RangeRequest {
        sort_order: request.sort_order,
        sort_target: request.sort_target,
        ..Default::default()
    })
}

/// Returns the smallest key that is greater than `key`.
fn after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// Encodes a `RangeStreamResponse`, which has a `RangeResponse` in field 1.
fn chunk_message(header: Option<&pb::ResponseHeader>, answer: &RangeResult) -> Bytes {
    let len = range_len(header, answer);
    let mut out = BytesMut::with_capacity(len + 11);
    bytes_field_head(&mut out, 1, len);
    encode_range(&mut out, header, answer);
    out.freeze()
}
