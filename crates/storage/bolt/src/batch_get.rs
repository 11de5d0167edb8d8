//! Batched lookups: every leaf is read once, and adjacent leaves with one call.

use std::ops::Range;

use bytes::Bytes;

use crate::error::Result;
use crate::page::{DEPTH_MAX, HEADER, Header, Kind, Page, PageView};
use crate::pager::Pager;
use crate::reader::Bucket;

/// Maximum number of pages per read.
const RUN_PAGES: u64 = 16;
/// Maximum number of unneeded pages between two leaves of one read. Reading them costs less than a
/// second call.
const GAP_PAGES: u64 = 2;

impl Bucket {
    /// Returns the values of `keys`, which must ascend, in the same order. An entry is `None` where
    /// [`Bucket::get`] would return `None`.
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Bytes>>> {
        assert!(keys.is_sorted_by_key(AsRef::as_ref), "keys ascend");
        let mut out = vec![None; keys.len()];
        let many = BatchGet { pager: self.pager(), high_water: self.high_water() };
        many.node(self.root(), keys, &mut out, 0)?;
        Ok(out)
    }
}

/// The keys that belong to one child of a branch.
struct ChildKeys {
    child: usize,
    id: u64,
    keys: Range<usize>,
}

struct BatchGet<'a> {
    pager: &'a Pager,
    high_water: u64,
}

impl BatchGet<'_> {
    fn node<K: AsRef<[u8]>>(
        &self,
        page: &Page,
        keys: &[K],
        out: &mut [Option<Bytes>],
        depth: usize,
    ) -> Result<()> {
        if depth >= DEPTH_MAX {
            let expected = format!("a tree at most {DEPTH_MAX} pages deep");
            return Err(self.pager.damage_error(page.id, expected));
        }
        if page.kind == Kind::Leaf {
            leaf(page, keys, out);
            return Ok(());
        }
        let parts = split_keys(&page.view(), keys);
        let mut rest = &parts[..];
        while let [first, ..] = rest {
            if let Some(child) = self.pager.cached(first.id) {
                let part = first.keys.clone();
                self.node(&child, &keys[part.clone()], &mut out[part], depth + 1)?;
                rest = &rest[1..];
                continue;
            }
            let mut run = &rest[..self.adjacent_children(rest)];
            let bytes = match self.read(run) {
                // The sector may belong to a free page between the children.
                Err(error) if error.is_bad_sector() && run.len() > 1 => {
                    run = &run[..1];
                    self.read(run)?
                }
                read => read?,
            };
            for part in run {
                let child = self.child(page, part, &bytes, run[0].id)?;
                let part = part.keys.clone();
                self.node(&child, &keys[part.clone()], &mut out[part], depth + 1)?;
            }
            rest = &rest[run.len()..];
        }
        Ok(())
    }

    /// Returns how many of the first parts are close together, at least one.
    fn adjacent_children(&self, parts: &[ChildKeys]) -> usize {
        let first = parts[0].id;
        let near = |pair: &[ChildKeys]| {
            let last = pair[0].id;
            let next = pair[1].id;
            next > last
                && next - last <= GAP_PAGES + 1
                && next - first < RUN_PAGES
                && next < self.high_water
        };
        1 + parts.windows(2).take_while(|pair| near(pair)).count()
    }

    /// Reads the pages from the first part to the last.
    fn read(&self, run: &[ChildKeys]) -> Result<Bytes> {
        let first = run[0].id;
        let last = run[run.len() - 1].id;
        self.pager.check_span(first, 0, self.high_water)?;
        let mut bytes = vec![0; (last - first + 1) as usize * self.pager.page_size];
        self.pager.read_raw(first, &mut bytes)?;
        Ok(Bytes::from(bytes))
    }

    /// Returns a child from `bytes`, which start at page `from`. A child that extends beyond
    /// `bytes` is read from the disk.
    fn child(&self, parent: &Page, part: &ChildKeys, bytes: &Bytes, from: u64) -> Result<Page> {
        let start = (part.id - from) as usize * self.pager.page_size;
        let first_end = start + self.pager.page_size;
        self.pager.verify(part.id, &bytes[start..first_end])?;
        let header = Header::read(&bytes[start..start + HEADER]).expect("a page has a header");
        let end = start + (header.overflow as usize + 1) * self.pager.page_size;
        // Branches are cached and must not keep the neighbouring pages in memory, so they get their
        // own buffer.
        if end > bytes.len() || header.flags == Kind::Branch.flag() {
            return self.pager.child(parent, part.child, self.high_water);
        }
        self.pager.verify(part.id + 1, &bytes[first_end..end])?;
        let page = Page::parse(part.id, bytes.slice(start..end))
            .map_err(|expected| self.pager.damage_error(part.id, expected))?;
        self.pager.check_keys_in_parent(&page.view(), part.id, &parent.view(), part.child)?;
        Ok(page)
    }
}

/// Assigns the keys to the children of a branch.
fn split_keys<K: AsRef<[u8]>>(branch: &PageView<'_>, keys: &[K]) -> Vec<ChildKeys> {
    let mut parts = Vec::new();
    let mut at = 0;
    while at < keys.len() {
        let child = branch.child_for(keys[at].as_ref());
        let end = match child + 1 < branch.count {
            true => {
                let next = branch.key(child + 1);
                at + keys[at..].partition_point(|key| key.as_ref() < next)
            }
            false => keys.len(),
        };
        parts.push(ChildKeys { child, id: branch.child(child), keys: at..end });
        at = end;
    }
    parts
}

/// Looks up ascending keys in a leaf.
fn leaf<K: AsRef<[u8]>>(page: &Page, keys: &[K], out: &mut [Option<Bytes>]) {
    let view = page.view();
    for (key, out) in keys.iter().zip(out) {
        if let Ok(i) = view.search(key.as_ref())
            && view.flags(i) == 0
        {
            *out = Some(page.value(i));
        }
    }
}
