//! The key index: a copy-on-write B+ tree that counts live keys.
//!
//! The writer and any number of snapshots share the nodes. The writer copies a node before it
//! changes one that a snapshot uses, so taking a snapshot only increments a reference count. Every
//! branch stores the number and the size of the keys below each child. Counting a range therefore
//! reads two paths instead of the whole range.

mod builder;
mod keys;
mod leaf;
mod walk;

use std::sync::Arc;

use mainstay_types::{KeyRange, LeaseId, RangeEnd, Revision};

use crate::item::{Change, Item, KeyState};
use crate::sizes::Sizes;
use keys::Keys;
use leaf::Leaf;

pub(crate) use builder::IndexBuilder;
pub(crate) use keys::shared;
pub(crate) use walk::Step;

/// Maximum number of children of a branch.
const FANOUT: usize = 48;

#[derive(Clone, Debug)]
pub(crate) enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

/// A branch with its children in order. `lows[n]` separates child `n` from child `n + 1`, whose
/// keys are not smaller.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    lows: Keys,
    children: Vec<Child>,
}

#[derive(Clone, Debug)]
pub(crate) struct Child {
    sizes: Sizes,
    /// The last main revision at which a key below was created or deleted, or a later one.
    changed: i64,
    node: Arc<Node>,
}

impl Child {
    fn new(node: Arc<Node>) -> Child {
        Child { sizes: node.sizes(), changed: node.changed(), node }
    }
}

/// A change to record for a key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Edit {
    /// A put of this size, with its lease. The creation revision and the version follow from the
    /// key's previous state.
    Put(Revision, usize, LeaseId),
    /// A change with all its fields.
    Insert(Change),
}

impl Edit {
    fn change(self, before: Option<KeyState>) -> Change {
        match self {
            Edit::Insert(change) => change,
            Edit::Put(modified, bytes, lease) => {
                let (created, version) =
                    before.map_or((modified.main, 1), |old| (old.created, old.version + 1));
                Change::new(modified, created, version, bytes).with_lease(lease)
            }
        }
    }
}

/// Result of an edit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EditResult {
    before: Option<KeyState>,
    change: Change,
    /// The sizes of the key before and after.
    sizes: (Sizes, Sizes),
    /// Whether the key was created or deleted.
    changes_existence: bool,
}

impl EditResult {
    fn update(&self, sum: &mut Sizes) {
        *sum += self.sizes.1;
        *sum -= self.sizes.0;
    }
}

impl Node {
    fn sizes(&self) -> Sizes {
        match self {
            Node::Leaf(leaf) => leaf.sizes_before(leaf.len()),
            Node::Branch(branch) => branch.children.iter().map(|c| c.sizes).sum(),
        }
    }

    fn key_bytes(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.keys().memory_bytes(),
            Node::Branch(branch) => branch.children.iter().map(|c| c.node.key_bytes()).sum(),
        }
    }

    fn changed(&self) -> i64 {
        match self {
            Node::Leaf(leaf) => leaf.changed(),
            Node::Branch(branch) => branch.children.iter().map(|c| c.changed).max().unwrap_or(0),
        }
    }
}

impl Branch {
    /// Returns the child that contains `key`, if any does.
    fn child_of(&self, key: &[u8]) -> usize {
        self.lows.find(key).map_or_else(|at| at, |at| at + 1)
    }

    fn remove(&mut self, n: usize) {
        self.children.remove(n);
        if self.lows.len() > 0 {
            self.lows.remove(n.saturating_sub(1));
        }
    }

    /// Inserts the right half of child `n`. If the branch has too many children then, returns its
    /// own right half and the key that separates the two.
    fn split_child(&mut self, n: usize, low: &[u8], right: Arc<Node>) -> Option<(Vec<u8>, Node)> {
        let left = Child::new(Arc::clone(&self.children[n].node));
        self.children[n] = left;
        self.children.insert(n + 1, Child::new(right));
        self.lows.insert(n, low);
        if self.children.len() <= FANOUT {
            return None;
        }
        // With ascending keys, nothing is inserted into the left half any more, so it stays almost
        // full.
        let cut = if n + 2 == self.children.len() { FANOUT - 4 } else { FANOUT / 2 };
        let children = self.children.split_off(cut);
        let lows = self.lows.split_off(cut);
        let low = self.lows.key(cut - 1);
        self.lows.remove(cut - 1);
        Some((low, Node::Branch(Branch { lows, children })))
    }
}

/// Limits for one step of a compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionLimits {
    /// Maximum number of keys to examine.
    pub(crate) keys: usize,
    /// Maximum number of keys with older revisions or a deletion.
    pub(crate) histories: usize,
}

/// Index of all keys with the revisions of their changes.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    root: Arc<Node>,
    sizes: Sizes,
    changes: u64,
}

impl Default for KeyIndex {
    fn default() -> KeyIndex {
        KeyIndex {
            root: Arc::new(Node::Leaf(Leaf::default())),
            sizes: Sizes::default(),
            changes: 0,
        }
    }
}

impl KeyIndex {
    /// Returns the current state of a key.
    pub fn get(&self, key: &[u8]) -> Option<KeyState> {
        self.item(key)?.now()
    }

    /// Returns the state of a key at main revision `at`.
    pub fn get_at(&self, key: &[u8], at: i64) -> Option<KeyState> {
        self.item(key)?.at(at)
    }

    fn item(&self, key: &[u8]) -> Option<&Item> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.get(key),
                Node::Branch(branch) => node = &branch.children[branch.child_of(key)].node,
            }
        }
    }

    /// Records a put, whose key and value have `bytes`. Returns the previous and the new state.
    pub fn put(
        &mut self,
        key: &[u8],
        modified: Revision,
        bytes: usize,
        lease: LeaseId,
    ) -> (Option<KeyState>, KeyState) {
        let effect = self.edit(key, Edit::Put(modified, bytes, lease));
        let created = effect.change.created;
        let version = effect.change.version();
        (effect.before, KeyState { modified, created, version })
    }

    /// Records the deletion of an existing key.
    pub fn delete(&mut self, key: &[u8], modified: Revision) {
        self.insert(key, Change::new(modified, 0, 0, key.len()));
    }

    /// Records a change, which must be newer than all others of the key.
    pub(crate) fn insert(&mut self, key: &[u8], change: Change) {
        self.edit(key, Edit::Insert(change));
    }

    fn edit(&mut self, key: &[u8], edit: Edit) -> EditResult {
        let (effect, split) = edit_below(&mut self.root, key, edit);
        effect.update(&mut self.sizes);
        self.changes += 1;
        if let Some((low, right)) = split {
            let mut lows = Keys::default();
            lows.insert(0, &low);
            let left = Child::new(Arc::clone(&self.root));
            let children = vec![left, Child::new(Arc::new(right))];
            self.root = Arc::new(Node::Branch(Branch { lows, children }));
        }
        effect
    }

    /// Returns the number of live keys in the range.
    pub fn count(&self, range: &KeyRange) -> usize {
        self.sizes(range).keys as usize
    }

    /// Returns the number and the size of the keys in the range.
    pub fn sizes(&self, range: &KeyRange) -> Sizes {
        let mut sizes = match &range.end {
            _ if range.is_empty() => return Sizes::default(),
            RangeEnd::Single => {
                return self.item(&range.start).map(Item::sizes).unwrap_or_default();
            }
            RangeEnd::Before(end) => self.sizes_below(end),
            RangeEnd::Unbounded => self.sizes,
        };
        sizes -= self.sizes_below(&range.start);
        sizes
    }

    /// Returns the sizes of the keys smaller than `key`.
    fn sizes_below(&self, key: &[u8]) -> Sizes {
        let mut node = &*self.root;
        let mut sum = Sizes::default();
        loop {
            match node {
                Node::Leaf(leaf) => {
                    sum += leaf.sizes_before(leaf.find(key).unwrap_or_else(|at| at));
                    return sum;
                }
                Node::Branch(branch) => {
                    let at = branch.child_of(key);
                    sum += branch.children[..at].iter().map(|c| c.sizes).sum();
                    node = &branch.children[at].node;
                }
            }
        }
    }

    /// Returns the number of keys in the range at main revision `at`. The cost depends on the
    /// number of keys created and deleted since, not on the size of the range.
    pub(crate) fn count_at(&self, range: &KeyRange, at: i64) -> usize {
        if range.is_empty() {
            return 0;
        }
        let to = match &range.end {
            RangeEnd::Single => return usize::from(self.get_at(&range.start, at).is_some()),
            RangeEnd::Before(end) => Some(end.as_ref()),
            RangeEnd::Unbounded => None,
        };
        count_below(&self.root, Some(&range.start), to, at)
    }

    /// Returns the number of live keys.
    pub fn len(&self) -> usize {
        self.sizes.keys as usize
    }

    /// Returns the number of changes of all keys, which is the number of their rows.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns about the memory of the index. Visits every leaf.
    pub fn memory_bytes(&self) -> usize {
        const CHANGE_BYTES: usize = 64;
        self.root.key_bytes() + self.changes as usize * CHANGE_BYTES
    }

    /// Returns the size of all changes of all keys.
    pub fn stored_bytes(&self) -> u64 {
        self.sizes.stored_bytes
    }

    /// Whether no key is live.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Compacts some keys from `from` on at revision `at`. Calls `gone` for each obsolete change.
    /// Returns the key to continue with, or `None` at the end.
    pub(crate) fn compact(
        &mut self,
        from: &[u8],
        limits: CompactionLimits,
        at: i64,
        gone: &mut impl FnMut(Revision, bool),
    ) -> Option<Vec<u8>> {
        let mut due = Vec::new();
        let mut seen = 0;
        let mut next = None;
        self.walk_items(from, &mut |key, item| {
            if seen == limits.keys || due.len() == limits.histories {
                next = Some(key.to_vec());
                return Step::Stop;
            }
            seen += 1;
            if item.has_history() {
                due.push(key.to_vec());
            }
            Step::Continue
        });
        for key in due {
            let mut report = |c: Change| {
                self.changes -= 1;
                gone(c.modified(), !c.is_live());
            };
            self.sizes.stored_bytes -= compact_in(&mut self.root, &key, at, &mut report);
        }
        // A branch without children is replaced by an empty leaf.
        if let Node::Branch(branch) = &*self.root
            && branch.children.is_empty()
        {
            *self = KeyIndex::default();
        }
        next
    }
}

/// Edits a key below `node`. If the node was split, returns its new right neighbour and the key
/// that separates the two.
fn edit_below(
    node: &mut Arc<Node>,
    key: &[u8],
    edit: Edit,
) -> (EditResult, Option<(Vec<u8>, Node)>) {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => {
            let (effect, right) = leaf.edit(key, edit);
            (effect, right.map(|right| (leaf.separator(&right), Node::Leaf(right))))
        }
        Node::Branch(branch) => {
            let at = branch.child_of(key);
            let child = &mut branch.children[at];
            let (effect, split) = edit_below(&mut child.node, key, edit);
            effect.update(&mut child.sizes);
            if effect.changes_existence {
                child.changed = child.changed.max(effect.change.modified().main);
            }
            let split =
                split.and_then(|(low, right)| branch.split_child(at, &low, Arc::new(right)));
            (effect, split)
        }
    }
}

/// Counts the keys below `node` that existed at `at`, between two bounds. A bound is `None` when
/// the node lies completely on its inner side.
fn count_below(node: &Node, from: Option<&[u8]>, to: Option<&[u8]>, at: i64) -> usize {
    let branch = match node {
        Node::Leaf(leaf) => return leaf.count_at(from, to, at),
        Node::Branch(branch) => branch,
    };
    let first = from.map_or(0, |key| branch.child_of(key));
    let last = to.map_or(branch.children.len() - 1, |key| branch.child_of(key));
    let mut sum = 0;
    for n in first..=last {
        let child = &branch.children[n];
        let from = from.filter(|_| n == first);
        let to = to.filter(|_| n == last);
        sum += match child.changed <= at && from.is_none() && to.is_none() {
            true => child.sizes.keys as usize,
            false => count_below(&child.node, from, to, at),
        };
    }
    sum
}

/// Compacts one key below `node`, and removes empty nodes. Only deleted keys are removed, so the
/// number of live keys does not change. Returns the size of the removed changes.
fn compact_in(node: &mut Arc<Node>, key: &[u8], at: i64, gone: &mut impl FnMut(Change)) -> u64 {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => leaf.compact(key, at, gone),
        Node::Branch(branch) => {
            let n = branch.child_of(key);
            let bytes = compact_in(&mut branch.children[n].node, key, at, gone);
            branch.children[n].sizes.stored_bytes -= bytes;
            let empty = match &*branch.children[n].node {
                Node::Leaf(leaf) => leaf.is_empty(),
                Node::Branch(below) => below.children.is_empty(),
            };
            if empty {
                branch.remove(n);
            } else {
                join_leaves(branch, n);
            }
            bytes
        }
    }
}

/// Merges a leaf that has become small with its right neighbour.
fn join_leaves(branch: &mut Branch, n: usize) {
    let [left, right] = match branch.children.get(n..n + 2) {
        Some([left, right]) => [&left.node, &right.node],
        _ => return,
    };
    let (Node::Leaf(a), Node::Leaf(b)) = (&**left, &**right) else { return };
    if !a.fits_with(b) {
        return;
    }
    let mut joined = a.clone();
    joined.extend(b);
    branch.children[n] = Child::new(Arc::new(Node::Leaf(joined)));
    branch.remove(n + 1);
}

#[cfg(test)]
mod tests;
