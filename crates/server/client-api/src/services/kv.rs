//! The KV service.

use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_apply::{ApplyError, check, classify, nested, quota};
use mainstay_driver::DiskState;
use mainstay_grpc::{Status, errors};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::{GRPC_OVERHEAD_BYTES, RESPONSE_BYTES_MAX};
use pb::request_op::Request as Op;

use super::Services;
use super::codec::{decode, encode, undecodable};
use super::observation::Observation;
use super::range::{
    bytes_field_head, encode_range, fits_on_shard, has_revision_filter, is_plain, key_of, range_len,
};
use crate::api::{
    Call, ClientConn, IntoStatus, RequestMessages, ResponseReservation, ResponseSink,
};
use crate::authz::{self, Authorized, Caller};
use crate::grpc::check_response_len;
use crate::member::{MemberApi, RangeResult};
use crate::metrics::Kind;

/// Number of keys in the first chunk of a RangeStream (etcd).
const FIRST_CHUNK_KEYS: i64 = 10;

impl<M: MemberApi> Services<M> {
    pub(super) async fn range(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let _reservation = self.0.waiting_reads.reserve(request.len())?;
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
        let bytes = if fits_on_shard(self.member(), &request, &request) {
            let answer = self.range_here(&request)?;
            let bytes = range_len(None, &answer);
            if self.0.response_budget.covers(None, bytes) {
                let header = self.header_at(answer.revision);
                encode_range(out, Some(&header), &answer);
                seen.count = answer.kvs.len() as i64;
                return Ok(());
            }
            bytes
        } else {
            self.member().estimated_bytes(&request, &request)
        };
        Box::pin(self.read_long(call, (request, bytes), out, seen)).await
    }

    /// Reads a range of about `bytes` on the read pool, within the budget for responses.
    async fn read_long(
        &self,
        call: &Call,
        (mut request, mut bytes): (Authorized<pb::RangeRequest>, usize),
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let budget = &self.0.response_budget;
        loop {
            let Some(whole) = self.begin_pieces(call, (request, bytes), out, seen).await? else {
                return Ok(());
            };
            let reservation = budget.reserve(bytes, &call.client.cancel).await;
            let turn = if reservation.is_some() { budget.build_permit().await } else { None };
            // The response is encoded on the read pool too, because copying a large one would block
            // the shard.
            let (mut appended, mut header) = (std::mem::take(out), self.header_at(0));
            let registry = Arc::clone(&self.0.registry);
            let (budget, cancel) = (budget.clone(), call.client.cancel.clone());
            let work = move |member: &M| {
                // The permit is returned once the response is built, even if the caller has
                // disconnected.
                let _turn = turn;
                let start = Instant::now();
                let answer = member.range(&whole);
                member.stats().ranges.inc();
                registry.requests.record_range(start, answer.is_ok());
                answer.map(|answer| {
                    let len = range_len(None, &answer);
                    // The response counts at once, because its shard may stall.
                    let settled = budget.covers(reservation.as_ref(), len).then(|| {
                        header.revision = answer.revision;
                        encode_range(&mut appended, Some(&header), &answer);
                        reservation.or_else(|| budget.settle(None, len, &cancel))
                    });
                    (whole, appended, len, settled, answer.kvs.len() as i64, Some(start))
                })
            };
            let settled;
            seen.read_from = None;
            (request, *out, bytes, settled, seen.count, seen.read_from) =
                self.member().on_read_pool(work).await??;
            if let Some(reservation) = settled {
                call.reservation.set(reservation);
                return Ok(());
            }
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

    /// Reads a chunk of a RangeStream, within the budget for responses.
    async fn read_chunk(
        &self,
        request: &Arc<Authorized<pb::RangeRequest>>,
        client: &ClientConn,
    ) -> Result<(RangeResult, Option<ResponseReservation>), Status> {
        let budget = &self.0.response_budget;
        let mut bytes = self.member().estimated_bytes(request, request);
        loop {
            let reservation = budget.reserve(bytes, &client.cancel).await;
            let answer = self.range_anywhere(request).await?;
            let len = range_len(None, &answer);
            if budget.covers(reservation.as_ref(), len) {
                return Ok((answer, budget.settle(reservation, len, &client.cancel)));
            }
            bytes = len;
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
        let _reservation =
            self.0.waiting_reads.reserve(request.key.len() + request.range_end.len())?;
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
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let reservation = self.0.waiting_for_checks.reserve(request.len())?;
        let request: pb::PutRequest = decode(request)?;
        seen.set_key("put", &request.key, true);
        self.check_quota(caller, &request, quota::put_cost(&request)).await?;
        check::put(&request).map_err(IntoStatus::into_status)?;
        let request = self.authorize(caller, request).await?;
        self.check_prefix_quotas(&request, |test| test(&request.key)).await?;
        drop(reservation);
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
        request: Bytes,
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<(), Status> {
        let reservation = self.0.waiting_for_checks.reserve(request.len())?;
        let request: pb::DeleteRangeRequest = decode(request)?;
        seen.set_key("delete", &request.key, request.range_end.is_empty());
        check::delete_range(&request).map_err(IntoStatus::into_status)?;
        let request = self.authorize(caller, request).await?;
        drop(reservation);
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
        let bytes = request.len();
        let unchecked = self.0.waiting_for_checks.reserve(bytes)?;
        let request = nested::decode_txn(request).map_err(undecodable)?;
        seen.set_txn(&request);
        self.check_quota(caller, &request, quota::txn_cost(&request)).await?;
        check::txn(&request, self.member().settings().max_txn_ops)
            .map_err(IntoStatus::into_status)?;
        let (kind, reply) = if classify::is_read_only(&request) {
            drop(unchecked);
            let _reservation = self.0.waiting_reads.reserve(bytes)?;
            (Kind::ReadonlyTxn, self.read_txn(caller, call, request, seen).await)
        } else {
            let request = self.authorize(caller, request).await?;
            self.check_response_size(&request)?;
            self.check_prefix_quotas(&request, |test| {
                super::prefix_quota::puts_any(&request, test)
            })
            .await?;
            drop(unchecked);
            (Kind::Txn, self.member().txn(request).await.map(|reply| (reply, None)))
        };
        reply.iter().for_each(|(reply, _)| seen.set_outcome(reply));
        self.registry().requests.record(kind, seen.start, reply.is_ok());
        let (mut reply, reservation) = reply?;
        reply.header = self.complete_header(reply.header);
        check_response_len(reply.encoded_len())?;
        call.reservation.set(reservation);
        encode(out, &reply)
    }

    /// Refuses a transaction whose response is certain to be too long, before gigabytes are read
    /// for it. Only whole ranges at the current revision count, and only the smaller branch.
    fn check_response_size(&self, request: &Authorized<pb::TxnRequest>) -> Result<(), Status> {
        let bytes = |ops: &[pb::RequestOp]| {
            let ranges = ops.iter().map_while(|op| match &op.request {
                Some(Op::RequestRange(range)) => Some(Some(range)),
                // Later ranges may find less.
                Some(Op::RequestDeleteRange(_) | Op::RequestTxn(_)) => None,
                Some(Op::RequestPut(_)) | None => Some(None),
            });
            let whole = ranges.flatten().filter(|it| {
                !it.range_end.is_empty() && (it.limit, it.revision) == (0, 0) && is_plain(it)
            });
            whole
                .map(|it| self.member().estimated_bytes(request, it))
                .fold(0, usize::saturating_add)
        };
        let mut least = bytes(&request.success);
        if !request.compare.is_empty() {
            least = least.min(bytes(&request.failure));
        }
        // The estimate is too high for very small pairs.
        if least / 2 > RESPONSE_BYTES_MAX { check_response_len(least) } else { Ok(()) }
    }

    /// Returns the response of a transaction that only reads, and its reservation.
    async fn read_txn(
        &self,
        caller: &Caller,
        call: &Call,
        request: pb::TxnRequest,
        seen: &mut Observation<'_, M>,
    ) -> Result<(pb::TxnResponse, Option<ResponseReservation>), Status> {
        let caller =
            authz::confirm_read(self.member(), caller, classify::is_serializable(&request)).await?;
        seen.confirm();
        let request = Arc::new(self.authorize(&caller, request).await?);
        self.check_response_size(&request)?;
        let compares_keys = request.compare.iter().all(|compare| compare.range_end.is_empty());
        let mut ops = request.success.iter().chain(&request.failure);
        let short = compares_keys
            && ops.all(|op| match &op.request {
                Some(Op::RequestRange(range)) => fits_on_shard(self.member(), &request, range),
                _ => true,
            });
        // Most responses are small, and estimates are far too high for sorted pages.
        let mut bytes = 0;
        loop {
            let reservation = self.0.response_budget.reserve(bytes, &call.client.cancel).await;
            let reply = if short && reservation.is_none() {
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
            if self.0.response_budget.covers(reservation.as_ref(), len) {
                return Ok((reply, reservation));
            }
            bytes = len;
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
        let _reservation = self.0.waiting_reads.reserve(request.len())?;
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
            self.send_chunks(request, &call.client, &mut responses, &mut seen.response_bytes).await;
        seen.end(&result, 0);
        result
    }

    async fn send_chunks(
        &self,
        request: Authorized<pb::RangeRequest>,
        client: &ClientConn,
        responses: &mut impl ResponseSink,
        sent_bytes: &mut usize,
    ) -> Result<(), Status> {
        let mut left = (request.limit > 0).then_some(request.limit);
        let target = self.member().settings().max_request_bytes.max(GRPC_OVERHEAD_BYTES) as usize;
        let mut keys = FIRST_CHUNK_KEYS;
        let mut chunk = Arc::new(request);
        let mut first: Option<(i64, i64)> = None;
        loop {
            piece(&mut chunk)?.set_limit(left.map_or(keys, |left| left.min(keys)));
            let (mut answer, reservation) = self.read_chunk(&chunk, client).await?;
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
                responses.send_reserved(message, reservation).await;
                return Ok(());
            };
            (answer.more, answer.count) = (false, 0);
            let message = chunk_message(None, &answer);
            keys = next_chunk(keys, message.len(), target);
            drop(answer);
            responses.send_reserved(message, reservation).await;
            let revision = if chunk.revision > 0 { chunk.revision } else { revision };
            piece(&mut chunk)?.advance_to(next, revision);
        }
    }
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

/// Returns the number of keys in the next chunk: doubled while chunks are small, halved when they
/// are large (semantics 2.15).
fn next_chunk(keys: i64, bytes: usize, target: usize) -> i64 {
    if bytes < target / 2 {
        keys.saturating_mul(2)
    } else if bytes > target * 2 {
        (keys / 2).max(1)
    } else {
        keys
    }
}

/// Encodes a `RangeStreamResponse`, which has a `RangeResponse` in field 1.
fn chunk_message(header: Option<&pb::ResponseHeader>, answer: &RangeResult) -> Bytes {
    let mut range = BytesMut::with_capacity(range_len(header, answer));
    encode_range(&mut range, header, answer);
    let mut out = BytesMut::with_capacity(range.len() + 6);
    bytes_field_head(&mut out, 1, range.len());
    out.unsplit(range);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_grow_and_shrink() {
        assert_eq!(next_chunk(10, 100, 1000), 20);
        assert_eq!(next_chunk(10, 500, 1000), 10);
        assert_eq!(next_chunk(10, 2001, 1000), 5);
        assert_eq!(next_chunk(1, 5000, 1000), 1);
    }
}
