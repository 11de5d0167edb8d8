//! Online defragmentation: shrinks the file while it is in use.
//!
//! A *pass* walks the tree once, in key order and in slices. Each slice selects leaves at or after
//! a *goal* page, and the next commit rewrites them. During a pass every write goes to the lowest
//! free pages, so the leaves move before the goal. When the last pages are free, a commit lowers
//! the high water mark. The file is cut only when both metas on the disk, and every live snapshot,
//! end before the cut.
//!
//! No row can be lost. A move is a copy-on-write like any change, the pages of live snapshots are
//! not free, and no meta to which a crash could fall back refers to the removed part.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::BucketOps;
use crate::error::{Error, Result};
use crate::freelist::FreeList;
use crate::page::{Kind, Page};
use crate::{Bolt, Reader};

/// Maximum number of branches examined in one slice, which bounds a slice without results.
const BRANCHES_MAX: usize = 2048;
/// Maximum number of leaves read in one slice when leaves are packed.
const LEAVES_MAX: usize = 2048;
/// Leaves that fill less than this fraction of a page are merged with their neighbours.
const SPARSE_FRACTION: (usize, usize) = (1, 2);

/// Maximum number of bytes cut from the file at once. Freeing blocks takes time, and writes of the
/// log wait for it (up to 30 ms for 64 MiB on a busy ext4).
const TRUNCATE_BYTES_MAX: u64 = 16 << 20;
/// Without a pass, the free end of the file is cut only if it has at least this many bytes and
/// makes up at least 1/[`TAIL_DIVISOR`] of the file. A smaller end would soon be needed again.
const TAIL_BYTES: u64 = 16 << 20;
const TAIL_DIVISOR: u64 = 10;
/// An open file that exceeds the length in its meta by more than this was left by a crash between
/// the commit and the cut. The writer grows files in smaller steps.
pub(crate) const LEFT_BEHIND_BYTES: u64 = 32 << 20;

/// The goal of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Goal {
    /// The intended length of the file in bytes.
    pub bytes: u64,
    /// Whether leaves that are less than half full are merged, wherever they lie. Every leaf is
    /// read for that.
    pub pack: bool,
}

/// The progress of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShrinkProgress {
    /// No pass is active.
    Inactive,
    /// Pages are being moved.
    Moving,
    /// All movable pages have moved. The next commits lower the end of the file.
    Finishing,
    /// A live snapshot uses the end of the file, or the pages that the moves need.
    Blocked,
}

/// The leaves that the next commit rewrites, named by a key in each.
#[derive(Default)]
pub(crate) struct Moves {
    /// Keys by top-level bucket.
    pub(crate) buckets: BTreeMap<Bytes, Vec<Bytes>>,
    /// Keys of the top-level tree.
    pub(crate) top: Vec<Bytes>,
}

/// The one wait of a pass for pages that live snapshots hold. Each commit makes new pages wait, so
/// a pass that waited again and again would crawl beside writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// Every leaf so far has found a place before the goal.
    NotYet,
    /// The pass continues when the snapshots up to this transaction have given up their pages.
    /// Afterwards any lower place is good enough for a leaf.
    ForSnapshots(u64),
}

/// An active pass over the tree.
pub(crate) struct Pass {
    /// Nodes at or after this page are moved.
    pub(crate) goal: u64,
    pack: bool,
    /// The start of the next slice: bucket, and key in it.
    at: (Bytes, Bytes),
    /// Whether the whole tree has been walked.
    pub(crate) done: bool,
    wait: Wait,
    /// Bytes that the leaves so far would take in a rewritten file. Counted if leaves are packed.
    rewritten_bytes: u64,
}

impl Pass {
    pub(crate) fn new(goal: u64, pack: bool) -> Self {
        Self {
            goal,
            pack,
            at: Default::default(),
            done: false,
            wait: Wait::NotYet,
            rewritten_bytes: 0,
        }
    }

    /// Selects the leaves of the next slice, with about `pages` pages. A page that cannot be read
    /// ends the pass with an error; the leaves before it are in `moves`.
    fn plan(
        &mut self,
        reader: &Reader,
        free: &mut FreeList,
        pages: u64,
        moves: &mut Moves,
    ) -> Result<()> {
        if self.done || self.is_blocked(free) {
            return Ok(());
        }
        let holder = free.newest_holder().filter(|_| self.wait == Wait::NotYet);
        let mut slice = Slice {
            reader,
            free,
            reserved: Vec::new(),
            reserved_branch: 0,
            may_wait: holder.is_some(),
            waits: false,
            goal: self.goal,
            pack: self.pack,
            pages,
            branches: BRANCHES_MAX,
            leaves: LEAVES_MAX,
            from: Bytes::new(),
            before: None,
            touches: Vec::new(),
            rewritten_bytes: 0,
        };
        let walked = self.walk_slice(&mut slice, moves);
        self.rewritten_bytes += slice.rewritten_bytes;
        self.done = !matches!(walked, Ok(false));
        if let Some(txid) = holder.filter(|_| slice.waits) {
            self.wait = Wait::ForSnapshots(txid);
        }
        slice.release_reserved();
        walked.map(drop)
    }

    /// Whether the next slice needs pages that live snapshots hold.
    fn is_blocked(&self, free: &FreeList) -> bool {
        let Wait::ForSnapshots(txid) = self.wait else { return false };
        free.oldest_holder().is_some_and(|oldest| oldest <= txid)
    }

    /// Walks the next slice. Returns whether the end of the tree was reached.
    fn walk_slice(&mut self, slice: &mut Slice<'_>, moves: &mut Moves) -> Result<bool> {
        let top = slice.reader.root_bucket()?;
        for name in top.buckets()? {
            if name < self.at.0 {
                continue;
            }
            let Some(bucket) = top.bucket(&name)? else { continue };
            let from = std::mem::take(&mut self.at.1);
            slice.from = if name == self.at.0 { from } else { Bytes::new() };
            let ended = slice.tree(bucket.root())?;
            if !slice.touches.is_empty() {
                moves.buckets.insert(name.clone(), std::mem::take(&mut slice.touches));
            }
            if let Some(key) = ended {
                self.at = (name, key);
                return Ok(false);
            }
            slice.before = None;
        }
        (slice.pack, slice.may_wait, slice.from) = (false, false, Bytes::new());
        (slice.pages, slice.branches, slice.leaves) = (u64::MAX, usize::MAX, usize::MAX);
        slice.tree(top.root())?;
        moves.top = std::mem::take(&mut slice.touches);
        Ok(true)
    }
}

/// One slice of a pass.
struct Slice<'a> {
    reader: &'a Reader,
    free: &'a mut FreeList,
    /// Runs taken from `free` as the commit will take them, so that no two leaves count on one run.
    reserved: Vec<(u64, u64)>,
    /// The last branch for which a run was taken.
    reserved_branch: u64,
    /// Whether a leaf without a place before the goal ends the slice, and whether one has.
    may_wait: bool,
    waits: bool,
    goal: u64,
    pack: bool,
    /// Remaining limits: pages to select, and branches and leaves to examine.
    pages: u64,
    branches: usize,
    leaves: usize,
    /// The first key of the slice in the bucket.
    from: Bytes,
    /// The previous leaf, if it may be merged: its key, its size in bytes, and whether it was
    /// selected.
    before: Option<(Bytes, usize, bool)>,
    touches: Vec<Bytes>,
    rewritten_bytes: u64,
}

impl Slice<'_> {
    /// Walks one bucket. Returns the key to continue with if the slice ended before the bucket.
    fn tree(&mut self, root: &Page) -> Result<Option<Bytes>> {
        if root.kind == Kind::Leaf {
            // The page of an inline bucket has id 0.
            if root.id >= self.goal {
                let key = if root.count > 0 { root.key(0) } else { Bytes::from_static(b"\0") };
                self.touches.push(key);
            }
            return Ok(None);
        }
        let high_water = self.reader.meta().high_water;
        let mut levels = 0;
        let mut page = root.clone();
        while page.kind == Kind::Branch {
            levels += 1;
            page = self.reader.pager().child(&page, 0, high_water)?;
        }
        self.branch(root, levels)
    }

    /// Walks a branch with `levels` levels of branches, itself included. All leaves of a valid tree
    /// have the same depth. In any other tree, a touch would still be harmless.
    fn branch(&mut self, page: &Page, levels: usize) -> Result<Option<Bytes>> {
        let view = page.view();
        let chosen = self.touches.len();
        self.branches = self.branches.saturating_sub(1);
        let start = view.child_for(&self.from);
        for i in start..view.count {
            if self.pages == 0 || self.branches == 0 || self.leaves == 0 {
                return Ok(Some(page.key(i)));
            }
            if levels == 1 {
                self.leaf(page, i)?;
                if self.waits {
                    return Ok(Some(page.key(i)));
                }
                continue;
            }
            let child = self.reader.pager().child(page, i, self.reader.meta().high_water)?;
            if child.kind == Kind::Branch
                && let Some(key) = self.branch(&child, levels - 1)?
            {
                return Ok(Some(key));
            }
        }
        // A branch is rewritten with any leaf below it.
        if page.id >= self.goal && self.touches.len() == chosen {
            self.touches.push(page.key(view.count - 1));
        }
        Ok(None)
    }

    fn leaf(&mut self, parent: &Page, i: usize) -> Result<()> {
        let id = parent.view().child(i);
        let far = id >= self.goal;
        if !far && !self.pack {
            return Ok(());
        }
        self.leaves -= 1;
        let pager = self.reader.pager();
        // Reading the leaf now validates it before a commit depends on it.
        let leaf = pager.child(parent, i, self.reader.meta().high_water)?;
        let pages = leaf.pages(pager.page_size);
        let moves = far && self.reserve_place(parent, id, pages);
        self.waits = far && !moves && self.may_wait;
        if self.waits || !self.pack {
            if moves {
                self.select(parent.key(i), pages);
            }
            return Ok(());
        }
        let bytes = leaf.bytes_used();
        self.rewritten_bytes += rewritten_bytes(bytes, leaf.count, pager.page_size);
        // Only leaves of the same branch are merged.
        let before = self.before.take().filter(|_| i > 0);
        let sparse = |bytes: usize| bytes * SPARSE_FRACTION.1 < pager.page_size * SPARSE_FRACTION.0;
        let mut chosen = moves;
        let mut filled = bytes;
        if let Some((key, taken, was_chosen)) = before
            && taken + bytes <= pager.page_size
            && (sparse(taken) || sparse(bytes) || (was_chosen && moves))
        {
            if !was_chosen {
                self.select(key, 1);
            }
            (chosen, filled) = (true, taken + bytes);
        }
        if chosen {
            self.select(parent.key(i), pages);
        }
        self.before = Some((parent.key(i), filled, chosen));
        Ok(())
    }

    /// Reserves a lower place for the leaf at page `id`, and one for its parent. Without such a
    /// place, the commit would write the leaf to the end of the file.
    fn reserve_place(&mut self, parent: &Page, id: u64, pages: u64) -> bool {
        let limit = if self.may_wait { self.goal } else { id };
        if self.reserved_branch != parent.id {
            if !self.reserve(parent.pages(self.reader.pager().page_size), limit) && self.may_wait {
                return false;
            }
            self.reserved_branch = parent.id;
        }
        self.reserve(pages, limit)
    }

    /// Takes a run of `pages` pages, if one begins before page `limit`.
    fn reserve(&mut self, pages: u64, limit: u64) -> bool {
        let Some(first) = self.free.allocate(pages, true) else { return false };
        if first < limit {
            self.reserved.push((first, pages));
        } else {
            self.free.add(first, pages);
        }
        first < limit
    }

    fn release_reserved(self) {
        self.free.return_unused_run();
        self.reserved.into_iter().for_each(|(first, pages)| self.free.add(first, pages));
    }

    fn select(&mut self, key: Bytes, pages: u64) {
        self.touches.push(key);
        self.pages = self.pages.saturating_sub(pages);
    }
}

/// Estimates the share of a rewritten file that `rows` rows of `bytes` take. etcd fills nine tenths
/// of a page, with whole rows.
fn rewritten_bytes(bytes: usize, rows: usize, page_size: usize) -> u64 {
    let per_page = page_size * 9 / 10 * rows / bytes;
    match (page_size * rows).checked_div(per_page) {
        Some(share) => share as u64,
        None => bytes.next_multiple_of(page_size) as u64,
    }
}

impl Bolt {
    /// Returns the estimated size of a rewritten file, once a pass that packs has read all leaves.
    #[must_use]
    pub fn rewritten_size(&self) -> Option<u64> {
        self.pass.as_ref().filter(|pass| pass.pack && pass.done).map(|pass| pass.rewritten_bytes)
    }

    /// Starts a pass that shrinks the file, in place of any active one. Every
    /// [`Bolt::commit_moving`] continues the pass.
    pub fn shrink(&mut self, goal: Goal) {
        let pages = goal.bytes.div_ceil(self.pager.page_size as u64);
        (self.pass, self.shrink_error) = (Some(Pass::new(pages, goal.pack)), None);
    }

    /// Stops the active pass.
    pub fn stop_shrinking(&mut self) {
        self.pass = None;
    }

    /// Cuts the unused end of the file as far as possible, and returns the progress of the pass.
    pub fn shrink_progress(&mut self) -> Result<ShrinkProgress> {
        if self.stopped || (self.pass.is_none() && !self.has_unused_end) {
            return Ok(ShrinkProgress::Inactive);
        }
        let (live, pager) = (self.pager.readers.lock().clone(), self.pager.clone());
        self.free.release(&live, |first, pages| pager.evict(first, pages));
        self.truncate()?;
        if let Some(pass) = self.pass.as_ref().filter(|pass| !pass.done) {
            let is_blocked = pass.is_blocked(&self.free);
            return Ok(if is_blocked { ShrinkProgress::Blocked } else { ShrinkProgress::Moving });
        }
        let high_water = self.current.meta().high_water;
        if self.would_lower_end() || (self.has_unused_end && self.file_end() < self.file_len) {
            return Ok(ShrinkProgress::Finishing);
        }
        let goal = self.pass.as_ref().map_or(high_water, |pass| pass.goal);
        if self.has_unused_end || self.free.future_tail(high_water).max(goal) < high_water {
            return Ok(ShrinkProgress::Blocked);
        }
        self.pass = None;
        Ok(ShrinkProgress::Inactive)
    }

    /// Returns, once, the error of the page that ended the last pass early.
    pub fn take_shrink_error(&mut self) -> Option<Error> {
        self.shrink_error.take()
    }

    /// Adds the moves of the next slice to the changes of a commit. Returns those of the top-level
    /// tree.
    pub(crate) fn plan_moves(
        &mut self,
        changes: &mut BTreeMap<Bytes, BucketOps>,
        bytes: u64,
    ) -> Vec<Bytes> {
        let Some(pass) = self.pass.as_mut().filter(|_| bytes > 0) else { return Vec::new() };
        let pages = (bytes / self.pager.page_size as u64).max(1);
        let mut moves = Moves::default();
        if let Err(error) = pass.plan(&self.current, &mut self.free, pages, &mut moves) {
            self.shrink_error = Some(error);
        }
        for (name, keys) in moves.buckets {
            changes.entry(name).or_default().touch(keys);
        }
        moves.top
    }

    /// Whether a commit without changes would lower the end of the file.
    pub(crate) fn would_lower_end(&self) -> bool {
        let high_water = self.current.meta().high_water;
        self.lowered_end(high_water) < high_water
            || (self.has_unused_end
                && self.high_water_before.is_none_or(|before| before > high_water))
    }

    /// Returns the high water mark for a commit that has taken pages up to `high_water`. The mark
    /// is lower if the last pages are free for the current state and every live snapshot.
    pub(crate) fn lowered_end(&self, high_water: u64) -> u64 {
        let tail = self.free.tail(high_water);
        let size = self.pager.page_size as u64;
        match &self.pass {
            Some(pass) => tail.max(pass.goal.min(high_water)),
            None if (high_water - tail) * size < TAIL_BYTES => high_water,
            None if (high_water - tail) * TAIL_DIVISOR < high_water => high_water,
            None => tail,
        }
    }

    /// Returns the minimum length of the file in bytes. Both metas need their pages, because a
    /// crash may fall back to the older one. Live snapshots need theirs.
    fn file_end(&self) -> u64 {
        let Some(before) = self.high_water_before else { return self.file_len };
        let readers = self.pager.readers.lock();
        let read = readers.values().map(|pins| pins.high_water).max().unwrap_or(0);
        self.pager.offset(read.max(before).max(self.current.meta().high_water))
    }

    /// Cuts off the unused end of the file. Both metas are durable at this point.
    pub(crate) fn truncate(&mut self) -> Result<()> {
        if !self.has_unused_end {
            return Ok(());
        }
        let end = self.file_end().max(self.file_len.saturating_sub(TRUNCATE_BYTES_MAX));
        if end < self.file_len {
            self.pager.file.set_len(end).map_err(|source| {
                self.stopped = true;
                self.pager.disk_error(format!("cut to {end} bytes"), source)
            })?;
            self.file_len = end;
        }
        self.has_unused_end = self.file_len > self.current.size();
        Ok(())
    }
}
