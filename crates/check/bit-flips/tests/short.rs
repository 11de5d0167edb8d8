//! Tests a few bit flips of every kind. For a thorough run, use `flips --flips 10000`.

use mainstay_bit_flips::{
    BitFlip, DataDirFixture, FlipKind, FlipOutcome, FlipOutcomeCounts, classify,
};

#[test]
fn random_bit_flips_are_detected_or_harmless() {
    let fixture = DataDirFixture::new(1);
    let mut counts = FlipOutcomeCounts::default();
    for number in 0..150 {
        let flip = BitFlip::draw(&fixture, 1, number, None);
        let outcome = classify(&fixture, &flip);
        assert!(!matches!(outcome, FlipOutcome::Wrong(_)), "number {number}: {flip}\n{outcome:?}");
        counts.record(flip.kind, &outcome);
    }
    assert!(counts.to_string().contains("Wal: "), "{counts}");
}

/// Tests the checker itself: without page checksums, a member accepts a damaged db.
#[test]
fn checker_reports_wrong_responses_without_page_checksums() {
    let fixture = DataDirFixture::new(2);
    let disk = fixture.disk.copy();
    let checksums_path = disk.paths().into_iter().find(|path| path.ends_with("/pages")).unwrap();
    disk.install(&checksums_path, b"");
    let unprotected_fixture = DataDirFixture { disk, ..fixture };

    let wrong_count = (0..60)
        .filter(|number| {
            let flip = BitFlip::draw(&unprotected_fixture, 2, *number, Some(FlipKind::Db));
            matches!(classify(&unprotected_fixture, &flip), FlipOutcome::Wrong(_))
        })
        .count();
    assert!(wrong_count > 10, "only {wrong_count} wrong responses were detected");
}

/// Also shows that the fixture's index checkpoint is valid, so that startup really loads it.
#[test]
fn startup_discards_index_checkpoint_only_if_damaged() {
    let fixture = DataDirFixture::new(1);
    let draw_flip = |number, kind| BitFlip::draw(&fixture, 1, number, Some(kind));
    for number in 0..10 {
        assert_eq!(classify(&fixture, &draw_flip(number, FlipKind::Index)), FlipOutcome::Healed);
    }

    // Flipping a padding byte after the end of the checkpoint does not damage it.
    let padding_flip =
        BitFlip { offset: fixture.index_checkpoint.len() as u64, ..draw_flip(0, FlipKind::Index) };
    let index_checkpoint = [&fixture.index_checkpoint[..], &[0]].concat();
    let padded_fixture = DataDirFixture { index_checkpoint, ..fixture };
    assert_eq!(classify(&padded_fixture, &padding_flip), FlipOutcome::Harmless);
}
