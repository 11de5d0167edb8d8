//! Iteration over a bucket in key order.

use bytes::Bytes;

use crate::BoltReader;
use crate::error::Result;
use crate::page::{DEPTH_MAX, FLAG_BUCKET, NodeKind, Page};

/// An element of a leaf: a row, or a nested bucket if `flags` is [`FLAG_BUCKET`].
pub(crate) struct LeafElement {
    pub(crate) flags: u32,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

/// The position of a cursor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorState {
    /// Before the first element.
    Start,
    /// At the element on top of the stack.
    OnElement,
    /// After the last element.
    End,
}

/// Cursor over the rows of a bucket. Nested buckets are skipped. Returned keys and values are
/// slices of the page's buffer, and keep the page in memory while they live.
pub struct BucketCursor {
    reader: BoltReader,
    root: Option<Page>,
    /// The path from the root to the leaf: each page with the index of the child or element.
    stack: Vec<(Page, usize)>,
    state: CursorState,
}

impl BucketCursor {
    pub(crate) fn new(reader: BoltReader, root: Option<Page>) -> Self {
        Self { reader, root, stack: Vec::new(), state: CursorState::Start }
    }

    /// Moves to the first row.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged.
    pub fn first(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.first_element()?;
        self.skip_nested_buckets(element, Self::next_element)
    }

    /// Moves to the last row.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged.
    pub fn last(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.last_element()?;
        self.skip_nested_buckets(element, Self::prev_element)
    }

    /// Moves to the first row whose key is `key` or greater.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged.
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.seek_element(key)?;
        self.skip_nested_buckets(element, Self::next_element)
    }

    /// Moves to the next row. A new cursor moves to the first row. After the last row, returns
    /// `None` and stays at the end.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged.
    #[expect(clippy::should_implement_trait, reason = "a cursor is fallible and bidirectional")]
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.next_element()?;
        self.skip_nested_buckets(element, Self::next_element)
    }

    /// Moves to the previous row. From the end, moves to the last row. Before the first row,
    /// returns `None` and stays at the start.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is damaged.
    pub fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.prev_element()?;
        self.skip_nested_buckets(element, Self::prev_element)
    }

    /// Returns `element` if it is a row, and otherwise calls `step` until it reaches one.
    fn skip_nested_buckets(
        &mut self,
        mut element: Option<LeafElement>,
        step: impl Fn(&mut Self) -> Result<Option<LeafElement>>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        while let Some(LeafElement { flags, key, value }) = element {
            if flags != FLAG_BUCKET {
                return Ok(Some((key, value)));
            }
            element = step(self)?;
        }
        Ok(None)
    }

    /// Moves to the first element, nested buckets included.
    pub(crate) fn first_element(&mut self) -> Result<Option<LeafElement>> {
        self.descend_from_root(|_| 0)?;
        self.update_state(CursorState::End)
    }

    /// Moves to the last element, nested buckets included.
    fn last_element(&mut self) -> Result<Option<LeafElement>> {
        self.descend_from_root(|page| page.count.saturating_sub(1))?;
        self.update_state(CursorState::Start)
    }

    pub(crate) fn seek_element(&mut self, key: &[u8]) -> Result<Option<LeafElement>> {
        self.descend_from_root(|page| match page.kind {
            NodeKind::Branch => page.view().child_index_for_key(key),
            NodeKind::Leaf => page.view().search(key).unwrap_or_else(|i| i),
        })?;

        match self.stack.last() {
            // All keys of this leaf are smaller, so the result is the first key of the next leaf.
            Some((page, i)) if *i >= page.count && page.count > 0 => {
                self.move_to_adjacent_leaf(true)?;
                self.update_state(CursorState::End)
            }
            _ => self.update_state(CursorState::End),
        }
    }

    /// Moves to the next element, nested buckets included.
    pub(crate) fn next_element(&mut self) -> Result<Option<LeafElement>> {
        match self.state {
            CursorState::Start => self.first_element(),
            CursorState::End => Ok(None),
            CursorState::OnElement => self.step(true),
        }
    }

    fn prev_element(&mut self) -> Result<Option<LeafElement>> {
        match self.state {
            CursorState::Start => Ok(None),
            CursorState::End => self.last_element(),
            CursorState::OnElement => self.step(false),
        }
    }

    /// Moves by one element within the leaf, or to the neighbouring leaf.
    fn step(&mut self, is_forward: bool) -> Result<Option<LeafElement>> {
        let exhausted_state = if is_forward { CursorState::End } else { CursorState::Start };
        if let Some((page, i)) = self.stack.last_mut()
            && let Some(next_index) = adjacent_index(*i, page.count, is_forward)
        {
            *i = next_index;
            return Ok(self.element());
        }

        self.move_to_adjacent_leaf(is_forward)?;
        self.update_state(exhausted_state)
    }

    /// Moves to the neighbouring leaf. Leaves the stack empty if there is none.
    fn move_to_adjacent_leaf(&mut self, is_forward: bool) -> Result<()> {
        self.stack.pop();
        while let Some((page, i)) = self.stack.last_mut() {
            if let Some(next_index) = adjacent_index(*i, page.count, is_forward) {
                *i = next_index;
                return self.descend(|page| if is_forward { 0 } else { page.count - 1 });
            }
            self.stack.pop();
        }
        Ok(())
    }

    /// Moves from the root down to a leaf.
    fn descend_from_root(&mut self, choose_index: impl Fn(&Page) -> usize) -> Result<()> {
        self.stack.clear();
        self.state = CursorState::Start;

        let Some(root) = self.root.clone() else { return Ok(()) };
        let i = choose_index(&root);
        self.stack.push((root, i));
        self.descend(choose_index)
    }

    /// Moves from the branch on top of the stack down to a leaf.
    fn descend(&mut self, choose_index: impl Fn(&Page) -> usize) -> Result<()> {
        let high_water = self.reader.meta().high_water;
        while let Some((page, i)) = self.stack.last()
            && page.kind == NodeKind::Branch
        {
            if self.stack.len() >= DEPTH_MAX {
                let reason = format!("a tree at most {DEPTH_MAX} pages deep");
                return Err(self.reader.pager().damage_error(page.id, reason));
            }

            let child = self.reader.pager().load_child(page, *i, high_water)?;
            let i = choose_index(&child);
            self.stack.push((child, i));
        }
        Ok(())
    }

    /// Returns the current element and updates the state, to `exhausted_state` if there is none.
    fn update_state(&mut self, exhausted_state: CursorState) -> Result<Option<LeafElement>> {
        let element = self.element();
        self.state = if element.is_some() { CursorState::OnElement } else { exhausted_state };
        Ok(element)
    }

    fn element(&self) -> Option<LeafElement> {
        let (page, i) = self.stack.last()?;
        (*i < page.count).then(|| LeafElement {
            flags: page.view().flags(*i),
            key: page.key(*i),
            value: page.value(*i),
        })
    }
}

/// Returns the neighbouring index, if there is one.
fn adjacent_index(i: usize, count: usize, is_forward: bool) -> Option<usize> {
    if is_forward { Some(i + 1).filter(|i| *i < count) } else { i.checked_sub(1) }
}
