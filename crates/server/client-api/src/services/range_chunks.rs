//! Sends a large range response in chunks, so that memory usage does not depend on its size
//! (docs/design/reads.md).
//!
//! The chunks are read from a *view*: an immutable snapshot of the store, which keeps the database
//! from reusing the pages that it refers to.
//!
//! A response reserves memory for its chunks once, before it acquires a view. It never waits for
//! the memory budget again, because it would meanwhile hold memory and pages that others need.
//!
//! A slow client must not pin old database pages. Nor should a compaction fail its read, since that
//! does not happen in etcd. The read therefore keeps moving to newer views, at the same revision.
//! Once that revision is compacted, the view is *stale* and cannot be replaced. The rest of the
//! response is then read into memory, so that the view can be released.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_limits::Limit;
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryReservation};
use mainstay_mvcc::{RangeChunks, RangeEstimate, RangeReply};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::{CHUNKED_RANGE_BYTES_MIN, LARGE_RESPONSE_BYTES, STALL_SECONDS_MAX};
use tokio::sync::Semaphore;

use super::Services;
use super::observation::CallObservation;
use super::range::{encode_range, is_key_order_scan};
use crate::api::{ChunkSender, IntoStatus, Protocol, ResponseChunks, RpcCall};
use crate::authz::Authorized;
use crate::local_member::LocalMember;

/// Target size of a chunk. The actual size can differ by up to one value.
const CHUNK_BYTES: usize = LARGE_RESPONSE_BYTES;
/// How often a response moves to the newest view while it waits for its client.
const VIEW_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a response keeps reading from a stale view before it tries to buffer the remainder.
const STALE_VIEW_GRACE_PERIOD: Duration = Duration::from_secs(STALL_SECONDS_MAX);
/// How long a client that keeps reading may pin a stale view, as a multiple of `stall-seconds`.
/// The database cannot reuse the view's pages during that time.
const STALE_VIEW_STALL_FACTOR: u32 = 60;

impl Services {
    /// Appends the header of a large response to `out`, and attaches the remaining chunks to
    /// `call`. If the response has to be built as a whole instead, returns the request and
    /// corrects `estimate` where possible.
    pub(super) async fn start_chunked_response(
        &self,
        call: &RpcCall,
        request: Authorized<pb::RangeRequest>,
        estimate: &mut RangeEstimate,
        out: &mut BytesMut,
        observation: &mut CallObservation<'_>,
    ) -> Result<Option<Authorized<pb::RangeRequest>>, Status> {
        if estimate.bytes < CHUNKED_RANGE_BYTES_MIN as u64 {
            return Ok(Some(request));
        }

        // The connection buffers two chunks while the next one is being built.
        let key_list_bytes =
            if is_key_order_scan(&request) { 0 } else { estimate.list_bytes as usize };
        let chunk_bytes = CHUNK_BYTES.max(estimate.pair_bytes as usize);
        call.reserve_response_memory(2 * call.response_memory_bytes(chunk_bytes) + key_list_bytes)
            .await?;
        let reservation = Arc::new(
            call.response_reservation.take().expect("large sizes always get a reservation"),
        );

        let start = Instant::now();
        let plan_read = move |member: &LocalMember| (member.start_chunked_range(&request), request);
        let (read_plan, request) = self.member().run_on_read_pool(plan_read).await?;
        let Some(read_plan) = read_plan.transpose() else { return Ok(Some(request)) };
        if let Ok((_, chunks)) = &read_plan
            && (chunks.remaining_bytes() < CHUNK_BYTES || call.protocol == Protocol::Converted)
        {
            estimate.bytes = chunks.remaining_bytes() as u64;
            return Ok(Some(request));
        }

        self.member().stats().ranges.inc();
        self.registry().requests.record_range(start, read_plan.is_ok());
        let (range_result, chunks) = read_plan?;
        observation.key_count = chunks.remaining_keys() as i64;
        // The header precedes the key-value pairs; the `more` and `count` fields follow them.
        encode_range(out, Some(&self.header_at(range_result.revision)), &RangeReply::default());
        let mut trailing_fields = BytesMut::new();
        encode_range(&mut trailing_fields, None, &range_result);

        let total_bytes = chunks.remaining_bytes() + trailing_fields.len();
        let reader = ChunkReader {
            member: self.member().clone(),
            permits: Arc::clone(&self.0.permits.chunks),
            memory_budget: call.client.memory_budget().clone(),
            memory_factor: call.response_memory_bytes(1) - 1,
            reservation: Arc::clone(&reservation),
            view_refresh_time: Instant::now(),
        };
        let send_chunks = |sender| reader.run(chunks, trailing_fields.freeze(), sender);
        call.response_chunks.replace(Some(ResponseChunks::spawn(
            total_bytes,
            reservation,
            send_chunks,
        )));
        Ok(None)
    }
}

/// The task that reads the chunks of one response.
struct ChunkReader {
    member: LocalMember,
    permits: Arc<Semaphore>,
    memory_budget: ClientBudget,
    /// Memory needed to build a chunk, as a multiple of its length.
    memory_factor: usize,
    reservation: Arc<MemoryReservation>,
    /// The last time that the newest view still contained the revision being read.
    view_refresh_time: Instant,
}

impl ChunkReader {
    /// Sends all key-value pairs, then `trailing_fields`. Stops early on error or if the client
    /// disconnects.
    async fn run(mut self, chunks: RangeChunks, trailing_fields: Bytes, sender: ChunkSender) {
        let mut unread_chunks = Some(chunks);
        while let Some(chunks) = unread_chunks.take() {
            let result = match self.read_next_chunk(chunks, &sender).await {
                Ok((chunk, remaining_chunks)) => {
                    unread_chunks = remaining_chunks;
                    Ok(chunk)
                }
                Err(status) => Err(status),
            };

            let has_failed = result.is_err();
            if sender.send(result).await.is_err() || has_failed {
                return;
            }
        }

        let _ = sender.send(Ok(trailing_fields)).await;
    }

    /// Reads the next chunk once it can be sent. Also returns `chunks` if any keys remain.
    async fn read_next_chunk(
        &mut self,
        mut chunks: RangeChunks,
        sender: &ChunkSender,
    ) -> Result<(Bytes, Option<RangeChunks>), Status> {
        self.reservation.set_awaiting_client(true);
        let remainder_reservation = self.wait_for_send_capacity(&mut chunks, sender).await?;
        let target_bytes =
            if remainder_reservation.is_some() { chunks.remaining_bytes() } else { CHUNK_BYTES };

        let read_chunk = move || {
            let mut out = BytesMut::with_capacity(
                chunks.remaining_bytes().min(target_bytes + target_bytes / 16),
            );
            while out.len() < target_bytes && chunks.remaining_keys() > 0 {
                let kvs = chunks
                    .read(CHUNK_BYTES.min(target_bytes - out.len()))
                    .map_err(IntoStatus::into_status)?;
                encode_range(&mut out, None, &RangeReply { kvs, ..RangeReply::default() });
            }
            if let Some(reservation) = &remainder_reservation {
                reservation.set_awaiting_client(true);
            }
            let chunk = crate::api::bytes_with_owner(out, remainder_reservation);
            Ok((chunk, Some(chunks).filter(|chunks| chunks.remaining_keys() > 0)))
        };

        // Do not count this time as a client stall: the client may leave its other responses
        // unread while it waits for this chunk.
        self.reservation.set_awaiting_client(false);
        let _guard = SetAwaitingClientOnDrop(&self.reservation);
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let read_with_permit = move || {
            let _permit = permit;
            read_chunk()
        };

        // Run ahead of the queued jobs. Otherwise, every chunk would wait for all other reads.
        self.member.run_first_on_read_pool(read_with_permit).await?
    }

    /// Waits until the connection has taken the previous chunk, moving to the newest view
    /// meanwhile. If the view is stale, returns a memory reservation for the rest of the response.
    async fn wait_for_send_capacity(
        &mut self,
        chunks: &mut RangeChunks,
        sender: &ChunkSender,
    ) -> Result<Option<MemoryReservation>, Status> {
        // Time spent reading a chunk from disk is not the client's fault, so fail only after having
        // waited for the client at least once.
        let mut has_waited = false;
        loop {
            if self.member.move_to_newest_view(chunks) {
                self.view_refresh_time = Instant::now();
            }

            let view_age = self.view_refresh_time.elapsed();
            let remainder_bytes = chunks.remaining_bytes().saturating_mul(self.memory_factor);
            if view_age > STALE_VIEW_GRACE_PERIOD
                && let Some(remainder_reservation) =
                    self.memory_budget.try_reserve_urgent(MemoryAccount::Responses, remainder_bytes)
            {
                return Ok(Some(remainder_reservation));
            }

            let limits = self.memory_budget.limits();
            let stall_timeout =
                limits.get_duration(Limit::StallSeconds).saturating_mul(STALE_VIEW_STALL_FACTOR);
            if has_waited && view_age.saturating_sub(STALE_VIEW_GRACE_PERIOD) > stall_timeout {
                limits.record_refusal(Limit::StallSeconds, "");
                let message = "the response's revision was compacted, and the member has no memory for the \
                     rest of the response";
                return Err(Status::new(Code::Unavailable, message));
            }

            if tokio::time::timeout(VIEW_REFRESH_INTERVAL, sender.reserve()).await.is_ok() {
                return Ok(None);
            }
            has_waited = true;
        }
    }
}

/// Marks a memory reservation as waiting for the client when dropped. A guard is needed because the
/// call may be canceled during a read, while an unsent chunk still holds the reservation.
struct SetAwaitingClientOnDrop<'a>(&'a MemoryReservation);

impl Drop for SetAwaitingClientOnDrop<'_> {
    fn drop(&mut self) {
        self.0.set_awaiting_client(true);
    }
}
