//! Online defragmentation: shrinks the file while it is in use.
//!
//! A *pass* walks the tree once, in key order and in slices. Each slice selects leaves at or after
//! a *goal* page, and the next commit rewrites them. During a pass every write goes to the lowest
//! free pages, so the leaves move before the goal. When the last pages are free, a commit lowers
//! the high water mark. The file is truncated only when both metas on disk and every live snapshot
//! fit into the new length.
//!
//! No row can be lost. A move is a copy-on-write like any change, the pages of live snapshots are
//! not free, and no meta to which a crash could fall back refers to the removed part.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::BucketOps;
use crate::error::{Error, Result};
use crate::freelist::FreeList;
use crate::page::{NodeKind, Page};
use crate::{Bolt, BoltReader};

/// Maximum number of branches examined per slice, which bounds a slice that finds nothing to move.
const SLICE_BRANCHES_MAX: usize = 2048;
/// Maximum number of leaves read in one slice when leaves are packed.
const SLICE_LEAVES_MAX: usize = 2048;
/// Leaves that fill less than `1 / SPARSE_DIVISOR` of a page are merged with their neighbours.
const SPARSE_DIVISOR: usize = 2;

/// Maximum number of bytes removed by one truncation. Freeing blocks takes time and stalls WAL
/// writes (up to 30 ms for 64 MiB on a busy ext4).
const TRUNCATE_BYTES_MAX: u64 = 16 << 20;
/// Outside a pass, the free tail of the file is truncated only if it has at least this many bytes
/// and makes up at least 1/[`TAIL_DIVISOR`] of the file. A smaller tail would soon be needed again.
const TAIL_BYTES_MIN: u64 = 16 << 20;
const TAIL_DIVISOR: u64 = 10;
/// Upper bound on preallocated space. If a file exceeds the size in its meta by more than this when
/// it is opened, a crash happened between a commit and the truncation.
pub(crate) const PREALLOCATED_BYTES_MAX: u64 = 32 << 20;

/// The target of a pass that shrinks the db file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShrinkGoal {
    /// The intended length of the file in bytes.
    pub bytes: u64,
    /// Whether to also merge leaves that are less than half full, anywhere in the file. This
    /// requires reading every leaf.
    pub pack_leaves: bool,
}

/// The state of a pass that shrinks the db file.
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

/// The leaves that the next commit rewrites, each identified by one of its keys.
#[derive(Default)]
pub(crate) struct PlannedMoves {
    /// Keys by top-level bucket.
    pub(crate) buckets: BTreeMap<Bytes, Vec<Bytes>>,
    /// Keys of the top-level tree.
    pub(crate) top_level: Vec<Bytes>,
}

/// Tracks a pass's wait for pages that live snapshots hold. A pass waits at most once: every commit
/// creates new pending pages, so repeated waits would make it very slow under concurrent writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotWait {
    /// Every leaf so far has fit into free pages before the goal.
    NotStarted,
    /// The pass continues when the snapshots up to this transaction have released their pages.
    /// Afterwards a leaf may move to any lower page, even one past the goal.
    UntilReleased(u64),
}

/// An active pass over the tree.
pub(crate) struct ShrinkPass {
    /// Nodes at or after this page are moved.
    pub(crate) goal_page: u64,
    pack_leaves: bool,
    /// The bucket in which the next slice starts.
    resume_bucket: Bytes,
    /// The key at which the next slice starts.
    resume_key: Bytes,
    /// Whether the whole tree has been walked.
    pub(crate) is_finished: bool,
    wait: SnapshotWait,
    /// Estimated size of the visited leaves in a rewritten file. Counted only when packing leaves.
    rewritten_bytes: u64,
}

impl ShrinkPass {
    pub(crate) fn new(goal_page: u64, pack_leaves: bool) -> Self {
        Self {
            goal_page,
            pack_leaves,
            resume_bucket: Bytes::new(),
            resume_key: Bytes::new(),
            is_finished: false,
            wait: SnapshotWait::NotStarted,
            rewritten_bytes: 0,
        }
    }

    /// Selects about `page_budget` pages of leaves for the next commit to move. An unreadable page
    /// aborts the pass with an error, but the moves planned for earlier buckets remain valid.
    fn plan_slice(
        &mut self,
        reader: &BoltReader,
        free_list: &mut FreeList,
        page_budget: u64,
        moves: &mut PlannedMoves,
    ) -> Result<()> {
        if self.is_finished || self.is_blocked(free_list) {
            return Ok(());
        }

        let blocking_txid =
            free_list.newest_blocking_txid().filter(|_| self.wait == SnapshotWait::NotStarted);
        let mut slice = ShrinkSlice {
            reader,
            free_list,
            reserved_runs: Vec::new(),
            reserved_branch: 0,
            may_wait: blocking_txid.is_some(),
            must_wait: false,
            goal_page: self.goal_page,
            pack_leaves: self.pack_leaves,
            page_budget,
            branch_budget: SLICE_BRANCHES_MAX,
            leaf_budget: SLICE_LEAVES_MAX,
            start_key: Bytes::new(),
            previous_leaf: None,
            selected_keys: Vec::new(),
            rewritten_bytes: 0,
        };

        let walk_result = self.walk_slice(&mut slice, moves);
        self.rewritten_bytes += slice.rewritten_bytes;
        self.is_finished = !matches!(walk_result, Ok(false));
        if slice.must_wait
            && let Some(txid) = blocking_txid
        {
            self.wait = SnapshotWait::UntilReleased(txid);
        }
        slice.release_reserved();
        walk_result.map(drop)
    }

    /// Whether the next slice needs pages that live snapshots hold.
    fn is_blocked(&self, free_list: &FreeList) -> bool {
        let SnapshotWait::UntilReleased(txid) = self.wait else { return false };
        free_list.oldest_blocking_txid().is_some_and(|oldest| oldest <= txid)
    }

    /// Walks the next slice. Returns whether the end of the tree was reached.
    fn walk_slice(
        &mut self,
        slice: &mut ShrinkSlice<'_>,
        moves: &mut PlannedMoves,
    ) -> Result<bool> {
        let top_level = slice.reader.root_bucket()?;
        for name in top_level.buckets()? {
            if name < self.resume_bucket {
                continue;
            }
            let Some(bucket) = top_level.bucket(&name)? else { continue };

            let resume_key = std::mem::take(&mut self.resume_key);
            slice.start_key = if name == self.resume_bucket { resume_key } else { Bytes::new() };
            let next_key = slice.walk_bucket(bucket.root())?;
            if !slice.selected_keys.is_empty() {
                moves.buckets.insert(name.clone(), std::mem::take(&mut slice.selected_keys));
            }

            if let Some(key) = next_key {
                self.resume_bucket = name;
                self.resume_key = key;
                return Ok(false);
            }
            slice.previous_leaf = None;
        }

        // All buckets are done. Walk the whole top-level tree in this slice, without limits.
        slice.pack_leaves = false;
        slice.may_wait = false;
        slice.start_key = Bytes::new();
        slice.page_budget = u64::MAX;
        slice.branch_budget = usize::MAX;
        slice.leaf_budget = usize::MAX;
        slice.walk_bucket(top_level.root())?;
        moves.top_level = std::mem::take(&mut slice.selected_keys);
        Ok(true)
    }
}

/// A leaf into which the following leaf may be merged.
struct MergeCandidate {
    key: Bytes,
    /// Size of the leaf, including the preceding leaves that will be merged with it.
    used_bytes: usize,
    is_selected: bool,
}

/// The bounded part of a shrink pass that plans the moves of one commit.
struct ShrinkSlice<'a> {
    reader: &'a BoltReader,
    free_list: &'a mut FreeList,
    /// Runs allocated temporarily, as the commit will do, so that no two leaves rely on one run.
    reserved_runs: Vec<(u64, u64)>,
    /// Page id of the last branch for which a run was reserved.
    reserved_branch: u64,
    /// Whether the slice stops at a leaf that does not fit before the goal.
    may_wait: bool,
    /// Whether the slice has stopped at such a leaf, to wait for pending pages.
    must_wait: bool,
    goal_page: u64,
    pack_leaves: bool,
    /// Number of pages that may still be selected.
    page_budget: u64,
    /// Number of branches that may still be examined.
    branch_budget: usize,
    /// Number of leaves that may still be read.
    leaf_budget: usize,
    /// The first key of the slice in the bucket.
    start_key: Bytes,
    previous_leaf: Option<MergeCandidate>,
    /// One key for each leaf of the current bucket that will be rewritten.
    selected_keys: Vec<Bytes>,
    rewritten_bytes: u64,
}

impl ShrinkSlice<'_> {
    /// Walks one bucket. Returns the key to resume at if the slice stopped before the bucket's end.
    fn walk_bucket(&mut self, root: &Page) -> Result<Option<Bytes>> {
        if root.kind == NodeKind::Leaf {
            // The page of an inline bucket has id 0.
            if root.id >= self.goal_page {
                let key = if root.count > 0 { root.key(0) } else { Bytes::from_static(b"\0") };
                self.selected_keys.push(key);
            }
            return Ok(None);
        }

        let high_water = self.reader.meta().high_water;
        let mut levels = 0;
        let mut page = root.clone();
        while page.kind == NodeKind::Branch {
            levels += 1;
            page = self.reader.pager().load_child(&page, 0, high_water)?;
        }
        self.walk_branch(root, levels)
    }

    /// Walks a branch with `levels` levels of branches, itself included. All leaves of a valid tree
    /// have the same depth. If they do not, rewriting the wrong leaf is still harmless.
    fn walk_branch(&mut self, page: &Page, levels: usize) -> Result<Option<Bytes>> {
        let view = page.view();
        let initial_selected_count = self.selected_keys.len();
        self.branch_budget = self.branch_budget.saturating_sub(1);

        let start = view.child_for(&self.start_key);
        for i in start..view.count {
            if self.page_budget == 0 || self.branch_budget == 0 || self.leaf_budget == 0 {
                return Ok(Some(page.key(i)));
            }
            if levels == 1 {
                self.visit_leaf(page, i)?;
                if self.must_wait {
                    return Ok(Some(page.key(i)));
                }
                continue;
            }

            let child = self.reader.pager().load_child(page, i, self.reader.meta().high_water)?;
            if child.kind == NodeKind::Branch
                && let Some(key) = self.walk_branch(&child, levels - 1)?
            {
                return Ok(Some(key));
            }
        }

        // A branch moves only when a leaf below it is rewritten, so select at least one.
        if page.id >= self.goal_page && self.selected_keys.len() == initial_selected_count {
            self.selected_keys.push(page.key(view.count - 1));
        }
        Ok(None)
    }

    /// Selects child `i` of `parent` if it should be moved, or merged with the previous leaf.
    fn visit_leaf(&mut self, parent: &Page, i: usize) -> Result<()> {
        let id = parent.view().child(i);
        let is_past_goal = id >= self.goal_page;
        if !is_past_goal && !self.pack_leaves {
            return Ok(());
        }

        self.leaf_budget -= 1;
        let pager = self.reader.pager();
        // Reading the leaf now validates it before a commit depends on it.
        let leaf = pager.load_child(parent, i, self.reader.meta().high_water)?;
        let page_count = leaf.page_count(pager.page_size);

        let will_move =
            if is_past_goal { self.reserve_destination(parent, id, page_count) } else { false };
        self.must_wait = is_past_goal && !will_move && self.may_wait;
        if self.must_wait || !self.pack_leaves {
            if will_move {
                self.select_leaf(parent.key(i), page_count);
            }
            return Ok(());
        }

        let leaf_bytes = leaf.bytes_used();
        self.rewritten_bytes += estimate_rewritten_bytes(leaf_bytes, leaf.count, pager.page_size);

        // Only leaves of the same branch are merged.
        let previous_leaf = self.previous_leaf.take().filter(|_| i > 0);
        let is_sparse = |bytes: usize| bytes * SPARSE_DIVISOR < pager.page_size;
        let mut is_selected = will_move;
        let mut used_bytes = leaf_bytes;
        if let Some(previous_leaf) = previous_leaf
            && previous_leaf.used_bytes + leaf_bytes <= pager.page_size
            && (is_sparse(previous_leaf.used_bytes)
                || is_sparse(leaf_bytes)
                || (previous_leaf.is_selected && will_move))
        {
            if !previous_leaf.is_selected {
                self.select_leaf(previous_leaf.key, 1);
            }
            is_selected = true;
            used_bytes += previous_leaf.used_bytes;
        }

        if is_selected {
            self.select_leaf(parent.key(i), page_count);
        }
        self.previous_leaf = Some(MergeCandidate { key: parent.key(i), used_bytes, is_selected });
        Ok(())
    }

    /// Reserves lower pages for the leaf at page `id` and for its parent. Returns `false` if there
    /// are none, in which case a commit could write the leaf to the end of the file.
    fn reserve_destination(&mut self, parent: &Page, id: u64, page_count: u64) -> bool {
        let limit = if self.may_wait { self.goal_page } else { id };
        if self.reserved_branch != parent.id {
            let parent_pages = parent.page_count(self.reader.pager().page_size);
            let is_parent_reserved = self.reserve(parent_pages, limit);
            if !is_parent_reserved && self.may_wait {
                return false;
            }
            self.reserved_branch = parent.id;
        }
        self.reserve(page_count, limit)
    }

    /// Reserves a run of `page_count` pages that starts before page `limit`, if there is one.
    fn reserve(&mut self, page_count: u64, limit: u64) -> bool {
        let Some(first_page) = self.free_list.allocate(page_count, true) else { return false };
        if first_page < limit {
            self.reserved_runs.push((first_page, page_count));
        } else {
            self.free_list.add(first_page, page_count);
        }
        first_page < limit
    }

    fn release_reserved(self) {
        self.free_list.return_unused_run();
        for (first_page, page_count) in self.reserved_runs {
            self.free_list.add(first_page, page_count);
        }
    }

    fn select_leaf(&mut self, key: Bytes, page_count: u64) {
        self.selected_keys.push(key);
        self.page_budget = self.page_budget.saturating_sub(page_count);
    }
}

/// Estimates the space that a leaf's rows would occupy in a rewritten file. etcd fills pages to
/// 90%, with whole rows.
fn estimate_rewritten_bytes(leaf_bytes: usize, row_count: usize, page_size: usize) -> u64 {
    let rows_per_page = page_size * 9 / 10 * row_count / leaf_bytes;
    match (page_size * row_count).checked_div(rows_per_page) {
        Some(estimate) => estimate as u64,
        None => leaf_bytes.next_multiple_of(page_size) as u64,
    }
}

impl Bolt {
    /// Returns the estimated size in bytes of a rewritten file. It is available only after a pass
    /// that packs leaves has read all of them.
    #[must_use]
    pub fn rewritten_size(&self) -> Option<u64> {
        self.pass
            .as_ref()
            .filter(|pass| pass.pack_leaves && pass.is_finished)
            .map(|pass| pass.rewritten_bytes)
    }

    /// Starts a pass that shrinks the file, replacing any active pass. Every
    /// [`Bolt::commit_moving`] continues the pass.
    pub fn shrink(&mut self, goal: ShrinkGoal) {
        let goal_page = goal.bytes.div_ceil(self.pager.page_size as u64);
        self.pass = Some(ShrinkPass::new(goal_page, goal.pack_leaves));
        self.shrink_error = None;
    }

    /// Stops the active pass.
    pub fn stop_shrinking(&mut self) {
        self.pass = None;
    }

    /// Continues truncating the unused tail of the file, and returns the progress of the pass.
    ///
    /// # Errors
    /// Returns [`Error::Disk`] if the truncation fails. All later commits are then rejected.
    pub fn shrink_progress(&mut self) -> Result<ShrinkProgress> {
        if self.is_stopped || (self.pass.is_none() && !self.has_unused_tail) {
            return Ok(ShrinkProgress::Inactive);
        }

        let live_snapshots = self.pager.readers.lock().clone();
        let pager = self.pager.clone();
        self.free_list
            .release(&live_snapshots, |first_page, page_count| pager.evict(first_page, page_count));
        self.truncate()?;

        if let Some(pass) = self.pass.as_ref().filter(|pass| !pass.is_finished) {
            let is_blocked = pass.is_blocked(&self.free_list);
            return Ok(if is_blocked { ShrinkProgress::Blocked } else { ShrinkProgress::Moving });
        }

        let high_water = self.current_snapshot.meta().high_water;
        if self.can_lower_high_water()
            || (self.has_unused_tail && self.required_file_len() < self.file_len)
        {
            return Ok(ShrinkProgress::Finishing);
        }

        let goal_page = self.pass.as_ref().map_or(high_water, |pass| pass.goal_page);
        if self.has_unused_tail
            || self.free_list.tail_start_after_release(high_water).max(goal_page) < high_water
        {
            return Ok(ShrinkProgress::Blocked);
        }

        self.pass = None;
        Ok(ShrinkProgress::Inactive)
    }

    /// Returns and clears the read error that aborted the last pass.
    pub fn take_shrink_error(&mut self) -> Option<Error> {
        self.shrink_error.take()
    }

    /// Adds the moves of the next slice to the changes of a commit. Returns the keys to touch in
    /// the top-level tree.
    pub(crate) fn plan_moves(
        &mut self,
        changes: &mut BTreeMap<Bytes, BucketOps>,
        move_bytes: u64,
    ) -> Vec<Bytes> {
        let Some(pass) = self.pass.as_mut().filter(|_| move_bytes > 0) else { return Vec::new() };
        let page_budget = (move_bytes / self.pager.page_size as u64).max(1);
        let mut moves = PlannedMoves::default();
        if let Err(error) =
            pass.plan_slice(&self.current_snapshot, &mut self.free_list, page_budget, &mut moves)
        {
            self.shrink_error = Some(error);
        }

        for (name, keys) in moves.buckets {
            changes.entry(name).or_default().add_touches(keys);
        }
        moves.top_level
    }

    /// Whether a commit without changes would lower the end of the file.
    pub(crate) fn can_lower_high_water(&self) -> bool {
        let high_water = self.current_snapshot.meta().high_water;
        self.lowered_high_water(high_water) < high_water
            || (self.has_unused_tail
                && self
                    .previous_high_water
                    .is_none_or(|previous_high_water| previous_high_water > high_water))
    }

    /// Returns the high water mark for a commit that has used pages up to `high_water`. The mark
    /// is lower if the last pages are free for the current state and every live snapshot.
    pub(crate) fn lowered_high_water(&self, high_water: u64) -> u64 {
        let tail_start = self.free_list.tail_start(high_water);
        let page_size = self.pager.page_size as u64;
        match &self.pass {
            Some(pass) => tail_start.max(pass.goal_page.min(high_water)),
            None if (high_water - tail_start) * page_size < TAIL_BYTES_MIN => high_water,
            None if (high_water - tail_start) * TAIL_DIVISOR < high_water => high_water,
            None => tail_start,
        }
    }

    /// Returns the minimum length of the file in bytes. Both metas need their pages, because a
    /// crash may fall back to the older one. The pages of live snapshots must stay too.
    fn required_file_len(&self) -> u64 {
        let Some(previous_high_water) = self.previous_high_water else { return self.file_len };
        let readers = self.pager.readers.lock();
        let snapshot_high_water = readers.values().map(|pins| pins.high_water).max().unwrap_or(0);
        self.pager.offset(
            snapshot_high_water
                .max(previous_high_water)
                .max(self.current_snapshot.meta().high_water),
        )
    }

    /// Truncates the unused tail of the file. Both metas must be durable.
    pub(crate) fn truncate(&mut self) -> Result<()> {
        if !self.has_unused_tail {
            return Ok(());
        }

        let new_len =
            self.required_file_len().max(self.file_len.saturating_sub(TRUNCATE_BYTES_MAX));
        if new_len < self.file_len {
            self.pager.file.set_len(new_len).map_err(|source| {
                self.is_stopped = true;
                self.pager.disk_error(format!("cut to {new_len} bytes"), source)
            })?;
            self.file_len = new_len;
        }

        self.has_unused_tail = self.file_len > self.current_snapshot.size();
        Ok(())
    }
}
