//! Comparison with a simple model, and for ranges without a plain meaning with etcd's tree.

use proptest::prelude::*;

use super::*;

/// Parses a range. `0` means the zero byte, as in `golden/covers.txt`.
fn range(text: &str) -> (Bytes, Bytes) {
    let (key, end) = text.split_once(',').unwrap();
    let bytes = |text: &str| Bytes::from(text.replace('0', "\0"));
    (bytes(key), bytes(end))
}

#[test]
fn odd_ranges_are_covered_as_in_etcds_tree() {
    let mut yes = 0;
    let mut odd = 0;
    for line in include_str!("../../golden/covers.txt").lines() {
        let mut set = Intervals::default();
        for word in line.split_whitespace() {
            if let Some(granted) = word.strip_prefix('+') {
                let (key, end) = range(granted);
                set.insert(&key, &end);
                continue;
            }
            let (question, answer) = word.strip_prefix('?').unwrap().split_once('=').unwrap();
            let (key, end) = range(question);
            assert_eq!(set.covers(&key, &end).to_string(), answer, "{question} in {line}");
            yes += usize::from(answer == "true");
            let empty = !end.is_empty() && end != "\0" && end <= key;
            odd += usize::from(empty && answer == "true");
        }
    }
    assert!(yes > 500 && odd > 50, "{yes} {odd}");
}

/// Returns whether `point` is in a non-empty range.
fn holds((key, end): &(Bytes, Bytes), point: &Bytes) -> bool {
    match end.as_ref() {
        [] => key == point,
        [0] => key <= point,
        _ => key <= point && point < end,
    }
}

/// Returns whether the granted ranges cover the requested one. The function checks every key in the
/// requested range at which the coverage can change.
pub(crate) fn model(granted: &[(Bytes, Bytes)], asked: &(Bytes, Bytes)) -> bool {
    let places = granted.iter().flat_map(|(key, end)| match end.as_ref() {
        [] => [key.clone(), successor(key)],
        [0] => [key.clone(), key.clone()],
        _ => [key.clone(), end.clone()],
    });
    let mut places = places.chain([asked.0.clone()]).filter(|place| holds(asked, place));
    places.all(|place| granted.iter().any(|range| holds(range, &place)))
}

pub(crate) fn any_key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(prop::sample::select(vec![0, b'a', b'b', 255]), 1..4)
        .prop_map(Bytes::from)
}

/// Generates a non-empty range.
pub(crate) fn non_empty_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    (any_key(), any_key(), 0..8).prop_map(|(a, b, kind)| match kind {
        0 => (a, Bytes::from_static(&[0])),
        1 | 2 => (a, Bytes::new()),
        _ if a < b => (a, b),
        _ if b < a => (b, a),
        _ => (a, Bytes::new()),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn a_range_is_covered_by_the_union(
        granted in prop::collection::vec(non_empty_range(), 0..20),
        asked in prop::collection::vec(non_empty_range(), 1..30),
    ) {
        let mut set = Intervals::default();
        granted.iter().for_each(|(key, end)| set.insert(key, end));
        for question in &asked {
            let (key, end) = question;
            // As an end the zero byte means no end. As the begin of a single key it is an ordinary
            // key.
            prop_assert_eq!(set.covers(key, end), model(&granted, question), "{:?}", question);
        }
    }
}
