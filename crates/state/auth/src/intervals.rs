//! Sets of key ranges, and whether they cover a requested range.
//!
//! A non-empty range is covered if the union of the set contains it. For an empty range, or one
//! with an empty begin, etcd's answer depends on the shape of its red-black interval tree. Every
//! member must still decide a transaction with such a range in the same way. Therefore this module
//! implements the same tree, with equal insertions, rotations and walks (etcd 3.7.1, `pkg/adt`).

use std::cmp::Ordering;

use bytes::Bytes;

/// The index of the sentinel leaf, which represents the absence of a node.
const NIL: usize = 0;

/// The keys from `begin` up to, but not including, `end`. On both sides an empty key means the end
/// of all keys.
#[derive(Clone, Debug, Default)]
struct Span {
    begin: Bytes,
    end: Bytes,
}

/// Compares two keys. The empty key is the largest.
fn compare(a: &[u8], b: &[u8]) -> Ordering {
    match (a.is_empty(), b.is_empty()) {
        (true, true) => Ordering::Equal,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => a.cmp(b),
    }
}

impl Span {
    /// Converts a range from a request or permission. Without an end the range is a single key, and
    /// with the end `\0` it is unbounded.
    fn from_wire(key: &Bytes, range_end: &Bytes) -> Span {
        match range_end.as_ref() {
            [] => Span { begin: key.clone(), end: successor(key) },
            [0] => Span { begin: key.clone(), end: Bytes::new() },
            _ => Span { begin: key.clone(), end: range_end.clone() },
        }
    }

    /// Returns the position relative to `other`, or `Equal` when the ranges overlap.
    fn side_of(&self, other: &Span) -> Ordering {
        side((&self.begin, &self.end), (&other.begin, &other.end))
    }

    /// Returns whether this range precedes `other` in the tree. The tree is sorted by begin, then
    /// by end.
    fn before(&self, other: &Span) -> bool {
        compare(&self.begin, &other.begin).then_with(|| compare(&self.end, &other.end)).is_lt()
    }
}

/// Returns the position of range `a` relative to range `b`, or `Equal` when they overlap.
fn side(a: (&[u8], &[u8]), b: (&[u8], &[u8])) -> Ordering {
    if compare(a.0, b.0).is_lt() && compare(a.1, b.0).is_le() {
        return Ordering::Less;
    }
    if compare(a.0, b.1).is_ge() { Ordering::Greater } else { Ordering::Equal }
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[derive(Clone, Debug, Default)]
struct Node {
    span: Span,
    /// The largest end in this subtree.
    max: Bytes,
    left: usize,
    right: usize,
    parent: usize,
    red: bool,
}

/// A set of key ranges.
#[derive(Clone, Debug)]
pub struct Intervals {
    /// The nodes. The first one is the sentinel leaf.
    nodes: Vec<Node>,
    root: usize,
}

impl Default for Intervals {
    fn default() -> Intervals {
        Intervals { nodes: vec![Node::default()], root: NIL }
    }
}

impl Intervals {
    /// Adds a range. Without `range_end` the range is a single key, and with `\0` all keys from
    /// `key` on.
    pub fn insert(&mut self, key: &Bytes, range_end: &Bytes) {
        let span = Span::from_wire(key, range_end);
        let mut parent = NIL;
        let mut at = self.root;
        let mut left = false;
        while at != NIL {
            parent = at;
            left = span.before(&self.nodes[at].span);
            at = if left { self.nodes[at].left } else { self.nodes[at].right };
        }
        let new = self.nodes.len();
        let max = span.end.clone();
        self.nodes.push(Node { span, max, parent, red: true, ..Node::default() });
        if parent == NIL {
            self.root = new;
        } else {
            if left {
                self.nodes[parent].left = new;
            } else {
                self.nodes[parent].right = new;
            }
            self.update_max(parent);
        }
        self.balance(new);
    }

    /// Returns whether the set covers a range. Without `range_end` the range is a single key, and
    /// with `\0` all keys from `key` on.
    pub fn covers(&self, key: &Bytes, range_end: &Bytes) -> bool {
        let span = Span::from_wire(key, range_end);
        if range_end.is_empty() { self.find_overlap(&span).is_some() } else { self.contains(&span) }
    }

    /// Returns the end of a range that contains `key`. The set covers all keys from `key` up to
    /// this end. An empty result means the end of all keys.
    pub fn covered_until(&self, key: &Bytes) -> Option<&Bytes> {
        self.find_overlap(&Span::from_wire(key, &Bytes::new())).map(|found| &found.end)
    }

    /// Returns a range that overlaps `span`, if there is one.
    fn find_overlap(&self, span: &Span) -> Option<&Span> {
        let mut at = self.root;
        while at != NIL && span.side_of(&self.nodes[at].span).is_ne() {
            let left = self.nodes[at].left;
            let goes_left = left != NIL && compare(&self.nodes[left].max, &span.begin).is_gt();
            at = if goes_left { left } else { self.nodes[at].right };
        }
        (at != NIL).then(|| &self.nodes[at].span)
    }

    /// Returns whether the ranges that overlap `span` cover it without a gap. The ranges are
    /// visited in the order of their begins.
    fn contains(&self, span: &Span) -> bool {
        let mut cover: Option<(&[u8], &[u8])> = None;
        let unbroken = self.walk(self.root, span, &mut |found| match &mut cover {
            None => {
                cover = Some((&found.begin[..], &found.end[..]));
                true
            }
            Some((_, end)) if compare(end, &found.begin).is_lt() => false,
            Some((_, end)) => {
                if compare(&found.end, end).is_gt() {
                    *end = &found.end[..];
                }
                true
            }
        });
        let reaches = cover.is_some_and(|(begin, end)| {
            compare(end, &span.end).is_ge() && compare(begin, &span.begin).is_le()
        });
        unbroken && reaches
    }

    /// Calls `visit` for the ranges that overlap `span`, in order, until it returns false. A
    /// subtree is skipped when its combined span seems not to overlap.
    fn walk<'a>(&'a self, at: usize, span: &Span, visit: &mut dyn FnMut(&'a Span) -> bool) -> bool {
        if at == NIL {
            return true;
        }
        let node = &self.nodes[at];
        match span.side_of(&node.span) {
            Ordering::Less => self.walk(node.left, span, visit),
            Ordering::Greater => {
                side((&node.span.begin, &node.max), (&span.begin, &span.end)).is_ne()
                    || (self.walk(node.left, span, visit) && self.walk(node.right, span, visit))
            }
            Ordering::Equal => {
                self.walk(node.left, span, visit)
                    && visit(&node.span)
                    && self.walk(node.right, span, visit)
            }
        }
    }

    /// Updates `max` from a node upwards, until a value does not change.
    fn update_max(&mut self, mut at: usize) {
        while at != NIL {
            let node = &self.nodes[at];
            let mut max = &node.span.end;
            for child in [node.left, node.right] {
                if child != NIL && compare(&self.nodes[child].max, max).is_gt() {
                    max = &self.nodes[child].max;
                }
            }
            if compare(&node.max, max).is_eq() {
                break;
            }
            let max = max.clone();
            let parent = node.parent;
            self.nodes[at].max = max;
            at = parent;
        }
    }

    /// Restores the red-black properties after an insertion.
    fn balance(&mut self, mut at: usize) {
        while self.nodes[self.nodes[at].parent].red {
            let parent = self.nodes[at].parent;
            let above = self.nodes[parent].parent;
            let parent_is_left = parent == self.nodes[above].left;
            let uncle =
                if parent_is_left { self.nodes[above].right } else { self.nodes[above].left };
            if self.nodes[uncle].red {
                self.nodes[uncle].red = false;
                self.nodes[parent].red = false;
                self.nodes[above].red = true;
                at = above;
                continue;
            }
            let inner =
                if parent_is_left { self.nodes[parent].right } else { self.nodes[parent].left };
            if at == inner {
                at = parent;
                self.rotate(at, parent_is_left);
            }
            let parent = self.nodes[at].parent;
            let above = self.nodes[parent].parent;
            self.nodes[parent].red = false;
            self.nodes[above].red = true;
            self.rotate(above, !parent_is_left);
        }
        self.nodes[self.root].red = false;
    }

    /// Moves a node below its right child (`to_left`) or below its left one.
    fn rotate(&mut self, at: usize, to_left: bool) {
        let up = if to_left { self.nodes[at].right } else { self.nodes[at].left };
        if up == NIL {
            return;
        }
        let moved = if to_left { self.nodes[up].left } else { self.nodes[up].right };
        if to_left {
            self.nodes[at].right = moved;
        } else {
            self.nodes[at].left = moved;
        }
        if moved != NIL {
            self.nodes[moved].parent = at;
        }
        self.update_max(at);
        self.replace_in_parent(at, up);
        if to_left {
            self.nodes[up].left = at;
        } else {
            self.nodes[up].right = at;
        }
        self.update_max(up);
    }

    /// Replaces `at` with `up` in the parent of `at`, and makes `up` the parent of `at`.
    fn replace_in_parent(&mut self, at: usize, up: usize) {
        let parent = self.nodes[at].parent;
        self.nodes[up].parent = parent;
        if parent == NIL {
            self.root = up;
        } else {
            if self.nodes[parent].left == at {
                self.nodes[parent].left = up;
            } else {
                self.nodes[parent].right = up;
            }
            self.update_max(parent);
        }
        self.nodes[at].parent = up;
    }
}

#[cfg(test)]
pub(crate) mod tests;
