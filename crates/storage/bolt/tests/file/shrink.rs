//! Shrinking of a file in use, with snapshots and power cuts.

use std::assert_matches;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mainstay_bolt::{Bolt, BoltReader, Error, ShrinkGoal, ShrinkProgress, WriteBatch};
use mainstay_env::Rng;
use mainstay_env_sim::{CrashEffect, SimDisk};
use mainstay_testing::gate_or_soak;

use crate::crash::AllowedStates;
use crate::support::{BatchGenerator, DB_PATH, DbModel, open, options, read_all_rows};

/// Number of bytes that one commit moves in these tests.
const MOVE_BYTES: u64 = 16 << 10;

/// Randomly starts, stops or continues shrinking. Returns the number of bytes to move.
fn randomize_shrink_state(bolt: &mut Bolt, generator: &mut BatchGenerator) -> u64 {
    match generator.rng.below(12) {
        0..2 => {
            let size = bolt.reader().size();
            let used_bytes = bolt.reader().bytes_in_use();
            let bytes = used_bytes + generator.rng.below(size - used_bytes + 1);
            bolt.start_shrinking(ShrinkGoal { bytes, pack_leaves: generator.rng.one_in(3) });
        }
        2 if generator.rng.one_in(3) => bolt.stop_shrinking(),
        _ => {}
    }

    let move_bytes = if generator.rng.one_in(4) { 0 } else { MOVE_BYTES };
    assert!(bolt.shrink_progress().is_ok() && bolt.take_shrink_error().is_none());
    move_bytes
}

/// Returns the high water marks, in bytes, of the valid meta pages in `file`, the newest first.
fn meta_high_water_marks(file: &[u8], page_size: usize) -> Vec<u64> {
    let read_u64 = |offset: usize| u64::from_le_bytes(file[offset..offset + 8].try_into().unwrap());

    let mut metas = Vec::new();
    for page_offset in [0, page_size] {
        let offset = page_offset + 16;
        let is_checksum_valid = fnv1a(&file[offset..offset + 56]) == read_u64(offset + 56);
        if is_checksum_valid {
            let txid = read_u64(offset + 48);
            let high_water_bytes = read_u64(offset + 40) * page_size as u64;
            metas.push((txid, high_water_bytes));
        }
    }

    metas.sort_unstable_by(|a, b| b.cmp(a));
    metas.into_iter().map(|(_, high_water_bytes)| high_water_bytes).collect()
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns a copy of the file with a damaged newest meta, so that bbolt uses the previous one.
fn copy_with_damaged_newest_meta(disk: &SimDisk, page_size: usize, txid: u64) -> SimDisk {
    let copy = disk.copy();
    let mut bytes = disk.contents(DB_PATH).unwrap();
    bytes[(txid % 2) as usize * page_size + 40] ^= 1;
    copy.install("/fallen-back", &bytes);
    copy
}

/// Commits random batches while shrinking, and compares the db and its snapshots with the model.
/// Returns how often the file was truncated.
fn run_random_batches(seed: u64, page_size: usize, batches: usize) -> u64 {
    let disk = SimDisk::new(seed);
    let mut generator = BatchGenerator::new(seed);
    let mut bolt = open(&disk, page_size);
    let mut model = DbModel::new();
    let mut snapshots: Vec<(BoltReader, DbModel)> = Vec::new();
    let mut truncations = 0;
    let mut previous_len = 0;

    for i in 0..batches {
        let context = format!("seed {seed}, batch {i}");
        let move_bytes = randomize_shrink_state(&mut bolt, &mut generator);
        let previous_txid = bolt.reader().txid();
        let previous_state = model.clone();
        let is_empty_batch = generator.rng.one_in(3);
        let batch =
            if is_empty_batch { WriteBatch::new() } else { generator.next_batch(&mut model) };
        bolt.commit_and_shrink(batch, move_bytes).unwrap();

        let reader = bolt.reader();
        assert_eq!(read_all_rows(&reader), model, "{context}");
        assert_eq!(bolt.check().unwrap(), [], "{context}");

        let file = disk.contents(DB_PATH).unwrap();
        for end in meta_high_water_marks(&file, page_size) {
            assert!(end <= file.len() as u64, "{context}: a meta points past the end of the file");
        }
        if reader.txid() > previous_txid && i > 1 {
            let fallback_disk = copy_with_damaged_newest_meta(&disk, page_size, reader.txid());
            let fallback_db =
                Bolt::open(&fallback_disk, Path::new("/fallen-back"), options(page_size)).unwrap();
            assert_eq!(
                read_all_rows(&fallback_db.reader()),
                previous_state,
                "{context}: older meta"
            );
            assert_eq!(fallback_db.check().unwrap(), [], "{context}");
        }
        truncations += u64::from(file.len() < previous_len);
        previous_len = file.len();

        if generator.rng.one_in(6) {
            snapshots.push((reader, model.clone()));
        } else {
            drop(reader);
        }
        if snapshots.len() > 2 || generator.rng.one_in(4) && !snapshots.is_empty() {
            let index = generator.rng.below(snapshots.len() as u64) as usize;
            let (reader, snapshot_state) = snapshots.remove(index);
            assert_eq!(read_all_rows(&reader), snapshot_state, "{context}: a held reader changed");
            assert_eq!(reader.check().unwrap(), [], "{context}");
            let mut bytes = vec![0; reader.export_db().len() as usize];
            assert_eq!(
                reader.export_db().read_at(0, &mut bytes).unwrap(),
                bytes.len(),
                "{context}"
            );
            disk.install("/copy", &bytes);
            let copy = BoltReader::open(&disk, Path::new("/copy")).unwrap();
            assert_eq!(read_all_rows(&copy), snapshot_state, "{context}: a copy of a held reader");
        }

        if generator.rng.one_in(15) {
            snapshots.clear();
            let sizes_before = (bolt.reader().size(), bolt.reader().bytes_in_use());
            drop(bolt);
            bolt = open(&disk, page_size);
            let sizes_after = (bolt.reader().size(), bolt.reader().bytes_in_use());
            assert_eq!(sizes_before, sizes_after, "{context}: reopening changed the page counts");
        }
    }
    truncations
}

#[test]
fn shrink_preserves_rows_and_snapshots() {
    let truncations: u64 = (100..107)
        .step_by(gate_or_soak(3, 1))
        .map(|seed| run_random_batches(seed, if seed < 104 { 1024 } else { 4096 }, 60))
        .sum();
    assert!(truncations > gate_or_soak(4, 12), "{truncations} truncations");
}

/// Counts the events that a crash test has exercised.
struct CrashCoverage {
    power_cuts: u64,
    truncations: u64,
}

/// Runs random commits, and simulates a power cut before every disk operation, also with torn
/// writes.
fn run_with_power_cuts(seed: u64, commits: usize) -> CrashCoverage {
    let disk = SimDisk::new(seed);
    let allowed_states = Arc::new(Mutex::new(AllowedStates::default()));
    let observer_states = allowed_states.clone();
    let mut step_seed = seed;
    let truncation_count = Arc::new(Mutex::new(0));
    let observer_count = truncation_count.clone();

    disk.observe(move |disk, step| {
        step_seed += 1;
        *observer_count.lock().unwrap() += u64::from(format!("{:?}", step.kind) == "SetLen");
        let crash_effect = CrashEffect::ALL[(step_seed % 4) as usize];
        let context = format!(
            "seed {seed}, cut before step {} ({:?}), {crash_effect:?}",
            step.number, step.kind
        );
        observer_states
            .lock()
            .unwrap()
            .assert_recovers(&disk.crash_with(crash_effect, step_seed), &context);
        let context = context + ", second crash";
        observer_states
            .lock()
            .unwrap()
            .assert_recovers(&disk.crash_with(CrashEffect::Scattered, !step_seed), &context);
    });

    let mut bolt = open(&disk, 1024);
    let mut generator = BatchGenerator::new(seed);
    let mut model = DbModel::new();
    allowed_states.lock().unwrap().acknowledged = Some(model.clone());
    for _ in 0..commits {
        let move_bytes = randomize_shrink_state(&mut bolt, &mut generator);
        let is_empty_batch = generator.rng.one_in(3);
        let batch =
            if is_empty_batch { WriteBatch::new() } else { generator.next_batch(&mut model) };
        allowed_states.lock().unwrap().in_flight = Some(model.clone());
        bolt.commit_and_shrink(batch, move_bytes).unwrap();
        allowed_states.lock().unwrap().acknowledged = Some(model.clone());
        if generator.rng.one_in(8) {
            drop(bolt);
            bolt = open(&disk, 1024);
        }
    }

    let truncations = *truncation_count.lock().unwrap();
    CrashCoverage { power_cuts: allowed_states.lock().unwrap().power_cuts, truncations }
}

#[test]
fn power_cut_at_any_shrink_step_preserves_acknowledged_state() {
    let coverage_by_seed: Vec<_> =
        (20..gate_or_soak(21, 23)).map(|seed| run_with_power_cuts(seed, 40)).collect();
    let power_cuts: u64 = coverage_by_seed.iter().map(|coverage| coverage.power_cuts).sum();
    let truncations: u64 = coverage_by_seed.iter().map(|coverage| coverage.truncations).sum();
    assert!(
        power_cuts > gate_or_soak(300, 1000) && truncations > gate_or_soak(0, 5),
        "{power_cuts} power cuts, {truncations} truncations"
    );
}

fn encode_key(n: u32) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

/// Creates a db with `row_count` values of `value_len` bytes each, committing 1,000 rows at a time.
fn create_filled_db(disk: &SimDisk, row_count: u32, value_len: usize) -> Bolt {
    let mut bolt = open(disk, 4096);
    let value = Bytes::from(vec![7; value_len]);
    for start in (0..row_count).step_by(1000) {
        let mut batch = WriteBatch::new();
        batch.create_bucket(b"key");
        for n in start..row_count.min(start + 1000) {
            batch.put(b"key", encode_key(n), value.clone());
        }
        bolt.commit(batch).unwrap();
    }
    bolt
}

fn delete_rows(bolt: &mut Bolt, key_numbers: impl Iterator<Item = u32>) {
    let mut batch = WriteBatch::new();
    for key_number in key_numbers {
        batch.delete(b"key", encode_key(key_number));
    }
    bolt.commit(batch).unwrap();
}

/// Commits until shrinking is complete. Returns the number of commits.
fn finish_shrinking(bolt: &mut Bolt) -> usize {
    for commits in 0..10_000 {
        match bolt.shrink_progress().unwrap() {
            ShrinkProgress::Inactive => return commits,
            ShrinkProgress::Blocked => panic!("shrinking is blocked although no snapshot is open"),
            ShrinkProgress::Moving | ShrinkProgress::Finishing => {}
        }
        bolt.commit_and_shrink(WriteBatch::new(), 64 << 10).unwrap();
    }
    panic!("shrinking did not finish");
}

#[test]
fn shrink_reclaims_space_of_deleted_rows() {
    let disk = SimDisk::new(1);
    let mut bolt = create_filled_db(&disk, 12_000, 1000);
    let initial_len = disk.contents(DB_PATH).unwrap().len() as u64;
    for iteration in 0..6 {
        delete_rows(&mut bolt, (iteration * 2000..(iteration + 1) * 2000).filter(|n| n % 10 != 0));
    }
    let used_bytes = bolt.reader().bytes_in_use();
    assert!(used_bytes < initial_len / 9, "leaves are too sparse: {used_bytes} of {initial_len}");

    bolt.start_shrinking(ShrinkGoal { bytes: used_bytes + used_bytes / 10, pack_leaves: false });
    let commits = finish_shrinking(&mut bolt);
    assert!(commits < 60, "{commits} commits: no page is moved twice");

    let len = disk.contents(DB_PATH).unwrap().len() as u64;
    assert!(len <= used_bytes + used_bytes / 8, "{len} bytes for {used_bytes} in use");
    assert_eq!(bolt.reader().size(), len);
    assert_eq!(bolt.check().unwrap(), []);
    let rows = read_all_rows(&bolt.reader());
    assert!(
        rows[&b"key"[..]].keys().eq((0..12_000)
            .step_by(10)
            .map(encode_key)
            .collect::<Vec<_>>()
            .iter())
    );
}

#[test]
fn shrink_with_packing_merges_sparse_leaves() {
    let disk = SimDisk::new(2);
    let mut bolt = create_filled_db(&disk, 8_000, 900);
    // Every leaf loses three of its four rows. Neighbours lose them in separate commits, so
    // bbolt's rule merges none of them.
    for iteration in 0..40 {
        delete_rows(&mut bolt, (iteration * 200..(iteration + 1) * 200).filter(|n| n % 8 > 4));
        delete_rows(&mut bolt, (iteration * 200..(iteration + 1) * 200).filter(|n| n % 8 < 3));
    }

    let used_bytes = bolt.reader().bytes_in_use();
    bolt.start_shrinking(ShrinkGoal { bytes: used_bytes, pack_leaves: true });
    finish_shrinking(&mut bolt);
    let packed_bytes = bolt.reader().bytes_in_use();
    assert!(
        packed_bytes * 100 < used_bytes * 80,
        "{used_bytes} bytes in use, {packed_bytes} once packed"
    );
    assert_eq!(bolt.check().unwrap(), []);
}

#[test]
fn live_snapshot_blocks_file_truncation_but_not_commits() {
    let disk = SimDisk::new(3);
    let mut bolt = create_filled_db(&disk, 4_000, 1000);
    let reader = bolt.reader();
    let snapshot_state = read_all_rows(&bolt.reader());
    delete_rows(&mut bolt, (0..4_000).filter(|n| n % 10 != 0));

    bolt.start_shrinking(ShrinkGoal { bytes: bolt.reader().bytes_in_use(), pack_leaves: false });
    for n in 0..200 {
        let mut batch = WriteBatch::new();
        batch.put(b"key", encode_key(n), Bytes::from_static(b"meanwhile"));
        bolt.commit_and_shrink(batch, 64 << 10).unwrap();
    }

    assert_eq!(bolt.shrink_progress().unwrap(), ShrinkProgress::Blocked);
    let len = disk.contents(DB_PATH).unwrap().len() as u64;
    assert!(len >= reader.size(), "cut to {len} below the reader's {}", reader.size());
    assert_eq!(read_all_rows(&reader), snapshot_state);

    drop(reader);
    finish_shrinking(&mut bolt);
    assert!((disk.contents(DB_PATH).unwrap().len() as u64) < len / 3);
}

/// Runs a shrink pass while holding a snapshot that is renewed only when it blocks the pass, like
/// the published view of an idle member. Returns the peak size of the file.
fn shrink_with_live_snapshot(bolt: &mut Bolt, snapshot: &mut BoltReader) -> u64 {
    let mut peak_size = bolt.reader().size();
    let used_bytes = bolt.reader().bytes_in_use();
    bolt.start_shrinking(ShrinkGoal { bytes: used_bytes + used_bytes / 10, pack_leaves: false });

    for _ in 0..1_000 {
        match bolt.shrink_progress().unwrap() {
            ShrinkProgress::Inactive => return peak_size,
            ShrinkProgress::Blocked => *snapshot = bolt.reader(),
            ShrinkProgress::Moving | ShrinkProgress::Finishing => {
                bolt.commit_and_shrink(WriteBatch::new(), 1 << 20).unwrap();
            }
        }
        peak_size = peak_size.max(bolt.reader().size());
    }
    panic!("shrinking did not finish");
}

#[test]
fn shrink_waits_for_snapshot_release_instead_of_growing_file() {
    for seed in 0..gate_or_soak(40, 1_000) {
        let disk = SimDisk::new(seed);
        let mut rng = BatchGenerator::new(seed).rng;
        let value_len = [200, 1_000, 2_500, 4_000, 20_000][seed as usize % 5];
        let row_count = (4 << 20) / value_len as u64;
        let mut bolt = create_filled_db(&disk, row_count as u32, value_len);

        // Pages freed by the first deletion can be reused. Those freed by the second cannot,
        // because the snapshot still uses them.
        let start = rng.below(row_count / 20) as u32;
        delete_rows(&mut bolt, 0..start);
        let mut snapshot = bolt.reader();
        let end = (row_count / 4 + rng.below(row_count / 2)) as u32;
        let keep_one_in = 4 + rng.below(12);
        delete_rows(&mut bolt, (start..end).filter(|_| !rng.one_in(keep_one_in)));
        let size_before = bolt.reader().size();
        let used_bytes = bolt.reader().bytes_in_use();

        // A multi-page leaf may fit only into space that the first pass has freed.
        let first_pass_peak = shrink_with_live_snapshot(&mut bolt, &mut snapshot);
        let second_pass_peak = shrink_with_live_snapshot(&mut bolt, &mut snapshot);
        let peak_size = first_pass_peak.max(second_pass_peak);

        // No pages are reserved for upper branches, nor for the leaf that makes a branch move.
        // A pass that ignored the snapshot would add hundreds of pages.
        assert!(
            peak_size <= size_before + 16 * 4096,
            "seed {seed}: grew from {size_before} to {peak_size} bytes"
        );
        let size_after = bolt.reader().size();
        assert!(
            size_after * 4 <= used_bytes * 5,
            "seed {seed}: {size_after} bytes for {used_bytes} in use"
        );
        assert_eq!(bolt.check().unwrap(), [], "seed {seed}");
    }
}

#[test]
fn shrink_finishes_during_writes_despite_unmovable_leaf() {
    let disk = SimDisk::new(6);
    let mut bolt = create_filled_db(&disk, 2_000, 1000);
    let mut batch = WriteBatch::new();
    batch.put(b"key", encode_key(2_000), Bytes::from(vec![1; 1 << 20]));
    bolt.commit(batch).unwrap();
    delete_rows(&mut bolt, (0..2_000).filter(|n| n % 400 < 200));

    // The large leaf is beyond the target size, but cannot move: each range of free pages is
    // only a fifth of its length.
    bolt.start_shrinking(ShrinkGoal { bytes: 3 << 19, pack_leaves: false });
    let mut is_finished = false;
    for _ in 0..100 {
        // A snapshot of the state before the last commit is always live.
        let _snapshot = bolt.reader();
        let mut batch = WriteBatch::new();
        batch.put(b"key", encode_key(0), Bytes::from_static(b"meanwhile"));
        bolt.commit(batch).unwrap();
        bolt.commit_and_shrink(WriteBatch::new(), 1 << 20).unwrap();
        is_finished = bolt.shrink_progress().unwrap() == ShrinkProgress::Inactive;
        if is_finished {
            break;
        }
    }
    assert!(is_finished);
}

#[test]
fn shrink_falls_back_to_free_pages_beyond_target_size() {
    let disk = SimDisk::new(7);
    let mut bolt = create_filled_db(&disk, 4_000, 1000);
    let snapshot = bolt.reader();
    delete_rows(&mut bolt, 0..3_600);

    bolt.start_shrinking(ShrinkGoal { bytes: bolt.reader().bytes_in_use(), pack_leaves: false });
    bolt.commit_and_shrink(WriteBatch::new(), 64 << 10).unwrap();
    assert_eq!(bolt.shrink_progress().unwrap(), ShrinkProgress::Blocked);
    drop(snapshot);

    // Fill every free page below the target size with new rows.
    let mut batch = WriteBatch::new();
    for n in 0..800 {
        batch.put(b"key", encode_key(n), Bytes::from(vec![7; 1000]));
    }
    bolt.commit(batch).unwrap();

    finish_shrinking(&mut bolt);
    let size = bolt.reader().size();
    let used_bytes = bolt.reader().bytes_in_use();
    assert!(size * 4 <= used_bytes * 5, "{size} bytes for {used_bytes} in use");
}

#[test]
fn shrink_aborts_with_error_on_damaged_leaf() {
    let disk = SimDisk::new(8);
    let mut bolt = create_filled_db(&disk, 1_000, 1000);
    delete_rows(&mut bolt, 0..500);

    // Corrupt the id in the header of page 200, a leaf that holds some of the remaining rows.
    disk.flip_bit(DB_PATH, 200 * 4096, 0);

    bolt.start_shrinking(ShrinkGoal { bytes: bolt.reader().bytes_in_use(), pack_leaves: false });
    finish_shrinking(&mut bolt);
    assert_matches!(bolt.take_shrink_error(), Some(Error::Damaged { page: 200, .. }));
}

#[test]
fn ordinary_commits_truncate_large_free_space_at_end_of_file() {
    let disk = SimDisk::new(4);
    let mut bolt = create_filled_db(&disk, 1_000, 1000);
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"large");
    for n in 0..40 {
        batch.put(b"large", encode_key(n), Bytes::from(vec![1; 1 << 20]));
    }
    bolt.commit(batch).unwrap();

    let mut batch = WriteBatch::new();
    batch.delete_bucket(b"large");
    bolt.commit(batch).unwrap();
    for n in 0..4 {
        let mut batch = WriteBatch::new();
        batch.put(b"key", encode_key(n), Bytes::from_static(b"then"));
        bolt.commit(batch).unwrap();
    }

    let len = disk.contents(DB_PATH).unwrap().len();
    assert!(len < 8 << 20, "{len} bytes");
    assert_eq!(bolt.check().unwrap(), []);
}

#[test]
fn oversized_file_left_by_crash_is_truncated() {
    let disk = SimDisk::new(5);
    let mut bolt = create_filled_db(&disk, 100, 1000);
    let size = bolt.reader().size();
    drop(bolt);

    let mut bytes = disk.contents(DB_PATH).unwrap();
    bytes.resize(200 << 20, 9);
    disk.install(DB_PATH, &bytes);

    bolt = open(&disk, 4096);
    assert_eq!(bolt.shrink_progress().unwrap(), ShrinkProgress::Finishing);
    finish_shrinking(&mut bolt);
    assert!(disk.contents(DB_PATH).unwrap().len() as u64 <= size + (1 << 20));
}
