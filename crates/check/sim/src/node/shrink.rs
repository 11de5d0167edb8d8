//! Background work of the committer: shrinks the db file while it is in use, and compares its pages
//! with their checksums.

use std::sync::Arc;

use mainstay_backend::bolt::{Goal, ShrinkProgress};
use mainstay_env::Rng as _;
use mainstay_mvcc::{HashKv, View};

use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::{MS, SECOND};

/// Maximum pause between two attempts to shrink the file.
const PASS_PAUSE_MAX: u64 = 40 * SECOND;
/// Bytes that a commit moves. The driver moves more, because real files are larger.
const SLICE_BYTES: [u64; 3] = [4 << 10, 16 << 10, 1 << 20];

/// Attempt to shrink the db file.
pub(crate) struct Pass {
    goal: Goal,
    /// Size of the file before the attempt.
    size: u64,
    slice: u64,
    /// View from before the attempt that is still in use, and its hash.
    read: Option<(Arc<View>, HashKv)>,
}

impl RunningNode {
    /// Starts, continues or ends an attempt.
    pub(super) fn shrink_step(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let Some(pass) = &self.pass else { return self.begin_pass(ctx) };
        let slice = pass.slice;
        let rest = match self.machine.backend().shrink_progress().map_err(NodeEnd::disk)? {
            ShrinkProgress::Inactive => return self.pass_ended(ctx),
            ShrinkProgress::Blocked => {
                self.view = self.machine.view();
                if ctx.rng.one_in(4) {
                    self.release_view(ctx)?;
                }
                SECOND / 5
            }
            state @ (ShrinkProgress::Moving | ShrinkProgress::Finishing) => {
                self.planted_before_cut(ctx, state == ShrinkProgress::Finishing)?;
                self.maybe_cut_power(ctx, 40, 12);
                let has_space = self.commit_moving(ctx, slice)?;
                // Drop the older view, because it holds pages of the file.
                self.view = self.machine.view();
                if has_space { MS + ctx.rng.below(200 * MS) } else { SECOND }
            }
        };
        self.after(ctx, rest, NodeEvent::Space);
        Ok(())
    }

    /// Starts an attempt, which in reality happens automatically or on a client's request.
    fn begin_pass(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let (size, in_use) = {
            let backend = self.machine.backend();
            (backend.size(), backend.size_in_use())
        };
        let goal = Goal { bytes: in_use + in_use / 10, pack: ctx.rng.one_in(2) };
        let reads = !self.may_be_damaged && ctx.rng.one_in(2);
        let read = reads.then(|| Arc::clone(&self.view));
        let read = read.map(|view| view.hash_kv(0).map(|hash| (view, hash)));
        let read = read.transpose().map_err(NodeEnd::disk)?;
        self.machine.backend().shrink(goal).map_err(NodeEnd::disk)?;
        let slice = SLICE_BYTES[ctx.rng.below(3) as usize];
        self.pass = Some(Pass { goal, size, slice, read });
        self.after(ctx, MS, NodeEvent::Space);
        Ok(())
    }

    fn pass_ended(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.release_view(ctx)?;
        let Some(pass) = self.pass.take() else { return Ok(()) };
        let backend = self.machine.backend();
        if let Some(error) = backend.take_shrink_error() {
            return Err(NodeEnd::disk(error));
        }
        ctx.stats.count("passes through the db");
        if backend.size() < pass.size {
            ctx.stats.count("dbs made smaller");
        }
        let scrubbed = backend.scrub(0, u64::MAX).map_err(NodeEnd::disk)?;
        ctx.stats.add("pages compared with their checksums", scrubbed.pages);
        let rest = ctx.rng.below(PASS_PAUSE_MAX);
        self.after(ctx, rest, NodeEvent::Space);
        Ok(())
    }

    /// Releases the old view, and checks that its data did not change meanwhile.
    fn release_view(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let Some((view, before)) = self.pass.as_mut().and_then(|pass| pass.read.take()) else {
            return Ok(());
        };
        let after = view.hash_kv(0).map_err(NodeEnd::disk)?;
        assert!(
            after == before || self.may_be_damaged,
            "{} reads {after:?} where it read {before:?} before its file was made smaller",
            self.id
        );
        ctx.stats.count("views read while the db was made smaller");
        Ok(())
    }

    /// Reintroduces a bug: truncates the file before a commit records the new end.
    fn planted_before_cut(&mut self, ctx: &mut Ctx, settles: bool) -> Result<(), NodeEnd> {
        let Some(pass) = self.pass.as_ref().filter(|_| settles && ctx.has(Bug::CutBeforeMeta))
        else {
            return Ok(());
        };
        let goal = pass.goal.bytes.next_multiple_of(4096);
        let path = super::boot::db_path();
        let file = self.disk.open(&path, mainstay_env::OpenMode::ReadWrite);
        let cut = file.and_then(|file| match file.len()? > goal {
            true => file.set_len(goal).and_then(|()| file.sync()),
            false => Ok(()),
        });
        cut.map_err(NodeEnd::disk)
    }
}
