//! Flips single bits in a snapshot file. With a checksum, every flip is detected. Without one, a
//! flip is detected, is harmless, or changes one value in a way that only a checksum could reveal.

use std::collections::BTreeMap;
use std::path::Path;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_snapshot_file::{RestoreOptions, read_status};

use crate::support::{
    DATA_DIR, SNAPSHOT_PATH, SampleSnapshot, disk_with_snapshot, initial_members, open_restored_db,
    read_rows, restore_options, run_restore,
};

/// Returns the number of bit flips that each test tries.
fn flip_count() -> u64 {
    mainstay_testing::gate_or_soak(1_000, 5_000)
}

fn small_snapshot() -> SampleSnapshot {
    SampleSnapshot { writes: 12, ..SampleSnapshot::default() }
}

#[test]
fn restore_detects_bit_flip_by_checksum() {
    let snapshot_bytes = small_snapshot().build_file();
    let members = initial_members();
    let default_options = restore_options(&members);

    let mut rng = SimRng::new(5);
    for _ in 0..flip_count() {
        let offset = rng.below(snapshot_bytes.len() as u64) as usize;
        let bit = rng.below(8);
        let mut bytes = snapshot_bytes.clone();
        bytes[offset] ^= 1 << bit;

        let disk = disk_with_snapshot(&bytes);
        let error = run_restore(&disk, &default_options).expect_err("the flip must be detected");
        assert!(error.to_string().starts_with("expected sha256"), "byte {offset}: {error}");
        assert_eq!(disk.paths(), [SNAPSHOT_PATH], "byte {offset}");
    }
}

#[test]
fn bit_flip_without_checksum_is_detected_or_changes_at_most_one_row() {
    let db = small_snapshot().build_db();
    let members = initial_members();
    let skip_hash_options = RestoreOptions { skip_hash_check: true, ..restore_options(&members) };
    let disk = disk_with_snapshot(&db);
    run_restore(&disk, &skip_hash_options).unwrap();
    let path = format!("{DATA_DIR}/member/snap/db");
    let expected_rows = read_rows(&disk, &path);

    let mut rng = SimRng::new(6);
    let mut outcome_counts = BTreeMap::<&str, u64>::new();
    for _ in 0..flip_count() {
        let offset = rng.below(db.len() as u64) as usize;
        let bit = rng.below(8);
        let mut bytes = db.clone();
        bytes[offset] ^= 1 << bit;
        let disk = disk_with_snapshot(&bytes);

        // Reading the status may fail, but must not panic.
        let _ = read_status(&disk, Path::new(SNAPSHOT_PATH));
        let outcome = match run_restore(&disk, &skip_hash_options) {
            Err(_) => {
                assert_eq!(disk.paths(), [SNAPSHOT_PATH], "byte {offset}");
                "found"
            }
            Ok(_) => {
                let actual_rows = read_rows(&disk, &path);
                let extra_rows: Vec<_> = actual_rows
                    .iter()
                    .filter(|(key, _)| !expected_rows.contains_key(*key))
                    .collect();
                let mismatch_count = expected_rows
                    .iter()
                    .filter(|(key, value)| actual_rows.get(*key) != Some(value))
                    .count();
                let changed_count =
                    mismatch_count.max(actual_rows.len().abs_diff(expected_rows.len()));
                assert!(changed_count <= 1, "byte {offset}: {changed_count} rows, {extra_rows:?}");

                // A member must be able to start from every file that a restore accepts.
                open_restored_db(&disk);
                if changed_count == 0 { "harmless" } else { "changed" }
            }
        };
        *outcome_counts.entry(outcome).or_default() += 1;
    }

    eprintln!("{outcome_counts:?}");
    assert!(
        outcome_counts["found"] > flip_count() / 10
            && outcome_counts["harmless"] > flip_count() / 10,
        "{outcome_counts:?}"
    );
    // The format has no redundancy that would reveal a flip inside a key, value or lease.
    assert!(outcome_counts["changed"] < flip_count() / 3, "{outcome_counts:?}");
}
