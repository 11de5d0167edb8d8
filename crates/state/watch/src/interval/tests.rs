//! Tests of the interval tree against a plain list of ranges.

use super::*;

struct ModelRange {
    start: Bytes,
    end: UpperBound,
    group: u32,
}

fn numbered_key(n: u64) -> Bytes {
    Bytes::from(format!("{:03}", n % 300))
}

#[test]
fn interval_tree_matches_linear_search() {
    for seed in 0..20 {
        let mut tree = IntervalTree::default();
        let mut model: Vec<ModelRange> = Vec::new();
        let mut rng_counter = 0;
        let mut next_random = || {
            rng_counter += 1;
            splitmix64(seed << 32 | rng_counter)
        };

        for group in 0..600 {
            if next_random() % 3 == 0 && !model.is_empty() {
                let range = model.swap_remove(next_random() as usize % model.len());
                tree.remove(&range.start, &range.end);
            } else {
                let start = numbered_key(next_random());
                let is_bounded = next_random() % 8 != 0;
                let end = if is_bounded {
                    Some(numbered_key(next_random())).filter(|end| *end > start)
                } else {
                    None
                };
                let existing_range =
                    model.iter().find(|range| range.start == start && range.end == end);
                assert_eq!(tree.get(&start, &end), existing_range.map(|range| range.group));
                if existing_range.is_none() {
                    tree.insert(start.clone(), end.clone(), group);
                    model.push(ModelRange { start, end, group });
                }
            }

            let key = numbered_key(next_random());
            let mut groups = Vec::new();
            tree.for_each_containing(&key, &mut |group| groups.push(group));
            let mut expected_groups: Vec<u32> = model
                .iter()
                .filter(|range| range.start <= key && ends_after(&range.end, &key))
                .map(|range| range.group)
                .collect();
            groups.sort_unstable();
            expected_groups.sort_unstable();
            assert_eq!(groups, expected_groups);
        }
    }
}

#[test]
fn interval_tree_stays_shallow_with_many_sorted_inserts() {
    fn subtree_depth(tree: &IntervalTree, node_id: u32) -> usize {
        if node_id == NO_NODE {
            return 0;
        }
        let node = tree.node(node_id);
        1 + subtree_depth(tree, node.left).max(subtree_depth(tree, node.right))
    }

    let mut tree = IntervalTree::default();
    for n in 0..20_000u32 {
        let start = format!("/registry/{n:06}/");
        let end = format!("/registry/{n:06}0");
        tree.insert(start.into(), Some(end.into()), n);
    }
    assert!(subtree_depth(&tree, tree.root) < 50);

    let mut groups = Vec::new();
    tree.for_each_containing(b"/registry/012345/pod", &mut |group| groups.push(group));
    assert_eq!(groups, [12345]);
}
