//! Walk over all pages that a state uses. At open, the walk finds the free pages and passes the
//! rows of one bucket to the caller. In a check, it collects all problems.

use crate::checksums::{PageChecksums, UNKNOWN, page_checksum};
use crate::error::{Error, Problem, Result};
use crate::meta::{Meta, NO_FREELIST};
use crate::page::{
    BUCKET_HEADER, BucketHeader, DEPTH_MAX, FLAG_BUCKET, FREELIST, HEADER, Header, Kind, Page,
    PageError, PageView,
};
use crate::pager::Pager;

/// Maximum number of bytes per read of adjacent leaves.
const WINDOW_BYTES: usize = 256 << 10;
/// Maximum distance in pages between the starts of two leaves of one read. Reading overflow pages
/// and small gaps costs less than another call.
const GAP_PAGES: u64 = 16;

/// Callback for the key and value of each row.
pub(crate) type Visit<'v> = &'v mut dyn FnMut(&[u8], &[u8]);

/// The root of a nested bucket.
enum Nested {
    Page(u64),
    Inline(Vec<u8>),
}

/// Receiver for the leaves of one bucket: collects nested buckets, and passes rows on.
struct Sink<'v> {
    nested: Vec<(Vec<u8>, Nested)>,
    visit: Option<Visit<'v>>,
}

impl Sink<'_> {
    fn leaf(&mut self, view: &PageView<'_>) -> std::result::Result<(), PageError> {
        for i in 0..view.count {
            let key = view.key(i);
            let value = view.value(i);
            if view.flags(i) != FLAG_BUCKET {
                if let Some(visit) = &mut self.visit {
                    visit(key, value);
                }
                continue;
            }
            let nested = match BucketHeader::read(value).root {
                0 => {
                    let page = &value[BUCKET_HEADER..];
                    if PageView::check(page, 0)?.kind != Kind::Leaf {
                        return Err(PageError::InlineBranch);
                    }
                    Nested::Inline(page.to_vec())
                }
                id => Nested::Page(id),
            };
            self.nested.push((key.to_vec(), nested));
        }
        Ok(())
    }
}

/// A buffer aligned to a cache line. The allocator places a large buffer 16 bytes after a page
/// boundary, where copies from the page cache take twice as long. Each load then seems to depend on
/// the store just made, because both have the same low address bits.
#[derive(Default)]
struct Window {
    buf: Vec<u8>,
    start: usize,
}

impl Window {
    /// Size of a cache line in bytes.
    const LINE: usize = 64;

    /// Sets the length to `len` bytes, with unspecified content.
    fn resize(&mut self, len: usize) {
        self.buf.resize(len + Self::LINE, 0);
        // `align_offset` may return `usize::MAX`. The buffer is then used unaligned.
        let offset = self.buf.as_ptr().align_offset(Self::LINE);
        self.start = if offset < Self::LINE { offset } else { 0 };
        self.buf.truncate(self.start + len);
    }

    fn bytes(&self) -> &[u8] {
        &self.buf[self.start..]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buf[self.start..]
    }
}

/// A walk in progress.
pub(crate) struct Walk<'a> {
    pager: &'a Pager,
    meta: Meta,
    /// One bit for each page below the high water mark, set when the page is reached.
    seen: Vec<u64>,
    /// Number of reached pages.
    pub(crate) pages: u64,
    /// Collected problems; `None` if the walk stops at the first one.
    problems: Option<Vec<Problem>>,
    /// Pages read ahead, and the id of the first one.
    window: Window,
    window_first: u64,
    /// Set if pages without a checksum get one.
    missing_checksums: Option<ChecksumFill>,
}

/// State for computing missing checksums.
pub(crate) struct ChecksumFill {
    /// Stored checksums that do not match the db.
    mismatched: Option<PageChecksums>,
    /// Number of pages that differ from `mismatched`.
    pub(crate) differing: u64,
}

impl<'a> Walk<'a> {
    /// Creates a walk. With `collect_problems` it collects all problems, else it stops at the first
    /// one.
    pub(crate) fn new(pager: &'a Pager, meta: Meta, collect_problems: bool) -> Self {
        let words = meta.high_water.div_ceil(64);
        Self {
            pager,
            meta,
            seen: vec![0; usize::try_from(words).expect("ids are bounded by the file's length")],
            pages: 0,
            problems: collect_problems.then(Vec::new),
            window: Window::default(),
            window_first: 0,
            missing_checksums: None,
        }
    }

    /// Lets the walk compute the checksum of every reached page that has none. Pages that differ
    /// from `mismatched` are counted.
    pub(crate) fn with_missing_checksums(self, unverified: Option<PageChecksums>) -> Self {
        Self {
            missing_checksums: Some(ChecksumFill { mismatched: unverified, differing: 0 }),
            ..self
        }
    }

    /// Returns the number of pages that differ from the doubted checksums.
    pub(crate) fn differing(&self) -> u64 {
        self.missing_checksums.as_ref().map_or(0, |take| take.differing)
    }

    /// Computes the missing checksums of pages that were just read.
    fn fill_checksums(&mut self, first: u64, bytes: &[u8]) {
        let Some(take) = &mut self.missing_checksums else { return };
        for (id, page) in (first..).zip(bytes.chunks_exact(self.pager.page_size)) {
            if self.pager.checksums.get(id) != UNKNOWN {
                continue;
            }
            let found = page_checksum(id, page);
            let before = take.mismatched.as_ref().map_or(UNKNOWN, |unverified| unverified.get(id));
            take.differing += u64::from(before != UNKNOWN && before != found);
            self.pager.checksums.set(id, found);
        }
    }

    /// Walks all pages, and passes the rows of the top-level bucket `target` to `visit`.
    pub(crate) fn run(&mut self, target: &[u8], visit: Visit<'_>) -> Result<()> {
        self.mark(0, 2)?;
        if self.meta.freelist != NO_FREELIST {
            let pages = freelist_pages(self.pager, &self.meta);
            match pages {
                Ok(pages) => drop(self.mark(self.meta.freelist, pages)?),
                Err(error) => self.report_problem(error)?,
            }
        }
        self.bucket(self.meta.root, 0, Some(target), visit, false)
    }

    /// Walks the tree of one bucket, and passes its rows to `visit`.
    pub(crate) fn rows(&mut self, root: &Page, visit: Visit<'_>) -> Result<()> {
        self.node(root, None, 0, &mut Sink { nested: Vec::new(), visit: Some(visit) })
    }

    /// Returns the collected problems; empty for a walk that stops at the first one.
    pub(crate) fn into_problems(self) -> Vec<Problem> {
        self.problems.unwrap_or_default()
    }

    /// Whether page `id` was reached.
    pub(crate) fn reached(&self, id: u64) -> bool {
        self.seen.get((id / 64) as usize).is_some_and(|word| word >> (id % 64) & 1 == 1)
    }

    /// Computes the missing checksums of pages in the window.
    fn fill_window_checksums(&mut self, first: u64, range: std::ops::Range<usize>) {
        if self.missing_checksums.is_some() {
            let window = std::mem::take(&mut self.window);
            self.fill_checksums(first, &window.bytes()[range]);
            self.window = window;
        }
    }

    /// Calls `run(first, pages)` for every run of pages that was not reached.
    pub(crate) fn unreached(&self, mut run: impl FnMut(u64, u64)) {
        let mut start = None;
        for id in 0..self.meta.high_water {
            match (self.reached(id), start) {
                (false, None) => start = Some(id),
                (true, Some(first)) => {
                    run(first, id - first);
                    start = None;
                }
                _ => {}
            }
        }
        if let Some(first) = start {
            run(first, self.meta.high_water - first);
        }
    }

    fn report_problem(&mut self, error: Error) -> Result<()> {
        match (&mut self.problems, error) {
            (Some(problems), Error::Damaged { page, expected, .. }) => {
                problems.push(Problem { page, what: expected });
                Ok(())
            }
            (_, error) => Err(error),
        }
    }

    /// Marks a node's pages as reached. A page reached twice is a problem. Returns whether all
    /// pages are new. Nodes reached before must not be walked again: a page with two references to
    /// itself would be walked 2^depth times.
    fn mark(&mut self, first: u64, pages: u64) -> Result<bool> {
        let mut fresh = true;
        for id in first..first + pages {
            let word = (id / 64) as usize;
            let bit = 1 << (id % 64);
            if self.seen[word] & bit != 0 {
                let error =
                    self.pager.damage_error(id, "one reference to the page, there are more");
                self.report_problem(error)?;
                fresh = false;
                continue;
            }
            self.seen[word] |= bit;
            self.pages += 1;
        }
        Ok(fresh)
    }

    /// Walks one bucket and those nested in it. The rows are passed to `visit` if `show` is set,
    /// and those of the nested bucket `target` in any case.
    fn bucket(
        &mut self,
        root: u64,
        depth: usize,
        target: Option<&[u8]>,
        visit: Visit<'_>,
        show: bool,
    ) -> Result<()> {
        let mut sink = Sink { nested: Vec::new(), visit: show.then_some(&mut *visit) };
        self.tree(root, depth, &mut sink)?;
        for (name, nested) in sink.nested {
            let show = target == Some(&name[..]);
            match nested {
                Nested::Page(id) => self.bucket(id, depth + 1, None, visit, show)?,
                Nested::Inline(page) if show => {
                    let view = PageView::check(&page, 0).expect("checked when it was gathered");
                    for i in 0..view.count {
                        visit(view.key(i), view.value(i));
                    }
                }
                Nested::Inline(_) => {}
            }
        }
        Ok(())
    }

    /// Walks the tree of one bucket from its root.
    fn tree(&mut self, root: u64, depth: usize, sink: &mut Sink<'_>) -> Result<()> {
        if depth >= DEPTH_MAX {
            let expected = format!("buckets at most {DEPTH_MAX} deep");
            return self.report_problem(self.pager.damage_error(root, expected));
        }
        match self.pager.page(root, self.meta.high_water) {
            Ok(page) => self.node(&page, None, depth, sink),
            Err(error) => self.report_problem(error),
        }
    }

    /// Walks a node in memory. All keys below it must be less than `end`.
    fn node(
        &mut self,
        page: &Page,
        end: Option<&[u8]>,
        depth: usize,
        sink: &mut Sink<'_>,
    ) -> Result<()> {
        if !self.mark(page.id, page.pages(self.pager.page_size))? {
            return Ok(());
        }
        self.fill_checksums(page.id, page.bytes());
        if page.kind == Kind::Leaf {
            return match sink.leaf(&page.view()) {
                Ok(()) => Ok(()),
                Err(expected) => self.report_problem(self.pager.damage_error(page.id, expected)),
            };
        }
        if depth >= DEPTH_MAX {
            let expected = format!("a tree at most {DEPTH_MAX} pages deep");
            return self.report_problem(self.pager.damage_error(page.id, expected));
        }
        for i in 0..page.count {
            let next = (i + 1 < page.count).then(|| page.view().key(i + 1));
            if let Err(error) = self.child(page, i, next.or(end), depth, sink) {
                self.report_problem(error)?;
            }
        }
        Ok(())
    }

    /// Walks child `i` of a branch: a leaf in the window, or another branch.
    fn child(
        &mut self,
        parent: &Page,
        i: usize,
        end: Option<&[u8]>,
        depth: usize,
        sink: &mut Sink<'_>,
    ) -> Result<()> {
        let id = parent.view().child(i);
        let header = self.load_child(parent, i)?;
        if header.flags == 0x01 {
            let page = self.pager.child(parent, i, self.meta.high_water)?;
            // A cached page may have been checked below another parent.
            self.pager.check_keys_in_parent(&page.view(), id, &parent.view(), i)?;
            self.check_end(&page.view(), id, end)?;
            return self.node(&page, end, depth + 1, sink);
        }
        let size = self.pager.page_size;
        let pages = u64::from(header.overflow) + 1;
        let start = (id - self.window_first) as usize * size;
        let bytes = self
            .window
            .bytes()
            .get(start..start + pages as usize * size)
            .ok_or_else(|| self.pager.damage_error(id, "the node's pages in the window"))?;
        self.pager.verify(id + 1, &bytes[size..])?;
        let view = PageView::check(bytes, id).map_err(|what| self.pager.damage_error(id, what))?;
        self.pager.check_keys_in_parent(&view, id, &parent.view(), i)?;
        self.check_end(&view, id, end)?;
        sink.leaf(&view).map_err(|what| self.pager.damage_error(id, what))?;
        self.mark(id, pages)?;
        self.fill_window_checksums(id, start..start + pages as usize * size);
        Ok(())
    }

    /// Checks the last key against the end of the branch. The last child has no next key in its
    /// parent, so `check_place` does not cover it.
    fn check_end(&self, view: &PageView<'_>, id: u64, end: Option<&[u8]>) -> Result<()> {
        if end.is_some_and(|end| view.count > 0 && view.key(view.count - 1) >= end) {
            return Err(self.pager.damage_error(id, "the last key is not below the branch's end"));
        }
        Ok(())
    }

    /// Makes sure that the window contains the whole node of child `i`. Returns the node's header.
    fn load_child(&mut self, parent: &Page, i: usize) -> Result<Header> {
        let id = parent.view().child(i);
        self.pager.check_span(id, 0, self.meta.high_water)?;
        let size = self.pager.page_size;
        let held = (self.window.bytes().len() / size) as u64;
        if id < self.window_first || id >= self.window_first + held {
            let pages = self.run_length(parent, i);
            match self.fill(id, pages) {
                // The sector may belong to a free page between the children.
                Err(error) if error.is_bad_sector() && pages > 1 => self.fill(id, 1)?,
                filled => filled?,
            }
        }
        let start = (id - self.window_first) as usize * size;
        let first = &self.window.bytes()[start..start + size];
        self.pager.verify(id, first)?;
        let header = Header::read(first).expect("a page is longer than its header");
        if header.id != id {
            let what = format!("page id {id} expected, {} found", header.id);
            return Err(self.pager.damage_error(id, what));
        }
        let end = start + (header.overflow as usize + 1) * size;
        if end > self.window.bytes().len() && header.flags != 0x01 {
            self.pager.check_span(id, header.overflow, self.meta.high_water)?;
            self.fill(id, u64::from(header.overflow) + 1)?;
        }
        Ok(header)
    }

    /// Returns the number of pages from child `i` to the last child that lies close behind it.
    fn run_length(&self, parent: &Page, i: usize) -> u64 {
        let view = parent.view();
        let first = view.child(i);
        let most = ((WINDOW_BYTES / self.pager.page_size) as u64).max(1);
        let mut last = first;
        for next in (i + 1..view.count).map(|j| view.child(j)) {
            let near = next > last && next - last <= GAP_PAGES && next - first < most;
            if !near || next >= self.meta.high_water {
                break;
            }
            last = next;
        }
        last - first + 1
    }

    fn fill(&mut self, first: u64, pages: u64) -> Result<()> {
        // The window stays empty until the read succeeds. After an error it must not contain other
        // pages' bytes.
        let mut window = std::mem::take(&mut self.window);
        window.resize(pages as usize * self.pager.page_size);
        self.pager.read_raw(first, window.bytes_mut())?;
        (self.window, self.window_first) = (window, first);
        Ok(())
    }
}

impl crate::Bucket {
    /// Calls `visit(key, value)` for every row, in key order. Adjacent leaves are read together, so
    /// this is faster than a cursor.
    pub fn for_each_row(&self, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        Walk::new(self.pager(), *self.reader().meta(), false).rows(self.root(), visit)
    }
}

/// Returns the number of pages of the stored free list, after checking its header.
pub(crate) fn freelist_pages(pager: &Pager, meta: &Meta) -> Result<u64> {
    let id = meta.freelist;
    pager.check_span(id, 0, meta.high_water)?;
    let mut buf = vec![0; HEADER];
    pager.read_raw(id, &mut buf)?;
    let header = Header::read(&buf).expect("sixteen bytes are a header");
    if header.id != id || header.flags != FREELIST {
        let Header { id: found, flags, .. } = header;
        let expected = format!("free list page {id}, found page {found} with flags {flags:#06x}");
        return Err(pager.damage_error(id, expected));
    }
    pager.check_span(id, header.overflow, meta.high_water)?;
    Ok(u64::from(header.overflow) + 1)
}
