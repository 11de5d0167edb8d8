//! Iteration over a bucket in key order.

use bytes::Bytes;

use crate::Reader;
use crate::error::Result;
use crate::page::{DEPTH_MAX, FLAG_BUCKET, Kind, Page};

/// Flags, key and value of a leaf element.
pub(crate) type Element = (u32, Bytes, Bytes);

/// The position of a cursor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Before the first element.
    Start,
    /// At the element on top of the stack.
    At,
    /// After the last element.
    End,
}

/// Cursor over the rows of a bucket. Nested buckets are skipped. Returned keys and values are
/// slices of the page's buffer, and keep the page in memory while they live.
pub struct Cursor {
    reader: Reader,
    root: Option<Page>,
    /// The path from the root to the leaf: each page with the index of the child or element.
    stack: Vec<(Page, usize)>,
    state: State,
}

impl Cursor {
    pub(crate) fn new(reader: Reader, root: Option<Page>) -> Self {
        Self { reader, root, stack: Vec::new(), state: State::Start }
    }

    /// Moves to the first row.
    pub fn first(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.first_element()?;
        self.row(element, Self::next_element)
    }

    /// Moves to the last row.
    pub fn last(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.last_element()?;
        self.row(element, Self::prev_element)
    }

    /// Moves to the first row whose key is `key` or greater.
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.seek_element(key)?;
        self.row(element, Self::next_element)
    }

    /// Moves to the next row. A new cursor moves to the first row. After the last row, returns
    /// `None` and stays at the end.
    #[expect(clippy::should_implement_trait, reason = "fallible, and a cursor also goes back")]
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.next_element()?;
        self.row(element, Self::next_element)
    }

    /// Moves to the previous row. From the end, moves to the last row. Before the first row,
    /// returns `None` and stays at the start.
    pub fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let element = self.prev_element()?;
        self.row(element, Self::prev_element)
    }

    /// Moves on in one direction until the element is not a nested bucket.
    fn row(
        &mut self,
        mut element: Option<Element>,
        step: impl Fn(&mut Self) -> Result<Option<Element>>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        while let Some((flags, key, value)) = element {
            if flags != FLAG_BUCKET {
                return Ok(Some((key, value)));
            }
            element = step(self)?;
        }
        Ok(None)
    }

    /// Moves to the first element, nested buckets included.
    pub(crate) fn first_element(&mut self) -> Result<Option<Element>> {
        self.restart(|_| 0)?;
        self.update_state(State::End)
    }

    /// Moves to the last element, nested buckets included.
    fn last_element(&mut self) -> Result<Option<Element>> {
        self.restart(|page| page.count.saturating_sub(1))?;
        self.update_state(State::Start)
    }

    fn seek_element(&mut self, key: &[u8]) -> Result<Option<Element>> {
        self.restart(|page| match page.kind {
            Kind::Branch => page.view().child_for(key),
            Kind::Leaf => page.view().search(key).unwrap_or_else(|i| i),
        })?;
        match self.stack.last() {
            // Every key of the leaf is smaller, so the result is the first one of the next leaf.
            Some((page, i)) if *i >= page.count && page.count > 0 => {
                self.climb(true)?;
                self.update_state(State::End)
            }
            _ => self.update_state(State::End),
        }
    }

    /// Moves to the next element, nested buckets included.
    pub(crate) fn next_element(&mut self) -> Result<Option<Element>> {
        match self.state {
            State::Start => self.first_element(),
            State::End => Ok(None),
            State::At => self.step(true),
        }
    }

    fn prev_element(&mut self) -> Result<Option<Element>> {
        match self.state {
            State::Start => Ok(None),
            State::End => self.last_element(),
            State::At => self.step(false),
        }
    }

    /// Moves by one element within the leaf, or to the neighbouring leaf.
    fn step(&mut self, forward: bool) -> Result<Option<Element>> {
        let outside = if forward { State::End } else { State::Start };
        if let Some((page, i)) = self.stack.last_mut()
            && let Some(next) = neighbour(*i, page.count, forward)
        {
            *i = next;
            return Ok(self.element());
        }
        self.climb(forward)?;
        self.update_state(outside)
    }

    /// Moves to the neighbouring leaf. Leaves the stack empty if there is none.
    fn climb(&mut self, forward: bool) -> Result<()> {
        self.stack.pop();
        while let Some((page, i)) = self.stack.last_mut() {
            if let Some(next) = neighbour(*i, page.count, forward) {
                *i = next;
                return self.descend(|page| if forward { 0 } else { page.count - 1 });
            }
            self.stack.pop();
        }
        Ok(())
    }

    /// Moves from the root down to a leaf.
    fn restart(&mut self, choose: impl Fn(&Page) -> usize) -> Result<()> {
        self.stack.clear();
        self.state = State::Start;
        let Some(root) = self.root.clone() else { return Ok(()) };
        let i = choose(&root);
        self.stack.push((root, i));
        self.descend(choose)
    }

    /// Moves from the branch on top of the stack down to a leaf.
    fn descend(&mut self, choose: impl Fn(&Page) -> usize) -> Result<()> {
        let high_water = self.reader.meta().high_water;
        while let Some((page, i)) = self.stack.last()
            && page.kind == Kind::Branch
        {
            if self.stack.len() >= DEPTH_MAX {
                let expected = format!("a tree at most {DEPTH_MAX} pages deep");
                return Err(self.reader.pager().damage_error(page.id, expected));
            }
            let child = self.reader.pager().child(page, *i, high_water)?;
            let i = choose(&child);
            self.stack.push((child, i));
        }
        Ok(())
    }

    /// Updates the state from the stack. An empty stack means `outside`.
    fn update_state(&mut self, outside: State) -> Result<Option<Element>> {
        let element = self.element();
        self.state = if element.is_some() { State::At } else { outside };
        Ok(element)
    }

    fn element(&self) -> Option<Element> {
        let (page, i) = self.stack.last()?;
        (*i < page.count).then(|| (page.view().flags(*i), page.key(*i), page.value(*i)))
    }
}

/// Returns the neighbouring index, if there is one.
fn neighbour(i: usize, count: usize, forward: bool) -> Option<usize> {
    if forward { Some(i + 1).filter(|i| *i < count) } else { i.checked_sub(1) }
}
