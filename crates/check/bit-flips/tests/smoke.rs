//! Tests a few bit flips of every kind. For a thorough run, use `flips --flips 10000`.

use mainstay_bit_flips::{
    BitFlip, DataDirFixture, FlipKind, FlipOutcome, FlipOutcomeCounts, classify,
};

#[test]
fn random_bit_flips_are_detected_or_harmless() {
    let fixture = DataDirFixture::new(1);
    let mut counts = FlipOutcomeCounts::default();
    for flip_number in 0..150 {
        let flip = BitFlip::random(&fixture, 1, flip_number, None);
        let outcome = classify(&fixture, &flip);
        assert!(
            !matches!(outcome, FlipOutcome::Wrong(_)),
            "number {flip_number}: {flip}\n{outcome:?}"
        );
        counts.record(flip.kind, &outcome);
    }
    assert!(counts.to_string().contains("Wal: "), "{counts}");
}

/// Tests the checker itself: without page checksums, a member accepts a damaged db.
#[test]
fn bit_flips_cause_wrong_responses_if_page_checksums_are_missing() {
    let fixture = DataDirFixture::new(2);
    let disk = fixture.disk.copy();
    let checksums_path = disk.paths().into_iter().find(|path| path.ends_with("/pages")).unwrap();
    disk.install(&checksums_path, b"");
    let unprotected_fixture = DataDirFixture { disk, ..fixture };

    let wrong_count = (0..60)
        .filter(|flip_number| {
            let flip = BitFlip::random(&unprotected_fixture, 2, *flip_number, Some(FlipKind::Db));
            matches!(classify(&unprotected_fixture, &flip), FlipOutcome::Wrong(_))
        })
        .count();
    assert!(wrong_count > 10, "only {wrong_count} wrong responses were detected");
}

/// Also shows that the fixture's index checkpoint is valid, so that startup really loads it.
#[test]
fn startup_discards_index_checkpoint_only_if_damaged() {
    let fixture = DataDirFixture::new(1);
    let random_flip = |flip_number, kind| BitFlip::random(&fixture, 1, flip_number, Some(kind));
    for flip_number in 0..10 {
        assert_eq!(
            classify(&fixture, &random_flip(flip_number, FlipKind::Index)),
            FlipOutcome::Healed
        );
    }

    // Flipping a padding byte after the end of the checkpoint does not damage it.
    let padding_flip = BitFlip {
        offset: fixture.index_checkpoint.len() as u64,
        ..random_flip(0, FlipKind::Index)
    };
    let index_checkpoint = [&fixture.index_checkpoint[..], &[0]].concat();
    let padded_fixture = DataDirFixture { index_checkpoint, ..fixture };
    assert_eq!(classify(&padded_fixture, &padding_flip), FlipOutcome::Harmless);
}
