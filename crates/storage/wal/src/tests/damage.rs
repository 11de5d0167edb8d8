//! Tests that every kind of damage is detected and described, and that a torn tail is never
//! mistaken for damage.

use std::assert_matches;

use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_raft::{Entry, HardState};
use mainstay_types::crc32c_append;

use super::support::{
    create_wal, entry, hard_state, last_segment_path, open_wal, random_data, segment_size_options,
    snapshot_record, wal_dir,
};
use crate::record::{LENGTH_BYTES, LengthField, Record, WalRecordContent};
use crate::{SnapshotRecord, WalError, WalOptions, WalReplay, read};

/// The content of the first records of a log.
struct LogPrefix {
    entries: Vec<Entry>,
    state: HardState,
    /// The end offset of the last frame, including its padding.
    end: usize,
}

/// An intact log of one segment, from which tests derive damaged versions.
struct LogFixture {
    path: String,
    /// The bytes of the segment up to the end of the last record.
    bytes: Vec<u8>,
    record_offsets: Vec<usize>,
    intact_replay: WalReplay,
}

impl LogFixture {
    /// Creates a log of one segment with all kinds of records, without preallocated zeros.
    fn with_random_entries(save_count: u64, max_data_len: u64) -> LogFixture {
        let disk = SimDisk::new(save_count);
        let mut rng = SimRng::new(save_count);
        let options = segment_size_options(1 << 20);
        let mut wal = create_wal(&disk, options);

        for index in 1..=save_count {
            let term = 1 + index / 3;
            let entries = [entry(term, index, random_data(&mut rng, max_data_len))];
            wal.save(Some(&hard_state(term, index % 3, index - 1)), &entries, true).unwrap();
            if index % 4 == 0 {
                wal.save_snapshot(&snapshot_record(1 + (index - 1) / 3, index - 1)).unwrap();
            }
        }

        wal.close().unwrap();
        LogFixture::from_disk(disk)
    }

    fn from_disk(disk: SimDisk) -> LogFixture {
        let path = last_segment_path(&disk);
        let file_bytes = disk.contents(&path).unwrap();
        let mut record_offsets = Vec::new();
        let mut offset = 0;
        while let Some(length) =
            LengthField::parse(file_bytes[offset..offset + 8].try_into().unwrap())
        {
            record_offsets.push(offset);
            offset += length.frame_len() as usize;
        }

        let intact_replay = read(&disk, wal_dir(), &SnapshotRecord::default()).unwrap();
        let bytes = file_bytes[..offset].to_vec();
        disk.install(&path, &bytes);
        LogFixture { path, bytes, record_offsets, intact_replay }
    }

    /// Reads a segment with these bytes. Opens it for writing as well, and checks that the repair
    /// is permanent.
    fn replay_bytes(&self, bytes: &[u8]) -> Result<WalReplay, WalError> {
        let disk = SimDisk::new(0);
        disk.install(&self.path, bytes);
        let read_result = read(&disk, wal_dir(), &SnapshotRecord::default());
        let open_result = open_wal(&disk, &SnapshotRecord::default(), WalOptions::default());

        match (read_result, open_result) {
            (Ok(read_replay), Ok((wal, open_replay))) => {
                drop(wal);
                let repaired_replay = read(&disk, wal_dir(), &SnapshotRecord::default()).unwrap();
                assert_eq!(
                    (&repaired_replay.torn_tail, repaired_replay.completed_records),
                    (&None, 0)
                );
                for replay in [&repaired_replay, &open_replay] {
                    assert_eq!(replay.entries, read_replay.entries);
                    assert_eq!(replay.hard_state, read_replay.hard_state);
                }
                Ok(open_replay)
            }
            (Err(error), Err(_)) => {
                let stored_bytes = disk.contents(&self.path).unwrap();
                assert_eq!(stored_bytes, bytes, "a damaged log must not be modified");
                Err(error)
            }
            (read_result, open_result) => {
                panic!("{read_result:?} {:?}", open_result.map(|(_, replay)| replay))
            }
        }
    }

    /// Returns the content of the records that end at or before `end`.
    fn prefix_before(&self, end: usize) -> LogPrefix {
        let mut entries = Vec::new();
        let mut state = HardState::default();
        let mut prefix_end = 0;
        for (position, start) in self.record_offsets.iter().enumerate() {
            let frame_end =
                self.record_offsets.get(position + 1).copied().unwrap_or(self.bytes.len());
            let record = Record::parse(&self.bytes[start + LENGTH_BYTES..]).unwrap();
            if start + LENGTH_BYTES + record.len > end {
                break;
            }

            prefix_end = frame_end;
            match WalRecordContent::decode(record.kind, record.data).unwrap() {
                WalRecordContent::Entry(entry) => {
                    entries.truncate(entry.index.0 as usize - 1);
                    entries.push(entry);
                }
                WalRecordContent::State(new_state) => state = new_state,
                _ => {}
            }
        }
        LogPrefix { entries, state, end: prefix_end }
    }

    /// Returns the end of the initial records, which are synced before the segment is renamed.
    fn initial_records_end(&self) -> usize {
        self.record_offsets[3]
    }
}

#[test]
fn replay_detects_or_repairs_every_flipped_bit() {
    let log = LogFixture::with_random_entries(9, 40);
    let trailing_zeros = vec![0; 1024];
    let mut corrupt_count = 0;
    let mut repaired_count = 0;

    for offset in 0..log.bytes.len() {
        for bit in 0..8 {
            let mut bytes = [&log.bytes[..], &trailing_zeros].concat();
            bytes[offset] ^= 1 << bit;
            match log.replay_bytes(&bytes) {
                Err(WalError::Corrupt { offset: error_offset, .. }) => {
                    corrupt_count += 1;
                    // The error names the record with the flipped bit, or the bit itself. A damaged
                    // running checksum is noticed in the next record.
                    let record_number =
                        log.record_offsets.iter().rposition(|start| *start <= offset).unwrap();
                    let next_record_end =
                        log.record_offsets.get(record_number + 2).copied().unwrap_or(usize::MAX);
                    let expected_range = log.record_offsets[record_number]..next_record_end;
                    assert!(
                        expected_range.contains(&(error_offset as usize)),
                        "{offset}.{bit} reported at {error_offset}"
                    );
                }
                Err(error) => panic!("{offset}.{bit}: {error}"),
                Ok(replay) => {
                    assert_eq!(replay.entries, log.intact_replay.entries, "{offset}.{bit}");
                    assert_eq!(replay.hard_state, log.intact_replay.hard_state, "{offset}.{bit}");
                    assert_eq!(replay.torn_tail, None, "{offset}.{bit}");
                    repaired_count += replay.completed_records;
                    let is_padding = log.prefix_before(offset).end > offset;
                    assert!(
                        is_padding || replay.completed_records == 1,
                        "{offset}.{bit} was not detected"
                    );
                }
            }
        }
    }

    assert!(corrupt_count > log.bytes.len() * 5, "{corrupt_count}");
    assert!(repaired_count < 40, "only the last bytes are repairable: {repaired_count}");
}

#[test]
fn replay_ignores_flipped_bit_in_preallocated_space() {
    let log = LogFixture::with_random_entries(5, 40);
    let zeros_len = 700;
    for offset in log.bytes.len()..log.bytes.len() + zeros_len {
        for bit in 0..8 {
            let mut bytes = [&log.bytes[..], &vec![0; zeros_len]].concat();
            bytes[offset] ^= 1 << bit;
            let replay = log.replay_bytes(&bytes).unwrap();
            assert_eq!(replay.entries, log.intact_replay.entries);
            assert_eq!((replay.torn_tail, replay.completed_records), (None, 0));
        }
    }
}

#[test]
fn replay_detects_bit_flip_or_truncation_in_earlier_segment() {
    let disk = SimDisk::new(3);
    let mut wal = create_wal(&disk, segment_size_options(600));
    for index in 1..=12 {
        wal.save(Some(&hard_state(1, 1, index - 1)), &[entry(1, index, vec![9; 60])], true)
            .unwrap();
    }
    wal.close().unwrap();

    let intact_replay = read(&disk, wal_dir(), &SnapshotRecord::default()).unwrap();
    let mut paths = disk.paths();
    assert!(paths.len() > 2);
    paths.pop();

    for path in paths {
        let bytes = disk.contents(&path).unwrap();
        for offset in 0..bytes.len() as u64 {
            disk.flip_bit(&path, offset, (offset % 8) as u8);
            match read(&disk, wal_dir(), &SnapshotRecord::default()) {
                Err(error) => assert!(error.is_corrupt(), "{error}"),
                Ok(replay) => assert_eq!(replay, intact_replay, "padding: {path} {offset}"),
            }
            disk.flip_bit(&path, offset, (offset % 8) as u8);
        }

        // Truncate the segment at every byte, including the boundaries between records.
        for len in 0..bytes.len() {
            disk.install(&path, &bytes[..len]);
            let error = read(&disk, wal_dir(), &SnapshotRecord::default()).unwrap_err();
            assert!(error.is_corrupt(), "{error}");
        }
        disk.install(&path, &bytes);
    }
}

#[test]
fn replay_keeps_complete_records_after_truncation_at_any_byte() {
    let log = LogFixture::with_random_entries(9, 300);
    for len in 0..log.bytes.len() {
        let result = log.replay_bytes(&log.bytes[..len]);
        if len < log.record_offsets[2] {
            assert!(result.unwrap_err().is_corrupt(), "the head was synced");
            continue;
        }

        let LogPrefix { entries, state, end } = log.prefix_before(len);
        if end < log.initial_records_end() {
            // The first snapshot record is part of the head. Without it, the start of the log is
            // unknown.
            assert_matches!(result, Err(WalError::SnapshotMissing { .. }));
            continue;
        }

        let replay = result.unwrap();
        assert_eq!((&replay.entries, replay.hard_state), (&entries, state), "{len}");
        let torn_offset = replay.torn_tail.map(|tail| tail.offset as usize);
        // If only one set bit of the length field remains, it may be ignored as a stray bit
        // instead of being reported as a torn tail.
        let set_bits: u32 = log.bytes[end.min(len)..len].iter().map(|byte| byte.count_ones()).sum();
        assert!(set_bits == 1 || torn_offset.is_some() == (set_bits > 1), "{len}: {torn_offset:?}");
    }
}

#[test]
fn replay_treats_zeros_from_any_offset_as_torn_tail() {
    for (save_count, max_data_len) in [(9, 300), (12, 40), (3, 5000)] {
        let log = LogFixture::with_random_entries(save_count, max_data_len);
        for offset in log.initial_records_end()..log.bytes.len() {
            let mut bytes = [&log.bytes[..], &[0; 600]].concat();
            bytes[offset..].fill(0);

            let replay = log.replay_bytes(&bytes).unwrap();
            let LogPrefix { entries, state, end } = log.prefix_before(offset);
            assert!(log.intact_replay.entries.starts_with(&replay.entries), "{offset}");
            if replay.completed_records > 0 {
                // Only one bit was lost, and it was restored.
                assert!(replay.entries.len() >= entries.len());
                continue;
            }

            assert!(replay.entries.starts_with(&entries), "{offset}");
            // If the data ends with zeros, zeroing those bytes leaves the record intact.
            let matches_prefix =
                (replay.entries.len(), replay.hard_state) == (entries.len(), state);
            assert!(
                matches_prefix
                    || bytes[..log.bytes.len()] == log.bytes
                    || replay.torn_tail.is_none(),
                "{offset}"
            );
            if let Some(torn_tail) = &replay.torn_tail {
                assert!(torn_tail.offset as usize >= end, "{offset}");
                assert!(torn_tail.backup_path.is_some());
            }
        }
    }
}

#[test]
fn torn_entry_is_not_repaired_when_crc_suggests_bit_flip() {
    // Each case has the zeroed range, the byte in which a flipped bit would explain the checksum,
    // and whether the entry is diagnosed as torn rather than damaged.
    for (lost_range, flip_offset, is_torn) in [
        (1024..4096, 2000, true),
        (1024..4096, 700, true),
        (1024..2048, 2000, true),
        (1024..2048, 700, false),
    ] {
        let disk = SimDisk::new(1);
        let mut wal = create_wal(&disk, segment_size_options(1 << 20));
        wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, vec![7; 3000])], true).unwrap();
        wal.close().unwrap();

        let log = LogFixture::from_disk(disk);
        let mut bytes = [&log.bytes[..], &[0; 2000]].concat();
        bytes[lost_range.clone()].fill(0);

        // Forge the stored checksum so that it matches the torn data with one bit flipped.
        bytes[flip_offset] ^= 1;
        let parse_record = |number: usize| {
            Record::parse(&bytes[log.record_offsets[number] + LENGTH_BYTES..]).unwrap()
        };
        let crc = crc32c_append(parse_record(2).crc, parse_record(3).data);
        assert!(crc.min(parse_record(3).crc) >= 1 << 28, "both are varints of five bytes");
        let mut crc_field = &mut bytes[log.record_offsets[3] + LENGTH_BYTES + 3..];
        mainstay_proto::prost::encoding::encode_varint(crc.into(), &mut crc_field);
        bytes[flip_offset] ^= 1;

        match log.replay_bytes(&bytes) {
            Ok(replay) => {
                assert!(is_torn && replay.entries.is_empty(), "{lost_range:?} {flip_offset}")
            }
            Err(error) => {
                assert!(!is_torn && error.is_corrupt(), "{lost_range:?} {flip_offset}: {error}")
            }
        }
    }
}

#[test]
fn replay_reports_garbage_in_any_record_as_corrupt() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(1 << 20));
    for index in 1..=6 {
        let entries = [entry(1, index, vec![0xaa; 400])];
        wal.save(Some(&hard_state(1, 1, index)), &entries, true).unwrap();
    }
    wal.close().unwrap();
    let log = LogFixture::from_disk(disk);

    for (position, start) in log.record_offsets.iter().enumerate().skip(3) {
        let frame_end = log.record_offsets.get(position + 1).copied().unwrap_or(log.bytes.len());
        for (first_offset, second_offset) in (*start..frame_end).zip(start + 3..frame_end) {
            let mut bytes = [&log.bytes[..], &[0; 600]].concat();
            bytes[first_offset] ^= 0x55;
            bytes[second_offset] ^= 0x33;
            match log.replay_bytes(&bytes) {
                Err(error) => assert!(error.is_corrupt(), "{error}"),
                // Only padding was changed, or padding and one bit.
                Ok(replay) => assert_eq!(
                    replay.entries, log.intact_replay.entries,
                    "{first_offset} {second_offset}"
                ),
            }
        }
    }
}

#[test]
fn replay_reports_zeroed_sector_in_synced_data_as_corrupt() {
    let log = LogFixture::with_random_entries(30, 300);
    // Fills whole sectors with zeros. The last few saves are excluded, because damage there looks
    // like a torn write.
    let sector_count = log.bytes.len() / 512;
    for sector in 1..sector_count - 3 {
        let mut bytes = log.bytes.clone();
        bytes[sector * 512..(sector + 1) * 512].fill(0);
        let error = log.replay_bytes(&bytes).unwrap_err();
        assert!(error.is_corrupt(), "{sector}: {error}");
    }
}

#[test]
fn replay_treats_missing_page_in_last_write_as_torn_tail() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(1 << 20));
    wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, "safe")], true).unwrap();
    let path = last_segment_path(&disk);
    let old_bytes = disk.contents(&path).unwrap();

    let entries: Vec<Entry> = (2..200).map(|index| entry(1, index, vec![5; 100])).collect();
    wal.save(Some(&hard_state(1, 1, 1)), &entries, true).unwrap();
    wal.close().unwrap();
    let new_bytes = disk.contents(&path).unwrap();
    let used_len = new_bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let log = LogFixture {
        path,
        bytes: new_bytes.clone(),
        record_offsets: vec![],
        intact_replay: replay_segment(&new_bytes),
    };

    for page in 0..used_len.div_ceil(4096) {
        let mut bytes = new_bytes.clone();
        let range = page * 4096..(page + 1) * 4096;
        bytes[range.clone()].copy_from_slice(&old_bytes[range]);

        let replay = log.replay_bytes(&bytes).unwrap();
        let torn_tail = replay.torn_tail.unwrap();
        assert!(replay.entries.len() < 199 && replay.entries[0] == entry(1, 1, "safe"));
        assert!(torn_tail.following_records > 0 || (page + 1) * 4096 >= used_len, "{torn_tail:?}");
    }
    assert_eq!(log.intact_replay.entries.len(), 199);
}

fn replay_segment(bytes: &[u8]) -> WalReplay {
    let disk = SimDisk::new(0);
    disk.install("/data/member/wal/0000000000000000-0000000000000000.wal", bytes);
    read(&disk, wal_dir(), &SnapshotRecord::default()).unwrap()
}

#[test]
fn bit_flip_error_names_damaged_part_of_record() {
    let log = LogFixture::with_random_entries(9, 40);
    let start = log.record_offsets[6];
    let assert_flip_error = |offset: usize, bit: u8, expected: &str| {
        let mut bytes = log.bytes.clone();
        bytes[offset] ^= 1 << bit;
        let message = log.replay_bytes(&bytes).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    };

    assert_flip_error(start, 3, "a damaged length field");
    assert_flip_error(start + 6, 3, "a damaged length field");
    assert_flip_error(start + 9, 7, "in the kind of the record");
    assert_flip_error(start + 11, 2, "bit 2 is flipped");
    assert_flip_error(start + 22, 5, "in the data of the record");
}

#[test]
fn replay_detects_changed_record_kind() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(1 << 20));
    // Write the records that are easiest to confuse: a new leader's empty entry has the same
    // protobuf fields as a hard state with a low term.
    for term in 1..=4 {
        wal.save(Some(&hard_state(term, 1, term)), &[entry(term, term, "")], true).unwrap();
    }
    wal.close().unwrap();
    let log = LogFixture::from_disk(disk);

    for start in &log.record_offsets {
        let kind = log.bytes[start + 9];
        for wrong_kind in (1..=5).filter(|wrong_kind| *wrong_kind != kind) {
            let mut bytes = log.bytes.clone();
            bytes[start + 9] = wrong_kind;
            let error = log.replay_bytes(&bytes).unwrap_err();
            assert!(error.is_corrupt(), "{start}: {kind} as {wrong_kind}: {error}");
        }
    }
}
