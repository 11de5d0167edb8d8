//! A leaf of the index: packed keys, and an item for each.

use super::keys::{Keys, reserve_tightly, shared};
use super::{Edit, EditResult};
use crate::item::{Change, Item};
use crate::sizes::Sizes;

/// Maximum number of keys in a leaf.
pub(super) const LEAF_KEYS: usize = 48;

/// Sorted keys, each with its changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaf {
    keys: Keys,
    items: Vec<Item>,
    /// The last main revision at which a key was created or deleted, or a later one.
    changed: i64,
}

impl Leaf {
    /// Creates a leaf with an item for each key.
    pub(crate) fn new(keys: Keys, items: Vec<Item>) -> Leaf {
        let changed = items.iter().map(Item::changed).max().unwrap_or(0);
        Leaf { keys, items, changed }
    }

    pub(crate) fn changed(&self) -> i64 {
        self.changed
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }

    pub(crate) fn item(&self, at: usize) -> &Item {
        &self.items[at]
    }

    /// Returns the position of `key`, or where to insert it as an error.
    pub(crate) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.keys.find(key)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Item> {
        self.find(key).ok().map(|at| &self.items[at])
    }

    /// Returns the sizes of the keys before a position.
    pub(crate) fn sizes_before(&self, at: usize) -> Sizes {
        self.items[..at].iter().map(Item::sizes).sum()
    }

    /// Counts the keys between two bounds that existed at main revision `at`.
    pub(crate) fn count_at(&self, from: Option<&[u8]>, to: Option<&[u8]>, at: i64) -> usize {
        let position = |key| self.find(key).unwrap_or_else(|at| at);
        let first = from.map_or(0, position);
        let last = to.map_or(self.len(), position);
        let items = self.items[first..last.max(first)].iter();
        match self.changed <= at {
            true => items.filter(|item| item.newest.is_live()).count(),
            false => items.filter(|item| item.at(at).is_some()).count(),
        }
    }

    /// Records a change. If the leaf becomes too full, also returns its new right half.
    pub(crate) fn edit(&mut self, key: &[u8], edit: Edit) -> (EditResult, Option<Leaf>) {
        let found = self.find(key);
        let before = found.ok().and_then(|at| self.items[at].now());
        let change = edit.change(before);
        let flips = before.is_some() != change.is_live() || found.is_err();
        if flips {
            self.changed = self.changed.max(change.modified().main);
        }
        let old = found.map_or(Sizes::default(), |at| self.items[at].sizes());
        let mut new = change.summary().sizes;
        new.stored_bytes += old.stored_bytes;
        let effect = EditResult { before, change, sizes: (old, new), changes_existence: flips };
        match found {
            Ok(at) => {
                self.items[at].push(change);
                (effect, None)
            }
            Err(at) => {
                self.keys.insert(at, key);
                reserve_tightly(&mut self.items, 1);
                self.items.insert(at, Item::new(change));
                // With ascending keys, nothing is inserted into the left leaf any more, so it stays
                // full.
                let cut = if at + 1 == self.len() { LEAF_KEYS } else { LEAF_KEYS / 2 };
                (effect, (self.len() > LEAF_KEYS).then(|| self.split(cut)))
            }
        }
    }

    fn split(&mut self, at: usize) -> Leaf {
        let right = Leaf::new(self.keys.split_off(at), self.items.split_off(at));
        // A new list, because the allocator keeps the whole block when one shrinks.
        let mut items = Vec::with_capacity(at);
        items.append(&mut self.items);
        *self = Leaf::new(std::mem::take(&mut self.keys), items);
        right
    }

    /// Returns the shortest key that separates this leaf from its right neighbour.
    pub(crate) fn separator(&self, right: &Leaf) -> Vec<u8> {
        let low = right.keys.key(0);
        let common = self.len().checked_sub(1).map_or(0, |last| shared(&self.keys.key(last), &low));
        low[..low.len().min(common + 1)].to_vec()
    }

    /// Compacts one key. A key without remaining changes, which is always a deleted one, is
    /// removed. Returns the size of the removed changes.
    pub(crate) fn compact(&mut self, key: &[u8], at: i64, gone: &mut impl FnMut(Change)) -> u64 {
        let Ok(found) = self.find(key) else { return 0 };
        let before = self.items[found].sizes().stored_bytes;
        if self.items[found].compact(at, gone) {
            return before - self.items[found].sizes().stored_bytes;
        }
        self.keys.remove(found);
        self.items.remove(found);
        before
    }

    /// Whether the keys of both fit into half a leaf.
    pub(crate) fn fits_with(&self, other: &Leaf) -> bool {
        self.len() + other.len() <= LEAF_KEYS / 2
    }

    /// Appends the keys of the right neighbour.
    pub(crate) fn extend(&mut self, right: &Leaf) {
        self.keys.extend(&right.keys);
        self.items.extend_from_slice(&right.items);
        self.changed = self.changed.max(right.changed);
    }
}
