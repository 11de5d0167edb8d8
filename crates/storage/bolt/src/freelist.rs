//! The free list, which tracks reusable pages and freed pages that live snapshots still use.
//!
//! Pages are managed in *runs* of consecutive pages ([`PageRun`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::pager::LiveSnapshots;

/// Maximum number of distinct run lengths examined when searching for a run with a low page id.
const SEARCHED_LENGTHS_MAX: usize = 64;

/// A range of consecutive pages. Runs are ordered by their position in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageRun {
    pub(crate) first_page: u64,
    pub(crate) page_count: u64,
}

impl PageRun {
    pub(crate) fn new(first_page: u64, page_count: u64) -> Self {
        Self { first_page, page_count }
    }
}

/// Like [`PageRun`], but ordered by length first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PageRunByLength {
    page_count: u64,
    first_page: u64,
}

impl From<&PageRunByLength> for PageRun {
    fn from(run: &PageRunByLength) -> Self {
        Self::new(run.first_page, run.page_count)
    }
}

/// A run of pages that a commit has freed, but that a live snapshot may still read.
#[derive(Clone, Copy, Debug)]
struct PendingPageRun {
    first_page: u64,
    page_count: u64,
    /// The transaction that wrote the run; 0 when that was before every live snapshot.
    allocated_txid: u64,
    /// The first transaction that does not use the run.
    freed_txid: u64,
}

/// The free pages of the file.
///
/// A page that transaction A wrote and transaction F freed is used by exactly the snapshots of
/// transactions A to F-1. While one of these is live, the page is *pending* on that snapshot.
/// Afterwards it may be reused, as in bbolt's `ReleasePendingPages`.
#[derive(Default)]
pub(crate) struct FreeList {
    /// Free runs by first page, with their number of pages. Adjacent runs are always merged.
    runs_by_start: BTreeMap<u64, u64>,
    /// The same runs as in `runs_by_start`, ordered by length.
    runs_by_len: BTreeSet<PageRunByLength>,
    /// The run from which pages are being allocated. It is in neither of the two indexes above.
    current_run: Option<PageRun>,
    /// Number of pages that can be allocated immediately.
    free_pages: u64,
    /// Pending runs, keyed by the transaction id of the oldest live snapshot that uses them.
    pending_runs: BTreeMap<u64, Vec<PendingPageRun>>,
    pending_pages: u64,
    /// The transaction that wrote each node newer than the oldest live snapshot, by page id.
    allocation_txids: BTreeMap<u64, u64>,
    /// The size at which `allocation_txids` is pruned next.
    prune_threshold: usize,
}

impl FreeList {
    /// Returns the number of pages that the current state does not use.
    pub(crate) fn page_count(&self) -> u64 {
        self.free_pages + self.pending_pages
    }

    /// Returns the transaction id of the oldest snapshot that keeps freed pages from being reused.
    pub(crate) fn oldest_blocking_txid(&self) -> Option<u64> {
        self.pending_runs.keys().next().copied()
    }

    /// Returns the transaction id of the newest snapshot that keeps freed pages from being reused.
    pub(crate) fn newest_blocking_txid(&self) -> Option<u64> {
        self.pending_runs.keys().next_back().copied()
    }

    /// Adds a run of free pages.
    pub(crate) fn add(&mut self, first_page: u64, page_count: u64) {
        self.free_pages += page_count;
        self.insert(first_page, page_count);
    }

    /// Inserts a run into both indexes, merging it with adjacent runs.
    fn insert(&mut self, mut first_page: u64, mut page_count: u64) {
        if let Some((&previous_start, &run_len)) =
            self.runs_by_start.range(..first_page).next_back()
            && previous_start + run_len >= first_page
        {
            assert!(previous_start + run_len == first_page, "page {first_page} is free already");
            self.remove(previous_start, run_len);
            first_page = previous_start;
            page_count += run_len;
        }

        if let Some((&next_start, &run_len)) = self.runs_by_start.range(first_page..).next()
            && first_page + page_count >= next_start
        {
            assert!(first_page + page_count == next_start, "page {next_start} is free already");
            self.remove(next_start, run_len);
            page_count += run_len;
        }

        self.runs_by_start.insert(first_page, page_count);
        self.runs_by_len.insert(PageRunByLength { page_count, first_page });
    }

    fn remove(&mut self, first_page: u64, page_count: u64) {
        self.runs_by_start.remove(&first_page);
        self.runs_by_len.remove(&PageRunByLength { page_count, first_page });
    }

    /// Allocates `page_count` contiguous pages and returns the first id, or `None` if the file must
    /// grow.
    ///
    /// A node goes into the shortest run that holds it, which saves the long runs for large values.
    /// The following nodes use the rest of that run while they fit, so that they are written
    /// together. With `prefer_low_pages`, each node goes near the start of the file instead.
    pub(crate) fn allocate(&mut self, page_count: u64, prefer_low_pages: bool) -> Option<u64> {
        let run = match self.current_run {
            Some(run) if run.page_count >= page_count && !prefer_low_pages => run,
            _ => {
                self.return_unallocated_pages();
                let run = if prefer_low_pages {
                    self.find_run_near_file_start(page_count)?
                } else {
                    self.find_shortest_run(page_count)?
                };
                self.remove(run.first_page, run.page_count);
                run
            }
        };

        let remainder = PageRun::new(run.first_page + page_count, run.page_count - page_count);
        self.current_run = (remainder.page_count > 0).then_some(remainder);
        self.free_pages -= page_count;
        Some(run.first_page)
    }

    /// Returns the shortest free run of at least `page_count` pages.
    fn find_shortest_run(&self, page_count: u64) -> Option<PageRun> {
        let lower_bound = PageRunByLength { page_count, first_page: 0 };
        self.runs_by_len.range(lower_bound..).next().map(PageRun::from)
    }

    /// Like `find_shortest_run`, but prefers a low page id. The search is not exhaustive.
    fn find_run_near_file_start(&self, page_count: u64) -> Option<PageRun> {
        let (&first_page, &first_run_len) = self.runs_by_start.first_key_value()?;
        if first_run_len >= page_count {
            return Some(PageRun::new(first_page, first_run_len));
        }

        let mut lowest_run = self.find_shortest_run(page_count)?;
        let mut searched_len = lowest_run.page_count;
        for _ in 0..SEARCHED_LENGTHS_MAX {
            let Some(run) = self.find_shortest_run(searched_len + 1) else { break };
            if run.first_page < lowest_run.first_page {
                lowest_run = run;
            }
            searched_len = run.page_count;
        }
        Some(lowest_run)
    }

    /// Returns the start of the free run that ends at `high_water`, or `high_water` if there is
    /// none.
    pub(crate) fn free_tail_start(&self, high_water: u64) -> u64 {
        match self.runs_by_start.range(..high_water).next_back() {
            Some((&first_page, &page_count)) if first_page + page_count == high_water => first_page,
            _ => high_water,
        }
    }

    /// Returns [`FreeList::free_tail_start`] as it will be when the live snapshots are dropped.
    pub(crate) fn free_tail_start_after_release(&self, high_water: u64) -> u64 {
        let pending_start_by_end: BTreeMap<u64, u64> = self
            .pending_runs
            .values()
            .flatten()
            .map(|run| (run.first_page + run.page_count, run.first_page))
            .collect();

        let mut end = high_water;
        loop {
            let previous_end = end;
            end = self.free_tail_start(pending_start_by_end.get(&end).copied().unwrap_or(end));
            if end == previous_end {
                return end;
            }
        }
    }

    /// Removes the free pages at or after `end`. None of those pages may be in use.
    pub(crate) fn truncate(&mut self, end: u64) {
        let Some((&first_page, &page_count)) = self.runs_by_start.last_key_value() else { return };
        assert!(first_page <= end && end <= first_page + page_count, "only free pages are cut off");

        self.remove(first_page, page_count);
        self.free_pages -= page_count;
        if first_page < end {
            self.add(first_page, end - first_page);
        }
    }

    /// Puts the unallocated rest of `current_run` back into the list, at the end of each commit.
    pub(crate) fn return_unallocated_pages(&mut self) {
        if let Some(PageRun { first_page, page_count }) = self.current_run.take() {
            self.insert(first_page, page_count);
        }
    }

    /// Frees the pages that no live snapshot uses any more. Calls `evict` for each freed run.
    pub(crate) fn release(
        &mut self,
        live_snapshots: &LiveSnapshots,
        mut evict: impl FnMut(u64, u64),
    ) {
        let closed_txids: Vec<u64> = self
            .pending_runs
            .keys()
            .filter(|txid| !live_snapshots.contains_key(txid))
            .copied()
            .collect();
        for txid in closed_txids {
            for run in self.pending_runs.remove(&txid).unwrap_or_default() {
                if let Some(blocking_txid) = oldest_snapshot_using(live_snapshots, run) {
                    self.pending_runs.entry(blocking_txid).or_default().push(run);
                } else {
                    self.pending_pages -= run.page_count;
                    evict(run.first_page, run.page_count);
                    self.add(run.first_page, run.page_count);
                }
            }
        }

        self.prune_allocation_txids(live_snapshots);
    }

    /// Drops the allocation records of nodes that are no newer than the oldest live snapshot.
    fn prune_allocation_txids(&mut self, live_snapshots: &LiveSnapshots) {
        let oldest_txid = live_snapshots.keys().next().copied().unwrap_or(u64::MAX);
        if self.allocation_txids.len() >= self.prune_threshold {
            self.allocation_txids.retain(|_, txid| *txid > oldest_txid);
            // An old snapshot can prevent any entry from being pruned. Waiting until the map has
            // doubled in size avoids scanning it again on every commit.
            self.prune_threshold = self.allocation_txids.len() * 2;
        }
    }

    /// Records the pages that the durable transaction `txid` wrote and freed.
    pub(crate) fn record_commit(
        &mut self,
        txid: u64,
        live_snapshots: &LiveSnapshots,
        written_runs: &[PageRun],
        freed_runs: &[PageRun],
    ) {
        for &PageRun { first_page, page_count } in freed_runs {
            let allocated_txid = self.allocation_txids.remove(&first_page).unwrap_or(0);
            let run = PendingPageRun { first_page, page_count, allocated_txid, freed_txid: txid };
            // If no older snapshot uses these pages, they wait for the snapshot from just before
            // this commit, which is still live.
            let blocking_txid = oldest_snapshot_using(live_snapshots, run).unwrap_or(txid - 1);
            self.pending_runs.entry(blocking_txid).or_default().push(run);
            self.pending_pages += page_count;
        }

        self.allocation_txids.extend(written_runs.iter().map(|run| (run.first_page, txid)));
    }

    /// Returns all free pages, including those that live snapshots still use.
    pub(crate) fn runs(&self) -> impl Iterator<Item = PageRun> + '_ {
        let pending_runs = self
            .pending_runs
            .values()
            .flatten()
            .map(|run| PageRun::new(run.first_page, run.page_count));
        self.runs_by_start
            .iter()
            .map(|(&first_page, &page_count)| PageRun::new(first_page, page_count))
            .chain(pending_runs)
    }
}

/// Returns the oldest live snapshot that uses the run.
fn oldest_snapshot_using(live_snapshots: &LiveSnapshots, run: PendingPageRun) -> Option<u64> {
    live_snapshots.range(run.allocated_txid..run.freed_txid).next().map(|(&txid, _)| txid)
}

#[cfg(test)]
mod tests;
