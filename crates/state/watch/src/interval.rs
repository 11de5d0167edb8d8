//! Interval tree: finds the key ranges that contain a key.
//!
//! The tree is a treap ordered by (start, end). Every node stores the largest end in its subtree,
//! so that a lookup skips whole subtrees. The priorities come from a fixed pseudorandom sequence,
//! so the shape of the tree is deterministic.

use std::cmp::Ordering;

use bytes::Bytes;

/// The end of a range; `None` for a range without an upper bound.
type UpperBound = Option<Bytes>;

const NO_NODE: u32 = u32::MAX;

struct IntervalNode {
    start: Bytes,
    end: UpperBound,
    /// The largest end in this node's subtree.
    max_end: UpperBound,
    left: u32,
    right: u32,
    priority: u64,
    group: u32,
}
/// The roots of the two subtrees that result from a split.
struct SplitRoots {
    left_id: u32,
    right_id: u32,
}

/// A map from distinct key ranges to watcher group ids.
pub(crate) struct IntervalTree {
    nodes: Vec<IntervalNode>,
    free_node_ids: Vec<u32>,
    root: u32,
    /// Number of insertions so far, from which the next priority is derived.
    insert_count: u64,
}

impl Default for IntervalTree {
    fn default() -> IntervalTree {
        IntervalTree {
            nodes: Vec::new(),
            free_node_ids: Vec::new(),
            root: NO_NODE,
            insert_count: 0,
        }
    }
}

impl IntervalTree {
    /// Returns the group of exactly this range.
    pub(crate) fn get(&self, start: &[u8], end: &UpperBound) -> Option<u32> {
        let mut node_id = self.root;
        while node_id != NO_NODE {
            let node = self.node(node_id);
            node_id = match compare_range(start, end, node) {
                Ordering::Less => node.left,
                Ordering::Greater => node.right,
                Ordering::Equal => return Some(node.group),
            };
        }
        None
    }

    /// Inserts a range, which must be new.
    pub(crate) fn insert(&mut self, start: Bytes, end: UpperBound, group: u32) {
        debug_assert!(self.get(&start, &end).is_none(), "a range has one group");
        self.insert_count += 1;
        let priority = splitmix64(self.insert_count);
        let max_end = end.clone();
        let node =
            IntervalNode { start, end, max_end, left: NO_NODE, right: NO_NODE, priority, group };

        let new_id = match self.free_node_ids.pop() {
            Some(node_id) => {
                self.nodes[node_id as usize] = node;
                node_id
            }
            None => {
                self.nodes.push(node);
                u32::try_from(self.nodes.len() - 1).expect("fewer ranges than watchers")
            }
        };
        self.root = self.insert_into_subtree(self.root, new_id);
    }

    /// Removes a range, which must exist.
    pub(crate) fn remove(&mut self, start: &[u8], end: &UpperBound) {
        self.root = self.remove_from_subtree(self.root, start, end);
    }

    /// Calls `on_match` with the group of every range that contains `key`.
    pub(crate) fn for_each_containing(&self, key: &[u8], on_match: &mut impl FnMut(u32)) {
        self.search_subtree(self.root, key, on_match);
    }

    fn search_subtree(&self, node_id: u32, key: &[u8], on_match: &mut impl FnMut(u32)) {
        if node_id == NO_NODE {
            return;
        }
        let node = self.node(node_id);
        if !ends_after(&node.max_end, key) {
            return;
        }

        self.search_subtree(node.left, key, on_match);
        if node.start.as_ref() <= key {
            if ends_after(&node.end, key) {
                on_match(node.group);
            }
            self.search_subtree(node.right, key, on_match);
        }
    }

    /// Inserts a node into the subtree rooted at `node_id`, and returns the new root.
    fn insert_into_subtree(&mut self, node_id: u32, new_id: u32) -> u32 {
        if node_id == NO_NODE {
            return new_id;
        }
        if self.node(new_id).priority > self.node(node_id).priority {
            let SplitRoots { left_id, right_id } = self.split(node_id, new_id);
            let node = self.node_mut(new_id);
            node.left = left_id;
            node.right = right_id;
            self.update_max_end(new_id);
            return new_id;
        }

        if self.is_before(new_id, node_id) {
            let left_id = self.insert_into_subtree(self.node(node_id).left, new_id);
            self.node_mut(node_id).left = left_id;
        } else {
            let right_id = self.insert_into_subtree(self.node(node_id).right, new_id);
            self.node_mut(node_id).right = right_id;
        }
        self.update_max_end(node_id);
        node_id
    }

    /// Removes a range from the subtree rooted at `node_id`, and returns the new root.
    fn remove_from_subtree(&mut self, node_id: u32, start: &[u8], end: &UpperBound) -> u32 {
        assert!(node_id != NO_NODE, "the range to remove must be in the tree");
        let left_id = self.node(node_id).left;
        let right_id = self.node(node_id).right;

        match compare_range(start, end, self.node(node_id)) {
            Ordering::Equal => {
                let node = self.node_mut(node_id);
                // Clear the keys, so that the unused node does not keep a client's buffer in
                // memory.
                node.start = Bytes::new();
                node.end = None;
                node.max_end = None;
                self.free_node_ids.push(node_id);
                return self.merge(left_id, right_id);
            }
            Ordering::Less => {
                let left_id = self.remove_from_subtree(left_id, start, end);
                self.node_mut(node_id).left = left_id;
            }
            Ordering::Greater => {
                let right_id = self.remove_from_subtree(right_id, start, end);
                self.node_mut(node_id).right = right_id;
            }
        }
        self.update_max_end(node_id);
        node_id
    }

    /// Splits a subtree into the parts before and after the node `pivot_id`.
    fn split(&mut self, node_id: u32, pivot_id: u32) -> SplitRoots {
        if node_id == NO_NODE {
            return SplitRoots { left_id: NO_NODE, right_id: NO_NODE };
        }
        if self.is_before(pivot_id, node_id) {
            let SplitRoots { left_id, right_id } = self.split(self.node(node_id).left, pivot_id);
            self.node_mut(node_id).left = right_id;
            self.update_max_end(node_id);
            SplitRoots { left_id, right_id: node_id }
        } else {
            let SplitRoots { left_id, right_id } = self.split(self.node(node_id).right, pivot_id);
            self.node_mut(node_id).right = left_id;
            self.update_max_end(node_id);
            SplitRoots { left_id: node_id, right_id }
        }
    }

    /// Merges two subtrees. Every range in the left one must sort before those in the right one.
    fn merge(&mut self, left_id: u32, right_id: u32) -> u32 {
        if left_id == NO_NODE || right_id == NO_NODE {
            return if left_id == NO_NODE { right_id } else { left_id };
        }

        if self.node(left_id).priority > self.node(right_id).priority {
            let merged_root = self.merge(self.node(left_id).right, right_id);
            self.node_mut(left_id).right = merged_root;
            self.update_max_end(left_id);
            left_id
        } else {
            let merged_root = self.merge(left_id, self.node(right_id).left);
            self.node_mut(right_id).left = merged_root;
            self.update_max_end(right_id);
            right_id
        }
    }

    fn update_max_end(&mut self, node_id: u32) {
        let node = self.node(node_id);
        let mut max_end = &node.end;
        for child in [node.left, node.right] {
            if child != NO_NODE {
                let end = &self.node(child).max_end;
                if compare_ends(end, max_end).is_gt() {
                    max_end = end;
                }
            }
        }

        let max_end = max_end.clone();
        self.node_mut(node_id).max_end = max_end;
    }

    fn is_before(&self, node_id: u32, other_id: u32) -> bool {
        let node = self.node(node_id);
        compare_range(&node.start, &node.end, self.node(other_id)).is_lt()
    }

    fn node(&self, node_id: u32) -> &IntervalNode {
        &self.nodes[node_id as usize]
    }

    fn node_mut(&mut self, node_id: u32) -> &mut IntervalNode {
        &mut self.nodes[node_id as usize]
    }
}

fn compare_range(start: &[u8], end: &UpperBound, node: &IntervalNode) -> Ordering {
    start.cmp(node.start.as_ref()).then_with(|| compare_ends(end, &node.end))
}

fn compare_ends(a: &UpperBound, b: &UpperBound) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
    }
}

fn ends_after(end: &UpperBound, key: &[u8]) -> bool {
    end.as_ref().is_none_or(|end| end.as_ref() > key)
}

/// Returns the `n`th value of the SplitMix64 pseudorandom sequence (Steele et al., 2014).
pub(crate) fn splitmix64(n: u64) -> u64 {
    let mut state = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

#[cfg(test)]
mod tests;
