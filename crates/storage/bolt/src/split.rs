//! Splitting of nodes that have outgrown their page.

use crate::page::{ELEMENTS_MAX, NodeElement, NodeKind, PAGE_HEADER_BYTES, node_size};

/// How full the pages of a split node are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillPolicy {
    /// Fills all pages but the last, for a node that grew at the right edge of its bucket. No keys
    /// are expected to be inserted between the existing ones.
    Append,
    /// Fills pages equally, to about 90% at most, which leaves space for later inserts.
    Even,
}

/// Number of pages to which an appended leaf may grow so that large rows waste less space.
const APPEND_PAGES_MAX: usize = 4;

/// Splits `elements` into chunks, one per node, and returns the exclusive end index of each chunk.
///
/// No chunk is empty. Every chunk of a branch has at least two elements, unless the input has
/// fewer.
pub(crate) fn split_points(
    kind: NodeKind,
    elements: &[NodeElement],
    page_size: usize,
    fill: FillPolicy,
) -> Vec<usize> {
    let total_bytes = node_size(elements);
    if total_bytes <= page_size && elements.len() <= ELEMENTS_MAX {
        return vec![elements.len()];
    }

    let target_bytes = match fill {
        FillPolicy::Append => usize::MAX,
        FillPolicy::Even => {
            let page_count = (total_bytes * 10).div_ceil(page_size * 9);
            total_bytes / page_count
        }
    };
    let min_elements = kind.min_element_count();

    let mut chunk_ends = Vec::new();
    let mut start = 0;
    let mut chunk_bytes = PAGE_HEADER_BYTES;
    for (i, element) in elements.iter().enumerate() {
        let element_count = i - start;
        let is_full =
            chunk_bytes + element.size() > chunk_bytes_max(kind, chunk_bytes, page_size, fill);
        if element_count >= ELEMENTS_MAX
            || (element_count >= min_elements && (is_full || chunk_bytes >= target_bytes))
        {
            chunk_ends.push(i);
            start = i;
            chunk_bytes = PAGE_HEADER_BYTES;
        }
        chunk_bytes += element.size();
    }
    chunk_ends.push(elements.len());

    rebalance_last_chunk(kind, &mut chunk_ends);
    chunk_ends
}

/// Returns the number of bytes to which a node of `chunk_bytes` bytes may grow.
fn chunk_bytes_max(
    kind: NodeKind,
    chunk_bytes: usize,
    page_size: usize,
    fill: FillPolicy,
) -> usize {
    let page_count = chunk_bytes.div_ceil(page_size);
    let capacity = page_count * page_size;

    // If more than a quarter of the space would stay empty, allow a larger node, in which the
    // following rows fill the gap.
    let is_wasteful = (capacity - chunk_bytes) * 4 > capacity;
    if kind == NodeKind::Leaf
        && fill == FillPolicy::Append
        && is_wasteful
        && chunk_bytes > PAGE_HEADER_BYTES
    {
        return page_size * page_count.max(APPEND_PAGES_MAX);
    }
    capacity
}

/// If the last chunk is too short, moves elements to it from the previous chunk, or merges the two.
fn rebalance_last_chunk(kind: NodeKind, chunk_ends: &mut Vec<usize>) {
    let min_elements = kind.min_element_count();
    let [.., last_start, end] = chunk_ends[..] else { return };
    if end - last_start >= min_elements {
        return;
    }

    let previous_start = if chunk_ends.len() > 2 { chunk_ends[chunk_ends.len() - 3] } else { 0 };
    let boundary_index = chunk_ends.len() - 2;
    if last_start - previous_start > min_elements {
        chunk_ends[boundary_index] = end - min_elements;
    } else {
        chunk_ends.remove(boundary_index);
    }
}

#[cfg(test)]
mod tests;
