//! Builds an index from ascending keys, without a search for each.

use std::sync::Arc;

use super::keys::KeysBuilder;
use super::leaf::{LEAF_KEYS, Leaf};
use super::{Branch, Child, FANOUT, KeyIndex, Node};
use crate::item::Item;

/// An index under construction.
#[derive(Default)]
pub(crate) struct IndexBuilder {
    /// Keys and items of the next leaf.
    keys: KeysBuilder,
    items: Vec<Item>,
    /// The finished leaves, each with its first key.
    leaves: Vec<(Vec<u8>, Child)>,
    changes: u64,
}

impl IndexBuilder {
    /// Adds a key, which must be greater than all earlier ones.
    pub(crate) fn push(&mut self, key: &[u8], item: Item) {
        self.changes += item.changes().count() as u64;
        self.keys.push(key);
        self.items.push(item);
        if self.items.len() == LEAF_KEYS {
            self.end_leaf();
        }
    }

    fn end_leaf(&mut self) {
        let items = std::mem::replace(&mut self.items, Vec::with_capacity(LEAF_KEYS));
        let leaf = Leaf::new(self.keys.take(), items);
        self.leaves.push((leaf.keys().key(0), Child::new(Arc::new(Node::Leaf(leaf)))));
    }

    pub(crate) fn finish(mut self) -> KeyIndex {
        if !self.items.is_empty() {
            self.end_leaf();
        }
        let mut level = self.leaves;
        while level.len() > 1 {
            level = level.chunks(FANOUT).map(branch_of).collect();
        }
        let Some((_, root)) = level.pop() else { return KeyIndex::default() };
        KeyIndex { root: root.node, sizes: root.sizes, changes: self.changes }
    }
}

/// Returns the parent of some nodes, with its first key.
fn branch_of(nodes: &[(Vec<u8>, Child)]) -> (Vec<u8>, Child) {
    let mut lows = KeysBuilder::default();
    nodes[1..].iter().for_each(|(first, _)| lows.push(first));
    let children = nodes.iter().map(|(_, child)| child.clone()).collect();
    let branch = Branch { lows: lows.take(), children };
    (nodes[0].0.clone(), Child::new(Arc::new(Node::Branch(branch))))
}
