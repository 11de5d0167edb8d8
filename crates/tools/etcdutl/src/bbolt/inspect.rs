//! Commands `bbolt pages`, `page` and `stats`, which read pages directly.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::anyhow;
use mainstay_backend::bolt::page_file::{
    BRANCH, BucketValue, DEPTH_MAX, FREELIST, LEAF, META, NO_FREELIST, Node, PageFile, StoredMeta,
};
use mainstay_cli::etcdutl::{BboltPage, DbFile};
use mainstay_cli::quote::quote;

use super::{KeyFormat, file, is_printable};
use crate::data_dir::{one_argument, to_failure};
use crate::{Context, Failure};

/// Command `pages`: prints a line for each page. Pages that no tree reaches are free.
pub(crate) fn pages(line: &DbFile, run: &mut Context<'_>) -> Result<(), Failure> {
    one_argument(&line.args)?;
    let pages = PageFile::open(&*run.disk, file(&line.args, run)?)?;
    let mut walk = Walk::new(&pages);
    walk.all()?;
    run.print_line("ID       TYPE       ITEMS  OVRFLW");
    run.print_line("======== ========== ====== ======");
    let mut id = 0;
    while id < pages.high_water() {
        let header = pages.header(id)?;
        let is_used = id < 2 || walk.reached.contains(&id);
        let (kind, items, overflow) = match header.filter(|_| is_used) {
            Some(header) => {
                let own = header.id == id;
                let kind = if own { header.kind() } else { "damaged".to_owned() };
                (kind, header.count.to_string(), if own { header.overflow } else { 0 })
            }
            None => ("free".to_owned(), String::new(), 0),
        };
        let shown = if overflow > 0 { overflow.to_string() } else { String::new() };
        run.print_line(&format!("{id:<8} {kind:<10} {items:<6} {shown:<6}"));
        id += 1 + u64::from(overflow);
    }
    walk.check_damage()
}

/// Command `page`: prints the content of pages.
pub(crate) fn page(line: &BboltPage, run: &mut Context<'_>) -> Result<(), Failure> {
    let named = line.args.get(1..).unwrap_or_default();
    let all = line.all;
    if named.is_empty() && !all {
        return Err(Failure::error("page id required"));
    }
    if all && !named.is_empty() {
        return Err(Failure::error("invalid args: either use '--all' or 'pageid...'"));
    }
    let form = KeyFormat::read(line.format_value.as_str())?;
    let number = |id: &OsString| mainstay_cli::number::parse_uint(&id.to_string_lossy(), 10);
    let ids: Result<Vec<u64>, _> = named.iter().map(number).collect();
    let ids = ids.map_err(to_failure)?;
    let pages = PageFile::open(&*run.disk, file(&line.args, run)?)?;
    let mut failed = 0;
    let mut one = |run: &mut Context<'_>, id: u64, first: bool| -> Result<u64, Failure> {
        if !first {
            run.print_line("===============================================");
        }
        match pages.node(id)? {
            Ok(node) => {
                print_page(run, id, &node, form);
                Ok(u64::from(node.header.overflow))
            }
            Err(why) => {
                failed += 1;
                run.print_line(&format!("Printing page {id} failed: {why}. Continuing..."));
                Ok(0)
            }
        }
    };
    let mut id = 0;
    while all && id < pages.high_water() {
        id += one(run, id, id == 0)? + 1;
    }
    for (n, id) in ids.into_iter().enumerate() {
        one(run, id, n == 0)?;
    }
    match failed {
        0 => Ok(()),
        failed => Err(to_failure(format!("{failed} pages cannot be read"))),
    }
}

fn print_page(run: &mut Context<'_>, id: u64, node: &Node, form: KeyFormat) {
    let header = &node.header;
    run.print_line(&format!("Page ID:    {id}"));
    run.print_line(&format!("Page Type:  {}", header.kind()));
    run.print_line(&format!("Total Size: {} bytes", node.bytes.len()));
    run.print_line(&format!("Overflow pages: {}", header.overflow));
    match header.flags {
        META => print_meta(run, node),
        LEAF => {
            run.print_line(&format!("Item Count: {}\n", header.count));
            for i in 0..usize::from(header.count) {
                let Some(row) = node.row(i) else {
                    run.print_line(&format!("element {i} is outside the page"));
                    continue;
                };
                let mut text = format!("{}: ", key_text(row.key)).into_bytes();
                text.extend(match row.is_bucket.then(|| row.bucket()) {
                    None => form.format(row.value),
                    Some(Some(BucketValue::Root { page, sequence })) => {
                        format!("<pgid={page},seq={sequence}>").into_bytes()
                    }
                    Some(Some(BucketValue::Inline { sequence, .. })) => {
                        format!("<pgid=0,seq={sequence}>").into_bytes()
                    }
                    Some(None) => b"<a bucket without its header>".to_vec(),
                });
                run.print_bytes(&text);
            }
            run.print_line("");
        }
        BRANCH => {
            run.print_line(&format!("Item Count: {}\n", header.count));
            for i in 0..usize::from(header.count) {
                match node.child(i) {
                    Some((key, page)) => {
                        run.print_line(&format!("{}: <pgid={page}>", key_text(key)))
                    }
                    None => run.print_line(&format!("element {i} is outside the page")),
                }
            }
            run.print_line("");
        }
        FREELIST => {
            let ids = node.free_ids();
            run.print_line(&format!("Item Count: {}", ids.len()));
            run.print_line(&format!("Overflow: {}\n", header.overflow));
            ids.iter().for_each(|id| run.print_line(&id.to_string()));
            run.print_line("");
        }
        _ => {}
    }
}

fn print_meta(run: &mut Context<'_>, node: &Node) {
    let Some(StoredMeta { version, flags, meta, checksum, .. }) = StoredMeta::read(&node.bytes)
    else {
        return;
    };
    run.print_line(&format!("Version:    {version}"));
    run.print_line(&format!("Page Size:  {} bytes", meta.page_size));
    run.print_line(&format!("Flags:      {flags:08x}"));
    run.print_line(&format!("Root:       <pgid={}>", meta.root));
    run.print_line(&format!("Freelist:   <pgid={}>", meta.freelist));
    run.print_line(&format!("HWM:        <pgid={}>", meta.high_water));
    run.print_line(&format!("Txn ID:     {}", meta.txid));
    run.print_line(&format!("Checksum:   {checksum:016x}\n"));
}

fn key_text(key: &[u8]) -> String {
    if is_printable(key) { quote(key) } else { hex::encode(key) }
}

/// Command `stats`: prints how full the pages are.
pub(crate) fn stats(line: &DbFile, run: &mut Context<'_>) -> Result<(), Failure> {
    let prefix = line.args.get(1).map_or(&b""[..], |prefix| prefix.as_bytes());
    let pages = PageFile::open(&*run.disk, file(&line.args, run)?)?;
    let mut walk = Walk::new(&pages);
    walk.prefix = prefix.to_vec();
    walk.all()?;
    let Walk { stats: s, .. } = &walk;
    let percent = |part: u64, whole: u64| (part * 100).checked_div(whole).unwrap_or(0);
    run.print_line(&format!("Aggregate statistics for {} buckets\n", s.top));
    run.print_line("Page count statistics");
    run.print_line(&format!("\tNumber of logical branch pages: {}", s.branches));
    run.print_line(&format!("\tNumber of physical branch overflow pages: {}", s.branch_overflow));
    run.print_line(&format!("\tNumber of logical leaf pages: {}", s.leaves));
    run.print_line(&format!("\tNumber of physical leaf overflow pages: {}", s.leaf_overflow));
    run.print_line("Tree statistics");
    run.print_line(&format!("\tNumber of keys/value pairs: {}", s.rows));
    run.print_line(&format!("\tNumber of levels in B+tree: {}", s.depth));
    run.print_line("Page size utilization");
    let branch = (s.branches + s.branch_overflow) * pages.page_size;
    let leaf = (s.leaves + s.leaf_overflow) * pages.page_size;
    run.print_line(&format!("\tBytes allocated for physical branch pages: {branch}"));
    let used = percent(s.branch_used, branch);
    run.print_line(&format!("\tBytes actually used for branch data: {} ({used}%)", s.branch_used));
    run.print_line(&format!("\tBytes allocated for physical leaf pages: {leaf}"));
    let used = percent(s.leaf_used, leaf);
    run.print_line(&format!("\tBytes actually used for leaf data: {} ({used}%)", s.leaf_used));
    run.print_line("Bucket statistics");
    run.print_line(&format!("\tTotal number of buckets: {}", s.buckets));
    let used = percent(s.inline, s.buckets);
    run.print_line(&format!("\tTotal number on inlined buckets: {} ({used}%)", s.inline));
    let used = percent(s.inline_used, s.leaf_used);
    run.print_line(&format!("\tBytes used for inlined buckets: {} ({used}%)", s.inline_used));
    walk.check_damage()
}

/// Counters of `bbolt stats`.
#[derive(Default)]
struct Stats {
    top: u64,
    buckets: u64,
    inline: u64,
    inline_used: u64,
    branches: u64,
    branch_overflow: u64,
    branch_used: u64,
    leaves: u64,
    leaf_overflow: u64,
    leaf_used: u64,
    rows: u64,
    depth: usize,
}

/// Traversal of all pages that the current meta reaches. Damaged pages are recorded and skipped.
struct Walk<'p> {
    pages: &'p PageFile,
    reached: BTreeSet<u64>,
    stats: Stats,
    prefix: Vec<u8>,
    damaged: Vec<(u64, String)>,
}

impl<'p> Walk<'p> {
    fn new(pages: &'p PageFile) -> Walk<'p> {
        let reached = BTreeSet::new();
        let damaged = Vec::new();
        Walk { pages, reached, stats: Stats::default(), prefix: Vec::new(), damaged }
    }

    fn all(&mut self) -> Result<(), Failure> {
        let metas = self.pages.valid_metas();
        let meta = metas.first().ok_or_else(|| to_failure("neither meta page can be used"))?;
        if meta.freelist != NO_FREELIST {
            self.read_once(meta.freelist)?;
        }
        self.tree(meta.root, 0, 0)
    }

    /// Reads a page for the first time, and marks it and its overflow pages as reached.
    fn read_once(&mut self, id: u64) -> Result<Option<Node>, Failure> {
        let node = match self.pages.node(id)? {
            _ if self.reached.contains(&id) => Err(anyhow!("reached twice")),
            Ok(node) => Ok(node),
            Err(why) => Err(why.into()),
        };
        match node {
            Ok(node) => {
                self.reached.extend(id..=id + u64::from(node.header.overflow));
                Ok(Some(node))
            }
            Err(why) => {
                self.reached.insert(id);
                self.damaged.push((id, why.to_string()));
                Ok(None)
            }
        }
    }

    fn tree(&mut self, id: u64, depth: usize, nesting: usize) -> Result<(), Failure> {
        let Some(node) = self.read_once(id)? else { return Ok(()) };
        if let Some(fault) = node.fault() {
            self.damaged.push((id, fault));
            return Ok(());
        }
        // Like bbolt, do not count the tree with the buckets' names.
        let counts = nesting > 0;
        let overflow = u64::from(node.header.overflow);
        let used = node.bytes_used();
        if counts {
            self.stats.depth = self.stats.depth.max(depth + 1);
        }
        if node.header.flags == LEAF {
            if counts {
                self.stats.leaves += 1;
                self.stats.leaf_overflow += overflow;
                self.stats.leaf_used += used;
                self.stats.rows += u64::from(node.header.count);
            }
            return self.buckets(&node, nesting);
        }
        if counts {
            self.stats.branches += 1;
            self.stats.branch_overflow += overflow;
            self.stats.branch_used += used;
        }
        if depth >= DEPTH_MAX {
            self.damaged.push((id, format!("a tree is deeper than {DEPTH_MAX}")));
            return Ok(());
        }
        for i in 0..usize::from(node.header.count) {
            if let Some((_, child)) = node.child(i) {
                self.tree(child, depth + 1, nesting)?;
            }
        }
        Ok(())
    }

    /// Traverses the buckets in a leaf.
    fn buckets(&mut self, node: &Node, nesting: usize) -> Result<(), Failure> {
        for i in 0..usize::from(node.header.count) {
            let Some(row) = node.row(i).filter(|row| row.is_bucket) else { continue };
            if nesting == 0 {
                if !row.key.starts_with(&self.prefix) {
                    continue;
                }
                self.stats.top += 1;
            }
            if nesting >= DEPTH_MAX {
                self.damaged.push((node.header.id, "buckets are nested too deeply".to_owned()));
                return Ok(());
            }
            self.stats.buckets += 1;
            match row.bucket() {
                Some(BucketValue::Root { page, .. }) => self.tree(page, 0, nesting + 1)?,
                Some(BucketValue::Inline { page, .. }) => {
                    let inline = Node::inline(page).filter(|node| node.fault().is_none());
                    let Some(inline) = inline else {
                        self.damaged.push((node.header.id, format!("the inline bucket {i}")));
                        continue;
                    };
                    self.stats.inline += 1;
                    self.stats.inline_used += inline.bytes_used();
                    self.stats.rows += u64::from(inline.header.count);
                    self.stats.depth = self.stats.depth.max(1);
                }
                None => self.damaged.push((node.header.id, format!("element {i} is not a bucket"))),
            }
        }
        Ok(())
    }

    fn check_damage(&self) -> Result<(), Failure> {
        match self.damaged.as_slice() {
            [] => Ok(()),
            [(id, why), more @ ..] => Err(to_failure(format!(
                "{} pages are damaged; the first is page {id} at offset {}: {why}",
                more.len() + 1,
                id.saturating_mul(self.pages.page_size)
            ))),
        }
    }
}
