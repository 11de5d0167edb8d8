//! One flipped bit anywhere in a snapshot file. With the checksum, the file is refused. Without it,
//! the flip is found, harmless, or changes one value, which only the checksum can reveal.

use std::collections::BTreeMap;
use std::path::Path;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_snapshot_file::{Restore, status};

use crate::support::{
    DATA, FILE, Sample, disk_with, initial_members, open, restore_options, rows, run_restore,
};

/// Returns the number of flips with the checksum, and of those without.
fn flips() -> u64 {
    mainstay_testing::gate_or_soak(1_000, 5_000)
}

fn small() -> Sample {
    Sample { writes: 12, ..Sample::default() }
}

#[test]
fn a_flipped_bit_is_refused() {
    let file = small().file();
    let founders = initial_members();
    let usual = restore_options(&founders);
    let mut rng = SimRng::new(5);
    for _ in 0..flips() {
        let at = rng.below(file.len() as u64) as usize;
        let bit = rng.below(8);
        let mut bytes = file.clone();
        bytes[at] ^= 1 << bit;
        let disk = disk_with(&bytes);
        let error = run_restore(&disk, &usual).expect_err("a flipped bit");
        assert!(error.to_string().starts_with("expected sha256"), "byte {at}: {error}");
        assert_eq!(disk.paths(), [FILE], "byte {at}");
    }
}

#[test]
fn a_flipped_bit_without_checksum_is_found_or_harmless() {
    let db = small().db();
    let founders = initial_members();
    let skipping = Restore { skip_hash_check: true, ..restore_options(&founders) };
    let disk = disk_with(&db);
    run_restore(&disk, &skipping).unwrap();
    let path = format!("{DATA}/member/snap/db");
    let whole = rows(&disk, &path);
    let mut rng = SimRng::new(6);
    let mut seen = BTreeMap::<&str, u64>::new();
    for _ in 0..flips() {
        let at = rng.below(db.len() as u64) as usize;
        let bit = rng.below(8);
        let mut bytes = db.clone();
        bytes[at] ^= 1 << bit;
        let disk = disk_with(&bytes);
        // Only a panic would matter.
        let _ = status(&disk, Path::new(FILE));
        let outcome = match run_restore(&disk, &skipping) {
            Err(_) => {
                assert_eq!(disk.paths(), [FILE], "byte {at}");
                "found"
            }
            Ok(_) => {
                let found = rows(&disk, &path);
                let other = found.iter().filter(|(place, _)| !whole.contains_key(*place));
                let strange: Vec<_> = other.collect();
                let differ = whole.iter().filter(|(place, value)| found.get(*place) != Some(value));
                let differ = differ.count().max(found.len().abs_diff(whole.len()));
                assert!(differ <= 1, "byte {at}: {differ} rows, {strange:?}");
                // A start accepts every file that a restore accepts.
                open(&disk);
                if differ == 0 { "harmless" } else { "changed" }
            }
        };
        *seen.entry(outcome).or_default() += 1;
    }
    eprintln!("{seen:?}");
    assert!(seen["found"] > flips() / 10 && seen["harmless"] > flips() / 10, "{seen:?}");
    // Bytes of values, of keys in them, of leases: nothing in the format reveals their change.
    assert!(seen["changed"] < flips() / 3, "{seen:?}");
}
