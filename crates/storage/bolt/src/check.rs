//! Consistency checks: bbolt's checks of the tree, plus a check of the in-memory free list.

use crate::error::{ConsistencyProblem, Result};
use crate::freelist::PageRun;
use crate::meta::NO_FREELIST;
use crate::page::{PageHeader, read_freelist};
use crate::walk::{TreeWalk, read_freelist_page_count};
use crate::{Bolt, BoltReader};

impl BoltReader {
    /// Checks the whole file: references, key order, page types, and that used and free pages
    /// together make up the file.
    ///
    /// If the file has a stored free list, every free page is checked. Otherwise only the number of
    /// free pages is compared, which is skipped for a reader from [`BoltReader::open`].
    ///
    /// # Errors
    /// Fails only on an I/O error. Damage is reported in the returned list.
    pub fn check(&self) -> Result<Vec<ConsistencyProblem>> {
        let meta = *self.meta();
        let mut walk = TreeWalk::new(self.pager(), meta, true);
        walk.run(b"", &mut |_, _| {})?;

        let mut freelist_problems = Vec::new();
        if meta.freelist != NO_FREELIST {
            self.check_stored_freelist(&walk, &mut freelist_problems)?;
        }

        let reachable_pages = walk.page_count;
        let counted_pages = self.pages_used();
        let mut problems = walk.into_problems();
        // A reader from `BoltReader::open` counts every page as used, so a count that equals the
        // high water mark is not a problem.
        if problems.is_empty()
            && reachable_pages != counted_pages
            && counted_pages != meta.high_water
        {
            let description = format!(
                "{counted_pages} pages in use were counted, {reachable_pages} are reachable"
            );
            problems.push(ConsistencyProblem { page: meta.root, description });
        }
        problems.extend(freelist_problems);
        Ok(problems)
    }

    /// Compares the stored free list with the pages in use.
    fn check_stored_freelist(
        &self,
        walk: &TreeWalk<'_>,
        problems: &mut Vec<ConsistencyProblem>,
    ) -> Result<()> {
        let pager = self.pager();
        let meta = self.meta();
        // Ignore an invalid page header here, because the tree walk has already reported it.
        let Ok(page_count) = read_freelist_page_count(pager, meta) else { return Ok(()) };
        let mut buf = vec![0; page_count as usize * pager.page_size];
        pager.read_raw(meta.freelist, &mut buf)?;
        let header = PageHeader::read(&buf).expect("a page is longer than its header");
        let (declared_count, ids) = read_freelist(header, &buf);

        let mut report_problem = |page, description: &str| {
            problems.push(ConsistencyProblem { page, description: description.to_owned() })
        };
        if declared_count > ids.len() as u64 {
            report_problem(meta.freelist, "more free pages than the free list has room for");
            return Ok(());
        }

        let mut listed_ids = std::collections::BTreeSet::new();
        for id in ids {
            if !listed_ids.insert(id) {
                report_problem(id, "already freed");
            }
            if id < 2 || id >= meta.high_water {
                report_problem(id, "freed page outside of the file");
            } else if walk.was_reached(id) {
                report_problem(id, "reachable freed");
            }
        }

        walk.for_each_unreached_run(|first_page, page_count| {
            for id in (first_page..first_page + page_count).filter(|id| !listed_ids.contains(id)) {
                report_problem(id, "unreachable unfreed");
            }
        });
        Ok(())
    }
}

impl Bolt {
    /// Runs [`BoltReader::check`] on the current state, and compares every page with the writer's
    /// free list.
    ///
    /// # Errors
    /// Fails only on an I/O error. Damage is reported in the returned list.
    pub fn check(&self) -> Result<Vec<ConsistencyProblem>> {
        let reader = self.reader();
        let mut problems = reader.check()?;
        let mut walk = TreeWalk::new(reader.pager(), *reader.meta(), true);
        walk.run(b"", &mut |_, _| {})?;

        let mut free_runs: Vec<PageRun> = self.free_runs().collect();
        free_runs.sort_unstable();
        let mut previous_run_end = 2;
        for PageRun { first_page, page_count } in free_runs {
            let mut report_problem = |description: &str| {
                problems
                    .push(ConsistencyProblem { page: first_page, description: description.into() })
            };
            if first_page < previous_run_end {
                report_problem("already freed");
            }
            if (first_page..first_page + page_count).any(|id| walk.was_reached(id)) {
                report_problem("reachable freed");
            }
            previous_run_end = first_page + page_count;
        }
        Ok(problems)
    }
}
