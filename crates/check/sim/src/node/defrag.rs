//! Requests defragmentations, reads old views meanwhile, and compares the pages of the db with
//! their checksums afterwards.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use mainstay_env::Rng as _;
use mainstay_mvcc::{HashKv, View};

use super::requests::BoxFuture;
use super::{NodeEnd, NodeEvent, RunningNode};
use crate::ctx::Ctx;
use crate::plan::{SECOND, Time};

/// Maximum pause between two requests.
pub(super) const PAUSE_MAX: Time = 60 * SECOND;

/// A requested defragmentation.
pub(super) struct Defrag {
    request: BoxFuture<()>,
    /// Size of the file before the request.
    size: u64,
    /// View from before the request that is still in use, and its hash.
    read: Option<(Arc<View>, HashKv)>,
}

impl RunningNode {
    /// Sends a request, or checks whether the last one is answered.
    pub(super) fn poll_defrag(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let mut defrag = self.defrag.take().map_or_else(|| self.request_defrag(ctx), Ok)?;
        let answer = defrag.request.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Some((view, before)) =
            defrag.read.take_if(|_| answer.is_ready() || ctx.rng.one_in(4))
        {
            let after = view.hash_kv(0).map_err(NodeEnd::disk)?;
            assert!(
                after == before || self.may_be_damaged,
                "{} reads {after:?} where it read {before:?} before its file was made smaller",
                self.id
            );
            ctx.stats.count("views read while the db was made smaller");
        }
        let Poll::Ready(result) = answer else {
            self.defrag = Some(defrag);
            self.after(ctx, SECOND / 5, NodeEvent::Defrag);
            return Ok(());
        };
        // A full disk fails a request. The scrub finds a page that cannot be read.
        ctx.stats.add("passes through the db", u64::from(result.is_ok()));
        let backend = self.handle().backend();
        ctx.stats.add("dbs made smaller", u64::from(backend.size() < defrag.size));
        let scrubbed = backend.scrub(0, u64::MAX).map_err(NodeEnd::disk)?;
        ctx.stats.add("pages compared with their checksums", scrubbed.pages);
        let pause = ctx.rng.below(PAUSE_MAX);
        self.after(ctx, pause, NodeEvent::Defrag);
        Ok(())
    }

    fn request_defrag(&self, ctx: &mut Ctx) -> Result<Defrag, NodeEnd> {
        let handle = self.handle().clone();
        let view = (!self.may_be_damaged && ctx.rng.one_in(2)).then(|| handle.view());
        let read = view.map(|view| view.hash_kv(0).map(|hash| (view, hash)));
        Ok(Defrag {
            read: read.transpose().map_err(NodeEnd::disk)?,
            size: handle.backend().size(),
            request: Box::pin(async move { handle.defragment().await }),
        })
    }
}
