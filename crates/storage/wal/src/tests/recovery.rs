//! Tests that recovery from a damaged log returns only entries that were actually written, and
//! reports all others as lost.

use std::path::Path;

use mainstay_env::{Disk as _, Rng as _};
use mainstay_env_sim::{CrashEffect, SimDisk, SimRng};
use mainstay_raft::{ConfState, Entry};
use mainstay_types::{Index, Term};

use super::support::*;
use crate::record::RecordEncoder;
use crate::recovery::{DbPosition, RecoverableLog};
use crate::zeros::used_len;

const SECTOR_BYTES: usize = 512;

fn read_recoverable_log(disk: &SimDisk, applied_index: u64) -> RecoverableLog {
    let db = DbPosition { index: Index(applied_index), term: Term(2), is_only_voter: true };
    RecoverableLog::read(disk, wal_dir(), Path::new("/data/member/snap"), db).unwrap()
}

fn recovered_entries(log: &RecoverableLog) -> Vec<Entry> {
    log.build_replacement_log(ConfState::default()).unwrap().entries
}

/// Saves each value as a separate entry. Returns the entries and the end offset of each save.
fn write_log(disk: &SimDisk, segment_bytes: u64, values: Vec<Vec<u8>>) -> (Vec<Entry>, Vec<usize>) {
    let mut wal = create_wal(disk, segment_size_options(segment_bytes));
    let entries: Vec<_> = (1..).zip(values).map(|(index, value)| entry(2, index, value)).collect();

    let mut save_end_offsets = Vec::new();
    for entry in &entries {
        wal.save(Some(&hard_state(2, 1, entry.index.0 - 1)), std::slice::from_ref(entry), true)
            .unwrap();
        save_end_offsets
            .push(used_len(&disk.contents(last_segment_path(disk)).unwrap()).next_multiple_of(8));
    }
    wal.close().unwrap();
    (entries, save_end_offsets)
}

/// Builds a value that contains forged records for entries 5 to 30, followed by zeros.
fn forged_value(alignment: usize) -> Vec<u8> {
    let mut encoder = RecordEncoder::new(1);
    for index in 5..=30 {
        encoder.encode_entry(&entry(2, index, b"forged".to_vec()));
        encoder.encode_state(&hard_state(2, 1, index));
    }
    [vec![b'x'; 2_000 + alignment], encoder.buffer, vec![0; 2_000], vec![b'x'; 100]].concat()
}

fn zero_range(disk: &SimDisk, range: std::ops::Range<usize>) {
    let path = last_segment_path(disk);
    let mut bytes = disk.contents(&path).unwrap();
    bytes[range].fill(0);
    disk.install(&path, &bytes);
}

#[test]
fn log_recovery_keeps_intact_prefix_and_reports_lost_entries() {
    let intact_disk = SimDisk::new(1);
    let (entries, _) = write_log(&intact_disk, 6_000, vec![vec![b'v'; 200]; 80]);
    let mut paths = intact_disk.paths();
    paths.retain(|path| path.ends_with(".wal"));
    let mut rng = SimRng::new(1);
    let mut lossless_recoveries = 0;

    for iteration in 0..3_000 {
        let disk = intact_disk.copy();
        let path = &paths[rng.below(paths.len() as u64) as usize];
        let mut bytes = disk.contents(path).unwrap();
        // Do not damage the last write, where zeros are indistinguishable from a torn write.
        let offset = rng.below(used_len(&bytes) as u64 - 1_200) as usize;
        match iteration % 3 {
            0 => bytes[offset] ^= 1 << rng.below(8),
            1 => bytes[offset..][..40].fill_with(|| rng.next_u64() as u8),
            _ => bytes[offset - offset % SECTOR_BYTES..][..SECTOR_BYTES].fill(0),
        }
        disk.install(path, &bytes);

        let log = read_recoverable_log(&disk, 60);
        let context = format!("iteration {iteration}: {path} at {offset}");
        assert_eq!(log.check_matches_db(), Ok(METADATA), "{context}");
        assert!(entries[60..].starts_with(&recovered_entries(&log)), "{context}");
        assert_eq!(log.lost_entries().is_none(), log.last_index() == Index(80), "{context}");
        assert!(
            log.lost_entries().is_none() || (iteration % 3 != 0 && *path > paths[1]),
            "{context}"
        );
        lossless_recoveries += u32::from(log.lost_entries().is_none());
    }
    assert!((2_000..3_000).contains(&lossless_recoveries), "{lossless_recoveries}");
}

#[test]
fn log_recovery_ignores_forged_records_in_torn_write() {
    for alignment in 0..8 {
        let intact_disk = SimDisk::new(1);
        let mut values = vec![vec![b'v'; 400]; 9];
        values.push(forged_value(alignment));
        let (_, save_end_offsets) = write_log(&intact_disk, 20_000, values);
        zero_range(&intact_disk, save_end_offsets[9] - 1_000..save_end_offsets[9]);

        let record_head = save_end_offsets[8]..save_end_offsets[8] + 1_200;
        let record_middle = save_end_offsets[8] + 100..save_end_offsets[8] + 1_300;
        let earlier_sector = 2 * SECTOR_BYTES..3 * SECTOR_BYTES;
        let cases = [
            (vec![&record_head], 9),
            (vec![&record_middle], 10),
            (vec![&earlier_sector], 9),
            (vec![&earlier_sector, &record_head], 9),
        ];

        for (zeroed_ranges, applied_index) in cases {
            let disk = intact_disk.copy();
            for range in &zeroed_ranges {
                zero_range(&disk, range.start..range.end);
            }
            let log = read_recoverable_log(&disk, applied_index);
            assert_eq!(recovered_entries(&log), [], "{zeroed_ranges:?}");
            assert!(
                log.lost_entries().is_none() || log.is_loss_from_dropped_writes(),
                "{zeroed_ranges:?}"
            );
        }
    }
}

#[test]
fn log_recovery_skips_forged_records_after_bad_sector() {
    for alignment in 0..8 {
        let disk = SimDisk::new(1);
        let mut values = vec![vec![b'v'; 400]; 15];
        values[9] = forged_value(alignment);
        let zeros_start = values[9].len() - 2_100;
        values[9][zeros_start..].fill(b'x');
        let (entries, save_end_offsets) = write_log(&disk, 20_000, values);
        zero_range(&disk, save_end_offsets[8]..save_end_offsets[8] + 1_200);

        assert_eq!(recovered_entries(&read_recoverable_log(&disk, 12)), entries[12..]);
    }
}

#[test]
fn log_recovery_ignores_forged_records_at_end_of_older_segment() {
    for alignment in 0..8 {
        let disk = SimDisk::new(1);
        let mut values = vec![vec![b'v'; 400]; 9];
        values.push(forged_value(alignment));
        let (_, save_end_offsets) = write_log(&disk, 6_000, values);

        let path = wal_dir().join(&disk.list(wal_dir()).unwrap()[0]);
        let mut bytes = disk.contents(&path).unwrap();
        bytes[save_end_offsets[8]..][..1_200].fill(0);
        bytes.truncate(bytes.len() - 1_000);
        disk.install(&path, &bytes);

        assert_eq!(recovered_entries(&read_recoverable_log(&disk, 10)), []);
    }
}

#[test]
fn log_replacement_survives_power_cut_at_every_step() {
    let damaged_disk = SimDisk::new(1);
    let (entries, save_end_offsets) = write_log(&damaged_disk, 6_000, vec![vec![b'v'; 200]; 60]);
    zero_range(&damaged_disk, save_end_offsets[53]..save_end_offsets[53] + 2 * SECTOR_BYTES);
    let original_files: Vec<_> =
        damaged_disk.paths().iter().map(|path| damaged_disk.contents(path)).collect();

    let recover = |disk: &SimDisk| {
        let log = read_recoverable_log(disk, 50);
        assert!(log.lost_entries().is_none() || log.is_loss_from_dropped_writes());
        let new_log = log.build_replacement_log(ConfState::default()).unwrap();
        log.replace(disk, wal_dir(), &new_log)
    };
    let recovered_disk = damaged_disk.copy();
    recover(&recovered_disk).unwrap();

    for step in 1..=recovered_disk.steps() {
        let interrupted_disk = damaged_disk.copy();
        interrupted_disk.cut_power_at(step);
        recover(&interrupted_disk).unwrap_err();
        for crash_effect in CrashEffect::ALL {
            let disk = interrupted_disk.crash_with(crash_effect, step);
            if crate::valid_snapshots(&disk, wal_dir()).is_err() {
                recover(&disk).unwrap();
            }

            let replay = crate::read(&disk, wal_dir(), &snapshot_record(2, 50)).unwrap();
            assert_eq!(replay.entries, entries[50..54], "step {step}");
            let files: Vec<_> = disk.paths().iter().map(|path| disk.contents(path)).collect();
            assert!(original_files.iter().all(|original| files.contains(original)), "step {step}");
        }
    }
}

#[test]
fn log_recovery_keeps_all_entries_after_bit_flip_in_segment_header() {
    let intact_disk = SimDisk::new(1);
    let (entries, _) = write_log(&intact_disk, 6_000, vec![vec![b'v'; 200]; 5]);

    for bit in 0..56 * 8 {
        let disk = intact_disk.copy();
        disk.flip_bit(last_segment_path(&disk), bit / 8, (bit % 8) as u8);

        let log = read_recoverable_log(&disk, 3);
        assert_eq!(log.check_matches_db(), Ok(METADATA), "bit {bit}");
        assert_eq!(recovered_entries(&log), entries[3..], "bit {bit}");
    }
}

#[test]
fn log_recovery_keeps_synced_entries_despite_bad_sector_and_torn_tail() {
    let disk = SimDisk::new(1);
    let (entries, save_end_offsets) = write_log(&disk, 40_000, vec![vec![b'v'; 900]; 20]);
    zero_range(&disk, save_end_offsets[3]..save_end_offsets[3] + 2 * SECTOR_BYTES);
    zero_range(&disk, save_end_offsets[18] + 200..save_end_offsets[19]);

    let log = read_recoverable_log(&disk, 10);
    assert_eq!(recovered_entries(&log), entries[10..19]);
    assert_eq!(log.lost_entries(), None);
}

#[test]
fn corrupt_value_with_zero_bytes_is_not_reported_as_dropped_write() {
    let disk = SimDisk::new(1);
    let (_, save_end_offsets) = write_log(&disk, 40_000, vec![b"v\0\0\0\0\0\0".repeat(300); 10]);
    for offset in [100, 101] {
        disk.flip_bit(last_segment_path(&disk), save_end_offsets[6] as u64 + offset, 1);
    }

    let log = read_recoverable_log(&disk, 5);
    assert_eq!(log.lost_entries().unwrap().last_known_index, Some(Index(10)));
    assert!(!log.is_loss_from_dropped_writes());
}
