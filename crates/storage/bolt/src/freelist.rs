//! Free list: runs of reusable pages, and pages that live snapshots still use.

use std::collections::{BTreeMap, BTreeSet};

use crate::pager::Live;

/// Maximum number of run lengths examined in the search for a low run.
const LENGTHS_MAX: usize = 64;

/// A run of pages that a commit stopped using.
#[derive(Clone, Copy, Debug)]
struct Freed {
    first: u64,
    pages: u64,
    /// The transaction that wrote the run; 0 when that was before every live snapshot.
    allocated: u64,
    /// The first transaction that does not use the run.
    freed: u64,
}

/// The free pages of the file.
///
/// A page written by transaction A and freed by F is used by exactly the snapshots of A to F-1.
/// While one of these is live, the page waits in the list of that snapshot. Afterwards it may be
/// reused (bbolt, `ReleasePendingPages`).
#[derive(Default)]
pub(crate) struct FreeList {
    /// Free runs by first page, with their number of pages. Adjacent runs are always merged.
    by_first: BTreeMap<u64, u64>,
    /// The runs of `by_first` as (number of pages, first page).
    by_pages: BTreeSet<(u64, u64)>,
    /// The run from which pages are taken now. Neither map contains it.
    current: Option<(u64, u64)>,
    free: u64,
    pending: BTreeMap<u64, Vec<Freed>>,
    pending_pages: u64,
    /// The transaction that wrote each node that is younger than the oldest live snapshot.
    written: BTreeMap<u64, u64>,
    written_pruned_at: usize,
}

impl FreeList {
    /// Returns the number of pages that the current state does not use.
    pub(crate) fn pages(&self) -> u64 {
        self.free + self.pending_pages
    }

    /// Returns the transaction of the oldest snapshot for which pages wait.
    pub(crate) fn oldest_holder(&self) -> Option<u64> {
        self.pending.keys().next().copied()
    }

    /// Returns the transaction of the newest snapshot for which pages wait.
    pub(crate) fn newest_holder(&self) -> Option<u64> {
        self.pending.keys().next_back().copied()
    }

    /// Adds a run of free pages.
    pub(crate) fn add(&mut self, first: u64, pages: u64) {
        self.free += pages;
        self.insert(first, pages);
    }

    fn insert(&mut self, mut first: u64, mut pages: u64) {
        if let Some((&before, &n)) = self.by_first.range(..first).next_back()
            && before + n >= first
        {
            assert!(before + n == first, "page {first} is free already");
            self.remove(before, n);
            (first, pages) = (before, pages + n);
        }
        if let Some((&after, &n)) = self.by_first.range(first..).next()
            && first + pages >= after
        {
            assert!(first + pages == after, "page {after} is free already");
            self.remove(after, n);
            pages += n;
        }
        self.by_first.insert(first, pages);
        self.by_pages.insert((pages, first));
    }

    fn remove(&mut self, first: u64, pages: u64) {
        self.by_first.remove(&first);
        self.by_pages.remove(&(pages, first));
    }

    /// Takes a run of `pages` pages, or returns `None` when the file must grow. With `low`, takes
    /// the lowest run instead of the one that is fastest to write.
    ///
    /// The longest run is used up from its start, so that the pages of a commit are adjacent and
    /// written together. A node that does not fit into the rest takes the shortest run that is long
    /// enough.
    pub(crate) fn allocate(&mut self, pages: u64, low: bool) -> Option<u64> {
        if self.current.is_none() {
            let lowest = self.by_first.first_key_value().map(|(&first, &n)| (n, first));
            let longest = self.by_pages.last().copied();
            if let Some((n, first)) = if low { lowest } else { longest } {
                self.remove(first, n);
                self.current = Some((first, n));
            }
        }
        let (first, n) = self.current?;
        if n >= pages {
            self.current = (n > pages).then_some((first + pages, n - pages));
            self.free -= pages;
            return Some(first);
        }
        let (n, first) = if low { self.lowest(pages)? } else { self.shortest(pages)? };
        self.remove(first, n);
        if n > pages {
            self.by_first.insert(first + pages, n - pages);
            self.by_pages.insert((n - pages, first + pages));
        }
        self.free -= pages;
        Some(first)
    }

    /// Returns the shortest run of at least `pages` pages: (pages, first page).
    fn shortest(&self, pages: u64) -> Option<(u64, u64)> {
        self.by_pages.range((pages, 0)..).next().copied()
    }

    /// Returns a low run of at least `pages` pages. Only a few run lengths are examined.
    fn lowest(&self, pages: u64) -> Option<(u64, u64)> {
        let mut found = self.shortest(pages)?;
        let mut length = found.0;
        for _ in 0..LENGTHS_MAX {
            let Some((n, first)) = self.shortest(length + 1) else { break };
            if first < found.1 {
                found = (n, first);
            }
            length = n;
        }
        Some(found)
    }

    /// Returns the start of the free run that ends at `high_water`, or `high_water` if there is
    /// none.
    pub(crate) fn tail(&self, high_water: u64) -> u64 {
        match self.by_first.range(..high_water).next_back() {
            Some((&first, &pages)) if first + pages == high_water => first,
            _ => high_water,
        }
    }

    /// Returns [`FreeList::tail`] as it will be when the live snapshots are dropped.
    pub(crate) fn future_tail(&self, high_water: u64) -> u64 {
        let waiting: BTreeMap<u64, u64> =
            self.pending.values().flatten().map(|run| (run.first + run.pages, run.first)).collect();
        let mut end = high_water;
        loop {
            let before = end;
            end = self.tail(waiting.get(&end).copied().unwrap_or(end));
            if end == before {
                return end;
            }
        }
    }

    /// Removes the free pages from `end` on. No page after `end` may be in use.
    pub(crate) fn cut(&mut self, end: u64) {
        let Some((&first, &pages)) = self.by_first.last_key_value() else { return };
        assert!(first <= end && end <= first + pages, "only free pages are cut off");
        self.remove(first, pages);
        self.free -= pages;
        if first < end {
            self.add(first, end - first);
        }
    }

    /// Returns the unused rest of the current run to the list, at the end of each commit.
    pub(crate) fn return_unused_run(&mut self) {
        if let Some((first, pages)) = self.current.take() {
            self.insert(first, pages);
        }
    }

    /// Frees the pages that no live snapshot uses any more. Calls `evict` for each freed run.
    pub(crate) fn release(&mut self, live: &Live, mut evict: impl FnMut(u64, u64)) {
        let gone: Vec<u64> =
            self.pending.keys().filter(|txid| !live.contains_key(txid)).copied().collect();
        for txid in gone {
            for run in self.pending.remove(&txid).unwrap_or_default() {
                if let Some(blocker) = oldest_user(live, run) {
                    self.pending.entry(blocker).or_default().push(run);
                } else {
                    self.pending_pages -= run.pages;
                    evict(run.first, run.pages);
                    self.add(run.first, run.pages);
                }
            }
        }
        self.prune_written(live);
    }

    /// Forgets the writers of nodes that are not younger than the oldest live snapshot.
    fn prune_written(&mut self, live: &Live) {
        let oldest = live.keys().next().copied().unwrap_or(u64::MAX);
        if self.written.len() >= self.written_pruned_at {
            self.written.retain(|_, txid| *txid > oldest);
            // Doubling keeps the total work linear while an old snapshot keeps entries alive.
            self.written_pruned_at = self.written.len() * 2;
        }
    }

    /// Records the runs that the durable transaction `txid` wrote and freed, as (first page,
    /// pages).
    pub(crate) fn committed(
        &mut self,
        txid: u64,
        live: &Live,
        written: &[(u64, u64)],
        freed: &[(u64, u64)],
    ) {
        for &(first, pages) in freed {
            let allocated = self.written.remove(&first).unwrap_or(0);
            let run = Freed { first, pages, allocated, freed: txid };
            // The snapshot before this commit is still live, so a run without another blocker waits
            // for it.
            let blocker = oldest_user(live, run).unwrap_or(txid - 1);
            self.pending.entry(blocker).or_default().push(run);
            self.pending_pages += pages;
        }
        self.written.extend(written.iter().map(|&(first, _)| (first, txid)));
    }

    /// Returns all free and waiting runs.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let waiting = self.pending.values().flatten().map(|run| (run.first, run.pages));
        self.by_first.iter().map(|(&first, &pages)| (first, pages)).chain(waiting)
    }
}

/// Returns the oldest live snapshot that uses the run.
fn oldest_user(live: &Live, run: Freed) -> Option<u64> {
    live.range(run.allocated..run.freed).next().map(|(&txid, _)| txid)
}

#[cfg(test)]
mod tests;
