//! Sends a large range response in pieces, so that its memory does not depend on its size
//! (docs/design/reads.md).
//!
//! A response reserves room for its pieces once, before it takes a view. It never waits for the
//! budget again, because it would then hold memory and pages that others need.
//!
//! A slow client must neither keep old pages of the db in use nor fail at a compaction, which in
//! etcd it does not. So the read moves on to newer views, at the same revision. Once a compaction
//! has passed that revision, the rest of the response is read into memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use mainstay_grpc::{Code, Status};
use mainstay_limits::Limit;
use mainstay_limits::memory::{Account, Client, Reservation};
use mainstay_mvcc::{Estimate, RangePieces};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::{LARGE_RESPONSE_BYTES, RANGE_IN_PIECES_BYTES_MIN, STALL_SECONDS_MAX};

use tokio::sync::Semaphore;

use super::Services;
use super::observation::Observation;
use super::range::{encode_range, is_plain};
use crate::api::{Call, IntoStatus, PieceSender, Protocol, ResponsePieces};
use crate::authz::Authorized;
use crate::member::{MemberApi, RangeResult};

/// Size of a piece, give or take a value.
const PIECE_BYTES: usize = LARGE_RESPONSE_BYTES;
/// Time between two moves to the newest view, while a response waits for its client.
const MOVE_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a response tries to give up a view that a compaction has passed.
const OLD_VIEW_TIME: Duration = Duration::from_secs(STALL_SECONDS_MAX);
/// Multiple of `stall-seconds` for which a client that keeps reading may hold such a view.
/// The db cannot reuse the pages of the view meanwhile.
const OLD_VIEW_PATIENCE: u32 = 60;

impl<M: MemberApi> Services<M> {
    /// Appends the start of a large response, and gives `call` its other pieces. Returns the request
    /// if its response has to be built as a whole, and then corrects `estimate` if it can.
    pub(super) async fn begin_pieces(
        &self,
        call: &Call,
        (request, estimate): (Authorized<pb::RangeRequest>, &mut Estimate),
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<Option<Authorized<pb::RangeRequest>>, Status> {
        if estimate.bytes < RANGE_IN_PIECES_BYTES_MIN as u64 {
            return Ok(Some(request));
        }
        // Two pieces are with the connection while the next one is built.
        let lists = if is_plain(&request) { 0 } else { estimate.lists as usize };
        call.reserve(2 * call.memory_for(PIECE_BYTES.max(estimate.pair as usize)) + lists).await?;
        let reservation = Arc::new(call.reservation.take().expect("so many bytes are reserved"));
        let start = Instant::now();
        let plan = move |member: &M| (member.range_in_pieces(&request), request);
        let (plan, request) = self.member().on_read_pool(plan).await?;
        let Some(plan) = plan.transpose() else { return Ok(Some(request)) };
        if let Ok((_, pieces)) = &plan
            && (pieces.bytes_left() < PIECE_BYTES || call.protocol == Protocol::Converted)
        {
            estimate.bytes = pieces.bytes_left() as u64;
            return Ok(Some(request));
        }
        self.member().stats().ranges.inc();
        self.registry().requests.record_range(start, plan.is_ok());
        let (answer, pieces) = plan?;
        seen.count = pieces.keys_left() as i64;
        encode_range(out, Some(&self.header_at(answer.revision)), &RangeResult::default());
        let mut end = BytesMut::new();
        encode_range(&mut end, None, &answer);
        let bytes = pieces.bytes_left() + end.len();
        let reader = PieceReader {
            member: self.member().clone(),
            permits: Arc::clone(&self.0.permits.pieces),
            client: call.client.memory().clone(),
            copies: call.memory_for(1) - 1,
            reservation: Arc::clone(&reservation),
            moved_at: Instant::now(),
        };
        let task = |sender| reader.run(pieces, end.freeze(), sender);
        call.pieces.replace(Some(ResponsePieces::spawn(bytes, reservation, task)));
        Ok(None)
    }
}

/// The task that reads the pieces of one response.
struct PieceReader<M> {
    member: M,
    permits: Arc<Semaphore>,
    client: Client,
    /// Memory of a piece that is built, as a multiple of its length.
    copies: usize,
    reservation: Arc<Reservation>,
    /// The last time at which the newest view had the revision that is read.
    moved_at: Instant,
}

impl<M: MemberApi> PieceReader<M> {
    /// Sends all pairs, and then `end`. A send fails only if the client has gone.
    async fn run(mut self, pieces: RangePieces, end: Bytes, sender: PieceSender) {
        let mut unread = Some(pieces);
        while let Some(pieces) = unread.take() {
            let piece = self.next(pieces, &sender).await.map(|(piece, rest)| {
                unread = rest;
                piece
            });
            let has_failed = piece.is_err();
            if sender.send(piece).await.is_err() || has_failed {
                return;
            }
        }
        let _ = sender.send(Ok(end)).await;
    }

    /// Reads the next piece once it is needed. Also returns `pieces`, if keys are left.
    async fn next(
        &mut self,
        mut pieces: RangePieces,
        sender: &PieceSender,
    ) -> Result<(Bytes, Option<RangePieces>), Status> {
        self.reservation.set_awaited(true);
        let rest = self.wait_for_room(&mut pieces, sender).await?;
        let bytes = if rest.is_some() { pieces.bytes_left() } else { PIECE_BYTES };
        let read = move || {
            let mut out = BytesMut::with_capacity(pieces.bytes_left().min(bytes + bytes / 16));
            while out.len() < bytes && pieces.keys_left() > 0 {
                let kvs = pieces
                    .read(PIECE_BYTES.min(bytes - out.len()))
                    .map_err(IntoStatus::into_status)?;
                encode_range(&mut out, None, &RangeResult { kvs, ..RangeResult::default() });
            }
            rest.iter().for_each(|rest| rest.set_awaited(true));
            let piece = crate::api::bytes_with_source(out, rest);
            Ok((piece, Some(pieces).filter(|it| it.keys_left() > 0)))
        };
        // The client may leave its other responses unread while it waits for this piece.
        self.reservation.set_awaited(false);
        let _guard = AwaitAgain(&self.reservation);
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let work = move || {
            let _permit = permit;
            read()
        };
        // At the end of the queue, a response would wait for all other reads once for each piece.
        self.member.first_on_read_pool(work).await?
    }

    /// Waits until the connection has taken the last piece, and keeps moving to the newest view.
    /// Returns the memory for all that is left, if the view has become too old.
    async fn wait_for_room(
        &mut self,
        pieces: &mut RangePieces,
        sender: &PieceSender,
    ) -> Result<Option<Reservation>, Status> {
        // The time in which the member has read a piece is not the fault of the client.
        let mut has_waited = false;
        loop {
            if self.member.move_to_newest_view(pieces) {
                self.moved_at = Instant::now();
            }
            let age = self.moved_at.elapsed();
            let bytes = pieces.bytes_left().saturating_mul(self.copies);
            if age > OLD_VIEW_TIME
                && let Some(rest) = self.client.try_reserve_first(Account::Responses, bytes)
            {
                return Ok(Some(rest));
            }
            let patience = Limit::StallSeconds.time().saturating_mul(OLD_VIEW_PATIENCE);
            if has_waited && age.saturating_sub(OLD_VIEW_TIME) > patience {
                Limit::StallSeconds.refuse("");
                let text = "the response's revision was compacted, and the member has no memory for the \
                     rest of the response";
                return Err(Status::new(Code::Unavailable, text));
            }
            if tokio::time::timeout(MOVE_INTERVAL, sender.reserve()).await.is_ok() {
                return Ok(None);
            }
            has_waited = true;
        }
    }
}

/// Marks a reservation as awaited on drop. A cancelled call may still hold it through an unsent
/// piece.
struct AwaitAgain<'a>(&'a Reservation);

impl Drop for AwaitAgain<'_> {
    fn drop(&mut self) {
        self.0.set_awaited(true);
    }
}
