//! Tests of the key index against a map that keeps the whole history.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_types::RangeEnd;
use proptest::prelude::*;

use super::*;

/// A reference model of the index. For each change of a key, it stores the main revision and
/// whether the key existed afterwards.
#[derive(Default)]
struct IndexModel {
    keys: BTreeMap<Vec<u8>, Vec<(i64, bool)>>,
}

impl IndexModel {
    fn exists(&self, key: &[u8], revision: i64) -> bool {
        let changes = self.keys.get(key).map(Vec::as_slice).unwrap_or_default();
        changes
            .iter()
            .rev()
            .find(|(main, _)| *main <= revision)
            .is_some_and(|(_, is_live)| *is_live)
    }

    fn live_keys(&self, range: &KeyRange, revision: i64) -> Vec<Vec<u8>> {
        let is_live_in_range = |key: &&Vec<u8>| range.contains(key) && self.exists(key, revision);
        self.keys.keys().filter(is_live_in_range).cloned().collect()
    }
}

fn key_from_seed(seed: u16) -> Vec<u8> {
    format!("key-{:04x}", seed % 400).into_bytes()
}

fn range_from_seed(start_seed: u16, end_seed: u16) -> KeyRange {
    let end = match end_seed % 5 {
        0 => RangeEnd::Unbounded,
        1 => RangeEnd::Single,
        _ => RangeEnd::Before(Bytes::from(key_from_seed(end_seed))),
    };
    KeyRange { start: Bytes::from(key_from_seed(start_seed)), end }
}

fn collect_keys(index: &KeyIndex, range: &KeyRange, revision: Option<i64>) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    index.walk(range, revision, &mut |key, _| {
        keys.push(key.to_vec());
        WalkStep::Continue
    });
    keys
}

fn encode_index(index: &KeyIndex) -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();
    let Ok(()) = index.encode::<!>(100, &mut |block| {
        blocks.push(block.to_vec());
        Ok(())
    });
    blocks
}

fn decode_index(blocks: &[Vec<u8>], compact_at: Option<i64>) -> Option<KeyIndex> {
    let mut decoder = crate::IndexDecoder::new(i64::MAX, compact_at);
    for block in blocks {
        decoder.add_block(block)?;
    }
    Some(decoder.finish())
}

/// Builds an index by applying each change in its own revision. A change deletes its key if the
/// flag is set and the key exists, and puts the key otherwise.
fn build_index(changes: &[(Vec<u8>, bool)]) -> KeyIndex {
    let mut index = KeyIndex::default();
    for (main, (key, is_delete)) in (2..).zip(changes) {
        if *is_delete && index.get(key).is_some() {
            index.delete(key, Revision::new(main, 0));
        } else {
            index.put(key, Revision::new(main, 1), 70, LeaseId(main));
        }
    }
    index
}

fn sum_leaf_bytes(node: &IndexNode) -> usize {
    let IndexNode::Branch(branch) = node else { return node.leaf_bytes() };
    branch.children.iter().map(|child| sum_leaf_bytes(&child.node)).sum()
}

#[test]
fn leaf_bytes_follow_splits_copies_and_merges_of_leaves() {
    let puts = (0..400).map(|seed| (key_from_seed(seed * 7), false));
    let deletions = (0..400).map(|seed| (key_from_seed(seed), seed < 100 || seed % 9 > 0));
    let old_index = build_index(&puts.chain(deletions).collect::<Vec<_>>());
    let decoded_index = decode_index(&encode_index(&old_index), None).expect("valid blocks");

    let mut index = old_index.clone();
    let limits = CompactionLimits { examined_keys_max: 400, compacted_keys_max: 400 };
    index.compact(b"", limits, 1_000, &mut |_, _| {});

    assert!(index.leaf_bytes < old_index.leaf_bytes);
    for index in [old_index, decoded_index, index] {
        assert_eq!(index.leaf_bytes, sum_leaf_bytes(&index.root));
    }
}

#[test]
fn compaction_frees_memory_of_deleted_keys_between_surviving_ones() {
    let key = |n: usize| format!("{n:06}-{:050}", 0).into_bytes();
    let puts = (0..10_000).map(|n| (key(n), false));
    let deletions = (0..10_000).filter(|n| n % 50 > 0).map(|n| (key(n), true));
    let mut index = build_index(&puts.chain(deletions).collect::<Vec<_>>());

    compact_in_steps(&mut index, 30_000);
    assert_eq!(index.len(), 200);
    assert!(index.memory_bytes() < 200 * 170, "{}", index.memory_bytes());
}

#[test]
fn long_history_of_one_key_is_compacted_in_short_steps() {
    let mut index = build_index(&vec![(b"key".to_vec(), false); 100_000]);
    let removed_counts = compact_in_steps(&mut index, 90_002);

    assert!(removed_counts.iter().all(|count| *count < 20_000), "{removed_counts:?}");
    assert_eq!(removed_counts.iter().sum::<usize>(), 90_000);
    assert_eq!(index.get_at(b"key", 90_002).map(|state| state.version), Some(90_001));
}

/// Compacts the whole index, and returns the number of changes that each step removed.
fn compact_in_steps(index: &mut KeyIndex, revision: i64) -> Vec<usize> {
    let limits = CompactionLimits { examined_keys_max: 800, compacted_keys_max: 200 };
    let mut removed_counts = Vec::new();
    let mut next_key = Some(Vec::new());
    while let Some(start_key) = next_key {
        let mut removed_count = 0;
        next_key = index.compact(&start_key, limits, revision, &mut |_, _| removed_count += 1);
        removed_counts.push(removed_count);
    }
    removed_counts
}

#[test]
fn long_keys_get_small_leaves() {
    fn largest_leaf_bytes(node: &IndexNode) -> usize {
        let IndexNode::Branch(branch) = node else { return node.leaf_bytes() };
        branch.children.iter().map(|child| largest_leaf_bytes(&child.node)).max().unwrap_or(0)
    }

    for repeat_count in [100, 2_000] {
        let key = |seed: u16| key_from_seed(seed * 7).repeat(repeat_count);
        let puts: Vec<_> = (0..400).map(|seed| (key(seed), false)).collect();
        let index = build_index(&puts);
        let decoded_index = decode_index(&encode_index(&index), None).expect("valid blocks");

        for index in [index, decoded_index] {
            assert!(largest_leaf_bytes(&index.root) < 20_000);
            assert!(puts.iter().all(|(key, _)| index.get(key).is_some()));
        }
    }
}

fn arbitrary_changes() -> impl Strategy<Value = Vec<(Vec<u8>, bool)>> {
    prop::collection::vec((prop::collection::vec(0u8..3, 0..7), any::<bool>()), 1..600)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn index_compacted_while_decoding_equals_index_compacted_in_memory(
        changes in arbitrary_changes(),
        revision in 1i64..600,
    ) {
        let mut index = build_index(&changes);
        let decoded_index =
            decode_index(&encode_index(&index), Some(revision)).expect("valid blocks");
        let no_limits =
            CompactionLimits { examined_keys_max: usize::MAX, compacted_keys_max: usize::MAX };
        index.compact(b"", no_limits, revision, &mut |_, _| {});

        prop_assert_eq!(encode_index(&decoded_index), encode_index(&index));
        prop_assert_eq!(decoded_index.sizes, index.sizes);
        prop_assert_eq!(decoded_index.change_count, index.change_count);
        prop_assert!(changes.iter().all(|(key, _)| decoded_index.get(key) == index.get(key)));
    }

    #[test]
    fn index_decoder_does_not_panic_on_corrupted_byte(
        changes in arbitrary_changes(),
        offset: usize,
        byte: u8,
    ) {
        let mut bytes = encode_index(&build_index(&changes)).concat();
        let offset = offset % bytes.len();
        bytes[offset] = byte;
        decode_index(&[bytes], Some(300));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn key_index_matches_model(
        ops in prop::collection::vec((any::<u16>(), 0u8..10), 1..800),
        queries in prop::collection::vec((any::<u16>(), any::<u16>(), any::<u16>()), 20),
    ) {
        let mut index = KeyIndex::default();
        let mut model = IndexModel::default();
        let mut snapshots = Vec::new();
        let mut revision = 1;
        let mut compact_revision = 0;

        for (seed, op) in ops {
            let key = key_from_seed(seed);
            match op {
                0..=5 => {
                    revision += 1;
                    index.put(&key, Revision::new(revision, 0), revision as usize, LeaseId::NONE);
                    model.keys.entry(key).or_default().push((revision, true));
                }
                6..=7 if model.exists(&key, revision) => {
                    revision += 1;
                    index.delete(&key, Revision::new(revision, 0));
                    model.keys.entry(key).or_default().push((revision, false));
                }
                8 if revision > compact_revision + 5 => {
                    compact_revision = revision - i64::from(seed % 5);
                    let limits = CompactionLimits { examined_keys_max: 7, compacted_keys_max: 3 };
                    let mut next_key = Some(Vec::new());
                    while let Some(start_key) = next_key {
                        next_key =
                            index.compact(&start_key, limits, compact_revision, &mut |_, _| {});
                    }
                }
                9 if seed.is_multiple_of(4) => {
                    index = decode_index(&encode_index(&index), None).expect("valid blocks");
                }
                _ => snapshots.push((index.clone(), revision)),
            }
        }
        snapshots.push((index, revision));

        for (start_seed, end_seed, revision_seed) in queries {
            let range = range_from_seed(start_seed, end_seed);
            let (snapshot, snapshot_revision) =
                &snapshots[usize::from(revision_seed) % snapshots.len()];
            let live_keys = model.live_keys(&range, *snapshot_revision);
            prop_assert_eq!(snapshot.count(&range), live_keys.len());
            prop_assert_eq!(&collect_keys(snapshot, &range, None), &live_keys);

            // Each put above used its revision as its size. A deletion has the size of its key.
            let mut stored_bytes = 0;
            for key in model.keys.keys().filter(|key| range.contains(key)) {
                for change in snapshot.revisions(key) {
                    let is_put = change.version > 0;
                    stored_bytes += if is_put { change.revision as u64 } else { key.len() as u64 };
                }
            }
            let put_bytes = |key: &Vec<u8>| snapshot.get(key).unwrap().mod_revision.main as u64;
            let live_bytes: u64 =
                live_keys.iter().map(put_bytes).sum();
            let sizes = snapshot.sizes(&range);
            prop_assert_eq!(sizes.live_bytes, live_bytes);
            prop_assert_eq!(sizes.stored_bytes, stored_bytes);

            let (latest_snapshot, _) = &snapshots[snapshots.len() - 1];
            let past_revision =
                compact_revision + i64::from(revision_seed) % (revision - compact_revision + 1);
            prop_assert_eq!(
                collect_keys(latest_snapshot, &range, Some(past_revision)),
                model.live_keys(&range, past_revision)
            );
        }
    }
}

#[test]
fn index_stays_usable_after_compaction_removes_all_keys() {
    let mut index = KeyIndex::default();
    for n in 0..5000u32 {
        index.put(
            format!("{n:06}").as_bytes(),
            Revision::new(i64::from(n) + 2, 0),
            9,
            LeaseId::NONE,
        );
    }
    for n in 0..5000u32 {
        index.delete(format!("{n:06}").as_bytes(), Revision::new(i64::from(n) + 6000, 0));
    }

    let mut removed_count = 0;
    let no_limits =
        CompactionLimits { examined_keys_max: usize::MAX, compacted_keys_max: usize::MAX };
    assert_eq!(index.compact(b"", no_limits, 20_000, &mut |_, _| removed_count += 1), None);
    assert_eq!((removed_count, index.len()), (10_000, 0));

    index.put(b"again", Revision::new(20_001, 0), 9, LeaseId::NONE);
    assert_eq!(index.sizes, KeySizes { keys: 1, live_bytes: 9, stored_bytes: 9 });
    assert_eq!(index.count(&KeyRange::from_wire("\0".into(), "\0".into())), 1);
}

#[test]
fn decoded_multi_level_index_supports_lookups_and_inserts() {
    // With 48 entries per node, the one extra key ends up alone in its leaf and its branch.
    let keys: Vec<_> =
        (0..48 * 48 + 1).map(|n| (format!("{:06}", 2 * n).into_bytes(), false)).collect();
    let mut index = decode_index(&encode_index(&build_index(&keys)), None).expect("valid blocks");

    for n in 0..keys.len() {
        index.put(
            format!("{:06}", 2 * n + 1).as_bytes(),
            Revision::new(9_000, n as i64),
            9,
            LeaseId::NONE,
        );
    }

    let all_keys = collect_keys(&index, &KeyRange::from_wire("\0".into(), "\0".into()), None);
    assert_eq!(all_keys.len(), 2 * keys.len());
    assert!(all_keys.is_sorted() && all_keys.iter().all(|key| index.get(key).is_some()));
}
