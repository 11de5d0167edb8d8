//! Requests defragmentations, checks that old views stay readable while one runs, and verifies the
//! page checksums afterwards.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use mainstay_env::Rng as _;
use mainstay_mvcc::{KvHash, View};

use super::requests::BoxFuture;
use super::{ExitReason, NodeEvent, RunningNode};
use crate::ctx::SimContext;
use crate::plan::{SECOND, Time};

/// Maximum time between two defragmentation requests.
pub(super) const INTERVAL_MAX: Time = 60 * SECOND;

/// A defragmentation that has been requested and has not finished yet.
pub(super) struct PendingDefrag {
    request: BoxFuture<()>,
    /// Size of the database file before the request, in bytes.
    original_size: u64,
    /// A view that was opened before the request, and its hash at that time.
    old_view: Option<(Arc<View>, KvHash)>,
}

impl RunningNode {
    /// Polls the pending defragmentation, starting one first if there is none.
    pub(super) fn poll_defrag(&mut self, ctx: &mut SimContext) -> Result<(), ExitReason> {
        let mut defrag = match self.defrag.take() {
            Some(defrag) => defrag,
            None => self.request_defrag(ctx)?,
        };
        let poll = defrag.request.as_mut().poll(&mut Context::from_waker(Waker::noop()));

        if let Some((view, old_hash)) =
            defrag.old_view.take_if(|_| poll.is_ready() || ctx.rng.one_in(4))
        {
            let new_hash = view.hash_kv(0).map_err(ExitReason::disk)?;
            assert!(
                new_hash == old_hash || self.may_be_damaged,
                "{} has a view whose hash changed from {old_hash:?} to {new_hash:?} in a defrag",
                self.id
            );
            ctx.stats.increment("views read while the db was made smaller");
        }

        let Poll::Ready(result) = poll else {
            self.defrag = Some(defrag);
            self.schedule_after(ctx, SECOND / 5, NodeEvent::Defrag);
            return Ok(());
        };

        // A failed defragmentation is acceptable, because the disk may be full. If the cause was an
        // unreadable page instead, the checksum scrub below fails too and reports it.
        ctx.stats.add("passes through the db", u64::from(result.is_ok()));
        let backend = self.handle().backend();
        ctx.stats.add("dbs made smaller", u64::from(backend.size() < defrag.original_size));
        let scrub_report = backend.scrub(0, u64::MAX).map_err(ExitReason::disk)?;
        ctx.stats.add("pages compared with their checksums", scrub_report.verified_pages);

        let delay = ctx.rng.below(INTERVAL_MAX);
        self.schedule_after(ctx, delay, NodeEvent::Defrag);
        Ok(())
    }

    fn request_defrag(&self, ctx: &mut SimContext) -> Result<PendingDefrag, ExitReason> {
        let handle = self.handle().clone();
        let old_view = if !self.may_be_damaged && ctx.rng.one_in(2) {
            let view = handle.view().map_err(ExitReason::disk)?;
            let hash = view.hash_kv(0).map_err(ExitReason::disk)?;
            Some((view, hash))
        } else {
            None
        };

        Ok(PendingDefrag {
            old_view,
            original_size: handle.backend().size(),
            request: Box::pin(async move { handle.defragment().await }),
        })
    }
}
