//! Splitting of nodes that have outgrown their page.

use crate::page::{ELEMENTS_MAX, Elem, HEADER, Kind, node_size};

/// How full the pages of a split node are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    /// Full pages and a rest, for a node that grew at the right edge of its bucket. No later key
    /// will be inserted in between.
    Append,
    /// Pages of equal size, at most nine tenths full, because later keys may be inserted.
    Even,
}

/// Maximum number of pages of a node with rows of half a page or more, which then waste less space
/// (append only).
const APPEND_PAGES_MAX: usize = 4;

/// Returns the ends of the pieces: `elems[0..ends[0]]`, `elems[ends[0]..ends[1]]` and so on. No
/// piece is empty. The pieces of a branch have at least two elements, if there are two at all.
pub(crate) fn piece_ends(kind: Kind, elems: &[Elem], page_size: usize, fill: Fill) -> Vec<usize> {
    let total = node_size(elems);
    if total <= page_size && elems.len() <= ELEMENTS_MAX {
        return vec![elems.len()];
    }
    let soft = match fill {
        Fill::Append => usize::MAX,
        Fill::Even => {
            let pages = (total * 10).div_ceil(page_size * 9);
            total / pages
        }
    };
    let fewest = kind.elements_min();
    let mut ends = Vec::new();
    let mut start = 0;
    let mut size = HEADER;
    for (i, elem) in elems.iter().enumerate() {
        let count = i - start;
        let full = size + elem.size() > piece_bytes_max(kind, size, page_size, fill);
        if count >= ELEMENTS_MAX || (count >= fewest && (full || size >= soft)) {
            ends.push(i);
            (start, size) = (i, HEADER);
        }
        size += elem.size();
    }
    ends.push(elems.len());
    balance_last(kind, &mut ends);
    ends
}

/// Returns the number of bytes to which a node of `size` bytes may grow.
fn piece_bytes_max(kind: Kind, size: usize, page_size: usize, fill: Fill) -> usize {
    let pages = size.div_ceil(page_size);
    let capacity = pages * page_size;
    // More than a quarter of the space would stay empty. In a larger node, the next rows fill the
    // gap.
    let wasteful = (capacity - size) * 4 > capacity;
    if kind == Kind::Leaf && fill == Fill::Append && wasteful && size > HEADER {
        return page_size * pages.max(APPEND_PAGES_MAX);
    }
    capacity
}

/// If the last piece is too short, moves elements to it from the previous one, or merges both.
fn balance_last(kind: Kind, ends: &mut Vec<usize>) {
    let fewest = kind.elements_min();
    let [.., before, end] = ends[..] else { return };
    if end - before >= fewest {
        return;
    }
    let start = if ends.len() > 2 { ends[ends.len() - 3] } else { 0 };
    let last = ends.len() - 2;
    if before - start > fewest {
        ends[last] = end - fewest;
    } else {
        ends.remove(last);
    }
}

#[cfg(test)]
mod tests;
