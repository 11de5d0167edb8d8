//! Tests that salvaging a damaged log returns only entries that were actually written, and reports
//! all others as lost.

use std::assert_matches;

use mainstay_env::Rng as _;
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_raft::{Entry, HardState};
use mainstay_types::Index;

use super::support::*;
use crate::record::{FRAMING_BYTES_MAX, LENGTH_BYTES, RecordEncoder};
use crate::salvage::SalvagedLog;
use crate::zeros::used_len;
use crate::{SnapshotRecord, WalError};

/// Writes a log of three terms, in which some entries replace others. Returns its final content.
fn write_random_log(disk: &SimDisk, seed: u64) -> (Vec<Entry>, HardState) {
    let mut rng = SimRng::new(seed);
    let mut wal = create_wal(disk, segment_size_options(6000));
    let mut entries = Vec::<Entry>::new();
    let mut term = 1;
    let mut last_state = hard_state(term, 1, 0);

    for save_number in 0..60 {
        if save_number % 20 == 10 {
            term += 1;
            let retained_count = entries.len().saturating_sub(rng.below(3) as usize);
            entries.truncate(retained_count);
        }

        let batch_start = entries.len();
        for _ in 0..=rng.below(3) {
            let payload = random_data(&mut rng, 200);
            entries.push(entry(term, entries.len() as u64 + 1, payload));
        }
        // Keep the last four entries uncommitted, because a later term may replace some of them.
        let commit = entries.len().saturating_sub(4) as u64;
        last_state = hard_state(term, 1 + term % 2, commit);
        wal.save(Some(&last_state), &entries[batch_start..], true).unwrap();
    }

    wal.close().unwrap();
    (entries, last_state)
}

/// Checks the content read from a damaged log. Returns whether the log can be salvaged.
fn check_salvage(disk: &SimDisk, entries: &[Entry], last_state: HardState, context: &str) -> bool {
    match open_wal(disk, &SnapshotRecord::default(), segment_size_options(6000)) {
        Ok((_, replay)) => {
            // The damage is harmless, or looks like a torn tail.
            let is_prefix = replay.entries == entries[..replay.entries.len()];
            assert!(is_prefix, "{context}: the entries differ from those written");
            return true;
        }
        Err(WalError::Corrupt { .. }) => {}
        Err(error) => panic!("{context}: {error}"),
    }

    let Ok(salvaged_log) = SalvagedLog::open(&shared_disk(disk), wal_dir(), last_state.commit)
    else {
        return false;
    };
    assert_eq!(salvaged_log.hard_state(), last_state, "{context}");
    assert!(!salvaged_log.damage_errors().is_empty(), "{context}");
    let last_index = entries.last().expect("the log is not empty").index;
    assert!(
        salvaged_log.last_index() >= last_index,
        "{context}: the log ends at {}, expected {last_index}",
        salvaged_log.last_index()
    );

    let last_lost_index = match salvaged_log.entries().first() {
        Some(first_entry) => first_entry.index.0 as usize - 1,
        None => entries.len(),
    };
    assert_eq!(salvaged_log.entries(), &entries[last_lost_index..], "{context}");
    assert!(salvaged_log.required_snapshot_index() >= Index(last_lost_index as u64), "{context}");

    check_restart_from_snapshot(disk, salvaged_log, entries, context);
    true
}

/// Restarts the log from a peer's snapshot, and checks that the intact entries follow it.
fn check_restart_from_snapshot(
    disk: &SimDisk,
    salvaged_log: SalvagedLog,
    entries: &[Entry],
    context: &str,
) {
    let snapshot_index = salvaged_log.required_snapshot_index();
    let term = entries.get(snapshot_index.0 as usize - 1).map_or(3, |entry| entry.term.0);
    let snapshot_record = snapshot_record(term, snapshot_index.0);
    let retained_entries: Vec<Entry> = salvaged_log
        .entries()
        .iter()
        .filter(|entry| entry.index > snapshot_index)
        .cloned()
        .collect();
    let last_index = retained_entries.last().map_or(snapshot_index, |entry| entry.index);
    let old_state = salvaged_log.hard_state();
    let new_state =
        HardState { commit: old_state.commit.clamp(snapshot_index, last_index), ..old_state };
    salvaged_log
        .restart_from_snapshot(&shared_disk(disk), &snapshot_record, new_state, &retained_entries)
        .unwrap();

    let snapshot_records = crate::valid_snapshots(disk, wal_dir()).unwrap();
    assert_eq!(snapshot_records.last(), Some(&snapshot_record), "{context}");
    let (wal, replay) = open_wal(disk, &snapshot_record, segment_size_options(6000)).unwrap();
    assert_eq!((replay.hard_state, replay.entries), (new_state, retained_entries), "{context}");
    assert_eq!(wal.metadata(), METADATA);
    let broken_count = disk.paths().iter().filter(|path| path.ends_with(".wal.broken")).count();
    assert!(broken_count > 0, "{context}: the damaged segments are kept");
}

fn segment_paths(disk: &SimDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.ends_with(".wal")).collect()
}

#[test]
fn salvage_recovers_from_almost_every_bit_flip() {
    let disk = SimDisk::new(1);
    let (entries, last_state) = write_random_log(&disk, 1);
    let mut salvaged_count = 0;
    let mut rejected_count = 0;
    let paths = segment_paths(&disk);
    assert!(paths.len() > 1);

    for path in &paths {
        let len = disk.contents(path).expect("the segment exists").len() as u64;
        for offset in (0..len).step_by(3) {
            let damaged_disk = disk.copy();
            damaged_disk.flip_bit(path, offset, (offset % 8) as u8);
            let context = format!("{path}, offset {offset}");
            if check_salvage(&damaged_disk, &entries, last_state, &context) {
                salvaged_count += 1;
            } else {
                rejected_count += 1;
            }
        }
    }

    eprintln!("{salvaged_count} salvaged or harmless, {rejected_count} refused");
    assert!(
        rejected_count * 20 < salvaged_count,
        "{rejected_count} refused, {salvaged_count} salvaged"
    );
}

/// The last hard state contains the member's vote, and no later record repeats it. It must
/// therefore be corrected, using its checksum to locate the flipped bit.
#[test]
fn salvage_corrects_bit_flip_in_last_hard_state() {
    let disk = SimDisk::new(5);
    let (entries, last_state) = write_random_log(&disk, 5);
    let path = last_segment_path(&disk);
    let bytes = disk.contents(&path).expect("the segment exists");
    let last_offset =
        bytes.iter().rposition(|byte| *byte != 0).expect("the segment has records") as u64;

    let mut rejected_flips = Vec::new();
    for offset in last_offset - 22..=last_offset {
        for bit in 0..8 {
            let damaged_disk = disk.copy();
            damaged_disk.flip_bit(&path, offset, bit);
            let context = format!("offset {offset}, bit {bit}");
            if let Ok((_, replay)) = open_wal(
                &damaged_disk.copy(),
                &SnapshotRecord::default(),
                segment_size_options(6000),
            ) {
                assert_eq!(replay.hard_state, last_state, "{context}: mistaken for a torn tail");
            }
            if !check_salvage(&damaged_disk, &entries, last_state, &context) {
                rejected_flips.push((last_offset - offset, bit));
            }
        }
    }

    // A few flips are ambiguous and must be rejected. With a damaged kind, the record may have
    // been an entry. With a damaged length, it may be a torn record.
    assert!(rejected_flips.len() <= 3, "{rejected_flips:?}");
}

/// Snapshots are recorded after the log has advanced, right after the head of a later segment. When
/// the older segments have been purged, such a record must not be mistaken for a gap.
#[test]
fn salvage_accepts_old_snapshot_record_at_start_of_log() {
    let disk = SimDisk::new(9);
    let mut wal = create_wal(&disk, segment_size_options(4000));
    let mut snapshot_count = 0;
    for index in 1..=60 {
        let segment_count = segment_paths(&disk).len();
        let entries = [entry(1, index, vec![7; 300])];
        wal.save(Some(&hard_state(1, 1, index - 1)), &entries, true).unwrap();
        if segment_paths(&disk).len() > segment_count && index > 15 {
            wal.save_snapshot(&snapshot_record(1, index - 15)).unwrap();
            snapshot_count += 1;
        }
    }

    wal.release_segments_before(Index(60)).unwrap();
    wal.purge(2).unwrap();
    wal.close().unwrap();
    assert!(segment_paths(&disk).len() == 2 && snapshot_count > 3);

    let path = segment_paths(&disk).pop().unwrap();
    for offset in 400..1200 {
        let damaged_disk = disk.copy();
        damaged_disk.flip_bit(&path, offset, 2);
        let salvaged_log =
            SalvagedLog::open(&shared_disk(&damaged_disk), wal_dir(), Index(0)).unwrap();
        assert_eq!(
            (salvaged_log.last_index(), salvaged_log.snapshot_records().len()),
            (Index(60), 2),
            "offset {offset}"
        );
    }
}

/// Fills a random sector or page with zeros or random bytes.
#[test]
fn salvage_skips_or_rejects_overwritten_sector() {
    let mut rng = SimRng::new(3);
    let disk = SimDisk::new(2);
    let (entries, last_state) = write_random_log(&disk, 2);
    let mut salvaged_count = 0;

    for iteration in 0..400 {
        let damaged_disk = disk.copy();
        let paths = segment_paths(&damaged_disk);
        let path = &paths[rng.below(paths.len() as u64) as usize];
        let mut bytes = damaged_disk.contents(path).expect("the segment exists");
        let damage_len = [64, 512, 4096][iteration % 3];
        let offset = rng.below(bytes.len() as u64) as usize / damage_len * damage_len;
        let end = bytes.len().min(offset + damage_len);
        let should_zero = rng.one_in(2);
        bytes[offset..end].fill_with(|| if should_zero { 0 } else { rng.next_u64() as u8 });
        damaged_disk.install(path, &bytes);

        let context = format!("iteration {iteration}: {path}, {damage_len} bytes at {offset}");
        salvaged_count += u32::from(check_salvage(&damaged_disk, &entries, last_state, &context));
    }

    eprintln!("{salvaged_count} of 400 salvaged or harmless");
    assert!(salvaged_count > 100, "{salvaged_count}");
}

/// Each value contains a complete segment, which must not be mistaken for the log itself.
#[test]
fn salvage_ignores_records_embedded_in_value() {
    let inner_disk = SimDisk::new(3);
    write_random_log(&inner_disk, 4);
    let path = segment_paths(&inner_disk)[0].clone();
    let inner_segment = inner_disk.contents(&path).expect("the segment exists");

    let disk = SimDisk::new(4);
    let mut wal = create_wal(&disk, segment_size_options(1 << 20));
    let mut entries = Vec::new();
    for index in 1..=8_u64 {
        // Embed the inner segment at every alignment modulo eight.
        let mut value = vec![b'x'; index as usize];
        value.extend_from_slice(&inner_segment);
        entries.push(entry(1, index, value));
        wal.save(Some(&hard_state(1, 1, index)), &entries[index as usize - 1..], true).unwrap();
    }
    wal.close().unwrap();

    let last_state = hard_state(1, 1, 8);
    let path = last_segment_path(&disk);
    let bytes = disk.contents(&path).expect("the segment exists");
    let inner_offsets: Vec<usize> = (0..bytes.len())
        .filter(|offset| {
            bytes[*offset..].starts_with(b"xxx\x1a")
                || bytes[*offset..].starts_with(&inner_segment[..32])
        })
        .collect();
    assert!(inner_offsets.len() >= 8);

    for offset in inner_offsets {
        // Destroy the framing of the enclosing record.
        let damaged_disk = disk.copy();
        let mut bytes = bytes.clone();
        bytes[offset.saturating_sub(48)..offset].fill(0xa5);
        damaged_disk.install(&path, &bytes);
        check_salvage(&damaged_disk, &entries, last_state, &format!("inner segment at {offset}"));
    }
}

#[test]
fn salvage_ignores_forged_records_in_torn_value() {
    let disk = SimDisk::new(1);
    let mut encoder = RecordEncoder::new(1);
    for index in 2..5 {
        encoder.encode_state(&hard_state(1, 1, index - 1));
        encoder.encode_entry(&entry(1, index, b"forged".to_vec()));
    }
    encoder.encode_state(&hard_state(1, 1, 4));

    // Find the padding that aligns the forged records like genuine frames.
    let (path, mut bytes, record_offset) = (0..8)
        .find_map(|padding_len| {
            let disk = disk.copy();
            let mut wal = create_wal(&disk, segment_size_options(20_000));
            wal.save(Some(&hard_state(1, 1, 1)), &[entry(1, 1, b"true".to_vec())], true).unwrap();
            let path = segment_paths(&disk).remove(0);
            let record_offset = used_len(&disk.contents(&path).unwrap()).next_multiple_of(8);
            let value =
                [vec![b'x'; 2_000 + padding_len], encoder.buffer.to_vec(), vec![0; 2_000]].concat();
            wal.save(None, &[entry(1, 2, value)], true).unwrap();
            let bytes = disk.contents(&path).unwrap();
            let offset = bytes
                .windows(encoder.buffer.len())
                .position(|window| *window == encoder.buffer[..])?;
            offset.is_multiple_of(8).then_some((path, bytes, record_offset))
        })
        .expect("one shift aligns the records");

    // Simulate a power cut that preserves only the middle of the value.
    bytes[record_offset..1_024].fill(0);
    bytes[3_072..].fill(0);
    drop(create_wal(&disk, segment_size_options(20_000)));
    disk.install(&path, &bytes);

    assert!(
        SalvagedLog::open(&shared_disk(&disk), wal_dir(), Index(1))
            .is_err_and(|error| error.is_corrupt())
    );
    let salvaged_log = SalvagedLog::open_with_lost_end(&shared_disk(&disk), wal_dir()).unwrap();
    assert_eq!((salvaged_log.last_index(), salvaged_log.hard_state().commit), (Index(1), Index(1)));
    drop(salvaged_log);

    // The same records are trusted if the applied index proves that the zeroed range was synced.
    assert_eq!(
        SalvagedLog::open(&shared_disk(&disk), wal_dir(), Index(2)).unwrap().last_index(),
        Index(4)
    );
}

/// A repair from a database older than the damaged snapshot record would drop acknowledged
/// entries. The record could also have been the next entry, so at least that index is required.
#[test]
fn salvage_requires_peer_data_to_cover_damaged_snapshot_record() {
    for (index, expected_index) in [(1, 2), (100, 100)] {
        let disk = SimDisk::new(1);
        let mut wal = create_wal(&disk, segment_size_options(20_000));
        wal.save(Some(&hard_state(1, 1, 1)), &[entry(1, 1, b"value".to_vec())], true).unwrap();
        let path = last_segment_path(&disk);
        let record_offset = used_len(&disk.contents(&path).unwrap()).next_multiple_of(8);
        wal.save_received_snapshot(&snapshot_record(1, index), Some(hard_state(2, 1, index)))
            .unwrap();
        wal.close().unwrap();

        let mut bytes = disk.contents(&path).unwrap();
        bytes[record_offset + FRAMING_BYTES_MAX] ^= 0x55;
        disk.install(&path, &bytes);

        let salvaged_log = SalvagedLog::open(&shared_disk(&disk), wal_dir(), Index(0)).unwrap();
        assert_eq!(
            (salvaged_log.damage_errors().len(), salvaged_log.required_snapshot_index()),
            (1, Index(expected_index))
        );
    }
}

/// This holds whichever kind the damaged record claims to have.
#[test]
fn salvage_requires_peer_data_to_cover_damaged_last_entry() {
    for kind in [1, 2, 3, 5] {
        let disk = SimDisk::new(1);
        let mut wal = create_wal(&disk, segment_size_options(20_000));
        wal.save(Some(&hard_state(1, 1, 1)), &[entry(1, 1, b"value".to_vec())], true).unwrap();
        let path = last_segment_path(&disk);
        let record_offset = used_len(&disk.contents(&path).unwrap()).next_multiple_of(8);
        wal.save(Some(&hard_state(2, 1, 1)), &[entry(1, 2, vec![b'v'; 16])], true).unwrap();
        wal.close().unwrap();

        let mut bytes = disk.contents(&path).unwrap();
        bytes[record_offset + LENGTH_BYTES + 1] = kind;
        // Damage the first byte of the checksum.
        bytes[record_offset + LENGTH_BYTES + 3] ^= 0x15;
        disk.install(&path, &bytes);

        let salvaged_log = SalvagedLog::open(&shared_disk(&disk), wal_dir(), Index(0)).unwrap();
        assert_eq!(salvaged_log.required_snapshot_index(), Index(2), "kind {kind}");
    }
}

/// The second attempt must not require a higher index, because the cluster may be unable to commit
/// another entry without this member.
#[test]
fn interrupted_salvage_requires_same_snapshot_index_on_retry() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(20_000));
    let entries = [entry(1, 1, b"value".to_vec()), entry(1, 2, vec![b'v'; 1_000])];
    wal.save(Some(&hard_state(1, 1, 2)), &entries, true).unwrap();
    wal.close().unwrap();

    let path = last_segment_path(&disk);
    disk.flip_bit(&path, 700, 0);
    let damaged_bytes = disk.contents(&path).unwrap();

    for _ in 0..2 {
        disk.install(&path, &damaged_bytes);
        let salvaged_log = SalvagedLog::open(&shared_disk(&disk), wal_dir(), Index(2)).unwrap();
        assert_eq!(salvaged_log.required_snapshot_index(), Index(2));
        salvaged_log
            .restart_from_snapshot(
                &shared_disk(&disk),
                &snapshot_record(1, 2),
                hard_state(1, 1, 2),
                &[],
            )
            .unwrap();
    }
}

#[test]
fn salvage_fails_if_only_segment_has_damaged_header() {
    let disk = SimDisk::new(1);
    create_wal(&disk, segment_size_options(20_000)).close().unwrap();
    disk.flip_bit(last_segment_path(&disk), 38, 1);
    let error = SalvagedLog::open_with_lost_end(&shared_disk(&disk), wal_dir()).err();
    assert_matches!(error, Some(WalError::Corrupt { .. }));
}
