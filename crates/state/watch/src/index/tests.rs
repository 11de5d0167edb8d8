//! Tests of adding, finding and removing watcher groups.

use super::*;

fn matching_slots(index: &mut WatcherIndex, key: &[u8]) -> Vec<u32> {
    let mut slots = Vec::new();
    index.for_each_matching_group(key, |_, group| slots.extend(&group.slots));
    slots.sort_unstable();
    slots
}

#[test]
fn watcher_index_finds_single_key_and_range_watchers() {
    let key_range =
        |key: &'static str, end: &'static str| KeyRange::from_wire(key.into(), end.into());
    let mut index = WatcherIndex::default();
    let single_key_group = index.add(&key_range("a", ""), 1).group;
    let prefix_group = index.add(&key_range("a", "b"), 2).group;
    assert_eq!(
        index.add(&key_range("a", "b"), 3),
        GroupPosition { group: prefix_group, position: 1 },
        "same range, same group"
    );
    let GroupPosition { group: all_keys_group, position } = index.add(&key_range("\0", "\0"), 4);
    assert_eq!(matching_slots(&mut index, b"a"), [1, 2, 3, 4]);
    assert_eq!(matching_slots(&mut index, b"ab"), [2, 3, 4]);
    assert_eq!(matching_slots(&mut index, b"b"), [4]);

    assert_eq!(index.remove(prefix_group, 0), Some(3), "the last watcher fills the gap");
    assert_eq!(index.remove(prefix_group, 0), None);
    assert_eq!(index.remove(single_key_group, 0), None);
    assert_eq!(matching_slots(&mut index, b"a"), [4]);
    assert_eq!(index.remove(all_keys_group, position), None);
    assert_eq!(matching_slots(&mut index, b"a"), [] as [u32; 0]);

    let new_group = index.add(&key_range("a", "b"), 5).group;
    assert!(new_group <= all_keys_group, "group ids are reused");
    assert_eq!(matching_slots(&mut index, b"aa"), [5]);
}

#[test]
fn consecutive_event_positions_are_stored_as_one_range() {
    let positions: Vec<_> = (0..1_000)
        .map(|n| (0, n))
        .chain([(1, 1_000), (1, 1_002)])
        .map(|(batch_index, event_index)| EventPosition { batch_index, event_index })
        .collect();
    let mut matching_events = EventPositions::default();
    for &EventPosition { batch_index, event_index } in &positions {
        matching_events.push(batch_index, event_index);
    }

    assert!(matching_events.iter().eq(positions));
    assert_eq!(matching_events.0.len(), 3);
}
