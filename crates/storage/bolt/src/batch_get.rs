//! Batched lookups, which read each leaf only once and coalesce the reads of adjacent leaves.

use std::ops::Range;

use bytes::Bytes;

use crate::error::Result;
use crate::page::{DEPTH_MAX, NodeKind, PAGE_HEADER_BYTES, Page, PageHeader, PageView};
use crate::pager::Pager;
use crate::reader::BucketReader;

/// Maximum number of pages per read.
const READ_PAGES_MAX: u64 = 16;
/// Maximum number of unneeded pages between two leaves that are read together. Reading such a gap
/// is cheaper than a second system call.
const GAP_PAGES_MAX: u64 = 2;

impl BucketReader {
    /// Returns the value of each key, or `None` where [`BucketReader::get`] would return `None`.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged.
    ///
    /// # Panics
    /// Panics if `keys` is not sorted in ascending order.
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Bytes>>> {
        assert!(keys.is_sorted_by_key(AsRef::as_ref), "keys must be sorted");

        let mut values = vec![None; keys.len()];
        let lookup = BatchGet { pager: self.pager(), high_water: self.high_water() };
        lookup.search_subtree(self.root(), keys, &mut values, 0)?;
        Ok(values)
    }
}

/// The keys that belong to one child of a branch.
struct ChildKeys {
    /// Index of the child in the branch.
    child_index: usize,
    /// Page id of the child.
    id: u64,
    /// Positions of the child's keys in the list of requested keys.
    keys: Range<usize>,
}

/// A multi-key lookup in one snapshot.
struct BatchGet<'a> {
    pager: &'a Pager,
    high_water: u64,
}

impl BatchGet<'_> {
    /// Looks up `keys` below `page`, and stores each result at the same index in `values`.
    fn search_subtree<K: AsRef<[u8]>>(
        &self,
        page: &Page,
        keys: &[K],
        values: &mut [Option<Bytes>],
        depth: usize,
    ) -> Result<()> {
        if depth >= DEPTH_MAX {
            let reason = format!("a tree at most {DEPTH_MAX} pages deep");
            return Err(self.pager.damage_error(page.id, reason));
        }
        if page.kind == NodeKind::Leaf {
            search_leaf(page, keys, values);
            return Ok(());
        }

        let groups = group_keys_by_child(&page.view(), keys);
        let mut remaining_groups = &groups[..];
        while let [group, ..] = remaining_groups {
            if let Some(child) = self.pager.cached_branch(group.id) {
                let range = group.keys.clone();
                self.search_subtree(&child, &keys[range.clone()], &mut values[range], depth + 1)?;
                remaining_groups = &remaining_groups[1..];
                continue;
            }

            let mut adjacent_children =
                &remaining_groups[..self.count_adjacent_children(remaining_groups)];
            let bytes = match self.read_adjacent_children(adjacent_children) {
                // The bad sector may be in an unneeded page between the children, so retry with
                // only the first child.
                Err(error) if error.is_bad_sector() && adjacent_children.len() > 1 => {
                    adjacent_children = &adjacent_children[..1];
                    self.read_adjacent_children(adjacent_children)?
                }
                result => result?,
            };

            for group in adjacent_children {
                let child = self.parse_child(page, group, &bytes, adjacent_children[0].id)?;
                let range = group.keys.clone();
                self.search_subtree(&child, &keys[range.clone()], &mut values[range], depth + 1)?;
            }
            remaining_groups = &remaining_groups[adjacent_children.len()..];
        }
        Ok(())
    }

    /// Returns how many leading children are close enough for a single read (at least one).
    fn count_adjacent_children(&self, groups: &[ChildKeys]) -> usize {
        let first_page = groups[0].id;
        let are_adjacent = |pair: &[ChildKeys]| {
            let previous_page = pair[0].id;
            let next_page = pair[1].id;
            next_page > previous_page
                && next_page - previous_page <= GAP_PAGES_MAX + 1
                && next_page - first_page < READ_PAGES_MAX
                && next_page < self.high_water
        };
        1 + groups.windows(2).take_while(|pair| are_adjacent(pair)).count()
    }

    /// Reads all pages from the first child in `children` to the last, without verifying them.
    fn read_adjacent_children(&self, children: &[ChildKeys]) -> Result<Bytes> {
        let first_page = children[0].id;
        let last_page = children[children.len() - 1].id;
        self.pager.check_page_bounds(first_page, 0, self.high_water)?;

        let mut bytes = vec![0; (last_page - first_page + 1) as usize * self.pager.page_size];
        self.pager.read_raw(first_page, &mut bytes)?;
        Ok(Bytes::from(bytes))
    }

    /// Verifies and parses a child in `bytes`, which start at `first_page`. A child that extends
    /// beyond `bytes` is read from disk instead.
    fn parse_child(
        &self,
        parent: &Page,
        group: &ChildKeys,
        bytes: &Bytes,
        first_page: u64,
    ) -> Result<Page> {
        let start = (group.id - first_page) as usize * self.pager.page_size;
        let overflow_start = start + self.pager.page_size;
        self.pager.verify(group.id, &bytes[start..overflow_start])?;

        let header = PageHeader::read(&bytes[start..start + PAGE_HEADER_BYTES])
            .expect("a page has a header");
        let end = start + (header.overflow as usize + 1) * self.pager.page_size;
        // Branches are cached and must not keep the neighbouring pages in memory, so they get their
        // own buffer.
        if end > bytes.len() || header.flags == NodeKind::Branch.flag() {
            return self.pager.load_child(parent, group.child_index, self.high_water);
        }

        self.pager.verify(group.id + 1, &bytes[overflow_start..end])?;
        let page = Page::parse(group.id, bytes.slice(start..end))
            .map_err(|reason| self.pager.damage_error(group.id, reason))?;
        self.pager.check_keys_in_parent(
            &page.view(),
            group.id,
            &parent.view(),
            group.child_index,
        )?;
        Ok(page)
    }
}

/// Assigns the keys to the children of a branch.
fn group_keys_by_child<K: AsRef<[u8]>>(branch: &PageView<'_>, keys: &[K]) -> Vec<ChildKeys> {
    let mut groups = Vec::new();
    let mut start = 0;
    while start < keys.len() {
        let child_index = branch.child_index_for_key(keys[start].as_ref());
        let end = if child_index + 1 < branch.count {
            let next_child_key = branch.key(child_index + 1);
            start + keys[start..].partition_point(|key| key.as_ref() < next_child_key)
        } else {
            keys.len()
        };
        groups.push(ChildKeys { child_index, id: branch.child(child_index), keys: start..end });
        start = end;
    }
    groups
}

/// Looks up `keys` in a leaf. Nested buckets count as missing.
fn search_leaf<K: AsRef<[u8]>>(page: &Page, keys: &[K], values: &mut [Option<Bytes>]) {
    let view = page.view();
    for (key, value) in keys.iter().zip(&mut *values) {
        if let Ok(i) = view.search(key.as_ref())
            && view.flags(i) == 0
        {
            *value = Some(page.value(i));
        }
    }

    let value_bytes: usize = values.iter().flatten().map(Bytes::len).sum();
    if !page.is_worth_sharing(value_bytes) {
        for value in values.iter_mut().flatten() {
            *value = Bytes::copy_from_slice(value);
        }
    }
}
