//! Builds an index bottom-up from sorted keys, which avoids a tree search per key.

use std::sync::Arc;

use super::keys::PackedKeysBuilder;
use super::leaf::{LEAF_KEYS_MAX, Leaf};
use super::{Branch, ChildNode, FANOUT, IndexNode, KeyIndex};
use crate::item::IndexItem;

/// An index under construction.
#[derive(Default)]
pub(crate) struct IndexBuilder {
    /// Keys and items of the next leaf.
    keys: PackedKeysBuilder,
    items: Vec<IndexItem>,
    /// The finished leaves, each with its first key.
    leaves: Vec<(Vec<u8>, ChildNode)>,
    change_count: u64,
}

impl IndexBuilder {
    /// Adds a key, which must be greater than all earlier ones.
    pub(crate) fn push(&mut self, key: &[u8], item: IndexItem) {
        self.change_count += item.changes().count() as u64;
        self.keys.push(key);
        self.items.push(item);
        if self.items.len() == LEAF_KEYS_MAX {
            self.finish_leaf();
        }
    }

    fn finish_leaf(&mut self) {
        let items = std::mem::replace(&mut self.items, Vec::with_capacity(LEAF_KEYS_MAX));
        let leaf = Leaf::new(self.keys.take(), items);
        self.leaves.push((leaf.keys().key(0), ChildNode::new(Arc::new(IndexNode::Leaf(leaf)))));
    }

    pub(crate) fn finish(mut self) -> KeyIndex {
        if !self.items.is_empty() {
            self.finish_leaf();
        }

        let key_bytes = self.leaves.iter().map(|(_, leaf)| leaf.node.key_bytes()).sum();
        let mut nodes = self.leaves;
        while nodes.len() > 1 {
            nodes = nodes.chunks(FANOUT).map(build_branch).collect();
        }
        let Some((_, root)) = nodes.pop() else { return KeyIndex::default() };
        KeyIndex { root: root.node, sizes: root.sizes, change_count: self.change_count, key_bytes }
    }
}

/// Builds the parent of `nodes`. Each node, including the result, is paired with its first key.
fn build_branch(nodes: &[(Vec<u8>, ChildNode)]) -> (Vec<u8>, ChildNode) {
    let mut separators = PackedKeysBuilder::default();
    for (first_key, _) in &nodes[1..] {
        separators.push(first_key);
    }

    let children = nodes.iter().map(|(_, child)| child.clone()).collect();
    let branch = Branch { separators: separators.take(), children };
    let (first_key, _) = &nodes[0];
    (first_key.clone(), ChildNode::new(Arc::new(IndexNode::Branch(branch))))
}
