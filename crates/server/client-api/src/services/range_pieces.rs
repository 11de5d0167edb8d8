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
use mainstay_mvcc::RangePieces;
use mainstay_protection::Limit;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::{LARGE_RESPONSE_BYTES, RANGE_IN_PIECES_BYTES_MIN, STALL_SECONDS_MAX};

use super::Services;
use super::observation::Observation;
use super::range::{encode_range, is_plain};
use crate::api::{
    Call, IntoStatus, PieceSender, ResponseBudget, ResponsePieces, ResponseReservation,
};
use crate::authz::Authorized;
use crate::member::{MemberApi, RangeResult};

/// Size of a piece, give or take a value.
const PIECE_BYTES: usize = LARGE_RESPONSE_BYTES;
/// Memory of a response: the piece that is sent, the next one, and the pages that it is read from.
const RESERVED_BYTES: usize = 3 * PIECE_BYTES;
/// Time between two moves to the newest view, while a response waits for its client.
const MOVE_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a response tries to give up a view that a compaction has passed.
const OLD_VIEW_TIME: Duration = Duration::from_secs(STALL_SECONDS_MAX);
/// Multiple of `slow-reader-seconds` for which a client that keeps reading may hold such a view.
/// The db cannot reuse the pages of the view meanwhile.
const OLD_VIEW_PATIENCE: u32 = 10;

impl<M: MemberApi> Services<M> {
    /// Appends the start of a response of about `bytes`, and gives `call` its other pieces. Returns
    /// the request if its response has to be built as a whole.
    pub(super) async fn begin_pieces(
        &self,
        call: &Call,
        (request, bytes): (Authorized<pb::RangeRequest>, usize),
        out: &mut BytesMut,
        seen: &mut Observation<'_, M>,
    ) -> Result<Option<Authorized<pb::RangeRequest>>, Status> {
        let is_worth_it = bytes >= RANGE_IN_PIECES_BYTES_MIN && is_plain(&request);
        let Some(slot) = call.pieces.as_ref().filter(|_| is_worth_it) else {
            return Ok(Some(request));
        };
        let budget = self.0.response_budget.clone();
        let reservation = budget.reserve(RESERVED_BYTES, &call.client.cancel).await;
        let reservation = Arc::new(reservation.expect("so many bytes are a large response"));
        let start = Instant::now();
        let plan = move |member: &M| (member.range_in_pieces(&request), request);
        let (plan, request) = self.member().on_read_pool(plan).await?;
        let Some(plan) = plan.transpose() else { return Ok(Some(request)) };
        self.member().stats().ranges.inc();
        self.registry().requests.record_range(start, plan.is_ok());
        let (answer, pieces) = plan?;
        seen.count = pieces.keys_left() as i64;
        encode_range(out, Some(&self.header_at(answer.revision)), &RangeResult::default());
        let mut end = BytesMut::new();
        encode_range(&mut end, None, &answer);
        let bytes = pieces.bytes_left() + end.len();
        let (member, moved_at) = (self.member().clone(), Instant::now());
        let reader =
            PieceReader { member, budget, reservation: Arc::clone(&reservation), moved_at };
        let task = |sender| reader.run(pieces, end.freeze(), sender);
        slot.replace(Some(ResponsePieces::spawn(bytes, reservation, task)));
        Ok(None)
    }
}

/// The task that reads the pieces of one response.
struct PieceReader<M> {
    member: M,
    budget: ResponseBudget,
    reservation: Arc<ResponseReservation>,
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
            self.reservation.begin_counting();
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
        let bytes = self.wait_for_room(&mut pieces, sender).await?;
        let read = move || {
            let mut out = BytesMut::with_capacity(pieces.bytes_left().min(bytes + bytes / 16));
            while out.len() < bytes && pieces.keys_left() > 0 {
                let kvs = pieces.read(bytes - out.len()).map_err(IntoStatus::into_status)?;
                encode_range(&mut out, None, &RangeResult { kvs, ..RangeResult::default() });
            }
            Ok((out.freeze(), Some(pieces).filter(|it| it.keys_left() > 0)))
        };
        let build = async {
            let permit = self.budget.piece_permit().await;
            let work = move || {
                let _permit = permit;
                read()
            };
            // At the end of the queue, a response would wait for all other reads once for each piece.
            self.member.first_on_read_pool(work).await?
        };
        self.reservation.while_building(build).await
    }

    /// Waits until the connection has taken the last piece, and keeps moving to the newest view.
    /// Returns the size of the next piece: all that is left, if the view has become too old.
    async fn wait_for_room(
        &mut self,
        pieces: &mut RangePieces,
        sender: &PieceSender,
    ) -> Result<usize, Status> {
        // The time in which the member has read a piece is not the fault of the client.
        let mut has_waited = false;
        loop {
            if self.member.move_to_newest_view(pieces) {
                self.moved_at = Instant::now();
            }
            let age = self.moved_at.elapsed();
            if age > OLD_VIEW_TIME {
                if self.reservation.try_grow(pieces.bytes_left()) {
                    return Ok(pieces.bytes_left());
                }
                self.budget.cancel_slow_readers();
            }
            let patience = Limit::SlowReaderSeconds.time().saturating_mul(OLD_VIEW_PATIENCE);
            if has_waited && age.saturating_sub(OLD_VIEW_TIME) > patience {
                Limit::SlowReaderSeconds.refuse("");
                let text = "a compaction has passed the response, and the member has no memory for its rest";
                return Err(Status::new(Code::Unavailable, text));
            }
            if tokio::time::timeout(MOVE_INTERVAL, sender.reserve()).await.is_ok() {
                return Ok(PIECE_BYTES);
            }
            has_waited = true;
        }
    }
}
