//! Reads range responses in pieces, as the server does for large lists, and checks them.
//!
//! Minutes may pass between two pieces, because the client is slow or the read pool stalls.
//! Meanwhile the member compacts, commits, moves pages and installs snapshots.

use bytes::Bytes;
use mainstay_env::Rng as _;
use mainstay_mvcc::{MvccError, RangePieces, RangeReply};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};

use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::{SECOND, Time, pick};

/// Maximum pause between two lists.
pub(super) const PAUSE_MAX: Time = 10 * SECOND;

/// A response whose pieces are being read.
pub(super) struct List {
    request: pb::RangeRequest,
    /// The response with the pieces that are read.
    reply: RangeReply,
    pieces: RangePieces,
    /// The length of all pairs, which the client is told before the first piece.
    announced_bytes: usize,
    /// The member's number of installed snapshots when the list began.
    installs: u64,
}

impl RunningNode {
    /// Begins a list, or reads the next piece of the current one.
    pub(super) fn continue_list(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.list = match self.list.take() {
            _ if self.may_be_damaged => None,
            Some(list) => self.read_piece(ctx, list).map_err(NodeEnd::disk)?,
            None => self.begin_list(ctx),
        };
        let longest = match self.list {
            Some(_) => pick(&mut ctx.rng, &[SECOND / 10, SECOND, SECOND, ctx.plan.stall_max]),
            None => PAUSE_MAX,
        };
        let pause = ctx.rng.below(longest);
        self.after(ctx, pause, NodeEvent::List);
        Ok(())
    }

    fn begin_list(&self, ctx: &mut Ctx) -> Option<List> {
        let view = self.handle().view();
        let oldest = view.compact_revision().max(1);
        let past = oldest + ctx.rng.below((view.revision() - oldest + 1) as u64) as i64;
        let request = pb::RangeRequest {
            key: Bytes::from_static(b"k"),
            range_end: Bytes::from_static(b"\0"),
            limit: pick(&mut ctx.rng, &[0, 0, 3]),
            revision: pick(&mut ctx.rng, &[0, 0, past]),
            keys_only: ctx.rng.one_in(5),
            ..Default::default()
        };
        let plan = RangePieces::plan(view, &request).expect("the view has the revision");
        let (reply, pieces) = plan.expect("the index has the length of each small row");
        let announced_bytes = pieces.bytes_left();
        let installs = self.snapshots.installs;
        Some(List { request, reply, pieces, announced_bytes, installs })
    }

    /// Reads a piece. Returns the list if it has further ones, and checks it otherwise.
    fn read_piece(&self, ctx: &mut Ctx, mut list: List) -> Result<Option<List>, MvccError> {
        // A piece that waits for the read pool stays in its view.
        if !ctx.rng.one_in(3) && !list.pieces.move_to(self.handle().view()) {
            ctx.stats.count("pieces read behind a compaction");
            if ctx.has(Bug::PiecesOfTwoRevisions) {
                self.planted_in_list(&mut list)?;
            }
        }
        ctx.stats
            .add("pieces read behind a snapshot", (self.snapshots.installs > list.installs).into());
        list.reply.kvs.extend(list.pieces.read(pick(&mut ctx.rng, &[1, 100]))?);
        if list.pieces.keys_left() > 0 {
            return Ok(Some(list));
        }
        ctx.checkers.kv.check_content(self.id, &list.request, &list.reply);
        let sent = pb::RangeResponse { kvs: decoded(&list.reply), ..Default::default() };
        assert_eq!(sent.encoded_len(), list.announced_bytes, "{} announces a length", self.id);
        Ok(None)
    }

    /// Continues a list at the newest revision.
    fn planted_in_list(&self, list: &mut List) -> Result<(), MvccError> {
        let mut rest = pb::RangeRequest { revision: 0, ..list.request.clone() };
        if let Some(last) = decoded(&list.reply).pop() {
            rest.key = [&last.key[..], b"\0"].concat().into();
        }
        rest.limit = list.pieces.keys_left() as i64;
        if let Some((_, pieces)) = RangePieces::plan(self.handle().view(), &rest)? {
            list.pieces = pieces;
        }
        Ok(())
    }
}

fn decoded(reply: &RangeReply) -> Vec<mvccpb::KeyValue> {
    let decode = |raw: &Bytes| mvccpb::KeyValue::decode(raw.clone()).expect("a stored pair");
    reply.kvs.iter().map(decode).collect()
}
