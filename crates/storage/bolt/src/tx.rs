//! One transaction: merges changes into the tree, from the leaves up.
//!
//! [`Tx::apply`] rewrites a subtree into the *elements* of its top node. The caller cuts them into
//! pages and writes these, which gives the elements of the node above. Only subtrees with changes
//! are read. A node that became too small after a deletion is first merged with a neighbour of the
//! same parent.
//!
//! No branch with one child is written, because bbolt panics when it rebalances that child.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::batch::{BucketOps, Change, Op};
use crate::error::{Error, Result, text};
use crate::freelist::FreeList;
use crate::meta::Meta;
use crate::output::Output;
use crate::page::{
    BUCKET_HEADER, BucketHeader, DEPTH_MAX, Elem, FLAG_BUCKET, HEADER, Kind, Page, encode,
    node_size,
};
use crate::pager::Pager;
use crate::split::{Fill, piece_ends};

/// Maximum number of pages to which neighbouring leaves that lost elements are merged, before they
/// are cut again.
const JOINED_PAGES_MAX: usize = 64;

/// A node in memory, not yet cut into pages.
pub(crate) struct OpenNode {
    kind: Kind,
    elems: Vec<Elem>,
    /// The only child of a branch without `elems`, if that child has only one child too. Such a child
    /// cannot be written before this branch is merged and gives it a neighbour.
    only_child: Option<Box<OpenNode>>,
    /// Whether elements or bytes were removed, so that the node may be too small.
    shrunk: bool,
    /// Whether the next node may be merged into this one while both fit into a page. Set if the
    /// node lost elements, or is only moved.
    may_merge: bool,
    fill: Fill,
}

impl OpenNode {
    fn new(kind: Kind, elems: Vec<Elem>, fill: Fill) -> OpenNode {
        OpenNode { kind, elems, only_child: None, shrunk: false, may_merge: false, fill }
    }

    fn is_empty(&self) -> bool {
        self.elems.is_empty() && self.only_child.is_none()
    }

    /// Returns the children of a branch.
    fn into_children(self) -> impl Iterator<Item = Child> {
        let only_child = self.only_child.map(|child| Child::Rewritten(*child));
        self.elems.into_iter().map(Child::Unchanged).chain(only_child)
    }
}

/// A child of a branch that is being rewritten.
enum Child {
    /// An unchanged child.
    Unchanged(Elem),
    /// A rewritten child.
    Rewritten(OpenNode),
}

/// The result of applying changes to a bucket.
pub(crate) enum BucketChange {
    /// The bucket is unchanged.
    Unchanged,
    /// The bucket's element has this new value.
    Value(Bytes),
    /// The bucket was deleted.
    Deleted,
}

/// The new root of a bucket's tree.
enum Root {
    Page(u64),
    /// The rows of a small bucket, which are stored in the bucket's own element.
    Inline(Vec<Elem>),
}

/// The state of one commit.
pub(crate) struct Tx<'a> {
    pub(crate) pager: &'a Pager,
    /// The state before the transaction.
    pub(crate) base: Meta,
    pub(crate) free: &'a mut FreeList,
    pub(crate) out: Output<'a>,
    /// The first unused page id.
    pub(crate) high_water: u64,
    /// Whether to write to the lowest free pages.
    pub(crate) low: bool,
    /// Runs that were written and runs that were freed: (first page, pages).
    pub(crate) written: Vec<(u64, u64)>,
    pub(crate) freed: Vec<(u64, u64)>,
    pub(crate) branches: Vec<Page>,
    /// The name of the current bucket, for errors.
    pub(crate) bucket: Bytes,
}

impl Tx<'_> {
    /// Applies the changes of one top-level bucket. `current` is the value of the bucket's element.
    pub(crate) fn bucket(
        &mut self,
        name: &Bytes,
        changes: &BucketOps,
        current: Option<Bytes>,
    ) -> Result<BucketChange> {
        self.bucket = name.clone();
        let existed = current.is_some();
        let mut current = current;
        if changes.delete
            && let Some(value) = current.take()
        {
            self.drop_bucket(&value, 0)?;
        }
        let Some(value) = current else {
            if !changes.create {
                return match changes.ops.is_empty() {
                    true if existed => Ok(BucketChange::Deleted),
                    true => Ok(BucketChange::Unchanged),
                    false => Err(Error::NoBucket { bucket: text(name) }),
                };
            }
            let elems = changes.ops.iter().filter_map(|op| elem(op, 0)).collect();
            let root = self.root(OpenNode::new(Kind::Leaf, elems, Fill::Append), true)?;
            return Ok(BucketChange::Value(self.bucket_value(&root, 0)));
        };
        let header = BucketHeader::read(&value);
        let page = self.bucket_root(header, &value)?;
        let Some(open) = self.apply(&page, &changes.ops, 0, true, 0)? else {
            return Ok(BucketChange::Unchanged);
        };
        if header.root != 0 {
            self.drop_page(&page);
        }
        let root = self.root(open, true)?;
        Ok(BucketChange::Value(self.bucket_value(&root, header.sequence)))
    }

    /// Applies the changed elements of the top-level tree. Returns the new root page.
    pub(crate) fn top(&mut self, ops: &[Op]) -> Result<u64> {
        self.bucket = Bytes::new();
        let page = self.pager.page(self.base.root, self.base.high_water)?;
        let Some(open) = self.apply(&page, ops, FLAG_BUCKET, false, 0)? else {
            return Ok(self.base.root);
        };
        self.drop_page(&page);
        match self.root(open, false)? {
            Root::Page(id) => Ok(id),
            Root::Inline(_) => unreachable!("asked for a page"),
        }
    }

    fn bucket_root(&self, header: BucketHeader, value: &Bytes) -> Result<Page> {
        match header.root {
            0 => Page::parse_inline(value)
                .map_err(|what| self.pager.damage_error(self.base.root, what)),
            id => self.pager.page(id, self.base.high_water),
        }
    }

    fn bucket_value(&self, root: &Root, sequence: u64) -> Bytes {
        let mut out = Vec::new();
        match root {
            Root::Page(id) => BucketHeader { root: *id, sequence }.write(&mut out),
            Root::Inline(elems) => {
                BucketHeader { root: 0, sequence }.write(&mut out);
                encode(Kind::Leaf, 0, 0, elems, &mut out);
                assert!(
                    out.len() == BUCKET_HEADER + node_size(elems),
                    "the size is the encoding's"
                );
            }
        }
        Bytes::from(out)
    }

    /// Returns the elements of `page` after `ops`, or `None` when nothing changes. Replaced
    /// elements must have the given `flags`, because rows and buckets never replace each other.
    /// `last` means that no key of the bucket lies right of the page.
    fn apply(
        &mut self,
        page: &Page,
        ops: &[Op],
        flags: u32,
        last: bool,
        depth: usize,
    ) -> Result<Option<OpenNode>> {
        if depth >= DEPTH_MAX {
            let expected = format!("a tree at most {DEPTH_MAX} pages deep");
            return Err(self.pager.damage_error(page.id, expected));
        }
        match page.kind {
            Kind::Leaf => self.apply_leaf(page, ops, flags, last),
            Kind::Branch => self.apply_branch(page, ops, flags, last, depth),
        }
    }

    fn apply_leaf(
        &self,
        page: &Page,
        ops: &[Op],
        flags: u32,
        last: bool,
    ) -> Result<Option<OpenNode>> {
        let view = page.view();
        let mut changed = false;
        let mut shrunk = false;
        let mut i = 0;
        let mut elems = Vec::with_capacity(view.count + ops.len());
        let mut real = ops.iter().filter(|op| !matches!(op.change, Change::Touch)).peekable();
        let above =
            view.count == 0 || real.peek().is_none_or(|op| *op.key > *view.key(view.count - 1));
        // A leaf that only moves keeps its density, because no key is inserted.
        let moves = real.peek().is_none();
        let fill = if moves || (last && above) { Fill::Append } else { Fill::Even };
        changed |= ops.iter().any(|op| matches!(op.change, Change::Touch));
        for op in real {
            while i < view.count && view.key(i) < &op.key[..] {
                elems.push(page.elem(i));
                i += 1;
            }
            if i < view.count && view.key(i) == &op.key[..] {
                if view.flags(i) != flags {
                    return Err(Error::Incompatible { bucket: text(&self.bucket) });
                }
                shrunk |= match &op.change {
                    Change::Put(value) => value.len() < view.value(i).len(),
                    Change::Delete | Change::Touch => true,
                };
                changed = true;
                i += 1;
            }
            if let Some(elem) = elem(op, flags) {
                elems.push(elem);
                changed = true;
            }
        }
        elems.extend((i..view.count).map(|i| page.elem(i)));
        let may_merge = shrunk || moves;
        Ok(changed.then_some(OpenNode {
            shrunk,
            may_merge,
            ..OpenNode::new(Kind::Leaf, elems, fill)
        }))
    }

    fn apply_branch(
        &mut self,
        page: &Page,
        ops: &[Op],
        flags: u32,
        last: bool,
        depth: usize,
    ) -> Result<Option<OpenNode>> {
        let view = page.view();
        let mut rest = ops;
        let mut changed = false;
        let mut parts = VecDeque::with_capacity(view.count);
        for i in 0..view.count {
            let right = i + 1 == view.count;
            let n = match right || rest.is_empty() {
                true => rest.len(),
                false => rest.partition_point(|op| *op.key < *view.key(i + 1)),
            };
            let (ours, later) = rest.split_at(n);
            rest = later;
            if !ours.is_empty() {
                let child = self.pager.child(page, i, self.base.high_water)?;
                if let Some(open) = self.apply(&child, ours, flags, last && right, depth + 1)? {
                    self.drop_page(&child);
                    parts.push_back(Child::Rewritten(open));
                    changed = true;
                    continue;
                }
            }
            parts.push_back(Child::Unchanged(page.elem(i)));
        }
        if !changed {
            return Ok(None);
        }
        let branch = self.branch(parts)?;
        let shrunk = branch.elems.len() < view.count;
        Ok(Some(OpenNode { shrunk, may_merge: shrunk, ..branch }))
    }

    /// Balances and writes the children of a branch, and returns the branch.
    fn branch(&mut self, parts: VecDeque<Child>) -> Result<OpenNode> {
        let mut branch = OpenNode::new(Kind::Branch, Vec::new(), Fill::Even);
        for part in self.balance(parts)? {
            match part {
                Child::Unchanged(elem) => branch.elems.push(elem),
                // `balance` leaves such a child only if it has no neighbour.
                Child::Rewritten(open) if open.elems.len() < open.kind.elements_min() => {
                    branch.only_child = Some(Box::new(open));
                }
                Child::Rewritten(open) => {
                    branch.fill = open.fill;
                    self.write(&open, &mut branch.elems)?;
                }
            }
        }
        Ok(branch)
    }

    /// Removes empty nodes, and merges nodes that became too small with a neighbour: the right one
    /// if it was rewritten, else the left one, else the right one.
    ///
    /// Rewritten neighbours are also merged if they fit into one page, and leaves that both lost
    /// elements even beyond that. All of them are written anyway, so merging is free. After a
    /// compaction, the leaves are dense and fewer pages are written.
    fn balance(&mut self, mut parts: VecDeque<Child>) -> Result<Vec<Child>> {
        let mut done: Vec<Child> = Vec::with_capacity(parts.len());
        while let Some(part) = parts.pop_front() {
            let Child::Rewritten(open) = part else {
                done.push(part);
                continue;
            };
            if open.is_empty() {
                continue;
            }
            let part = Child::Rewritten;
            let kind = open.kind;
            let (left, right) = match parts.pop_front() {
                Some(right) if self.should_merge(&open, &right) => (part(open), right),
                Some(right @ Child::Rewritten(_)) if self.too_small(&open) => (part(open), right),
                Some(right) if self.too_small(&open) && done.is_empty() => (part(open), right),
                right => {
                    right.into_iter().for_each(|right| parts.push_front(right));
                    let Some(left) = done.pop_if(|_| self.too_small(&open)) else {
                        done.push(part(open));
                        continue;
                    };
                    (left, part(open))
                }
            };
            let left = self.open(left, kind)?;
            let right = self.open(right, kind)?;
            parts.push_front(Child::Rewritten(self.join(left, right)?));
        }
        Ok(done)
    }

    /// Merges two neighbours.
    fn join(&mut self, mut left: OpenNode, right: OpenNode) -> Result<OpenNode> {
        let shrunk = left.shrunk || right.shrunk;
        let may_merge = left.may_merge || right.may_merge;
        // No key was inserted between theirs.
        let fill = if left.may_merge && right.may_merge { Fill::Append } else { right.fill };
        if left.only_child.is_some() || right.only_child.is_some() {
            left = self.branch(left.into_children().chain(right.into_children()).collect())?;
        } else {
            left.elems.extend(right.elems);
        }
        Ok(OpenNode { shrunk, may_merge, fill, ..left })
    }

    /// Whether a rewritten node and its rewritten neighbour should be merged.
    fn should_merge(&self, open: &OpenNode, right: &Child) -> bool {
        let Child::Rewritten(right) = right else { return false };
        let size = node_size(&open.elems) + node_size(&right.elems) - HEADER;
        let dense = open.kind == Kind::Leaf && open.may_merge && right.may_merge;
        let most = if dense { JOINED_PAGES_MAX } else { 1 } * self.pager.page_size;
        (open.may_merge || right.may_merge) && size <= most
    }

    /// Whether a node must be merged. As in bbolt: less than a quarter of a page after a deletion,
    /// or a branch with one child.
    fn too_small(&self, open: &OpenNode) -> bool {
        open.elems.len() < open.kind.elements_min()
            || (open.shrunk && node_size(&open.elems) < self.pager.page_size / 4)
    }

    /// Returns the node of a part. An unchanged node is read and its pages are freed.
    fn open(&mut self, part: Child, kind: Kind) -> Result<OpenNode> {
        let elem = match part {
            Child::Rewritten(open) => return Ok(open),
            Child::Unchanged(elem) => elem,
        };
        // The neighbour of an only child may be a branch that this transaction has just written.
        let page = match self.branches.iter().rposition(|page| page.id == elem.child) {
            Some(at) => self.branches.swap_remove(at),
            None => self.pager.page(elem.child, self.base.high_water)?,
        };
        if page.kind != kind {
            let expected = "a page as deep as its neighbour, so of the same kind";
            return Err(self.pager.damage_error(page.id, expected));
        }
        if page.count == 0 || page.view().key(0) < &elem.key[..] {
            return Err(self.pager.damage_error(page.id, "keys from the parent's key on"));
        }
        self.drop_page(&page);
        Ok(OpenNode::new(kind, page.elems(), Fill::Even))
    }

    /// Cuts a node into pages, writes them, and appends their elements for the branch above.
    fn write(&mut self, open: &OpenNode, entries: &mut Vec<Elem>) -> Result<()> {
        let mut start = 0;
        for end in piece_ends(open.kind, &open.elems, self.pager.page_size, open.fill) {
            let elems = &open.elems[start..end];
            let id = self.write_node(open.kind, elems)?;
            entries.push(Elem::child(elems[0].key.clone(), id));
            start = end;
        }
        Ok(())
    }

    fn write_node(&mut self, kind: Kind, elems: &[Elem]) -> Result<u64> {
        assert!(kind == Kind::Leaf || elems.len() > 1, "a branch has two children or more");
        let pages = node_size(elems).div_ceil(self.pager.page_size) as u64;
        let id = self.free.allocate(pages, self.low).unwrap_or_else(|| {
            self.high_water += pages;
            self.high_water - pages
        });
        if elems.iter().any(|elem| kind == Kind::Branch && elem.child == id) {
            // The id was free. A reference to it means that a page was damaged after the file was
            // opened.
            return Err(self.pager.damage_error(id, "no reference to the page, there is one"));
        }
        self.written.push((id, pages));
        let branch = self.out.node(kind, id, pages, elems)?;
        self.branches.extend(branch);
        Ok(id)
    }

    /// Writes a node as the root of a tree, with as many levels above it as needed. No root has a
    /// single child.
    fn root(&mut self, mut open: OpenNode, inline: bool) -> Result<Root> {
        while let Some(child) = open.only_child {
            open = *child;
        }
        loop {
            match (open.kind, open.elems.len()) {
                (Kind::Branch, 0) => open.kind = Kind::Leaf,
                (Kind::Branch, 1) => return Ok(Root::Page(open.elems[0].child)),
                _ => {}
            }
            if inline && self.fits_inline(&open) {
                return Ok(Root::Inline(open.elems));
            }
            if open.elems.is_empty() {
                return Ok(Root::Page(self.write_node(Kind::Leaf, &[])?));
            }
            let mut elems = Vec::new();
            self.write(&open, &mut elems)?;
            open = OpenNode { kind: Kind::Branch, elems, ..open };
        }
    }

    /// Whether the bucket can be stored inline. As in bbolt: one leaf without nested buckets, at
    /// most a quarter of a page.
    fn fits_inline(&self, open: &OpenNode) -> bool {
        open.kind == Kind::Leaf
            && node_size(&open.elems) <= self.pager.page_size / 4
            && open.elems.iter().all(|elem| elem.flags != FLAG_BUCKET)
    }

    fn drop_page(&mut self, page: &Page) {
        self.freed.push((page.id, page.pages(self.pager.page_size)));
    }

    /// Frees every page of a bucket and of the buckets nested in it.
    fn drop_bucket(&mut self, value: &[u8], depth: usize) -> Result<()> {
        match BucketHeader::read(value).root {
            0 => Ok(()),
            id => {
                let page = self.pager.page(id, self.base.high_water)?;
                self.drop_tree(&page, depth)
            }
        }
    }

    fn drop_tree(&mut self, page: &Page, depth: usize) -> Result<()> {
        if depth >= DEPTH_MAX {
            let expected = format!("a tree at most {DEPTH_MAX} pages deep");
            return Err(self.pager.damage_error(page.id, expected));
        }
        let view = page.view();
        for i in 0..view.count {
            if view.kind == Kind::Branch {
                let child = self.pager.child(page, i, self.base.high_water)?;
                self.drop_tree(&child, depth + 1)?;
            } else if view.flags(i) == FLAG_BUCKET {
                self.drop_bucket(view.value(i), depth + 1)?;
            }
        }
        self.drop_page(page);
        Ok(())
    }
}

/// Returns the element for a put, and `None` for other changes.
fn elem(op: &Op, flags: u32) -> Option<Elem> {
    let Change::Put(value) = &op.change else { return None };
    Some(Elem { key: op.key.clone(), value: value.clone(), flags, child: 0 })
}
