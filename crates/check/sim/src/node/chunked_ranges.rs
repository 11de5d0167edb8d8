//! Reads range responses in chunks, as the server does for large lists, and checks them.
//!
//! Minutes may pass between two chunks if the client is slow or the read pool stalls.
//! Meanwhile the member compacts, commits, moves pages and installs snapshots.

use bytes::{Bytes, BytesMut};
use mainstay_env::Rng as _;
use mainstay_member_runtime::simulation::without_waiting_for_disk;
use mainstay_mvcc::{MvccError, RangeChunks, RangeReply};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};

use super::{ExitReason, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::SimContext;
use crate::plan::{SECOND, Time, pick};

/// Maximum time between two list requests.
pub(super) const INTERVAL_MAX: Time = 10 * SECOND;
/// The field of a `RangeResponse` that holds its key-value pairs.
const KVS_FIELD: u32 = 2;

/// A range response that is being read chunk by chunk.
pub(super) struct ChunkedRangeRead {
    request: pb::RangeRequest,
    /// The response, containing the chunks read so far.
    reply: RangeReply,
    chunks: RangeChunks,
    /// Encoded length of all key-values, which is announced to the client before the first chunk.
    announced_bytes: usize,
    /// Number of snapshots that the member had installed when the list started.
    install_count: u64,
}

impl RunningNode {
    /// Starts a list, or reads the next chunk of the current one.
    pub(super) fn continue_chunked_range(
        &mut self,
        ctx: &mut SimContext,
    ) -> Result<(), ExitReason> {
        self.list = match self.list.take() {
            _ if self.may_be_damaged => None,
            Some(list) => self.read_chunk(ctx, list).map_err(ExitReason::disk)?,
            None => self.start_chunked_range(ctx),
        };

        let max_delay = match self.list {
            Some(_) => pick(&mut ctx.rng, &[SECOND / 10, SECOND, SECOND, ctx.plan.stall_max]),
            None => INTERVAL_MAX,
        };
        let delay = ctx.rng.below(max_delay);
        self.schedule_after(ctx, delay, NodeEvent::List);
        Ok(())
    }

    fn start_chunked_range(&self, ctx: &mut SimContext) -> Option<ChunkedRangeRead> {
        let view = self.handle().view().ok()?;
        let oldest_revision = view.compact_revision().max(1);
        let past_revision =
            oldest_revision + ctx.rng.below((view.revision() - oldest_revision + 1) as u64) as i64;
        let request = pb::RangeRequest {
            key: Bytes::from_static(b"k"),
            range_end: Bytes::from_static(b"\0"),
            limit: pick(&mut ctx.rng, &[0, 0, 3]),
            revision: pick(&mut ctx.rng, &[0, 0, past_revision]),
            keys_only: ctx.rng.one_in(5),
            ..Default::default()
        };

        let (reply, chunks) = RangeChunks::plan(view, &request).expect("the view has the revision");
        let announced_bytes = chunks.remaining_bytes();
        let install_count = self.snapshots.install_count;
        Some(ChunkedRangeRead { request, reply, chunks, announced_bytes, install_count })
    }

    /// Reads one chunk and returns the list if more remain. After the last chunk, checks the reply.
    fn read_chunk(
        &self,
        ctx: &mut SimContext,
        mut list: ChunkedRangeRead,
    ) -> Result<Option<ChunkedRangeRead>, MvccError> {
        // Sometimes keep the old view, as happens when a chunk has to wait for the read pool.
        if !ctx.rng.one_in(3) {
            let has_switched_view = list.chunks.switch_view(self.handle().view()?);
            if !has_switched_view {
                ctx.stats.increment("pieces read behind a compaction");
                if ctx.has_bug(Bug::ListMixesRevisions) {
                    self.restart_at_newest_revision(&mut list)?;
                }
            }
        }
        let spans_snapshot = self.snapshots.install_count > list.install_count;
        ctx.stats.add("pieces read behind a snapshot", spans_snapshot.into());

        let chunk_size = pick(&mut ctx.rng, &[1, 100]);
        let mut pairs = BytesMut::new();
        match without_waiting_for_disk(|| list.chunks.encode(KVS_FIELD, chunk_size, &mut pairs)) {
            Err(MvccError::NotCached) => {
                ctx.stats.increment("pieces that missed the page cache");
                list.chunks.encode(KVS_FIELD, chunk_size, &mut pairs)?
            }
            result => result?,
        }
        let chunk = pb::RangeResponse::decode(pairs).expect("a chunk is well-formed");
        list.reply.kvs.extend(chunk.kvs.iter().map(|kv| Bytes::from(kv.encode_to_vec())));
        if list.chunks.remaining_keys() > 0 {
            return Ok(Some(list));
        }

        ctx.checkers.kv.check_range_content(self.id, &list.request, &list.reply);
        let response = pb::RangeResponse { kvs: decode_kvs(&list.reply), ..Default::default() };
        assert_eq!(
            response.encoded_len(),
            list.announced_bytes,
            "{} announced a wrong length",
            self.id
        );
        Ok(None)
    }

    /// Implements [`Bug::ListMixesRevisions`]: reads the remaining keys at the newest revision.
    fn restart_at_newest_revision(&self, list: &mut ChunkedRangeRead) -> Result<(), MvccError> {
        let mut request = pb::RangeRequest { revision: 0, ..list.request.clone() };
        if let Some(last_kv) = decode_kvs(&list.reply).pop() {
            request.key = [&last_kv.key[..], b"\0"].concat().into();
        }
        request.limit = list.chunks.remaining_keys() as i64;

        (_, list.chunks) = RangeChunks::plan(self.handle().view()?, &request)?;
        Ok(())
    }
}

fn decode_kvs(reply: &RangeReply) -> Vec<mvccpb::KeyValue> {
    let decode = |bytes: &Bytes| {
        mvccpb::KeyValue::decode(bytes.clone()).expect("stored key-values are well-formed")
    };
    reply.kvs.iter().map(decode).collect()
}
