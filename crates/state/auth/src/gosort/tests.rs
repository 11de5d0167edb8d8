//! Compares the sort with results from Go, recorded by `golden/main.go`.

use super::*;

/// Returns each input list of letters, and the input positions in the order that Go sorts them.
fn golden_cases() -> impl Iterator<Item = (Vec<u8>, Vec<usize>)> {
    include_str!("../../golden/sorts.txt").lines().map(|line| {
        let (letters, positions) = line.split_once(' ').unwrap();
        let positions = positions.split(' ').map(|position| position.parse().unwrap()).collect();
        (letters.as_bytes().to_vec(), positions)
    })
}

#[test]
fn sort_orders_equal_elements_like_go() {
    let mut case_count = 0;
    let mut unstable_count = 0;
    for (letters, expected) in golden_cases() {
        let mut elements: Vec<(u8, usize)> = letters.iter().copied().zip(0..).collect();
        sort(&mut elements, |(a, _), (b, _)| a < b);

        assert!(elements.is_sorted_by_key(|(letter, _)| *letter));
        let positions: Vec<usize> = elements.iter().map(|(_, position)| *position).collect();
        assert_eq!(positions, expected, "{}", String::from_utf8_lossy(&letters));
        case_count += 1;
        unstable_count += usize::from(!elements.is_sorted());
    }

    assert_eq!(case_count, 160);
    assert!(unstable_count > 50, "only {unstable_count} cases differ from a stable sort");
}

#[test]
fn sort_handles_adversarial_input_patterns() {
    // These patterns force quicksort into its fallback paths.
    for len in [0, 1, 2, 12, 13, 49, 50, 51, 300, 2000] {
        let patterns: [fn(usize, usize) -> usize; 5] = [
            |i, _| i,
            |i, len| len - i,
            |i, len| i.min(len - i),
            |i, _| i * 7919 % 101,
            |i, len| if i % 2 == 0 { i } else { len - i },
        ];
        for pattern in patterns {
            let mut data: Vec<usize> = (0..len).map(|i| pattern(i, len)).collect();
            let mut expected = data.clone();
            expected.sort_unstable();
            sort(&mut data, |a, b| a < b);
            assert_eq!(data, expected);
        }
    }
}

#[test]
fn heap_sort_fallback_sorts_input() {
    let mut data: Vec<usize> = (0..500).map(|i| i * 7919 % 101).collect();
    let len = data.len();
    let mut sorter = Sorter { data: &mut data, is_less: |a: &usize, b: &usize| a < b };
    sorter.heap_sort(0, len);
    assert!(data.is_sorted());
}
