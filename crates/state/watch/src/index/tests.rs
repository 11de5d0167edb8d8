//! Groups are created, found and removed.

use super::*;

fn matching_groups(index: &mut WatcherIndex, key: &[u8]) -> Vec<u32> {
    let mut members = Vec::new();
    index.matching_groups(key, |_, group| members.extend(&group.members));
    members.sort_unstable();
    members
}

#[test]
fn keys_and_ranges_are_found_together() {
    let b = |text: &'static str| Bytes::from_static(text.as_bytes());
    let wire = |key, end| KeyRange::from_wire(b(key), b(end));
    let mut index = WatcherIndex::default();
    let single = index.add(&wire("a", ""), 1);
    let prefix = index.add(&wire("a", "b"), 2);
    assert_eq!(index.add(&wire("a", "b"), 3), (prefix.0, 1), "same range, same group");
    let all = index.add(&wire("\0", "\0"), 4);
    assert_eq!(matching_groups(&mut index, b"a"), [1, 2, 3, 4]);
    assert_eq!(matching_groups(&mut index, b"ab"), [2, 3, 4]);
    assert_eq!(matching_groups(&mut index, b"b"), [4]);

    assert_eq!(index.remove(prefix.0, 0), Some(3), "the last takes the free place");
    assert_eq!(index.remove(prefix.0, 0), None);
    assert_eq!(index.remove(single.0, 0), None);
    assert_eq!(matching_groups(&mut index, b"a"), [4]);
    assert_eq!(index.remove(all.0, all.1), None);
    assert_eq!(matching_groups(&mut index, b"a"), [] as [u32; 0]);
    let again = index.add(&wire("a", "b"), 5);
    assert!(again.0 <= all.0, "slots are used again");
    assert_eq!(matching_groups(&mut index, b"aa"), [5]);
}

#[test]
fn consecutive_hits_take_one_entry() {
    let positions: Vec<_> = (0..1_000).map(|n| (0, n)).chain([(1, 1_000), (1, 1_002)]).collect();
    let mut hits = Hits::default();
    positions.iter().for_each(|&(batch, event)| hits.push(batch, event));
    assert!(hits.iter().eq(positions));
    assert_eq!(hits.0.len(), 3);
}
