//! The `bbolt pages`, `bbolt page` and `bbolt stats` commands, which read raw pages.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::anyhow;
use mainstay_backend::bolt::page_file::{
    BRANCH, BucketValue, DEPTH_MAX, FREELIST, LEAF, META, NO_FREELIST, PageFile, RawPage,
    StoredMeta,
};
use mainstay_cli::etcdutl::{BboltPageArgs, DbFileArgs};
use mainstay_cli::quote::quote;

use super::{KeyFormat, existing_db_path, is_printable};
use crate::data_dir::{require_one_argument, to_failure};
use crate::{EtcdutlContext, EtcdutlFailure};

/// Runs `bbolt pages`, which prints one line per page. Unreachable pages are listed as free.
pub(crate) fn list_pages(
    args: &DbFileArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    require_one_argument(&args.args)?;
    let pages = PageFile::open(&*context.disk, existing_db_path(&args.args, context)?)?;
    let mut walker = PageWalker::new(&pages);
    walker.visit_all()?;

    context.print_line("ID       TYPE       ITEMS  OVRFLW");
    context.print_line("======== ========== ====== ======");
    let mut id = 0;
    while id < pages.high_water() {
        let header = pages.read_header(id)?;
        // Pages 0 and 1 are the meta pages.
        let is_used = id < 2 || walker.visited_pages.contains(&id);
        let (kind, items, overflow) = match header.filter(|_| is_used) {
            Some(header) => {
                let has_valid_id = header.id == id;
                let kind = if has_valid_id { header.kind() } else { "damaged".to_owned() };
                (kind, header.count.to_string(), if has_valid_id { header.overflow } else { 0 })
            }
            None => ("free".to_owned(), String::new(), 0),
        };

        let overflow_text = if overflow > 0 { overflow.to_string() } else { String::new() };
        context.print_line(&format!("{id:<8} {kind:<10} {items:<6} {overflow_text:<6}"));
        id += 1 + u64::from(overflow);
    }

    walker.check_damage()
}

/// Runs `bbolt page`, which prints the contents of the given pages.
pub(crate) fn print_pages(
    args: &BboltPageArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let id_args = args.args.get(1..).unwrap_or_default();
    if id_args.is_empty() && !args.all {
        return Err(EtcdutlFailure::error("page id required"));
    }
    if args.all && !id_args.is_empty() {
        return Err(EtcdutlFailure::error("invalid args: either use '--all' or 'pageid...'"));
    }

    let format = KeyFormat::parse(args.format_value.as_str())?;
    let parse_page_id = |id: &OsString| mainstay_cli::number::parse_uint(&id.to_string_lossy(), 10);
    let ids =
        id_args.iter().map(parse_page_id).collect::<Result<Vec<u64>, _>>().map_err(to_failure)?;
    let pages = PageFile::open(&*context.disk, existing_db_path(&args.args, context)?)?;

    let mut failure_count = 0;
    // Returns the number of overflow pages that follow the printed page.
    let mut read_and_print = |context: &mut EtcdutlContext<'_>,
                              id: u64,
                              is_first: bool|
     -> Result<u64, EtcdutlFailure> {
        if !is_first {
            context.print_line("===============================================");
        }
        match pages.read_page(id)? {
            Ok(node) => {
                print_page(context, id, &node, format);
                Ok(u64::from(node.header.overflow))
            }
            Err(reason) => {
                failure_count += 1;
                context.print_line(&format!("Printing page {id} failed: {reason}. Continuing..."));
                Ok(0)
            }
        }
    };

    let mut id = 0;
    while args.all && id < pages.high_water() {
        let overflow_pages = read_and_print(context, id, id == 0)?;
        id += overflow_pages + 1;
    }
    for (index, id) in ids.into_iter().enumerate() {
        read_and_print(context, id, index == 0)?;
    }

    if failure_count > 0 {
        return Err(to_failure(format!("{failure_count} pages cannot be read")));
    }
    Ok(())
}

fn print_page(context: &mut EtcdutlContext<'_>, id: u64, node: &RawPage, format: KeyFormat) {
    let header = &node.header;
    context.print_line(&format!("Page ID:    {id}"));
    context.print_line(&format!("Page Type:  {}", header.kind()));
    context.print_line(&format!("Total Size: {} bytes", node.bytes.len()));
    context.print_line(&format!("Overflow pages: {}", header.overflow));

    match header.flags {
        META => print_meta(context, node),
        LEAF => {
            context.print_line(&format!("Item Count: {}\n", header.count));
            for i in 0..usize::from(header.count) {
                let Some(row) = node.row(i) else {
                    context.print_line(&format!("element {i} is outside the page"));
                    continue;
                };
                let mut text = format!("{}: ", format_key(row.key)).into_bytes();
                let value = if row.is_bucket {
                    format_bucket_header(row.bucket())
                } else {
                    format.format(row.value)
                };
                text.extend(value);
                context.print_bytes(&text);
            }
            context.print_line("");
        }
        BRANCH => {
            context.print_line(&format!("Item Count: {}\n", header.count));
            for i in 0..usize::from(header.count) {
                match node.child(i) {
                    Some((key, page)) => {
                        context.print_line(&format!("{}: <pgid={page}>", format_key(key)))
                    }
                    None => context.print_line(&format!("element {i} is outside the page")),
                }
            }
            context.print_line("");
        }
        FREELIST => {
            let ids = node.free_page_ids();
            context.print_line(&format!("Item Count: {}", ids.len()));
            context.print_line(&format!("Overflow: {}\n", header.overflow));
            for free_id in ids {
                context.print_line(&free_id.to_string());
            }
            context.print_line("");
        }
        _ => {}
    }
}

fn format_bucket_header(bucket: Option<BucketValue<'_>>) -> Vec<u8> {
    match bucket {
        Some(BucketValue::Root { page, sequence }) => {
            format!("<pgid={page},seq={sequence}>").into_bytes()
        }
        Some(BucketValue::Inline { sequence, .. }) => {
            format!("<pgid=0,seq={sequence}>").into_bytes()
        }
        None => b"<a bucket without its header>".to_vec(),
    }
}

fn print_meta(context: &mut EtcdutlContext<'_>, node: &RawPage) {
    let Some(StoredMeta { version, flags, meta, checksum, .. }) = StoredMeta::read(&node.bytes)
    else {
        return;
    };

    context.print_line(&format!("Version:    {version}"));
    context.print_line(&format!("Page Size:  {} bytes", meta.page_size));
    context.print_line(&format!("Flags:      {flags:08x}"));
    context.print_line(&format!("Root:       <pgid={}>", meta.root));
    context.print_line(&format!("Freelist:   <pgid={}>", meta.freelist));
    context.print_line(&format!("HWM:        <pgid={}>", meta.high_water));
    context.print_line(&format!("Txn ID:     {}", meta.txid));
    context.print_line(&format!("Checksum:   {checksum:016x}\n"));
}

fn format_key(key: &[u8]) -> String {
    if is_printable(key) { quote(key) } else { hex::encode(key) }
}

/// Runs `bbolt stats`, which prints page counts and page utilization.
pub(crate) fn print_stats(
    args: &DbFileArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let bucket_prefix = args.args.get(1).map_or(&b""[..], |bucket_prefix| bucket_prefix.as_bytes());
    let pages = PageFile::open(&*context.disk, existing_db_path(&args.args, context)?)?;
    let mut walker = PageWalker::new(&pages);
    walker.bucket_prefix = bucket_prefix.to_vec();
    walker.visit_all()?;

    let stats = &walker.stats;
    let percentage = |part: u64, whole: u64| (part * 100).checked_div(whole).unwrap_or(0);
    context.print_line(&format!("Aggregate statistics for {} buckets\n", stats.top_level_buckets));
    context.print_line("Page count statistics");
    context.print_line(&format!("\tNumber of logical branch pages: {}", stats.branches));
    context.print_line(&format!(
        "\tNumber of physical branch overflow pages: {}",
        stats.branch_overflow_pages
    ));
    context.print_line(&format!("\tNumber of logical leaf pages: {}", stats.leaves));
    context.print_line(&format!(
        "\tNumber of physical leaf overflow pages: {}",
        stats.leaf_overflow_pages
    ));

    context.print_line("Tree statistics");
    context.print_line(&format!("\tNumber of keys/value pairs: {}", stats.rows));
    context.print_line(&format!("\tNumber of levels in B+tree: {}", stats.depth));

    context.print_line("Page size utilization");
    let branch_bytes = (stats.branches + stats.branch_overflow_pages) * pages.page_size;
    let leaf_bytes = (stats.leaves + stats.leaf_overflow_pages) * pages.page_size;
    context.print_line(&format!("\tBytes allocated for physical branch pages: {branch_bytes}"));
    let percent = percentage(stats.branch_used_bytes, branch_bytes);
    context.print_line(&format!(
        "\tBytes actually used for branch data: {} ({percent}%)",
        stats.branch_used_bytes
    ));
    context.print_line(&format!("\tBytes allocated for physical leaf pages: {leaf_bytes}"));
    let percent = percentage(stats.leaf_used_bytes, leaf_bytes);
    context.print_line(&format!(
        "\tBytes actually used for leaf data: {} ({percent}%)",
        stats.leaf_used_bytes
    ));

    context.print_line("Bucket statistics");
    context.print_line(&format!("\tTotal number of buckets: {}", stats.buckets));
    let percent = percentage(stats.inline_buckets, stats.buckets);
    context.print_line(&format!(
        "\tTotal number on inlined buckets: {} ({percent}%)",
        stats.inline_buckets
    ));
    let percent = percentage(stats.inline_used_bytes, stats.leaf_used_bytes);
    context.print_line(&format!(
        "\tBytes used for inlined buckets: {} ({percent}%)",
        stats.inline_used_bytes
    ));

    walker.check_damage()
}

/// The counters that `bbolt stats` prints.
#[derive(Default)]
struct TreeStats {
    top_level_buckets: u64,
    buckets: u64,
    inline_buckets: u64,
    inline_used_bytes: u64,
    branches: u64,
    branch_overflow_pages: u64,
    branch_used_bytes: u64,
    leaves: u64,
    leaf_overflow_pages: u64,
    leaf_used_bytes: u64,
    rows: u64,
    depth: usize,
}

/// Visits all pages reachable from the current meta page. Damaged pages are recorded and skipped.
struct PageWalker<'p> {
    pages: &'p PageFile,
    visited_pages: BTreeSet<u64>,
    stats: TreeStats,
    /// Only top-level buckets whose names start with this prefix are visited.
    bucket_prefix: Vec<u8>,
    /// The ID of each damaged page, with a description of the damage.
    damaged_pages: Vec<(u64, String)>,
}

impl<'p> PageWalker<'p> {
    fn new(pages: &'p PageFile) -> PageWalker<'p> {
        PageWalker {
            pages,
            visited_pages: BTreeSet::new(),
            stats: TreeStats::default(),
            bucket_prefix: Vec::new(),
            damaged_pages: Vec::new(),
        }
    }

    fn visit_all(&mut self) -> Result<(), EtcdutlFailure> {
        let metas = self.pages.valid_metas();
        let meta = metas.first().ok_or_else(|| to_failure("neither meta page can be used"))?;
        if meta.freelist != NO_FREELIST {
            self.read_unvisited_page(meta.freelist)?;
        }
        self.visit_tree(meta.root, 0, 0)
    }

    /// Reads a page and marks it and its overflow pages as visited. Records damage and returns
    /// `None` if the page is unreadable or was already visited.
    fn read_unvisited_page(&mut self, id: u64) -> Result<Option<RawPage>, EtcdutlFailure> {
        let node = match self.pages.read_page(id)? {
            _ if self.visited_pages.contains(&id) => Err(anyhow!("reached twice")),
            Ok(node) => Ok(node),
            Err(reason) => Err(reason.into()),
        };

        match node {
            Ok(node) => {
                self.visited_pages.extend(id..=id + u64::from(node.header.overflow));
                Ok(Some(node))
            }
            Err(reason) => {
                self.visited_pages.insert(id);
                self.damaged_pages.push((id, reason.to_string()));
                Ok(None)
            }
        }
    }

    /// Visits the subtree at page `id`. `depth` is the page's level within its bucket, and
    /// `nesting` is the number of buckets that enclose it.
    fn visit_tree(&mut self, id: u64, depth: usize, nesting: usize) -> Result<(), EtcdutlFailure> {
        let Some(node) = self.read_unvisited_page(id)? else { return Ok(()) };
        if let Some(fault) = node.layout_error() {
            self.damaged_pages.push((id, fault));
            return Ok(());
        }

        // As in bbolt, the root tree, which holds the bucket names, is not counted.
        let is_counted = nesting > 0;
        let overflow = u64::from(node.header.overflow);
        let used_bytes = node.bytes_used();
        if is_counted {
            self.stats.depth = self.stats.depth.max(depth + 1);
        }

        if node.header.flags == LEAF {
            if is_counted {
                self.stats.leaves += 1;
                self.stats.leaf_overflow_pages += overflow;
                self.stats.leaf_used_bytes += used_bytes;
                self.stats.rows += u64::from(node.header.count);
            }
            return self.visit_buckets(&node, nesting);
        }

        if is_counted {
            self.stats.branches += 1;
            self.stats.branch_overflow_pages += overflow;
            self.stats.branch_used_bytes += used_bytes;
        }

        if depth >= DEPTH_MAX {
            self.damaged_pages.push((id, format!("a tree is deeper than {DEPTH_MAX}")));
            return Ok(());
        }
        for i in 0..usize::from(node.header.count) {
            if let Some((_, child)) = node.child(i) {
                self.visit_tree(child, depth + 1, nesting)?;
            }
        }
        Ok(())
    }

    /// Visits the buckets whose headers are stored in a leaf.
    fn visit_buckets(&mut self, node: &RawPage, nesting: usize) -> Result<(), EtcdutlFailure> {
        for i in 0..usize::from(node.header.count) {
            let Some(row) = node.row(i).filter(|row| row.is_bucket) else { continue };
            if nesting == 0 {
                if !row.key.starts_with(&self.bucket_prefix) {
                    continue;
                }
                self.stats.top_level_buckets += 1;
            }
            if nesting >= DEPTH_MAX {
                self.damaged_pages
                    .push((node.header.id, "buckets are nested too deeply".to_owned()));
                return Ok(());
            }

            self.stats.buckets += 1;
            match row.bucket() {
                Some(BucketValue::Root { page, .. }) => self.visit_tree(page, 0, nesting + 1)?,
                Some(BucketValue::Inline { page, .. }) => {
                    let inline_node =
                        RawPage::parse_inline(page).filter(|node| node.layout_error().is_none());
                    let Some(inline_node) = inline_node else {
                        self.damaged_pages.push((node.header.id, format!("the inline bucket {i}")));
                        continue;
                    };
                    self.stats.inline_buckets += 1;
                    self.stats.inline_used_bytes += inline_node.bytes_used();
                    self.stats.rows += u64::from(inline_node.header.count);
                    self.stats.depth = self.stats.depth.max(1);
                }
                None => self
                    .damaged_pages
                    .push((node.header.id, format!("element {i} is not a bucket"))),
            }
        }
        Ok(())
    }

    fn check_damage(&self) -> Result<(), EtcdutlFailure> {
        match self.damaged_pages.as_slice() {
            [] => Ok(()),
            [(id, reason), other_pages @ ..] => Err(to_failure(format!(
                "{} pages are damaged; the first is page {id} at offset {}: {reason}",
                other_pages.len() + 1,
                id.saturating_mul(self.pages.page_size)
            ))),
        }
    }
}
