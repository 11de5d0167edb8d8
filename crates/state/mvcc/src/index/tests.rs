//! The index against a map with the whole history.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_types::RangeEnd;
use proptest::prelude::*;

use super::*;

/// Every change of each key: (main revision, exists).
#[derive(Default)]
struct Model {
    keys: BTreeMap<Vec<u8>, Vec<(i64, bool)>>,
}

impl Model {
    fn exists(&self, key: &[u8], at: i64) -> bool {
        let changes = self.keys.get(key).map(Vec::as_slice).unwrap_or_default();
        changes.iter().rev().find(|(main, _)| *main <= at).is_some_and(|(_, live)| *live)
    }

    fn live(&self, range: &KeyRange, at: i64) -> Vec<Vec<u8>> {
        let fits = |k: &&Vec<u8>| range.contains(k) && self.exists(k, at);
        self.keys.keys().filter(fits).cloned().collect()
    }
}

fn key(n: u16) -> Vec<u8> {
    format!("key-{:04x}", n % 400).into_bytes()
}

fn range(a: u16, b: u16) -> KeyRange {
    let end = match b % 5 {
        0 => RangeEnd::Unbounded,
        1 => RangeEnd::Single,
        _ => RangeEnd::Before(Bytes::from(key(b))),
    };
    KeyRange { start: Bytes::from(key(a)), end }
}

fn walked(index: &KeyIndex, range: &KeyRange, at: Option<i64>) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    index.walk(range, at, &mut |key, _| {
        keys.push(key.to_vec());
        Step::Continue
    });
    keys
}

fn encode(index: &KeyIndex) -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();
    let Ok(()) = index.encode::<std::convert::Infallible>(100, &mut |block| {
        blocks.push(block.to_vec());
        Ok(())
    });
    blocks
}

fn decode(blocks: &[Vec<u8>], compact_at: Option<i64>) -> Option<KeyIndex> {
    let mut decoder = crate::IndexDecoder::new(i64::MAX, compact_at);
    blocks.iter().try_for_each(|block| decoder.add_block(block))?;
    Some(decoder.finish())
}

/// Returns an index in which each key is deleted or put, as its number says.
fn index_of(keys: &[(Vec<u8>, bool)]) -> KeyIndex {
    let mut index = KeyIndex::default();
    for (main, (key, deletes)) in (2..).zip(keys) {
        match *deletes && index.get(key).is_some() {
            true => index.delete(key, Revision::new(main, 0)),
            false => drop(index.put(key, Revision::new(main, 1), 70, LeaseId(main))),
        }
    }
    index
}

fn short_keys() -> impl Strategy<Value = Vec<(Vec<u8>, bool)>> {
    prop::collection::vec((prop::collection::vec(0u8..3, 0..7), any::<bool>()), 1..600)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn decoding_compacts_like_a_compaction(keys in short_keys(), at in 1i64..600) {
        let mut index = index_of(&keys);
        let decoded = decode(&encode(&index), Some(at)).expect("intact");
        let all = CompactionLimits { keys: usize::MAX, histories: usize::MAX };
        index.compact(b"", all, at, &mut |_, _| {});
        prop_assert_eq!(encode(&decoded), encode(&index));
        prop_assert_eq!((decoded.sizes, decoded.changes), (index.sizes, index.changes));
        prop_assert!(keys.iter().all(|(key, _)| decoded.get(key) == index.get(key)));
    }

    #[test]
    fn a_changed_byte_does_not_make_the_decoder_panic(keys in short_keys(), at: usize, byte: u8) {
        let mut bytes = encode(&index_of(&keys)).concat();
        let at = at % bytes.len();
        bytes[at] = byte;
        decode(&[bytes], Some(300));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn the_index_agrees_with_the_model(
        ops in prop::collection::vec((any::<u16>(), 0u8..10), 1..800),
        asks in prop::collection::vec((any::<u16>(), any::<u16>(), any::<u16>()), 20),
    ) {
        let mut index = KeyIndex::default();
        let mut model = Model::default();
        let mut snapshots = Vec::new();
        let mut main = 1;
        let mut compacted = 0;
        for (n, what) in ops {
            let key = key(n);
            match what {
                0..=5 => {
                    main += 1;
                    index.put(&key, Revision::new(main, 0), main as usize, LeaseId::NONE);
                    model.keys.entry(key).or_default().push((main, true));
                }
                6..=7 if model.exists(&key, main) => {
                    main += 1;
                    index.delete(&key, Revision::new(main, 0));
                    model.keys.entry(key).or_default().push((main, false));
                }
                8 if main > compacted + 5 => {
                    compacted = main - i64::from(n % 5);
                    let mut from = Some(Vec::new());
                    while let Some(at) = from {
                        from = index.compact(&at, CompactionLimits { keys: 7, histories: 3 }, compacted, &mut |_, _| {});
                    }
                }
                9 if n.is_multiple_of(4) => index = decode(&encode(&index), None).expect("intact"),
                _ => snapshots.push((index.clone(), main)),
            }
        }
        snapshots.push((index, main));
        for (a, b, c) in asks {
            let range = range(a, b);
            let (snapshot, at) = &snapshots[usize::from(c) % snapshots.len()];
            prop_assert_eq!(snapshot.count(&range), model.live(&range, *at).len());
            prop_assert_eq!(walked(snapshot, &range, None), model.live(&range, *at));
            // The size of a put is its revision.
            let keys = model.keys.keys().filter(|key| range.contains(key));
            let size = |key: &Vec<u8>, it: crate::KeySummary| if it.version > 0 { it.revision as u64 } else { key.len() as u64 };
            let stored = keys.flat_map(|key| snapshot.revisions(key).map(move |it| size(key, it)));
            let live = model.live(&range, *at).into_iter().map(|key| snapshot.get(&key).unwrap().modified.main as u64);
            let sizes = snapshot.sizes(&range);
            prop_assert_eq!((sizes.live_bytes, sizes.stored_bytes), (live.sum(), stored.sum()));
            let newest = &snapshots[snapshots.len() - 1].0;
            let past = compacted + i64::from(c) % (main - compacted + 1);
            prop_assert_eq!(walked(newest, &range, Some(past)), model.live(&range, past));
        }
    }
}

#[test]
fn keys_that_all_go_leave_an_empty_tree() {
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
    let mut gone = 0;
    let all = CompactionLimits { keys: usize::MAX, histories: usize::MAX };
    assert_eq!(index.compact(b"", all, 20_000, &mut |_, _| gone += 1), None);
    assert_eq!((gone, index.len()), (10_000, 0));
    index.put(b"again", Revision::new(20_001, 0), 9, LeaseId::NONE);
    assert_eq!(index.sizes, Sizes { keys: 1, live_bytes: 9, stored_bytes: 9 });
    assert_eq!(index.count(&KeyRange::from_wire("\0".into(), "\0".into())), 1);
}

#[test]
fn a_decoded_index_of_several_levels_finds_its_keys_and_takes_new_ones() {
    // The last branch of each level has one child.
    let keys: Vec<_> =
        (0..48 * 48 + 1).map(|n| (format!("{:06}", 2 * n).into_bytes(), false)).collect();
    let mut index = decode(&encode(&index_of(&keys)), None).expect("intact");
    for n in 0..keys.len() {
        index.put(
            format!("{:06}", 2 * n + 1).as_bytes(),
            Revision::new(9_000, n as i64),
            9,
            LeaseId::NONE,
        );
    }
    let all = walked(&index, &KeyRange::from_wire("\0".into(), "\0".into()), None);
    assert_eq!(all.len(), 2 * keys.len());
    assert!(all.is_sorted() && all.iter().all(|key| index.get(key).is_some()));
}
