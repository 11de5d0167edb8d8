//! Traversal of all pages that a state uses. When a file is opened, the walk finds the free pages
//! and passes the rows of one bucket to the caller. During a check, it collects all problems.
//!
//! Adjacent leaves are read together into a read-ahead buffer, called the *window*.

use crate::checksums::{NO_CHECKSUM, PageChecksums, page_checksum};
use crate::error::{ConsistencyProblem, Error, Result};
use crate::meta::{BoltMeta, NO_FREELIST};
use crate::page::{
    BRANCH, BUCKET_HEADER_BYTES, BucketHeader, DEPTH_MAX, FLAG_BUCKET, FREELIST, NodeKind,
    PAGE_HEADER_BYTES, Page, PageError, PageHeader, PageView,
};
use crate::pager::Pager;

/// Maximum number of bytes per read of adjacent leaves.
const WINDOW_BYTES: usize = 256 << 10;
/// Maximum distance in pages between the starts of two leaves that are read together. Reading
/// overflow pages and small gaps is cheaper than another system call.
const GAP_PAGES_MAX: u64 = 16;

/// Callback for the key and value of each row.
pub(crate) type RowVisitor<'v> = &'v mut dyn FnMut(&[u8], &[u8]);

/// The root of a nested bucket.
enum NestedBucketRoot {
    Page(u64),
    Inline(Vec<u8>),
}

/// Consumes the leaves of one bucket: collects nested buckets and passes rows to the visitor.
struct LeafSink<'v> {
    nested_buckets: Vec<(Vec<u8>, NestedBucketRoot)>,
    visit: Option<RowVisitor<'v>>,
}

impl LeafSink<'_> {
    fn visit_leaf(&mut self, view: &PageView<'_>) -> std::result::Result<(), PageError> {
        for i in 0..view.count {
            let key = view.key(i);
            let value = view.value(i);
            if view.flags(i) != FLAG_BUCKET {
                if let Some(visit) = &mut self.visit {
                    visit(key, value);
                }
                continue;
            }

            let bucket_root = match BucketHeader::read(value).root {
                0 => {
                    let page = &value[BUCKET_HEADER_BYTES..];
                    if PageView::check(page, 0)?.kind != NodeKind::Leaf {
                        return Err(PageError::InlineBranch);
                    }
                    NestedBucketRoot::Inline(page.to_vec())
                }
                id => NestedBucketRoot::Page(id),
            };
            self.nested_buckets.push((key.to_vec(), bucket_root));
        }
        Ok(())
    }
}

/// A buffer aligned to a cache line. The allocator places a large buffer 16 bytes after a page
/// boundary, where copies from the page cache take twice as long. The cause is 4K aliasing: each
/// load has the same low address bits as the preceding store, so the CPU assumes a dependency.
#[derive(Default)]
struct AlignedBuffer {
    buf: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    /// Size of a cache line in bytes.
    const CACHE_LINE_BYTES: usize = 64;

    /// Sets the length to `len` bytes, with unspecified content.
    fn resize(&mut self, len: usize) {
        // The vector never shrinks, because growing it again would fill it with zeros.
        self.buf.resize(self.buf.len().max(len + Self::CACHE_LINE_BYTES), 0);
        // `align_offset` may return `usize::MAX`. The buffer is then used unaligned.
        let offset = self.buf.as_ptr().align_offset(Self::CACHE_LINE_BYTES);
        self.start = if offset < Self::CACHE_LINE_BYTES { offset } else { 0 };
        self.len = len;
    }

    fn bytes(&self) -> &[u8] {
        &self.buf[self.start..][..self.len]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buf[self.start..][..self.len]
    }
}

/// A traversal that validates every reachable page and records which pages it has reached.
pub(crate) struct TreeWalk<'a> {
    pager: &'a Pager,
    meta: BoltMeta,
    /// One bit for each page below the high water mark, set when the page is reached.
    reached_bitmap: Vec<u64>,
    /// Number of reached pages.
    pub(crate) page_count: u64,
    /// Collected problems; `None` if the walk stops at the first one.
    problems: Option<Vec<ConsistencyProblem>>,
    /// The read-ahead buffer, which starts at `window_first_page`.
    window: AlignedBuffer,
    window_first_page: u64,
    /// Present if the walk computes checksums for pages that have none.
    backfill: Option<ChecksumBackfill>,
}

/// State for computing missing checksums.
pub(crate) struct ChecksumBackfill {
    /// Stored checksums that do not match the db.
    discarded_checksums: Option<PageChecksums>,
    /// Number of pages that differ from `discarded_checksums`.
    pub(crate) mismatch_count: u64,
}

impl<'a> TreeWalk<'a> {
    /// Creates a walk that stops at the first problem, unless `collect_problems` is set.
    pub(crate) fn new(pager: &'a Pager, meta: BoltMeta, collect_problems: bool) -> Self {
        let word_count = meta.high_water.div_ceil(64);
        Self {
            pager,
            meta,
            reached_bitmap: vec![
                0;
                usize::try_from(word_count)
                    .expect("ids are bounded by the file's length")
            ],
            page_count: 0,
            problems: collect_problems.then(Vec::new),
            window: AlignedBuffer::default(),
            window_first_page: 0,
            backfill: None,
        }
    }

    /// Makes the walk compute the checksum of every reached page that has none, and count the
    /// pages that differ from `discarded_checksums`.
    pub(crate) fn with_checksum_backfill(self, discarded_checksums: Option<PageChecksums>) -> Self {
        Self { backfill: Some(ChecksumBackfill { discarded_checksums, mismatch_count: 0 }), ..self }
    }

    /// Returns the number of pages that do not match the discarded checksums.
    pub(crate) fn mismatch_count(&self) -> u64 {
        self.backfill.as_ref().map_or(0, |backfill| backfill.mismatch_count)
    }

    /// Computes the missing checksums of pages that were just read.
    fn fill_checksums(&mut self, first_page: u64, bytes: &[u8]) {
        let Some(backfill) = &mut self.backfill else { return };
        for (id, page) in (first_page..).zip(bytes.chunks_exact(self.pager.page_size)) {
            if self.pager.checksums.get(id) != NO_CHECKSUM {
                continue;
            }

            let checksum = page_checksum(id, page);
            let old_checksum = backfill
                .discarded_checksums
                .as_ref()
                .map_or(NO_CHECKSUM, |discarded_checksums| discarded_checksums.get(id));
            backfill.mismatch_count +=
                u64::from(old_checksum != NO_CHECKSUM && old_checksum != checksum);
            self.pager.checksums.set(id, checksum);
        }
    }

    /// Walks all pages, and passes the rows of the top-level bucket `target_bucket` to `visit`.
    pub(crate) fn run(&mut self, target_bucket: &[u8], visit: RowVisitor<'_>) -> Result<()> {
        self.mark_reached(0, 2)?;
        if self.meta.freelist != NO_FREELIST {
            match read_freelist_page_count(self.pager, &self.meta) {
                Ok(page_count) => {
                    self.mark_reached(self.meta.freelist, page_count)?;
                }
                Err(error) => self.report_problem(error)?,
            }
        }
        self.walk_bucket(self.meta.root, 0, Some(target_bucket), visit, false)
    }

    /// Walks the tree of one bucket, and passes its rows to `visit`.
    pub(crate) fn visit_rows(&mut self, root: &Page, visit: RowVisitor<'_>) -> Result<()> {
        self.walk_node(
            root,
            None,
            0,
            &mut LeafSink { nested_buckets: Vec::new(), visit: Some(visit) },
        )
    }

    /// Returns the collected problems; empty for a walk that stops at the first one.
    pub(crate) fn into_problems(self) -> Vec<ConsistencyProblem> {
        self.problems.unwrap_or_default()
    }

    /// Whether page `id` was reached.
    pub(crate) fn was_reached(&self, id: u64) -> bool {
        self.reached_bitmap.get((id / 64) as usize).is_some_and(|word| word >> (id % 64) & 1 == 1)
    }

    /// Computes the missing checksums of pages in the read-ahead buffer.
    fn fill_window_checksums(&mut self, first_page: u64, range: std::ops::Range<usize>) {
        if self.backfill.is_some() {
            let window = std::mem::take(&mut self.window);
            self.fill_checksums(first_page, &window.bytes()[range]);
            self.window = window;
        }
    }

    /// Calls `visit_run(first_page, page_count)` for every run of pages that was not reached.
    pub(crate) fn for_each_unreached_run(&self, mut visit_run: impl FnMut(u64, u64)) {
        let mut start = None;
        for id in 0..self.meta.high_water {
            match (self.was_reached(id), start) {
                (false, None) => start = Some(id),
                (true, Some(first_page)) => {
                    visit_run(first_page, id - first_page);
                    start = None;
                }
                _ => {}
            }
        }

        if let Some(first_page) = start {
            visit_run(first_page, self.meta.high_water - first_page);
        }
    }

    /// Records damage if the walk collects problems, and otherwise returns the error.
    fn report_problem(&mut self, error: Error) -> Result<()> {
        match (&mut self.problems, error) {
            (Some(problems), Error::Damaged { page, reason, .. }) => {
                problems.push(ConsistencyProblem { page, description: reason });
                Ok(())
            }
            (_, error) => Err(error),
        }
    }

    /// Marks a node's pages as reached. A page reached twice is a problem. Returns whether all
    /// pages are new. Nodes reached before must not be walked again: a page with two references to
    /// itself would be walked 2^depth times.
    fn mark_reached(&mut self, first_page: u64, page_count: u64) -> Result<bool> {
        let mut is_first_visit = true;
        for id in first_page..first_page + page_count {
            let word = (id / 64) as usize;
            let bit = 1 << (id % 64);
            if self.reached_bitmap[word] & bit != 0 {
                let error =
                    self.pager.damage_error(id, "one reference to the page, there are more");
                self.report_problem(error)?;
                is_first_visit = false;
                continue;
            }

            self.reached_bitmap[word] |= bit;
            self.page_count += 1;
        }
        Ok(is_first_visit)
    }

    /// Walks one bucket and its nested buckets. `visit` receives the bucket's own rows if
    /// `should_visit` is set, and the rows of the nested `target_bucket` in any case.
    fn walk_bucket(
        &mut self,
        root: u64,
        depth: usize,
        target_bucket: Option<&[u8]>,
        visit: RowVisitor<'_>,
        should_visit: bool,
    ) -> Result<()> {
        let mut sink =
            LeafSink { nested_buckets: Vec::new(), visit: should_visit.then_some(&mut *visit) };
        self.walk_tree(root, depth, &mut sink)?;

        for (name, bucket_root) in sink.nested_buckets {
            let should_visit = target_bucket == Some(&name[..]);
            match bucket_root {
                NestedBucketRoot::Page(id) => {
                    self.walk_bucket(id, depth + 1, None, visit, should_visit)?
                }
                NestedBucketRoot::Inline(page) if should_visit => {
                    let view = PageView::check(&page, 0).expect("validated by `visit_leaf`");
                    for i in 0..view.count {
                        visit(view.key(i), view.value(i));
                    }
                }
                NestedBucketRoot::Inline(_) => {}
            }
        }
        Ok(())
    }

    /// Walks the tree of one bucket from its root.
    fn walk_tree(&mut self, root: u64, depth: usize, sink: &mut LeafSink<'_>) -> Result<()> {
        if depth >= DEPTH_MAX {
            let reason = format!("buckets at most {DEPTH_MAX} deep");
            return self.report_problem(self.pager.damage_error(root, reason));
        }
        match self.pager.load_page(root, self.meta.high_water) {
            Ok(page) => self.walk_node(&page, None, depth, sink),
            Err(error) => self.report_problem(error),
        }
    }

    /// Walks a node in memory. All keys below it must be less than `upper_bound`.
    fn walk_node(
        &mut self,
        page: &Page,
        upper_bound: Option<&[u8]>,
        depth: usize,
        sink: &mut LeafSink<'_>,
    ) -> Result<()> {
        if !self.mark_reached(page.id, page.page_count(self.pager.page_size))? {
            return Ok(());
        }
        self.fill_checksums(page.id, page.bytes());

        if page.kind == NodeKind::Leaf {
            return match sink.visit_leaf(&page.view()) {
                Ok(()) => Ok(()),
                Err(reason) => self.report_problem(self.pager.damage_error(page.id, reason)),
            };
        }

        if depth >= DEPTH_MAX {
            let reason = format!("a tree at most {DEPTH_MAX} pages deep");
            return self.report_problem(self.pager.damage_error(page.id, reason));
        }
        for i in 0..page.count {
            let next_child_key = (i + 1 < page.count).then(|| page.view().key(i + 1));
            if let Err(error) =
                self.walk_child(page, i, next_child_key.or(upper_bound), depth, sink)
            {
                self.report_problem(error)?;
            }
        }
        Ok(())
    }

    /// Walks child `i` of a branch. A leaf is visited directly in the read-ahead buffer.
    fn walk_child(
        &mut self,
        parent: &Page,
        i: usize,
        upper_bound: Option<&[u8]>,
        depth: usize,
        sink: &mut LeafSink<'_>,
    ) -> Result<()> {
        let id = parent.view().child(i);
        let header = self.load_child_into_window(parent, i)?;
        if header.flags == BRANCH {
            let page = self.pager.load_child(parent, i, self.meta.high_water)?;
            // Check the keys again, because a cached page may have been checked against a
            // different parent.
            self.pager.check_keys_in_parent(&page.view(), id, &parent.view(), i)?;
            self.check_upper_bound(&page.view(), id, upper_bound)?;
            return self.walk_node(&page, upper_bound, depth + 1, sink);
        }

        let page_size = self.pager.page_size;
        let page_count = u64::from(header.overflow) + 1;
        let start = (id - self.window_first_page) as usize * page_size;
        let bytes = self
            .window
            .bytes()
            .get(start..start + page_count as usize * page_size)
            .ok_or_else(|| self.pager.damage_error(id, "the node's pages in the window"))?;

        self.pager.verify(id + 1, &bytes[page_size..])?;
        let view =
            PageView::check(bytes, id).map_err(|reason| self.pager.damage_error(id, reason))?;
        self.pager.check_keys_in_parent(&view, id, &parent.view(), i)?;
        self.check_upper_bound(&view, id, upper_bound)?;

        sink.visit_leaf(&view).map_err(|reason| self.pager.damage_error(id, reason))?;
        self.mark_reached(id, page_count)?;
        self.fill_window_checksums(id, start..start + page_count as usize * page_size);
        Ok(())
    }

    /// Checks the last key against the bound inherited from the ancestors. The last child has no
    /// next key in its parent, so `check_keys_in_parent` does not cover it.
    fn check_upper_bound(
        &self,
        view: &PageView<'_>,
        id: u64,
        upper_bound: Option<&[u8]>,
    ) -> Result<()> {
        if upper_bound
            .is_some_and(|upper_bound| view.count > 0 && view.key(view.count - 1) >= upper_bound)
        {
            return Err(self.pager.damage_error(id, "the last key is not below the branch's end"));
        }
        Ok(())
    }

    /// Ensures that the read-ahead buffer contains all of child `i`, and returns its page header.
    fn load_child_into_window(&mut self, parent: &Page, i: usize) -> Result<PageHeader> {
        let id = parent.view().child(i);
        self.pager.check_page_bounds(id, 0, self.meta.high_water)?;

        let page_size = self.pager.page_size;
        let window_pages = (self.window.bytes().len() / page_size) as u64;
        if id < self.window_first_page || id >= self.window_first_page + window_pages {
            let page_count = self.read_ahead_page_count(parent, i);
            match self.read_pages_into_window(id, page_count) {
                // The bad sector may be in an unneeded page between the children, so retry
                // without reading ahead.
                Err(error) if error.is_bad_sector() && page_count > 1 => {
                    self.read_pages_into_window(id, 1)?
                }
                result => result?,
            }
        }

        let start = (id - self.window_first_page) as usize * page_size;
        let page = &self.window.bytes()[start..start + page_size];
        self.pager.verify(id, page)?;
        let header = PageHeader::read(page).expect("a page is longer than its header");
        if header.id != id {
            let reason = format!("page id {id} expected, {} found", header.id);
            return Err(self.pager.damage_error(id, reason));
        }

        let end = start + (header.overflow as usize + 1) * page_size;
        if end > self.window.bytes().len() && header.flags != BRANCH {
            self.pager.check_page_bounds(id, header.overflow, self.meta.high_water)?;
            self.read_pages_into_window(id, u64::from(header.overflow) + 1)?;
        }
        Ok(header)
    }

    /// Returns the number of pages to read to cover child `i` and the children closely after it.
    fn read_ahead_page_count(&self, parent: &Page, i: usize) -> u64 {
        let view = parent.view();
        let first_page = view.child(i);
        let max_pages = ((WINDOW_BYTES / self.pager.page_size) as u64).max(1);

        let mut last_page = first_page;
        for next_page in (i + 1..view.count).map(|j| view.child(j)) {
            let is_adjacent = next_page > last_page
                && next_page - last_page <= GAP_PAGES_MAX
                && next_page - first_page < max_pages;
            if !is_adjacent || next_page >= self.meta.high_water {
                break;
            }
            last_page = next_page;
        }
        last_page - first_page + 1
    }

    fn read_pages_into_window(&mut self, first_page: u64, page_count: u64) -> Result<()> {
        // Take the buffer out during the read. After an error it is then empty, instead of
        // holding bytes that do not belong to `window_first_page`.
        let mut window = std::mem::take(&mut self.window);
        window.resize(page_count as usize * self.pager.page_size);
        self.pager.read_raw(first_page, window.bytes_mut())?;
        self.window = window;
        self.window_first_page = first_page;
        Ok(())
    }
}

impl crate::BoltReader {
    /// Like [`BucketReader::for_each_row`](crate::BucketReader::for_each_row) for the top-level
    /// bucket `name`, which has no rows if it is missing. Returns the first error of `visit`, which
    /// is not called again.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged, unless `visit` has failed before.
    pub fn try_for_each_row<E>(
        &self,
        name: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> std::result::Result<(), E>,
    ) -> Result<std::result::Result<(), E>> {
        let Some(bucket) = self.bucket(name)? else { return Ok(Ok(())) };
        let mut visit_result = Ok(());
        let walk_result = bucket.for_each_row(&mut |key, value| {
            if visit_result.is_ok() {
                visit_result = visit(key, value);
            }
        });
        if visit_result.is_ok() {
            walk_result?;
        }
        Ok(visit_result)
    }
}

impl crate::BucketReader {
    /// Calls `visit(key, value)` for every row, in key order. Adjacent leaves are read together, so
    /// this is faster than a cursor.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged. Some rows may already have been visited.
    pub fn for_each_row(&self, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        TreeWalk::new(self.pager(), *self.reader().meta(), false).visit_rows(self.root(), visit)
    }
}

/// Returns the number of pages of the stored free list, after checking its header.
pub(crate) fn read_freelist_page_count(pager: &Pager, meta: &BoltMeta) -> Result<u64> {
    let id = meta.freelist;
    pager.check_page_bounds(id, 0, meta.high_water)?;
    let mut buf = vec![0; PAGE_HEADER_BYTES];
    pager.read_raw(id, &mut buf)?;

    let header = PageHeader::read(&buf).expect("the buffer has the size of a header");
    if header.id != id || header.flags != FREELIST {
        let PageHeader { id: actual_id, flags, .. } = header;
        let reason = format!("free list page {id}, found page {actual_id} with flags {flags:#06x}");
        return Err(pager.damage_error(id, reason));
    }

    pager.check_page_bounds(id, header.overflow, meta.high_water)?;
    Ok(u64::from(header.overflow) + 1)
}
