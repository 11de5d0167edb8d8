//! The key index: a copy-on-write B+ tree that counts live keys.
//!
//! The writer and any number of snapshots share the nodes. The writer copies a node before it
//! changes one that a snapshot uses, so taking a snapshot only increments a reference count. Every
//! branch stores the number and the size of the keys below each child. Counting a range therefore
//! visits only the two paths from the root to the ends of the range.

mod builder;
mod keys;
mod leaf;
mod walk;

use std::sync::Arc;

use mainstay_types::{KeyRange, LeaseId, RangeEnd, Revision};

use crate::change::{KeyChange, KeyState};
use crate::item::IndexItem;
use crate::sizes::KeySizes;
use keys::PackedKeys;
use leaf::Leaf;

pub(crate) use builder::IndexBuilder;
pub(crate) use keys::common_prefix_len;
pub(crate) use walk::WalkStep;

/// Maximum number of children of a branch.
const FANOUT: usize = 48;
/// Number of removed changes after which a compaction step takes no further key.
const COMPACTION_STEP_CHANGES: usize = 1 << 14;

#[derive(Clone, Debug)]
pub(crate) enum IndexNode {
    Leaf(Leaf),
    Branch(Branch),
}

/// An inner node with its children in key order. All keys of child `n` are less than
/// `separators[n]`, and all keys of child `n + 1` are greater than or equal to it.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    separators: PackedKeys,
    children: Vec<ChildNode>,
}

/// A reference to a subtree, with a summary of its keys.
#[derive(Clone, Debug)]
pub(crate) struct ChildNode {
    sizes: KeySizes,
    /// Upper bound on the main revisions at which the subtree's keys were created or deleted.
    existence_changed_at: i64,
    node: Arc<IndexNode>,
}

impl ChildNode {
    fn new(node: Arc<IndexNode>) -> ChildNode {
        ChildNode { sizes: node.sizes(), existence_changed_at: node.existence_changed_at(), node }
    }
}
/// The result of splitting a node, to be inserted into its parent.
struct NodeSplit {
    /// The key that separates the original node from `right_node`.
    separator: Vec<u8>,
    right_node: IndexNode,
}

/// A change to record for a key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyEdit {
    /// A put whose key and value have a total length of `bytes`. The create revision and the
    /// version are derived from the key's previous state.
    Put { revision: Revision, bytes: usize, lease: LeaseId },
    /// A fully specified change: a deletion, or a row loaded from the database.
    Insert(KeyChange),
}

impl KeyEdit {
    fn into_change(self, prev_state: Option<KeyState>) -> KeyChange {
        match self {
            KeyEdit::Insert(change) => change,
            KeyEdit::Put { revision, bytes, lease } => {
                let create_revision =
                    prev_state.map_or(revision.main, |state| state.create_revision);
                let version = prev_state.map_or(1, |state| state.version + 1);
                KeyChange::new(revision, create_revision, version, bytes).with_lease(lease)
            }
        }
    }
}

/// The effect of an edit on one key, which is propagated up to the root.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EditResult {
    change: KeyChange,
    old_sizes: KeySizes,
    new_sizes: KeySizes,
    /// Whether the key was created or deleted.
    changes_existence: bool,
}

impl EditResult {
    /// Updates the totals of a subtree that contains the edited key.
    fn update_subtree_sizes(&self, total_sizes: &mut KeySizes) {
        *total_sizes += self.new_sizes;
        *total_sizes -= self.old_sizes;
    }
}

impl IndexNode {
    fn sizes(&self) -> KeySizes {
        match self {
            IndexNode::Leaf(leaf) => leaf.sizes_before(leaf.len()),
            IndexNode::Branch(branch) => branch.children.iter().map(|child| child.sizes).sum(),
        }
    }

    /// Returns the memory used by a leaf, or 0 for a branch.
    fn leaf_bytes(&self) -> usize {
        match self {
            IndexNode::Leaf(leaf) => leaf.memory_bytes(),
            IndexNode::Branch(_) => 0,
        }
    }

    fn existence_changed_at(&self) -> i64 {
        match self {
            IndexNode::Leaf(leaf) => leaf.existence_changed_at(),
            IndexNode::Branch(branch) => {
                branch.children.iter().map(|child| child.existence_changed_at).max().unwrap_or(0)
            }
        }
    }
}

impl Branch {
    /// Returns the index of the child whose key range covers `key`.
    fn child_index(&self, key: &[u8]) -> usize {
        self.separators.find(key).map_or_else(|position| position, |position| position + 1)
    }

    fn remove_child(&mut self, child_index: usize) {
        self.children.remove(child_index);
        if self.separators.len() > 0 {
            self.separators.remove(child_index.saturating_sub(1));
        }
    }

    /// Inserts the right half of a child that was split. If that overfills the branch, splits
    /// it too and returns the separator key and the branch's right half.
    fn split_child(
        &mut self,
        child_index: usize,
        separator: &[u8],
        right_node: Arc<IndexNode>,
    ) -> Option<NodeSplit> {
        let left_child = ChildNode::new(Arc::clone(&self.children[child_index].node));
        self.children[child_index] = left_child;
        self.children.insert(child_index + 1, ChildNode::new(right_node));
        self.separators.insert(child_index, separator);
        if self.children.len() <= FANOUT {
            return None;
        }

        // If the last child was split, keys are probably being inserted in ascending order. The
        // left node will then receive no more keys, so leave it almost full.
        let split_index =
            if child_index + 2 == self.children.len() { FANOUT - 4 } else { FANOUT / 2 };
        let children = self.children.split_off(split_index);
        let separators = self.separators.split_off(split_index);
        let separator = self.separators.key(split_index - 1);
        self.separators.remove(split_index - 1);
        Some(NodeSplit {
            separator,
            right_node: IndexNode::Branch(Branch { separators, children }),
        })
    }
}

/// Limits for one step of a compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionLimits {
    /// Maximum number of keys to examine.
    pub(crate) examined_keys_max: usize,
    /// Maximum number of keys to compact, i.e. keys with older revisions or a deletion.
    pub(crate) compacted_keys_max: usize,
}

/// Index of all keys with the revisions of their changes.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    root: Arc<IndexNode>,
    sizes: KeySizes,
    change_count: u64,
    /// Memory used by all leaves.
    leaf_bytes: usize,
}

impl Default for KeyIndex {
    fn default() -> KeyIndex {
        let root = Arc::new(IndexNode::Leaf(Leaf::default()));
        KeyIndex {
            leaf_bytes: root.leaf_bytes(),
            root,
            sizes: KeySizes::default(),
            change_count: 0,
        }
    }
}

impl KeyIndex {
    /// Returns the current state of a key.
    pub fn get(&self, key: &[u8]) -> Option<KeyState> {
        self.item(key)?.current_state()
    }

    /// Returns the state of a key at main revision `revision`.
    pub fn get_at(&self, key: &[u8], revision: i64) -> Option<KeyState> {
        self.item(key)?.state_at(revision)
    }

    fn item(&self, key: &[u8]) -> Option<&IndexItem> {
        let mut node = &*self.root;
        loop {
            match node {
                IndexNode::Leaf(leaf) => return leaf.get(key),
                IndexNode::Branch(branch) => node = &branch.children[branch.child_index(key)].node,
            }
        }
    }

    /// Records a put whose key and value have a total length of `bytes`. Returns the key's
    /// new state.
    ///
    /// # Panics
    /// Panics if `revision` is not newer than the key's last change.
    pub fn put(
        &mut self,
        key: &[u8],
        revision: Revision,
        bytes: usize,
        lease: LeaseId,
    ) -> KeyState {
        self.edit(key, KeyEdit::Put { revision, bytes, lease }).change.key_state()
    }

    /// Records the deletion of an existing key.
    ///
    /// # Panics
    /// Panics if `revision` is not newer than the key's last change.
    pub fn delete(&mut self, key: &[u8], revision: Revision) {
        self.insert(key, KeyChange::new(revision, 0, 0, key.len()));
    }

    /// Records a change, which must be newer than every other change to the key.
    pub(crate) fn insert(&mut self, key: &[u8], change: KeyChange) {
        self.edit(key, KeyEdit::Insert(change));
    }

    fn edit(&mut self, key: &[u8], edit: KeyEdit) -> EditResult {
        let (result, split) = edit_subtree(&mut self.root, key, edit, &mut self.leaf_bytes);
        result.update_subtree_sizes(&mut self.sizes);
        self.change_count += 1;

        // If the root was split, the tree grows by one level.
        if let Some(NodeSplit { separator, right_node }) = split {
            let mut separators = PackedKeys::default();
            separators.insert(0, &separator);
            let left_child = ChildNode::new(Arc::clone(&self.root));
            let children = vec![left_child, ChildNode::new(Arc::new(right_node))];
            self.root = Arc::new(IndexNode::Branch(Branch { separators, children }));
        }
        result
    }

    /// Returns the number of live keys in the range.
    pub fn count(&self, range: &KeyRange) -> usize {
        self.sizes(range).keys as usize
    }

    /// Returns the number and the size of the keys in the range.
    pub fn sizes(&self, range: &KeyRange) -> KeySizes {
        let mut sizes = match &range.end {
            _ if range.is_empty() => return KeySizes::default(),
            RangeEnd::Single => {
                return self.item(&range.start).map(IndexItem::sizes).unwrap_or_default();
            }
            RangeEnd::Before(end) => self.sizes_before(end),
            RangeEnd::Unbounded => self.sizes,
        };
        sizes -= self.sizes_before(&range.start);
        sizes
    }

    /// Returns the count and total size of the keys that sort before `key`.
    fn sizes_before(&self, key: &[u8]) -> KeySizes {
        let mut node = &*self.root;
        let mut total_sizes = KeySizes::default();
        loop {
            match node {
                IndexNode::Leaf(leaf) => {
                    total_sizes +=
                        leaf.sizes_before(leaf.find(key).unwrap_or_else(|position| position));
                    return total_sizes;
                }
                IndexNode::Branch(branch) => {
                    let child_index = branch.child_index(key);
                    total_sizes +=
                        branch.children[..child_index].iter().map(|child| child.sizes).sum();
                    node = &branch.children[child_index].node;
                }
            }
        }
    }

    /// Returns the number of keys in the range at main revision `revision`. The cost depends
    /// on the number of keys created and deleted since then, not on the size of the range.
    pub(crate) fn count_at(&self, range: &KeyRange, revision: i64) -> usize {
        if range.is_empty() {
            return 0;
        }

        let end_key = match &range.end {
            RangeEnd::Single => return usize::from(self.get_at(&range.start, revision).is_some()),
            RangeEnd::Before(end) => Some(end.as_ref()),
            RangeEnd::Unbounded => None,
        };
        count_in_subtree(&self.root, Some(&range.start), end_key, revision)
    }

    /// Returns the number of live keys.
    pub fn len(&self) -> usize {
        self.sizes.keys as usize
    }

    /// Returns the total number of changes in the index. Each has one row in the database.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns the approximate memory used by the index.
    pub fn memory_bytes(&self) -> usize {
        // The allocator rounds the size of each buffer up, by an eighth on average.
        self.leaf_bytes + self.leaf_bytes / 8
    }

    /// Returns the total size of the keys and values of all revisions.
    pub fn stored_bytes(&self) -> u64 {
        self.sizes.stored_bytes
    }

    /// Whether the index contains no live keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Compacts a limited number of keys at `revision`, beginning with `start_key`. Calls
    /// `on_remove` with the revision and tombstone flag of each obsolete change. Returns the
    /// key to continue with, or `None` after the last key.
    pub(crate) fn compact(
        &mut self,
        start_key: &[u8],
        limits: CompactionLimits,
        revision: i64,
        on_remove: &mut impl FnMut(Revision, bool),
    ) -> Option<Vec<u8>> {
        let mut keys_to_compact = Vec::new();
        let mut examined_keys = 0;
        let mut next_key = None;
        self.walk_items(start_key, &mut |key, item| {
            if examined_keys == limits.examined_keys_max
                || keys_to_compact.len() == limits.compacted_keys_max
            {
                next_key = Some(key.to_vec());
                return WalkStep::Stop;
            }
            examined_keys += 1;
            if item.has_history() {
                keys_to_compact.push((key.to_vec(), item.older.limit_compaction(revision)));
            }
            WalkStep::Continue
        });

        let mut removed_count = 0;
        for (key, step_revision) in keys_to_compact {
            let mut report_removal = |change: KeyChange| {
                self.change_count -= 1;
                removed_count += 1;
                on_remove(change.revision(), !change.is_live());
            };
            self.sizes.stored_bytes -= compact_subtree(
                &mut self.root,
                &key,
                step_revision,
                &mut self.leaf_bytes,
                &mut report_removal,
            );
            // The next step resumes with this key, because a long history takes several.
            if step_revision < revision || removed_count >= COMPACTION_STEP_CHANGES {
                next_key = Some(key);
                break;
            }
        }

        // A branch without children is replaced by an empty leaf.
        if let IndexNode::Branch(branch) = &*self.root
            && branch.children.is_empty()
        {
            *self = KeyIndex::default();
        }
        next_key
    }
}

/// Edits a key in the subtree of `node`. If that splits the node, also returns the separator key
/// and the new right sibling. Updates `leaf_bytes`, the total of all leaves.
fn edit_subtree(
    node: &mut Arc<IndexNode>,
    key: &[u8],
    edit: KeyEdit,
    leaf_bytes: &mut usize,
) -> (EditResult, Option<NodeSplit>) {
    *leaf_bytes -= node.leaf_bytes();
    match Arc::make_mut(node) {
        IndexNode::Leaf(leaf) => {
            let (result, sibling) = leaf.edit(key, edit);
            let split = sibling.map(|sibling| NodeSplit {
                separator: leaf.separator(&sibling),
                right_node: IndexNode::Leaf(sibling),
            });
            *leaf_bytes += leaf.memory_bytes();
            *leaf_bytes += split.as_ref().map_or(0, |split| split.right_node.leaf_bytes());
            (result, split)
        }
        IndexNode::Branch(branch) => {
            let child_index = branch.child_index(key);
            let child = &mut branch.children[child_index];
            let (result, split) = edit_subtree(&mut child.node, key, edit, leaf_bytes);
            result.update_subtree_sizes(&mut child.sizes);
            if result.changes_existence {
                child.existence_changed_at =
                    child.existence_changed_at.max(result.change.revision().main);
            }

            let Some(NodeSplit { separator, right_node }) = split else { return (result, None) };
            (result, branch.split_child(child_index, &separator, Arc::new(right_node)))
        }
    }
}

/// Counts the keys in `start_key..end_key` that existed at `revision` in the subtree of `node`. A
/// bound is `None` if it excludes no key of the subtree.
fn count_in_subtree(
    node: &IndexNode,
    start_key: Option<&[u8]>,
    end_key: Option<&[u8]>,
    revision: i64,
) -> usize {
    let branch = match node {
        IndexNode::Leaf(leaf) => return leaf.count_at(start_key, end_key, revision),
        IndexNode::Branch(branch) => branch,
    };

    let first_child = start_key.map_or(0, |key| branch.child_index(key));
    let last_child = end_key.map_or(branch.children.len() - 1, |key| branch.child_index(key));
    let mut count = 0;
    for (child_index, child) in branch.children[..=last_child].iter().enumerate().skip(first_child)
    {
        let start_key = start_key.filter(|_| child_index == first_child);
        let end_key = end_key.filter(|_| child_index == last_child);
        // The cached count is valid if no key was created or deleted after `revision`.
        let is_fully_in_range = start_key.is_none() && end_key.is_none();
        count += if child.existence_changed_at <= revision && is_fully_in_range {
            child.sizes.keys as usize
        } else {
            count_in_subtree(&child.node, start_key, end_key, revision)
        };
    }
    count
}

/// Compacts one key below `node`, and removes empty nodes. Only deleted keys are removed, so the
/// number of live keys does not change. Returns the size of the removed changes.
fn compact_subtree(
    node: &mut Arc<IndexNode>,
    key: &[u8],
    revision: i64,
    leaf_bytes: &mut usize,
    on_remove: &mut impl FnMut(KeyChange),
) -> u64 {
    *leaf_bytes -= node.leaf_bytes();
    match Arc::make_mut(node) {
        IndexNode::Leaf(leaf) => {
            let removed_bytes = leaf.compact(key, revision, on_remove);
            *leaf_bytes += leaf.memory_bytes();
            removed_bytes
        }
        IndexNode::Branch(branch) => {
            let child_index = branch.child_index(key);
            let removed_bytes = compact_subtree(
                &mut branch.children[child_index].node,
                key,
                revision,
                leaf_bytes,
                on_remove,
            );
            branch.children[child_index].sizes.stored_bytes -= removed_bytes;

            let is_empty = match &*branch.children[child_index].node {
                IndexNode::Leaf(leaf) => leaf.is_empty(),
                IndexNode::Branch(child_branch) => child_branch.children.is_empty(),
            };
            if is_empty {
                *leaf_bytes -= branch.children[child_index].node.leaf_bytes();
                branch.remove_child(child_index);
            } else {
                merge_leaves(branch, child_index, leaf_bytes);
                if let Some(left_index) = child_index.checked_sub(1) {
                    merge_leaves(branch, left_index, leaf_bytes);
                }
            }
            removed_bytes
        }
    }
}

/// Merges a leaf with its right sibling if both fit into half a leaf.
fn merge_leaves(branch: &mut Branch, child_index: usize, leaf_bytes: &mut usize) {
    let Some([left_child, right_child]) = branch.children.get(child_index..child_index + 2) else {
        return;
    };
    let IndexNode::Leaf(left_leaf) = &*left_child.node else { return };
    let IndexNode::Leaf(right_leaf) = &*right_child.node else { return };
    if !left_leaf.can_merge_with(right_leaf) {
        return;
    }

    let mut merged_leaf = left_leaf.clone();
    merged_leaf.extend(right_leaf);
    *leaf_bytes += merged_leaf.memory_bytes();
    *leaf_bytes -= left_leaf.memory_bytes() + right_leaf.memory_bytes();
    branch.children[child_index] = ChildNode::new(Arc::new(IndexNode::Leaf(merged_leaf)));
    branch.remove_child(child_index + 1);
}

#[cfg(test)]
mod tests;
