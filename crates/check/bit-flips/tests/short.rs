//! Tests a few flips of every kind. `flips --flips 10000` is the long run.

use mainstay_bit_flips::{Fixture, Flip, Kind, Outcome, OutcomeCounts, classify};

#[test]
fn every_flipped_bit_is_found_or_harmless() {
    let made = Fixture::new(1);
    let mut tally = OutcomeCounts::default();
    for number in 0..150 {
        let flip = Flip::draw(&made, 1, number, None);
        let outcome = classify(&made, &flip);
        assert!(!matches!(outcome, Outcome::Wrong(_)), "number {number}: {flip}\n{outcome:?}");
        tally.count(flip.kind, &outcome);
    }
    assert!(tally.to_string().contains("Wal: "), "{tally}");
}

/// Tests the checker itself: without page checksums, a member accepts a damaged db.
#[test]
fn without_checksums_the_judge_complains() {
    let made = Fixture::new(2);
    let disk = made.disk.copy();
    let sums = disk.paths().into_iter().find(|path| path.ends_with("/pages")).unwrap();
    disk.install(&sums, b"");
    let blind = Fixture { disk, ..made };
    let wrong = (0..60)
        .filter(|number| {
            let flip = Flip::draw(&blind, 2, *number, Some(Kind::Db));
            matches!(classify(&blind, &flip), Outcome::Wrong(_))
        })
        .count();
    assert!(wrong > 10, "{wrong} wrong answers were noticed");
}

/// Tests the fixture: a start uses its checkpoint, unless a bit of it is flipped.
#[test]
fn only_a_damaged_checkpoint_of_the_index_is_dropped() {
    let made = Fixture::new(1);
    let flip = |number, kind| Flip::draw(&made, 1, number, Some(kind));
    for number in 0..10 {
        assert_eq!(classify(&made, &flip(number, Kind::Index)), Outcome::Healed);
    }
    let behind_the_end = Flip { at: made.index.len() as u64, ..flip(0, Kind::Index) };
    let index = [&made.index[..], &[0]].concat();
    assert_eq!(classify(&Fixture { index, ..made }, &behind_the_end), Outcome::Harmless);
}
