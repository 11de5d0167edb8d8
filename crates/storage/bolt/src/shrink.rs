//! Online defragmentation: shrinks the file while it is in use.
//!
//! A *pass* walks the tree once, in key order and in bounded *steps*. Its *goal page* is the
//! intended end of the file. Each step selects leaves at or after that page, and the next commit
//! rewrites them. During a pass, every write goes to the lowest free pages, so the leaves move in
//! front of the goal page. A pass may also *pack* leaves, which means merging sparse neighbours.
//!
//! When the last pages are free, a commit lowers the high water mark. The file is truncated only
//! when the states of both meta pages and of every live snapshot fit into the new length.
//!
//! No row can be lost. A move is a copy-on-write like any change, the pages of live snapshots are
//! not free, and no meta to which a crash could fall back refers to the removed part.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::BucketOps;
use crate::error::{Error, Result};
use crate::freelist::{FreeList, PageRun};
use crate::page::{NodeKind, Page};
use crate::{Bolt, BoltReader};

/// Maximum number of branches that one shrink step examines, even if it finds nothing to move.
const STEP_BRANCHES_MAX: usize = 2048;
/// Maximum number of leaves that one shrink step reads.
const STEP_LEAVES_MAX: usize = 2048;
/// Leaves that fill less than `1 / SPARSE_DIVISOR` of a page are merged with their neighbours.
const SPARSE_DIVISOR: usize = 2;

/// Maximum number of bytes removed by one truncation. Freeing blocks takes time and stalls WAL
/// writes (up to 30 ms for 64 MiB on a busy ext4).
const TRUNCATE_BYTES_MAX: u64 = 16 << 20;
/// Without a shrink pass, free space at the end of the file is truncated only if it has at least
/// this many bytes and makes up at least 1/[`TAIL_DIVISOR`] of the file. A smaller amount would
/// soon be needed again.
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
    /// No shrink pass is active.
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
pub(crate) struct PlannedLeafMoves {
    /// Keys by top-level bucket.
    pub(crate) buckets: BTreeMap<Bytes, Vec<Bytes>>,
    /// Keys of the top-level tree.
    pub(crate) top_level: Vec<Bytes>,
}

/// Whether a shrink pass has had to wait for live snapshots to release freed pages. It waits at
/// most once: every commit frees more pages that snapshots still use, so repeated waits would make
/// the pass very slow under concurrent writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageReleaseWait {
    /// There was no need to wait, because every leaf so far has fit before the goal page.
    NotStarted,
    /// The pass continues when the snapshots up to this transaction have released their pages.
    /// Afterwards a leaf may move to any lower page, even one past the goal.
    UntilReleased(u64),
}

/// One traversal of the tree that moves leaves toward the start of the file.
pub(crate) struct ShrinkPass {
    /// Nodes at or after this page are moved.
    pub(crate) goal_page: u64,
    pack_leaves: bool,
    /// The bucket in which the next shrink step starts.
    resume_bucket: Bytes,
    /// The key at which the next shrink step starts.
    resume_key: Bytes,
    /// Whether the whole tree has been walked.
    pub(crate) is_finished: bool,
    wait: PageReleaseWait,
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
            wait: PageReleaseWait::NotStarted,
            rewritten_bytes: 0,
        }
    }

    /// Selects about `page_budget` pages of leaves for the next commit to move. An unreadable page
    /// aborts the pass with an error, but the moves planned for earlier buckets remain valid.
    fn plan_next_step(
        &mut self,
        reader: &BoltReader,
        free_list: &mut FreeList,
        page_budget: u64,
        moves: &mut PlannedLeafMoves,
    ) -> Result<()> {
        if self.is_finished || self.is_blocked_by_snapshot(free_list) {
            return Ok(());
        }

        let blocking_txid =
            free_list.newest_blocking_txid().filter(|_| self.wait == PageReleaseWait::NotStarted);
        let mut step = ShrinkStep {
            reader,
            free_list,
            reserved_runs: Vec::new(),
            reserved_branch: 0,
            may_wait: blocking_txid.is_some(),
            must_wait: false,
            goal_page: self.goal_page,
            pack_leaves: self.pack_leaves,
            page_budget,
            branch_budget: STEP_BRANCHES_MAX,
            leaf_budget: STEP_LEAVES_MAX,
            start_key: Bytes::new(),
            previous_leaf: None,
            selected_keys: Vec::new(),
            rewritten_bytes: 0,
        };

        let walk_result = self.select_leaves_to_move(&mut step, moves);
        self.rewritten_bytes += step.rewritten_bytes;
        self.is_finished = !matches!(walk_result, Ok(false));
        if step.must_wait
            && let Some(txid) = blocking_txid
        {
            self.wait = PageReleaseWait::UntilReleased(txid);
        }
        step.release_reserved_pages();
        walk_result.map(drop)
    }

    /// Whether the next shrink step needs pages that live snapshots hold.
    fn is_blocked_by_snapshot(&self, free_list: &FreeList) -> bool {
        let PageReleaseWait::UntilReleased(txid) = self.wait else { return false };
        free_list.oldest_blocking_txid().is_some_and(|oldest| oldest <= txid)
    }

    /// Walks the tree until `step` stops. Returns whether the end of the tree was reached.
    fn select_leaves_to_move(
        &mut self,
        step: &mut ShrinkStep<'_>,
        moves: &mut PlannedLeafMoves,
    ) -> Result<bool> {
        let top_level = step.reader.root_bucket()?;
        for name in top_level.buckets()? {
            if name < self.resume_bucket {
                continue;
            }
            let Some(bucket) = top_level.bucket(&name)? else { continue };

            let resume_key = std::mem::take(&mut self.resume_key);
            step.start_key = if name == self.resume_bucket { resume_key } else { Bytes::new() };
            let next_key = step.walk_bucket(bucket.root())?;
            if !step.selected_keys.is_empty() {
                moves.buckets.insert(name.clone(), std::mem::take(&mut step.selected_keys));
            }

            if let Some(key) = next_key {
                self.resume_bucket = name;
                self.resume_key = key;
                return Ok(false);
            }
            step.previous_leaf = None;
        }

        // All buckets are done. Walk the whole top-level tree in this step, without limits.
        step.pack_leaves = false;
        step.may_wait = false;
        step.start_key = Bytes::new();
        step.page_budget = u64::MAX;
        step.branch_budget = usize::MAX;
        step.leaf_budget = usize::MAX;
        step.walk_bucket(top_level.root())?;
        moves.top_level = std::mem::take(&mut step.selected_keys);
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
struct ShrinkStep<'a> {
    reader: &'a BoltReader,
    free_list: &'a mut FreeList,
    /// Destination pages for the selected leaves. They are removed from the free list during
    /// planning, so that no two leaves count on the same pages.
    reserved_runs: Vec<PageRun>,
    /// Page id of the last branch for which destination pages were reserved.
    reserved_branch: u64,
    /// Whether the step stops at a leaf that does not fit before the goal.
    may_wait: bool,
    /// Whether the step has stopped to wait until live snapshots release more pages.
    must_wait: bool,
    goal_page: u64,
    pack_leaves: bool,
    /// Number of pages that may still be selected.
    page_budget: u64,
    /// Number of branches that may still be examined.
    branch_budget: usize,
    /// Number of leaves that may still be read.
    leaf_budget: usize,
    /// The key in the current bucket at which this step starts.
    start_key: Bytes,
    previous_leaf: Option<MergeCandidate>,
    /// One key for each leaf of the current bucket that will be rewritten.
    selected_keys: Vec<Bytes>,
    rewritten_bytes: u64,
}

impl ShrinkStep<'_> {
    /// Walks one bucket. Returns the key to resume at if the step stopped before the bucket's end.
    fn walk_bucket(&mut self, root: &Page) -> Result<Option<Bytes>> {
        if root.kind == NodeKind::Leaf {
            // An inline bucket has page id 0, so it is before any nonzero goal page.
            if root.id >= self.goal_page {
                let key = if root.count > 0 { root.key(0) } else { Bytes::from_static(b"\0") };
                self.selected_keys.push(key);
            }
            return Ok(None);
        }

        let high_water = self.reader.meta().high_water;
        let mut branch_levels = 0;
        let mut page = root.clone();
        while page.kind == NodeKind::Branch {
            branch_levels += 1;
            page = self.reader.pager().load_child(&page, 0, high_water)?;
        }
        self.walk_branch(root, branch_levels)
    }

    /// Walks a branch that is `branch_levels` levels above the leaves. This assumes that all leaves
    /// have the same depth. In an invalid tree, the wrong leaf may be rewritten, which is harmless.
    fn walk_branch(&mut self, page: &Page, branch_levels: usize) -> Result<Option<Bytes>> {
        let view = page.view();
        let initial_selected_count = self.selected_keys.len();
        self.branch_budget = self.branch_budget.saturating_sub(1);

        let start = view.child_index_for_key(&self.start_key);
        for i in start..view.count {
            if self.page_budget == 0 || self.branch_budget == 0 || self.leaf_budget == 0 {
                return Ok(Some(page.key(i)));
            }
            if branch_levels == 1 {
                self.visit_leaf(page, i)?;
                if self.must_wait {
                    return Ok(Some(page.key(i)));
                }
                continue;
            }

            let child = self.reader.pager().load_child(page, i, self.reader.meta().high_water)?;
            if child.kind == NodeKind::Branch
                && let Some(key) = self.walk_branch(&child, branch_levels - 1)?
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
        let is_past_goal_page = id >= self.goal_page;
        if !is_past_goal_page && !self.pack_leaves {
            return Ok(());
        }

        self.leaf_budget -= 1;
        let pager = self.reader.pager();
        // Reading the leaf now validates it before a commit depends on it.
        let leaf = pager.load_child(parent, i, self.reader.meta().high_water)?;
        let page_count = leaf.page_count(pager.page_size);

        let will_move = if is_past_goal_page {
            self.reserve_destination(parent, id, page_count)
        } else {
            false
        };
        self.must_wait = is_past_goal_page && !will_move && self.may_wait;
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
            let is_parent_reserved = self.reserve_pages_before(parent_pages, limit);
            if !is_parent_reserved && self.may_wait {
                return false;
            }
            self.reserved_branch = parent.id;
        }
        self.reserve_pages_before(page_count, limit)
    }

    /// Reserves a run of `page_count` pages that starts before page `limit`, if there is one.
    fn reserve_pages_before(&mut self, page_count: u64, limit: u64) -> bool {
        let Some(first_page) = self.free_list.allocate(page_count, true) else { return false };
        if first_page < limit {
            self.reserved_runs.push(PageRun::new(first_page, page_count));
        } else {
            self.free_list.add(first_page, page_count);
        }
        first_page < limit
    }

    fn release_reserved_pages(self) {
        self.free_list.return_unallocated_pages();
        for PageRun { first_page, page_count } in self.reserved_runs {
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
    /// Estimates the file size in bytes after a full defragmentation. The estimate is available
    /// only after a shrink pass with [`ShrinkGoal::pack_leaves`] has read all leaves.
    #[must_use]
    pub fn estimated_defragmented_size(&self) -> Option<u64> {
        self.shrink_pass
            .as_ref()
            .filter(|shrink_pass| shrink_pass.pack_leaves && shrink_pass.is_finished)
            .map(|shrink_pass| shrink_pass.rewritten_bytes)
    }

    /// Starts a pass that shrinks the file, replacing any active pass. Every
    /// [`Bolt::commit_and_shrink`] continues the pass.
    pub fn start_shrinking(&mut self, goal: ShrinkGoal) {
        let goal_page = goal.bytes.div_ceil(self.pager.page_size as u64);
        self.shrink_pass = Some(ShrinkPass::new(goal_page, goal.pack_leaves));
        self.shrink_error = None;
    }

    /// Stops the active shrink pass.
    pub fn stop_shrinking(&mut self) {
        self.shrink_pass = None;
    }

    /// Continues truncating the unused tail of the file, and returns the progress of the pass.
    ///
    /// # Errors
    /// Returns [`Error::Disk`] if the truncation fails. All later commits are then rejected.
    pub fn shrink_progress(&mut self) -> Result<ShrinkProgress> {
        if self.is_stopped || (self.shrink_pass.is_none() && !self.has_unused_tail) {
            return Ok(ShrinkProgress::Inactive);
        }

        let live_snapshots = self.pager.readers.lock().clone();
        let pager = self.pager.clone();
        self.free_list
            .release(&live_snapshots, |first_page, page_count| pager.evict(first_page, page_count));
        self.truncate_unused_tail()?;

        if let Some(shrink_pass) =
            self.shrink_pass.as_ref().filter(|shrink_pass| !shrink_pass.is_finished)
        {
            let is_blocked_by_snapshot = shrink_pass.is_blocked_by_snapshot(&self.free_list);
            return Ok(if is_blocked_by_snapshot {
                ShrinkProgress::Blocked
            } else {
                ShrinkProgress::Moving
            });
        }

        let high_water = self.current_snapshot.meta().high_water;
        if self.can_lower_high_water()
            || (self.has_unused_tail && self.required_file_len() < self.file_len)
        {
            return Ok(ShrinkProgress::Finishing);
        }

        let goal_page =
            self.shrink_pass.as_ref().map_or(high_water, |shrink_pass| shrink_pass.goal_page);
        if self.has_unused_tail
            || self.free_list.free_tail_start_after_release(high_water).max(goal_page) < high_water
        {
            return Ok(ShrinkProgress::Blocked);
        }

        self.shrink_pass = None;
        Ok(ShrinkProgress::Inactive)
    }

    /// Returns and clears the read error that aborted the last shrink pass.
    pub fn take_shrink_error(&mut self) -> Option<Error> {
        self.shrink_error.take()
    }

    /// Plans the next shrink step, and adds its leaf moves to the changes of a commit. Returns the
    /// keys whose leaves must be moved in the top-level tree.
    pub(crate) fn plan_leaf_moves(
        &mut self,
        changes: &mut BTreeMap<Bytes, BucketOps>,
        move_bytes: u64,
    ) -> Vec<Bytes> {
        let Some(shrink_pass) = self.shrink_pass.as_mut().filter(|_| move_bytes > 0) else {
            return Vec::new();
        };
        let page_budget = (move_bytes / self.pager.page_size as u64).max(1);
        let mut moves = PlannedLeafMoves::default();
        if let Err(error) = shrink_pass.plan_next_step(
            &self.current_snapshot,
            &mut self.free_list,
            page_budget,
            &mut moves,
        ) {
            self.shrink_error = Some(error);
        }

        for (name, keys) in moves.buckets {
            changes.entry(name).or_default().force_leaf_rewrites(keys);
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
        let free_tail_start = self.free_list.free_tail_start(high_water);
        let page_size = self.pager.page_size as u64;
        match &self.shrink_pass {
            Some(shrink_pass) => free_tail_start.max(shrink_pass.goal_page.min(high_water)),
            None if (high_water - free_tail_start) * page_size < TAIL_BYTES_MIN => high_water,
            None if (high_water - free_tail_start) * TAIL_DIVISOR < high_water => high_water,
            None => free_tail_start,
        }
    }

    /// Returns the minimum length of the file in bytes. It must cover every live snapshot, and the
    /// states of both meta pages, because recovery from a crash may fall back to the older one.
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

    /// Truncates the unused tail of the file. Both meta pages must be durable.
    pub(crate) fn truncate_unused_tail(&mut self) -> Result<()> {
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
