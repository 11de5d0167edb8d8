//! Shrinking of a file in use, with snapshots and power cuts.

use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mainstay_bolt::{Bolt, Error, Goal, Reader, ShrinkProgress, WriteBatch};
use mainstay_env::Rng;
use mainstay_env_sim::{SimDisk, Unsynced};
use mainstay_testing::gate_or_soak;

use crate::crash::AllowedStates;
use crate::support::{Generator, PATH, State, open, options, read_all};

/// Number of bytes that one commit moves in these tests.
const SLICE: u64 = 16 << 10;

/// Randomly starts, stops or continues shrinking. Returns the number of bytes to move.
fn change_shrinking(bolt: &mut Bolt, generator: &mut Generator) -> u64 {
    match generator.rng.below(12) {
        0..2 => {
            let size = bolt.reader().size();
            let in_use = bolt.reader().in_use();
            let bytes = in_use + generator.rng.below(size - in_use + 1);
            bolt.shrink(Goal { bytes, pack: generator.rng.one_in(3) });
        }
        2 if generator.rng.one_in(3) => bolt.stop_shrinking(),
        _ => {}
    }
    let moved = if generator.rng.one_in(4) { 0 } else { SLICE };
    assert!(bolt.shrink_progress().is_ok() && bolt.take_shrink_error().is_none());
    moved
}

/// Returns the high water marks, in bytes, of the valid metas in `file`, the newest first.
fn ends(file: &[u8], page_size: usize) -> Vec<u64> {
    let number = |at: usize| u64::from_le_bytes(file[at..at + 8].try_into().unwrap());
    let mut metas: Vec<_> = [0, page_size]
        .map(|at| at + 16)
        .iter()
        .filter(|at| fnv1a(&file[**at..**at + 56]) == number(**at + 56))
        .map(|at| (number(at + 48), number(at + 40) * page_size as u64))
        .collect();
    metas.sort_unstable_by(|a, b| b.cmp(a));
    metas.into_iter().map(|(_, end)| end).collect()
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns a copy of the file with a damaged newest meta, so that bbolt uses the previous one.
fn without_newest_meta(disk: &SimDisk, page_size: usize, txid: u64) -> SimDisk {
    let copy = disk.copy();
    let mut bytes = disk.contents(PATH).unwrap();
    bytes[(txid % 2) as usize * page_size + 40] ^= 1;
    copy.install("/fallen-back", &bytes);
    copy
}

fn run(seed: u64, page_size: usize, batches: usize) -> u64 {
    let disk = SimDisk::new(seed);
    let mut generator = Generator::new(seed);
    let mut bolt = open(&disk, page_size);
    let mut state = State::new();
    let mut held: Vec<(Reader, State)> = Vec::new();
    let mut cuts = 0;
    let mut len = 0;
    for i in 0..batches {
        let what = format!("seed {seed}, batch {i}");
        let bytes = change_shrinking(&mut bolt, &mut generator);
        let before = (bolt.reader().txid(), state.clone());
        let empty = generator.rng.one_in(3);
        let batch = if empty { WriteBatch::new() } else { generator.batch(&mut state) };
        bolt.commit_moving(batch, bytes).unwrap();
        let reader = bolt.reader();
        assert_eq!(read_all(&reader), state, "{what}");
        assert_eq!(bolt.check().unwrap(), [], "{what}");
        let file = disk.contents(PATH).unwrap();
        for end in ends(&file, page_size) {
            assert!(end <= file.len() as u64, "{what}: a meta reaches behind the file");
        }
        if reader.txid() > before.0 && i > 1 {
            let fallen = without_newest_meta(&disk, page_size, reader.txid());
            let old = Bolt::open(&fallen, Path::new("/fallen-back"), options(page_size)).unwrap();
            assert_eq!(read_all(&old.reader()), before.1, "{what}: the state before is whole");
            assert_eq!(old.check().unwrap(), [], "{what}");
        }
        cuts += u64::from(file.len() < len);
        len = file.len();
        if generator.rng.one_in(6) {
            held.push((reader, state.clone()));
        } else {
            drop(reader);
        }
        if held.len() > 2 || generator.rng.one_in(4) && !held.is_empty() {
            let n = generator.rng.below(held.len() as u64) as usize;
            let (reader, then) = held.remove(n);
            assert_eq!(read_all(&reader), then, "{what}: a held reader changed");
            assert_eq!(reader.check().unwrap(), [], "{what}");
            let mut bytes = vec![0; reader.file_image().len() as usize];
            assert_eq!(reader.file_image().read_at(0, &mut bytes).unwrap(), bytes.len(), "{what}");
            disk.install("/copy", &bytes);
            let copy = Reader::open(&disk, Path::new("/copy")).unwrap();
            assert_eq!(read_all(&copy), then, "{what}: a copy of a held reader");
        }
        if generator.rng.one_in(15) {
            held.clear();
            let before = (bolt.reader().size(), bolt.reader().in_use());
            drop(bolt);
            bolt = open(&disk, page_size);
            let after = (bolt.reader().size(), bolt.reader().in_use());
            assert_eq!(before, after, "{what}: the walk finds what the writer counted");
        }
    }
    cuts
}

#[test]
fn rows_and_readers_stay_while_the_file_shrinks() {
    let cuts: u64 = (100..107)
        .step_by(gate_or_soak(3, 1))
        .map(|seed| run(seed, if seed < 104 { 1024 } else { 4096 }, 60))
        .sum();
    assert!(cuts > gate_or_soak(4, 12), "{cuts} cuts");
}

/// Runs random commits, and simulates a power cut before every disk operation, also with torn
/// writes.
fn trace(seed: u64, commits: usize) -> (u64, u64) {
    let disk = SimDisk::new(seed);
    let allowed = Arc::new(Mutex::new(AllowedStates::default()));
    let judge = allowed.clone();
    let mut step_seed = seed;
    let cut_steps = Arc::new(Mutex::new(0));
    let cuts = cut_steps.clone();
    disk.observe(move |disk, step| {
        step_seed += 1;
        *cuts.lock().unwrap() += u64::from(format!("{:?}", step.kind) == "SetLen");
        let way = Unsynced::ALL[(step_seed % 4) as usize];
        let what =
            format!("seed {seed}, cut before step {} ({:?}), {way:?}", step.number, step.kind);
        judge.lock().unwrap().check_after_cut(&disk.crash_with(way, step_seed), &what);
        let what = what + ", second throw";
        judge
            .lock()
            .unwrap()
            .check_after_cut(&disk.crash_with(Unsynced::Scattered, !step_seed), &what);
    });
    let mut bolt = open(&disk, 1024);
    let mut generator = Generator::new(seed);
    let mut state = State::new();
    allowed.lock().unwrap().acknowledged = Some(state.clone());
    for _ in 0..commits {
        let bytes = change_shrinking(&mut bolt, &mut generator);
        let empty = generator.rng.one_in(3);
        let batch = if empty { WriteBatch::new() } else { generator.batch(&mut state) };
        allowed.lock().unwrap().in_flight = Some(state.clone());
        bolt.commit_moving(batch, bytes).unwrap();
        allowed.lock().unwrap().acknowledged = Some(state.clone());
        if generator.rng.one_in(8) {
            drop(bolt);
            bolt = open(&disk, 1024);
        }
    }
    let shortened = *cut_steps.lock().unwrap();
    (allowed.lock().unwrap().cuts, shortened)
}

#[test]
fn a_power_cut_at_any_step_of_shrinking_loses_nothing() {
    let found: Vec<_> = (20..gate_or_soak(21, 23)).map(|seed| trace(seed, 40)).collect();
    let cuts: u64 = found.iter().map(|(cuts, _)| cuts).sum();
    let shortened: u64 = found.iter().map(|(_, shortened)| shortened).sum();
    assert!(
        cuts > gate_or_soak(300, 1000) && shortened > gate_or_soak(0, 5),
        "{cuts} power cuts, {shortened} cuts of the file"
    );
}

fn key(n: u32) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

/// Creates a file of `rows` rows of `bytes` bytes each, in commits of a thousand rows.
fn filled(disk: &SimDisk, rows: u32, bytes: usize) -> Bolt {
    let mut bolt = open(disk, 4096);
    let value = Bytes::from(vec![7; bytes]);
    for first in (0..rows).step_by(1000) {
        let mut batch = WriteBatch::new();
        batch.create_bucket(b"key");
        for n in first..rows.min(first + 1000) {
            batch.put(b"key", key(n), value.clone());
        }
        bolt.commit(batch).unwrap();
    }
    bolt
}

fn delete(bolt: &mut Bolt, numbers: impl Iterator<Item = u32>) {
    let mut batch = WriteBatch::new();
    numbers.for_each(|n| batch.delete(b"key", key(n)));
    bolt.commit(batch).unwrap();
}

/// Commits until shrinking is complete. Returns the number of commits.
fn finish_shrinking(bolt: &mut Bolt) -> usize {
    for commits in 0..10_000 {
        match bolt.shrink_progress().unwrap() {
            ShrinkProgress::Inactive => return commits,
            ShrinkProgress::Blocked => panic!("nobody reads"),
            ShrinkProgress::Moving | ShrinkProgress::Finishing => {}
        }
        bolt.commit_moving(WriteBatch::new(), 64 << 10).unwrap();
    }
    panic!("no end of it");
}

#[test]
fn nine_tenths_deleted_give_nine_tenths_back() {
    let disk = SimDisk::new(1);
    let mut bolt = filled(&disk, 12_000, 1000);
    let full = disk.contents(PATH).unwrap().len() as u64;
    for part in 0..6 {
        delete(&mut bolt, (part * 2000..(part + 1) * 2000).filter(|n| n % 10 != 0));
    }
    let in_use = bolt.reader().in_use();
    assert!(in_use < full / 9, "what is left is dense: {in_use} of {full}");
    bolt.shrink(Goal { bytes: in_use + in_use / 10, pack: false });
    let commits = finish_shrinking(&mut bolt);
    assert!(commits < 60, "{commits} commits: no page is moved twice");
    let len = disk.contents(PATH).unwrap().len() as u64;
    assert!(len <= in_use + in_use / 8, "{len} bytes for {in_use} in use");
    assert_eq!(bolt.reader().size(), len);
    assert_eq!(bolt.check().unwrap(), []);
    let rows = read_all(&bolt.reader());
    assert!(
        rows[&b"key"[..]].keys().eq((0..12_000).step_by(10).map(key).collect::<Vec<_>>().iter())
    );
}

#[test]
fn sparse_leaves_are_packed_when_asked() {
    let disk = SimDisk::new(2);
    let mut bolt = filled(&disk, 8_000, 900);
    // Every second leaf loses three of four rows, each in a separate commit, so bbolt's rule merges
    // none of them.
    for part in 0..40 {
        delete(&mut bolt, (part * 200..(part + 1) * 200).filter(|n| n % 8 > 4));
        delete(&mut bolt, (part * 200..(part + 1) * 200).filter(|n| n % 8 < 3));
    }
    let in_use = bolt.reader().in_use();
    bolt.shrink(Goal { bytes: in_use, pack: true });
    finish_shrinking(&mut bolt);
    let packed = bolt.reader().in_use();
    assert!(packed * 100 < in_use * 80, "{in_use} bytes in use, {packed} once packed");
    assert_eq!(bolt.check().unwrap(), []);
}

#[test]
fn a_reader_holds_the_end_of_the_file_and_nobody_waits() {
    let disk = SimDisk::new(3);
    let mut bolt = filled(&disk, 4_000, 1000);
    let reader = bolt.reader();
    let then = read_all(&bolt.reader());
    delete(&mut bolt, (0..4_000).filter(|n| n % 10 != 0));
    bolt.shrink(Goal { bytes: bolt.reader().in_use(), pack: false });
    for n in 0..200 {
        let mut batch = WriteBatch::new();
        batch.put(b"key", key(n), Bytes::from_static(b"meanwhile"));
        bolt.commit_moving(batch, 64 << 10).unwrap();
    }
    assert_eq!(bolt.shrink_progress().unwrap(), ShrinkProgress::Blocked);
    let len = disk.contents(PATH).unwrap().len() as u64;
    assert!(len >= reader.size(), "cut to {len} below the reader's {}", reader.size());
    assert_eq!(read_all(&reader), then);
    drop(reader);
    finish_shrinking(&mut bolt);
    assert!((disk.contents(PATH).unwrap().len() as u64) < len / 3);
}

/// Runs a pass beside a snapshot that is renewed only when the pass waits for it, like the
/// published view of an idle member. Returns the largest size of the file meanwhile.
fn pass_beside(bolt: &mut Bolt, snapshot: &mut Reader) -> u64 {
    let mut most = bolt.reader().size();
    let in_use = bolt.reader().in_use();
    bolt.shrink(Goal { bytes: in_use + in_use / 10, pack: false });
    for _ in 0..1_000 {
        match bolt.shrink_progress().unwrap() {
            ShrinkProgress::Inactive => return most,
            ShrinkProgress::Blocked => *snapshot = bolt.reader(),
            ShrinkProgress::Moving | ShrinkProgress::Finishing => {
                bolt.commit_moving(WriteBatch::new(), 1 << 20).unwrap();
            }
        }
        most = most.max(bolt.reader().size());
    }
    panic!("the pass does not end");
}

#[test]
fn a_pass_waits_for_held_pages_instead_of_growing_the_file() {
    for seed in 0..gate_or_soak(40, 1_000) {
        let disk = SimDisk::new(seed);
        let mut rng = Generator::new(seed).rng;
        let bytes = [200, 1_000, 2_500, 4_000, 20_000][seed as usize % 5];
        let rows = (4 << 20) / bytes as u64;
        let mut bolt = filled(&disk, rows as u32, bytes);
        // The pages of the first deletion are free. The snapshot holds those of the second.
        let first = rng.below(rows / 20) as u32;
        delete(&mut bolt, 0..first);
        let mut snapshot = bolt.reader();
        let last = (rows / 4 + rng.below(rows / 2)) as u32;
        let kept = 4 + rng.below(12);
        delete(&mut bolt, (first..last).filter(|_| !rng.one_in(kept)));
        let before = bolt.reader().size();
        let in_use = bolt.reader().in_use();
        // A leaf of several pages may find its place only where the first pass has made one.
        let most = pass_beside(&mut bolt, &mut snapshot).max(pass_beside(&mut bolt, &mut snapshot));
        // Branches need a few pages.
        assert!(most <= before + 8 * 4096, "seed {seed}: grew from {before} to {most} bytes");
        let after = bolt.reader().size();
        assert!(after * 4 <= in_use * 5, "seed {seed}: {after} bytes for {in_use} in use");
        assert_eq!(bolt.check().unwrap(), [], "seed {seed}");
    }
}

#[test]
fn a_leaf_that_fits_nowhere_does_not_hold_a_pass_beside_writes() {
    let disk = SimDisk::new(6);
    let mut bolt = filled(&disk, 2_000, 1000);
    let mut batch = WriteBatch::new();
    batch.put(b"key", key(2_000), Bytes::from(vec![1; 1 << 20]));
    bolt.commit(batch).unwrap();
    delete(&mut bolt, (0..2_000).filter(|n| n % 400 < 200));
    // The large leaf lies behind the goal, and each free run has a fifth of its length.
    bolt.shrink(Goal { bytes: 3 << 19, pack: false });
    let ended = (0..100).any(|_| {
        // A snapshot of the state before the last commit is always live.
        let _snapshot = bolt.reader();
        let mut batch = WriteBatch::new();
        batch.put(b"key", key(0), Bytes::from_static(b"meanwhile"));
        bolt.commit(batch).unwrap();
        bolt.commit_moving(WriteBatch::new(), 1 << 20).unwrap();
        bolt.shrink_progress().unwrap() == ShrinkProgress::Inactive
    });
    assert!(ended);
}

#[test]
fn a_pass_that_has_waited_takes_places_behind_its_goal() {
    let disk = SimDisk::new(7);
    let mut bolt = filled(&disk, 4_000, 1000);
    let snapshot = bolt.reader();
    delete(&mut bolt, 0..3_600);
    bolt.shrink(Goal { bytes: bolt.reader().in_use(), pack: false });
    bolt.commit_moving(WriteBatch::new(), 64 << 10).unwrap();
    assert_eq!(bolt.shrink_progress().unwrap(), ShrinkProgress::Blocked);
    drop(snapshot);
    // New rows take every page before the goal.
    let mut batch = WriteBatch::new();
    (0..800).for_each(|n| batch.put(b"key", key(n), Bytes::from(vec![7; 1000])));
    bolt.commit(batch).unwrap();
    finish_shrinking(&mut bolt);
    let size = bolt.reader().size();
    let in_use = bolt.reader().in_use();
    assert!(size * 4 <= in_use * 5, "{size} bytes for {in_use} in use");
}

#[test]
fn a_damaged_leaf_ends_a_pass_with_an_error() {
    let disk = SimDisk::new(8);
    let mut bolt = filled(&disk, 1_000, 1000);
    delete(&mut bolt, 0..500);
    // Page 200 is a leaf of the second half. Its header gets another id.
    disk.flip(PATH, 200 * 4096, 0);
    bolt.shrink(Goal { bytes: bolt.reader().in_use(), pack: false });
    finish_shrinking(&mut bolt);
    assert!(matches!(bolt.take_shrink_error(), Some(Error::Damaged { page: 200, .. })));
}

#[test]
fn a_free_end_is_cut_without_being_asked() {
    let disk = SimDisk::new(4);
    let mut bolt = filled(&disk, 1_000, 1000);
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"large");
    for n in 0..40 {
        batch.put(b"large", key(n), Bytes::from(vec![1; 1 << 20]));
    }
    bolt.commit(batch).unwrap();
    let mut batch = WriteBatch::new();
    batch.delete_bucket(b"large");
    bolt.commit(batch).unwrap();
    for n in 0..4 {
        let mut batch = WriteBatch::new();
        batch.put(b"key", key(n), Bytes::from_static(b"then"));
        bolt.commit(batch).unwrap();
    }
    let len = disk.contents(PATH).unwrap().len();
    assert!(len < 8 << 20, "{len} bytes");
    assert_eq!(bolt.check().unwrap(), []);
}

#[test]
fn a_file_left_too_long_by_a_crash_is_cut() {
    let disk = SimDisk::new(5);
    let mut bolt = filled(&disk, 100, 1000);
    let size = bolt.reader().size();
    drop(bolt);
    let mut bytes = disk.contents(PATH).unwrap();
    bytes.resize(200 << 20, 9);
    disk.install(PATH, &bytes);
    bolt = open(&disk, 4096);
    assert_eq!(bolt.shrink_progress().unwrap(), ShrinkProgress::Finishing);
    finish_shrinking(&mut bolt);
    assert!(disk.contents(PATH).unwrap().len() as u64 <= size + (1 << 20));
}
