//! A damaged log continues a database only with entries that were written, and reports all others.

use std::path::Path;

use mainstay_env::{Disk as _, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng, Unsynced};
use mainstay_raft::{ConfState, Entry};
use mainstay_types::{Index, Term};

use super::support::*;
use crate::continuation::{Continuation, DbPosition};
use crate::record::Encoder;
use crate::zeros::used_len;

const SECTOR_BYTES: usize = 512;

fn read(disk: &SimDisk, applied: u64) -> Continuation {
    let db = DbPosition { index: Index(applied), term: Term(2), is_only_voter: true };
    Continuation::read(disk, dir(), Path::new("/data/member/snap"), db).unwrap()
}

fn recovered_entries(log: &Continuation) -> Vec<Entry> {
    log.new_log(ConfState::default()).unwrap().entries
}

/// Saves each value as an entry of its own. Returns the entries, and the offset after each save.
fn write_log(disk: &SimDisk, segment_bytes: u64, values: Vec<Vec<u8>>) -> (Vec<Entry>, Vec<usize>) {
    let mut wal = create(disk, small_segments(segment_bytes));
    let entries: Vec<_> = (1..).zip(values).map(|(index, value)| entry(2, index, value)).collect();
    let mut ends = Vec::new();
    for entry in &entries {
        wal.save(Some(&state(2, 1, entry.index.0 - 1)), std::slice::from_ref(entry), true).unwrap();
        ends.push(used_len(&disk.contents(last_segment(disk)).unwrap()).next_multiple_of(8));
    }
    wal.close().unwrap();
    (entries, ends)
}

/// Returns a value with records for the entries 5 to 30, which are followed by zeros.
fn forged_value(alignment: usize) -> Vec<u8> {
    let mut forged = Encoder::new(1);
    for index in 5..=30 {
        forged.entry(&entry(2, index, b"forged".to_vec()));
        forged.state(&state(2, 1, index));
    }
    [vec![b'x'; 2_000 + alignment], forged.buffer, vec![0; 2_000], vec![b'x'; 100]].concat()
}

fn zero(disk: &SimDisk, range: std::ops::Range<usize>) {
    let path = last_segment(disk);
    let mut bytes = disk.contents(&path).unwrap();
    bytes[range].fill(0);
    disk.install(&path, &bytes);
}

#[test]
fn random_damage_recovers_a_prefix_and_reports_the_rest() {
    let intact = SimDisk::new(1);
    let (entries, _) = write_log(&intact, 6_000, vec![vec![b'v'; 200]; 80]);
    let mut paths = intact.paths();
    paths.retain(|path| path.ends_with(".wal"));
    let mut rng = SimRng::new(1);
    let mut complete = 0;

    for round in 0..3_000 {
        let disk = intact.copy();
        let path = &paths[rng.below(paths.len() as u64) as usize];
        let mut bytes = disk.contents(path).unwrap();
        // Zeros in the last save cannot be told from a torn write.
        let offset = rng.below(used_len(&bytes) as u64 - 1_200) as usize;
        match round % 3 {
            0 => bytes[offset] ^= 1 << rng.below(8),
            1 => bytes[offset..][..40].fill_with(|| rng.next_u64() as u8),
            _ => bytes[offset - offset % SECTOR_BYTES..][..SECTOR_BYTES].fill(0),
        }
        disk.install(path, &bytes);

        let log = read(&disk, 60);
        let context = format!("round {round}: {path} at {offset}");
        assert_eq!(log.check(), Ok(METADATA), "{context}");
        assert!(entries[60..].starts_with(&recovered_entries(&log)), "{context}");
        assert_eq!(log.loss().is_none(), log.last_index() == Index(80), "{context}");
        assert!(log.loss().is_none() || (round % 3 != 0 && *path > paths[1]), "{context}");
        complete += u32::from(log.loss().is_none());
    }
    assert!((2_000..3_000).contains(&complete), "{complete}");
}

#[test]
fn forged_records_in_a_torn_write_are_ignored() {
    for alignment in 0..8 {
        let intact = SimDisk::new(1);
        let mut values = vec![vec![b'v'; 400]; 9];
        values.push(forged_value(alignment));
        let (_, ends) = write_log(&intact, 20_000, values);
        zero(&intact, ends[9] - 1_000..ends[9]);

        let head = ends[8]..ends[8] + 1_200;
        let middle = ends[8] + 100..ends[8] + 1_300;
        let earlier_sector = 2 * SECTOR_BYTES..3 * SECTOR_BYTES;
        let cases = [
            (vec![&head], 9),
            (vec![&middle], 10),
            (vec![&earlier_sector], 9),
            (vec![&earlier_sector, &head], 9),
        ];
        for (holes, applied) in cases {
            let disk = intact.copy();
            for hole in &holes {
                zero(&disk, hole.start..hole.end);
            }
            let log = read(&disk, applied);
            assert_eq!(recovered_entries(&log), [], "{holes:?}");
            assert!(log.loss().is_none() || log.is_loss_from_dropped_writes(), "{holes:?}");
        }
    }
}

#[test]
fn forged_records_after_a_bad_sector_are_skipped() {
    for alignment in 0..8 {
        let disk = SimDisk::new(1);
        let mut values = vec![vec![b'v'; 400]; 15];
        values[9] = forged_value(alignment);
        let zeros = values[9].len() - 2_100;
        values[9][zeros..].fill(b'x');
        let (entries, ends) = write_log(&disk, 20_000, values);
        zero(&disk, ends[8]..ends[8] + 1_200);

        assert_eq!(recovered_entries(&read(&disk, 12)), entries[12..]);
    }
}

#[test]
fn forged_records_at_the_end_of_an_older_segment_are_ignored() {
    for alignment in 0..8 {
        let disk = SimDisk::new(1);
        let mut values = vec![vec![b'v'; 400]; 9];
        values.push(forged_value(alignment));
        let (_, ends) = write_log(&disk, 6_000, values);
        let path = dir().join(&disk.list(dir()).unwrap()[0]);
        let mut bytes = disk.contents(&path).unwrap();
        bytes[ends[8]..][..1_200].fill(0);
        bytes.truncate(bytes.len() - 1_000);
        disk.install(&path, &bytes);

        assert_eq!(recovered_entries(&read(&disk, 10)), []);
    }
}

#[test]
fn replace_survives_a_power_cut_at_every_step() {
    let damaged = SimDisk::new(1);
    let (entries, ends) = write_log(&damaged, 6_000, vec![vec![b'v'; 200]; 60]);
    zero(&damaged, ends[53]..ends[53] + 2 * SECTOR_BYTES);
    let originals: Vec<_> = damaged.paths().iter().map(|path| damaged.contents(path)).collect();
    let recover = |disk: &SimDisk| {
        let log = read(disk, 50);
        assert!(log.loss().is_none() || log.is_loss_from_dropped_writes());
        let new_log = log.new_log(ConfState::default()).unwrap();
        log.replace(disk, dir(), &new_log)
    };
    let complete = damaged.copy();
    recover(&complete).unwrap();

    for step in 1..=complete.steps() {
        let interrupted = damaged.copy();
        interrupted.cut_at(step);
        recover(&interrupted).unwrap_err();
        for unsynced in Unsynced::ALL {
            let disk = interrupted.crash_with(unsynced, step);
            if crate::valid_snapshots(&disk, dir()).is_err() {
                recover(&disk).unwrap();
            }

            let replay = crate::read(&disk, dir(), &mark(2, 50)).unwrap();
            assert_eq!(replay.entries, entries[50..54], "step {step}");
            let files: Vec<_> = disk.paths().iter().map(|path| disk.contents(path)).collect();
            assert!(originals.iter().all(|original| files.contains(original)), "step {step}");
        }
    }
}

#[test]
fn flipped_bit_in_the_head_of_the_only_segment_loses_nothing() {
    let intact = SimDisk::new(1);
    let (entries, _) = write_log(&intact, 6_000, vec![vec![b'v'; 200]; 5]);
    for bit in 0..56 * 8 {
        let disk = intact.copy();
        disk.flip(last_segment(&disk), bit / 8, (bit % 8) as u8);

        let log = read(&disk, 3);
        assert_eq!(log.check(), Ok(METADATA), "bit {bit}");
        assert_eq!(recovered_entries(&log), entries[3..], "bit {bit}");
    }
}

#[test]
fn bad_sector_and_torn_tail_lose_no_synced_entry() {
    let disk = SimDisk::new(1);
    let (entries, ends) = write_log(&disk, 40_000, vec![vec![b'v'; 900]; 20]);
    zero(&disk, ends[3]..ends[3] + 2 * SECTOR_BYTES);
    zero(&disk, ends[18] + 200..ends[19]);

    let log = read(&disk, 10);
    assert_eq!(recovered_entries(&log), entries[10..19]);
    assert_eq!(log.loss(), None);
}

#[test]
fn corrupt_value_with_zero_bytes_is_not_a_dropped_write() {
    let disk = SimDisk::new(1);
    let (_, ends) = write_log(&disk, 40_000, vec![b"v\0\0\0\0\0\0".repeat(300); 10]);
    for offset in [100, 101] {
        disk.flip(last_segment(&disk), ends[6] as u64 + offset, 1);
    }

    let log = read(&disk, 5);
    assert_eq!(log.loss().unwrap().last_known, Some(Index(10)));
    assert!(!log.is_loss_from_dropped_writes());
}
