//! Remembers where the rows of recently read leaves are, and a checksum for each row.
//!
//! The file has neither: a row is found through its leaf's header, and only whole pages have
//! checksums. With both in memory, a lookup reads and verifies just its row. Locations are derived
//! from a verified leaf, and are dropped when its pages become free.

use std::sync::atomic::{AtomicUsize, Ordering};

use foldhash::fast::FixedState;
use indexmap::IndexMap;
use mainstay_types::{crc32c, crc32c_append};
use parking_lot::RwLock;

use crate::page::{Page, PageView};

/// Number of shards, so that reader threads do not contend for one lock.
const SHARD_COUNT: usize = 16;
/// The default for [`Bolt::limit_row_locations`](crate::Bolt::limit_row_locations).
const DEFAULT_BYTES_MAX: usize = 4 << 20;
/// Memory for a leaf's entry in a table that is half full, and for the rounding of its allocation.
const LEAF_OVERHEAD_BYTES: usize = 96;

/// The place of a row's key and value within its leaf.
#[derive(Clone, Copy)]
pub(crate) struct RowLocation {
    /// Stands in for the key, which would triple the size. Different keys may have the same hash.
    key_hash: u32,
    /// Offset of the key from the start of the leaf.
    pub(crate) start: u32,
    /// Combined length of the key and the value.
    pub(crate) len: u32,
    checksum: u32,
}

impl RowLocation {
    /// Returns the location of element `i`, or `None` if it lies beyond 4 GiB.
    fn new(leaf: &Page, view: &PageView<'_>, i: usize) -> Option<RowLocation> {
        let key = view.key(i);
        let value_range = view.value_range(i);
        let start = value_range.start - key.len();
        let row = &leaf.bytes()[start..value_range.end];
        Some(RowLocation {
            key_hash: crc32c(key),
            start: start.try_into().ok()?,
            len: row.len().try_into().ok()?,
            checksum: row_checksum(key, row),
        })
    }

    /// Returns the only row of a leaf that may have this key, or the first of several.
    pub(crate) fn find(locations: &[RowLocation], key: &[u8]) -> Option<RowLocation> {
        let key_hash = crc32c(key);
        locations.iter().find(|location| location.key_hash == key_hash).copied()
    }

    /// Returns the value in `row`, the bytes at this location, if they are intact and have this key.
    pub(crate) fn verified_value<'a>(&self, key: &[u8], row: &'a [u8]) -> Option<&'a [u8]> {
        row.strip_prefix(key).filter(|_| row_checksum(key, row) == self.checksum)
    }
}

/// Includes the key's length, so that no other split of the row into key and value matches.
fn row_checksum(key: &[u8], row: &[u8]) -> u32 {
    crc32c_append(key.len() as u32, row)
}

/// The locations of rows, by the page id of their leaf.
pub(crate) struct RowLocations {
    shards: [RwLock<Shard>; SHARD_COUNT],
    bytes_max: AtomicUsize,
}

#[derive(Default)]
struct Shard {
    leaves: IndexMap<u64, Box<[RowLocation]>, FixedState>,
    memory_bytes: usize,
}

fn leaf_memory_bytes(row_count: usize) -> usize {
    LEAF_OVERHEAD_BYTES + row_count * size_of::<RowLocation>()
}

impl Shard {
    fn remove(&mut self, id: u64) {
        if let Some(locations) = self.leaves.swap_remove(&id) {
            self.memory_bytes -= leaf_memory_bytes(locations.len());
        }
    }
}

impl RowLocations {
    pub(crate) fn new() -> RowLocations {
        RowLocations { shards: Default::default(), bytes_max: AtomicUsize::new(DEFAULT_BYTES_MAX) }
    }

    pub(crate) fn set_bytes_max(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    fn shard(&self, id: u64) -> &RwLock<Shard> {
        // Leaves of equal size have ids with a common stride, which a remainder would not spread.
        let mixed_id = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.shards[(mixed_id >> (u64::BITS - SHARD_COUNT.ilog2())) as usize]
    }

    /// Calls `read` with the locations of all rows of leaf `id`. Returns `false` if they are unknown.
    pub(crate) fn with_leaf(&self, id: u64, read: impl FnOnce(&[RowLocation])) -> bool {
        self.shard(id).read().leaves.get(&id).map(|locations| read(locations)).is_some()
    }

    /// Remembers the rows of a verified leaf, which the caller's snapshot must be using.
    pub(crate) fn insert(&self, leaf: &Page) {
        let shard_bytes_max = self.bytes_max.load(Ordering::Relaxed) / SHARD_COUNT;
        if leaf_memory_bytes(leaf.count) > shard_bytes_max {
            return;
        }

        let view = leaf.view();
        let mut locations = Vec::with_capacity(leaf.count);
        for i in (0..leaf.count).filter(|i| view.flags(*i) == 0) {
            let Some(location) = RowLocation::new(leaf, &view, i) else { return };
            locations.push(location);
        }

        let mut shard = self.shard(leaf.id).write();
        shard.remove(leaf.id);
        shard.memory_bytes += leaf_memory_bytes(locations.len());
        // Lists repeat in cycles, so the least recently used leaf would be the next one needed. An
        // arbitrary one is better, and needs no bookkeeping.
        while shard.memory_bytes > shard_bytes_max
            && let Some(position) = (leaf.id as usize).checked_rem(shard.leaves.len())
            && let Some((&id, _)) = shard.leaves.get_index(position)
        {
            shard.remove(id);
        }
        shard.leaves.insert(leaf.id, locations.into());
    }

    /// Forgets a page before it is overwritten.
    pub(crate) fn remove(&self, id: u64) {
        self.shard(id).write().remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::{NodeElement, NodeKind, encode_node};

    fn leaf_with_row(id: u64, key: &'static str, value: &'static str) -> Page {
        let element = NodeElement { key: key.into(), value: value.into(), flags: 0, child: 0 };
        let mut bytes = Vec::new();
        encode_node(NodeKind::Leaf, id, 0, &[element], &mut bytes);
        Page::parse(id, bytes.into()).unwrap()
    }

    #[test]
    fn location_accepts_only_its_own_key_and_bytes() {
        let leaf = leaf_with_row(2, "key", "value");
        let location = RowLocation::new(&leaf, &leaf.view(), 0).unwrap();

        assert_eq!(location.verified_value(b"key", b"keyvalue"), Some(&b"value"[..]));
        assert_eq!(location.verified_value(b"key", b"keyvalud"), None);
        for other_key in ["ke", "keyv", "kez"] {
            assert_eq!(location.verified_value(other_key.as_bytes(), b"keyvalue"), None);
        }
    }

    #[test]
    fn full_table_replaces_leaves_and_stays_within_its_limit() {
        const LEAVES_MAX: usize = 10 * SHARD_COUNT;
        let locations = RowLocations::new();
        locations.set_bytes_max(LEAVES_MAX * leaf_memory_bytes(1));

        let ids = (0..2_000).map(|n| n * 4);
        for id in ids.clone() {
            locations.insert(&leaf_with_row(id, "key", "value"));
            assert!(locations.with_leaf(id, |_| ()));
        }
        assert_eq!(ids.filter(|id| locations.with_leaf(*id, |_| ())).count(), LEAVES_MAX);
    }
}
