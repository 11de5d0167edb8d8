//! Consistency checks: those of bbolt, and one of the free list.

use crate::error::{Problem, Result};
use crate::meta::NO_FREELIST;
use crate::page::{Header, read_freelist};
use crate::walk::{Walk, freelist_pages};
use crate::{Bolt, Reader};

impl Reader {
    /// Checks the whole file: references, key order, page types, and that used and free pages
    /// together make up the file. Fails only when the disk does.
    ///
    /// If the file has a stored free list, every free page is checked. Otherwise only the number of
    /// free pages at this transaction is compared, and nothing for [`Reader::open`].
    pub fn check(&self) -> Result<Vec<Problem>> {
        let meta = *self.meta();
        let mut walk = Walk::new(self.pager(), meta, true);
        walk.run(b"", &mut |_, _| {})?;
        let mut found = Vec::new();
        if meta.freelist != NO_FREELIST {
            self.check_stored(&walk, &mut found)?;
        }
        let reached = walk.pages;
        let counted = self.pages_used();
        let mut problems = walk.into_problems();
        // `Reader::open` does not count free pages, so a file opened by it may have any number.
        if problems.is_empty() && reached != counted && counted != meta.high_water {
            let what = format!("{counted} pages in use were counted, {reached} are reachable");
            problems.push(Problem { page: meta.root, what });
        }
        problems.extend(found);
        Ok(problems)
    }

    /// Compares the stored free list with the pages in use.
    fn check_stored(&self, walk: &Walk<'_>, found: &mut Vec<Problem>) -> Result<()> {
        let pager = self.pager();
        let meta = self.meta();
        // The walk has already reported a bad header.
        let Ok(pages) = freelist_pages(pager, meta) else { return Ok(()) };
        let mut buf = vec![0; pages as usize * pager.page_size];
        pager.read_raw(meta.freelist, &mut buf)?;
        let header = Header::read(&buf).expect("a page is longer than its header");
        let (count, ids) = read_freelist(header, &buf);
        let mut problem = |page, what: &str| found.push(Problem { page, what: what.to_owned() });
        if count > ids.len() as u64 {
            problem(meta.freelist, "more free pages than the free list has room for");
            return Ok(());
        }
        let mut listed = std::collections::BTreeSet::new();
        for id in ids {
            if !listed.insert(id) {
                problem(id, "already freed");
            }
            if id < 2 || id >= meta.high_water {
                problem(id, "freed page outside of the file");
            } else if walk.reached(id) {
                problem(id, "reachable freed");
            }
        }
        walk.unreached(|first, pages| {
            for id in (first..first + pages).filter(|id| !listed.contains(id)) {
                problem(id, "unreachable unfreed");
            }
        });
        Ok(())
    }
}

impl Bolt {
    /// Runs [`Reader::check`] on the current state, and compares every page with the writer's free
    /// list.
    pub fn check(&self) -> Result<Vec<Problem>> {
        let reader = self.reader();
        let mut problems = reader.check()?;
        let mut walk = Walk::new(reader.pager(), *reader.meta(), true);
        walk.run(b"", &mut |_, _| {})?;
        let mut free: Vec<(u64, u64)> = self.free_runs().collect();
        free.sort_unstable();
        let mut end = 2;
        for (first, pages) in free {
            let mut problem =
                |what: &str| problems.push(Problem { page: first, what: what.into() });
            if first < end {
                problem("already freed");
            }
            if (first..first + pages).any(|id| walk.reached(id)) {
                problem("reachable freed");
            }
            end = first + pages;
        }
        Ok(problems)
    }
}
