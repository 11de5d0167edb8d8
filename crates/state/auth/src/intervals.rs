//! Sets of key ranges, and whether they cover a requested range.
//!
//! A non-empty range is covered if the union of the set contains it. For an empty range, or one
//! with an empty start key, etcd's result depends on the shape of its red-black interval tree. All
//! members must still agree on the outcome of a transaction with such a range, so this module uses
//! the same tree, with identical insertions, rotations and traversals (etcd 3.7.1, `pkg/adt`).

use std::cmp::Ordering;

use bytes::Bytes;

/// The index of the sentinel leaf, which represents the absence of a node.
const NIL: usize = 0;

/// The half-open key range `begin..end`. As either bound, an empty key means positive infinity.
#[derive(Clone, Debug, Default)]
struct Interval {
    begin: Bytes,
    end: Bytes,
}

/// Compares two interval bounds, treating the empty key as the largest.
fn compare_bounds(a: &[u8], b: &[u8]) -> Ordering {
    match (a.is_empty(), b.is_empty()) {
        (true, true) => Ordering::Equal,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => a.cmp(b),
    }
}

impl Interval {
    /// Converts a range from a request or permission. Without an end the range is a single key, and
    /// with the end `\0` it is unbounded.
    fn from_wire(key: &Bytes, range_end: &Bytes) -> Interval {
        match range_end.as_ref() {
            [] => Interval { begin: key.clone(), end: successor_key(key) },
            [0] => Interval { begin: key.clone(), end: Bytes::new() },
            _ => Interval { begin: key.clone(), end: range_end.clone() },
        }
    }

    /// Returns the position relative to `other`, or `Equal` when the ranges overlap.
    fn position_relative_to(&self, other: &Interval) -> Ordering {
        relative_position(&self.begin, &self.end, other)
    }

    /// Returns whether this range precedes `other` in the tree, which is ordered by `begin` and
    /// then by `end`.
    fn sorts_before(&self, other: &Interval) -> bool {
        compare_bounds(&self.begin, &other.begin)
            .then_with(|| compare_bounds(&self.end, &other.end))
            .is_lt()
    }
}

/// Returns the position of `begin..end` relative to `other`, or `Equal` when they overlap.
fn relative_position(begin: &[u8], end: &[u8], other: &Interval) -> Ordering {
    if compare_bounds(begin, &other.begin).is_lt() && compare_bounds(end, &other.begin).is_le() {
        return Ordering::Less;
    }
    if compare_bounds(begin, &other.end).is_ge() { Ordering::Greater } else { Ordering::Equal }
}

/// Returns the smallest key that is greater than `key`.
fn successor_key(key: &[u8]) -> Bytes {
    let mut successor = Vec::with_capacity(key.len() + 1);
    successor.extend_from_slice(key);
    successor.push(0);
    successor.into()
}

#[derive(Clone, Debug, Default)]
struct TreeNode {
    interval: Interval,
    /// The largest end in this subtree.
    max_end: Bytes,
    left: usize,
    right: usize,
    parent: usize,
    is_red: bool,
}

/// A set of key ranges, stored as a red-black interval tree.
#[derive(Clone, Debug)]
pub struct PermissionRanges {
    /// Arena of nodes, which refer to each other by index. Index 0 is the sentinel leaf.
    nodes: Vec<TreeNode>,
    root: usize,
}

impl Default for PermissionRanges {
    fn default() -> PermissionRanges {
        PermissionRanges { nodes: vec![TreeNode::default()], root: NIL }
    }
}

impl PermissionRanges {
    /// Adds a range. An empty `range_end` means the single key `key`, and `\0` means all keys from
    /// `key` onward.
    pub fn insert(&mut self, key: &Bytes, range_end: &Bytes) {
        let interval = Interval::from_wire(key, range_end);
        let mut parent = NIL;
        let mut index = self.root;
        let mut goes_left = false;
        while index != NIL {
            parent = index;
            goes_left = interval.sorts_before(&self.nodes[index].interval);
            index = if goes_left { self.nodes[index].left } else { self.nodes[index].right };
        }

        let new_index = self.nodes.len();
        let max_end = interval.end.clone();
        self.nodes.push(TreeNode {
            interval,
            max_end,
            parent,
            is_red: true,
            ..TreeNode::default()
        });
        if parent == NIL {
            self.root = new_index;
        } else {
            if goes_left {
                self.nodes[parent].left = new_index;
            } else {
                self.nodes[parent].right = new_index;
            }
            self.update_max_end(parent);
        }

        self.rebalance(new_index);
    }

    /// Returns whether the set covers a range. An empty `range_end` means the single key `key`, and
    /// `\0` means all keys from `key` onward.
    pub fn covers(&self, key: &Bytes, range_end: &Bytes) -> bool {
        let interval = Interval::from_wire(key, range_end);
        if range_end.is_empty() {
            self.find_overlap(&interval).is_some()
        } else {
            self.union_contains(&interval)
        }
    }

    /// Returns the exclusive end of a range that contains `key`, or `None` if `key` is not covered.
    /// An empty end means that the range is unbounded.
    pub fn covered_until(&self, key: &Bytes) -> Option<&Bytes> {
        self.find_overlap(&Interval::from_wire(key, &Bytes::new())).map(|overlap| &overlap.end)
    }

    /// Returns a range that overlaps `interval`, if there is one.
    fn find_overlap(&self, interval: &Interval) -> Option<&Interval> {
        let mut index = self.root;
        while index != NIL && interval.position_relative_to(&self.nodes[index].interval).is_ne() {
            let left_child = self.nodes[index].left;
            let goes_left = left_child != NIL
                && compare_bounds(&self.nodes[left_child].max_end, &interval.begin).is_gt();
            index = if goes_left { left_child } else { self.nodes[index].right };
        }
        (index != NIL).then(|| &self.nodes[index].interval)
    }

    /// Returns whether the ranges that overlap `interval` cover it without a gap. They are visited
    /// in order of their start keys.
    fn union_contains(&self, interval: &Interval) -> bool {
        let mut covered_range: Option<(&[u8], &[u8])> = None;
        let is_contiguous =
            self.visit_overlapping(self.root, interval, &mut |overlap| match &mut covered_range {
                None => {
                    covered_range = Some((&overlap.begin[..], &overlap.end[..]));
                    true
                }
                Some((_, end)) if compare_bounds(end, &overlap.begin).is_lt() => false,
                Some((_, end)) => {
                    if compare_bounds(&overlap.end, end).is_gt() {
                        *end = &overlap.end[..];
                    }
                    true
                }
            });

        let spans_interval = covered_range.is_some_and(|(begin, end)| {
            compare_bounds(end, &interval.end).is_ge()
                && compare_bounds(begin, &interval.begin).is_le()
        });
        is_contiguous && spans_interval
    }

    /// Calls `visit` in order for each range that overlaps `interval`. Stops and returns `false` as
    /// soon as `visit` does.
    fn visit_overlapping<'a>(
        &'a self,
        index: usize,
        interval: &Interval,
        visit: &mut dyn FnMut(&'a Interval) -> bool,
    ) -> bool {
        if index == NIL {
            return true;
        }

        let node = &self.nodes[index];
        match interval.position_relative_to(&node.interval) {
            Ordering::Less => self.visit_overlapping(node.left, interval, visit),
            Ordering::Greater => {
                let subtree_position =
                    relative_position(&node.interval.begin, &node.max_end, interval);
                if subtree_position.is_ne() {
                    // Like etcd, skip the subtree if this node's `begin..max_end` has no overlap.
                    return true;
                }
                self.visit_overlapping(node.left, interval, visit)
                    && self.visit_overlapping(node.right, interval, visit)
            }
            Ordering::Equal => {
                self.visit_overlapping(node.left, interval, visit)
                    && visit(&node.interval)
                    && self.visit_overlapping(node.right, interval, visit)
            }
        }
    }

    /// Recomputes `max_end` from a node toward the root, stopping at the first unchanged value.
    fn update_max_end(&mut self, mut index: usize) {
        while index != NIL {
            let node = &self.nodes[index];
            let mut max_end = &node.interval.end;
            for child in [node.left, node.right] {
                if child != NIL && compare_bounds(&self.nodes[child].max_end, max_end).is_gt() {
                    max_end = &self.nodes[child].max_end;
                }
            }
            if compare_bounds(&node.max_end, max_end).is_eq() {
                break;
            }

            let max_end = max_end.clone();
            let parent = node.parent;
            self.nodes[index].max_end = max_end;
            index = parent;
        }
    }

    /// Restores the red-black properties after an insertion.
    fn rebalance(&mut self, mut index: usize) {
        while self.nodes[self.nodes[index].parent].is_red {
            let parent = self.nodes[index].parent;
            let grandparent = self.nodes[parent].parent;
            let parent_is_left = parent == self.nodes[grandparent].left;
            let uncle = if parent_is_left {
                self.nodes[grandparent].right
            } else {
                self.nodes[grandparent].left
            };

            if self.nodes[uncle].is_red {
                self.nodes[uncle].is_red = false;
                self.nodes[parent].is_red = false;
                self.nodes[grandparent].is_red = true;
                index = grandparent;
                continue;
            }

            let inner_child =
                if parent_is_left { self.nodes[parent].right } else { self.nodes[parent].left };
            if index == inner_child {
                index = parent;
                self.rotate(index, parent_is_left);
            }

            let parent = self.nodes[index].parent;
            let grandparent = self.nodes[parent].parent;
            self.nodes[parent].is_red = false;
            self.nodes[grandparent].is_red = true;
            self.rotate(grandparent, !parent_is_left);
        }

        self.nodes[self.root].is_red = false;
    }

    /// Rotates a node down. Its right child takes its place if `to_left` is set, and its left child
    /// otherwise.
    fn rotate(&mut self, index: usize, to_left: bool) {
        let pivot = if to_left { self.nodes[index].right } else { self.nodes[index].left };
        if pivot == NIL {
            return;
        }

        let moved_subtree = if to_left { self.nodes[pivot].left } else { self.nodes[pivot].right };
        if to_left {
            self.nodes[index].right = moved_subtree;
        } else {
            self.nodes[index].left = moved_subtree;
        }
        if moved_subtree != NIL {
            self.nodes[moved_subtree].parent = index;
        }
        self.update_max_end(index);

        self.replace_in_parent(index, pivot);
        if to_left {
            self.nodes[pivot].left = index;
        } else {
            self.nodes[pivot].right = index;
        }
        self.update_max_end(pivot);
    }

    /// Puts `pivot` in the place of the node at `index`, and makes it that node's parent.
    fn replace_in_parent(&mut self, index: usize, pivot: usize) {
        let parent = self.nodes[index].parent;
        self.nodes[pivot].parent = parent;
        if parent == NIL {
            self.root = pivot;
        } else {
            if self.nodes[parent].left == index {
                self.nodes[parent].left = pivot;
            } else {
                self.nodes[parent].right = pivot;
            }
            self.update_max_end(parent);
        }
        self.nodes[index].parent = pivot;
    }
}

#[cfg(test)]
pub(crate) mod tests;
