//! The chunks of a split node cover the node, fit into their pages, and have enough elements.

use bytes::Bytes;
use mainstay_env::Rng;
use mainstay_env_sim::SimRng;

use super::{FillPolicy, split_points};
use crate::page::{NodeElement, NodeKind, node_size};

fn random_elements(
    rng: &mut SimRng,
    count: u64,
    max_key_len: u64,
    max_value_len: u64,
) -> Vec<NodeElement> {
    let mut random_element = |_| {
        let key = Bytes::from(vec![1; 1 + rng.below(max_key_len) as usize]);
        let value = Bytes::from(vec![2; rng.below(max_value_len) as usize]);
        NodeElement { key, value, flags: 0, child: 7 }
    };
    (0..count).map(&mut random_element).collect()
}

#[test]
fn node_split_covers_all_elements_within_size_limits() {
    let mut rng = SimRng::new(1);
    for iteration in 0..3000 {
        let kind = if iteration % 2 == 0 { NodeKind::Leaf } else { NodeKind::Branch };
        let fill = if iteration % 3 == 0 { FillPolicy::Append } else { FillPolicy::Even };
        let count = 2 + rng.below(300);
        let max_key_len = [20, 400, 5000][rng.below(3) as usize];
        let max_value_len = if kind == NodeKind::Leaf { [30, 900, 9000][iteration % 3] } else { 1 };
        let elements = random_elements(&mut rng, count, max_key_len, max_value_len);

        // bbolt panics on a branch with one child. The limit is hard-coded, so that this test
        // also catches a mistake in `min_element_count`.
        let min_elements = if kind == NodeKind::Branch { 2 } else { 1 };
        let chunk_ends = split_points(kind, &elements, 4096, fill);
        assert_eq!(chunk_ends.last(), Some(&elements.len()));

        let mut start = 0;
        for end in chunk_ends {
            let chunk = &elements[start..end];
            assert!(chunk.len() >= min_elements, "{kind:?} of {}", chunk.len());
            let size = node_size(chunk);
            let max_element_size = chunk.iter().map(NodeElement::size).max().unwrap_or(0);
            if fill == FillPolicy::Even && kind == NodeKind::Leaf && chunk.len() > 1 {
                assert!(size <= 4096, "{size} bytes in one chunk");
            }
            assert!(size <= 4 * 4096 + 3 * max_element_size, "{size} bytes in one chunk");
            start = end;
        }
    }
}

#[test]
fn splitting_appended_rows_fills_pages_above_70_percent() {
    let mut rng = SimRng::new(2);
    for value_len in [10, 100, 500, 1100, 1500, 2100, 3000, 5000, 9000, 100_000] {
        let rows: Vec<_> = (0..400)
            .map(|_| NodeElement {
                value: vec![0; value_len].into(),
                ..random_elements(&mut rng, 1, 17, 1).remove(0)
            })
            .collect();

        let mut start = 0;
        let mut page_count = 0;
        for end in split_points(NodeKind::Leaf, &rows, 4096, FillPolicy::Append) {
            page_count += node_size(&rows[start..end]).div_ceil(4096);
            start = end;
        }

        let fill_ratio = node_size(&rows) as f64 / (page_count * 4096) as f64;
        assert!(fill_ratio > 0.7, "{value_len} bytes per row: {fill_ratio:.2} of the pages used");
    }
}
