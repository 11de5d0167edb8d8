//! Iteration over the keys of the index, in order.

use std::ops::ControlFlow;

use mainstay_types::{KeyRange, RangeEnd};

use super::{KeyIndex, Node};
use crate::item::{Change, Item, KeyState};
use crate::sizes::KeySummary;

/// Whether an iteration continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Continue,
    Stop,
}

impl KeyIndex {
    /// Calls `show` for every key of the range that exists at main revision `at`, or now, in order,
    /// until `show` returns [`Step::Stop`].
    pub(crate) fn walk(
        &self,
        range: &KeyRange,
        at: Option<i64>,
        show: &mut impl FnMut(&[u8], KeyState) -> Step,
    ) {
        self.walk_puts(range, at, &mut |key, put| show(key, put.key_state()));
    }

    /// Walks like [`KeyIndex::walk`], and shows the last put of each key.
    pub(crate) fn walk_puts(
        &self,
        range: &KeyRange,
        at: Option<i64>,
        show: &mut impl FnMut(&[u8], Change) -> Step,
    ) {
        let state = |item: &Item| item.put_at(at.unwrap_or(i64::MAX));
        if range.is_empty() {
            return;
        }
        if range.end == RangeEnd::Single {
            if let Some(found) = self.item(&range.start).and_then(state) {
                show(&range.start, found);
            }
            return;
        }
        self.walk_items(&range.start, &mut |key, item| {
            if let RangeEnd::Before(end) = &range.end
                && key >= end.as_ref()
            {
                return Step::Stop;
            }
            state(item).map_or(Step::Continue, |found| show(key, found))
        });
    }

    /// Calls `show` for every key of the range, including deleted ones, until it breaks.
    pub fn summaries(
        &self,
        range: &KeyRange,
        show: &mut impl FnMut(&[u8], KeySummary) -> ControlFlow<()>,
    ) {
        self.walk_items(&range.start, &mut |key, item| {
            let summary = KeySummary { sizes: item.sizes(), ..item.newest.summary() };
            if range.contains(key) && show(key, summary).is_continue() {
                Step::Continue
            } else {
                Step::Stop
            }
        });
    }

    /// Returns the revisions of a key, the newest first.
    pub fn revisions(&self, key: &[u8]) -> impl Iterator<Item = KeySummary> {
        self.item(key).into_iter().flat_map(Item::changes).map(|change| change.summary())
    }

    /// Calls `show` for every key from `from` on, including deleted ones.
    pub(crate) fn walk_items(&self, from: &[u8], show: &mut impl FnMut(&[u8], &Item) -> Step) {
        walk_node(&self.root, Some(from), &mut Vec::new(), show);
    }
}

/// Walks the keys below `node`. `from` is `None` when all of them are included. Each key is put
/// together in `key`.
fn walk_node(
    node: &Node,
    from: Option<&[u8]>,
    key: &mut Vec<u8>,
    show: &mut impl FnMut(&[u8], &Item) -> Step,
) -> Step {
    match node {
        Node::Leaf(leaf) => {
            let first = from.map_or(0, |from| leaf.find(from).unwrap_or_else(|at| at));
            let keys = leaf.keys();
            key.clear();
            key.extend_from_slice(keys.prefix());
            for at in first..leaf.len() {
                key.truncate(keys.prefix().len());
                key.extend_from_slice(keys.suffix(at));
                if show(key, leaf.item(at)) == Step::Stop {
                    return Step::Stop;
                }
            }
        }
        Node::Branch(branch) => {
            let first = from.map_or(0, |from| branch.child_of(from));
            for (n, child) in branch.children.iter().enumerate().skip(first) {
                let from = if n == first { from } else { None };
                if walk_node(&child.node, from, key, show) == Step::Stop {
                    return Step::Stop;
                }
            }
        }
    }
    Step::Continue
}
