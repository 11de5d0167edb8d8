//! Fuzzes WAL segments: reads and opens them, appends an entry, and reopens them.
//!
//! If the first byte is 0, the rest is a raw segment. Otherwise the rest is a list of records,
//! which are given valid framing and checksums so that mutations get past those checks.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_raft::{ConfState, Entry, EntryKind, HardState};
use mainstay_types::{ClusterId, Index, MemberId, Term};
use mainstay_wal::{SnapshotRecord, Wal, WalError, WalMetadata, WalOptions, read, valid_snapshots};

use crate::FuzzTarget;
use crate::input::{InputReader, write_length_prefixed};
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "wal", seed_inputs, run_input };

const WAL_DIR: &str = "/wal";
const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, sync: true };
const MODE_RAW_SEGMENT: u8 = 0;
const MODE_RECORDS: u8 = 1;
/// A pseudo record type that starts a new segment.
const NEW_SEGMENT: u8 = 9;
/// Type of the record that begins each segment and carries the running checksum.
const CRC_RECORD: u8 = 4;

fn entry(index: u64, data: &[u8]) -> Entry {
    let data = Bytes::copy_from_slice(data);
    Entry { term: Term(2), index: Index(index), kind: EntryKind::Normal, data }
}

/// Returns a disk with a valid WAL of one or more segments.
fn disk_with_wal(entry_count: u64, data: &[u8]) -> SimDisk {
    let disk = SimDisk::new(1);
    let metadata = WalMetadata { member: MemberId(7), cluster: ClusterId(8) };
    let shared_disk = Arc::new(disk.clone());
    let mut wal = Wal::create_with(shared_disk, Path::new(WAL_DIR), metadata, OPTIONS)
        .expect("a new WAL can be created");

    for index in 1..=entry_count {
        let hard_state = HardState { term: Term(2), vote: MemberId(7), commit: Index(index - 1) };
        wal.save(Some(&hard_state), &[entry(index, data)], true).expect("the disk has no faults");
        if index == 3 {
            let conf_state = Some(ConfState { voters: vec![MemberId(7)], ..ConfState::default() });
            let snapshot_record = SnapshotRecord { index: Index(2), term: Term(2), conf_state };
            wal.save_snapshot(&snapshot_record).expect("the disk has no faults");
        }
    }

    wal.close().expect("the disk has no faults");
    disk
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (entry_count, data) in [(0, &b""[..]), (2, b"x"), (6, b""), (12, &[7; 200])] {
        let disk = disk_with_wal(entry_count, data);
        for path in disk.paths().into_iter().filter(|path| path.ends_with(".wal")) {
            let segment = disk.contents(&path).expect("the file exists");
            let end = segment.iter().rposition(|byte| *byte != 0).map_or(0, |offset| offset + 9);
            let mut seed = vec![MODE_RAW_SEGMENT];
            seed.extend_from_slice(&segment[..end.next_multiple_of(8).min(segment.len())]);
            seeds.push(seed);
        }
    }

    // Protobuf payloads for a metadata, snapshot, hard state and entry record.
    let metadata = [8, 7, 16, 8];
    let snapshot_record = [8, 0, 16, 0];
    let hard_state = [8, 2, 16, 7, 24, 0];
    let entry = [8, 0, 16, 2, 24, 1, 34, 1, 120];

    let mut seed = vec![MODE_RECORDS];
    for (record_type, data) in
        [(1, &metadata[..]), (5, &snapshot_record), (2, &entry), (3, &hard_state)]
    {
        seed.push(record_type);
        write_length_prefixed(&mut seed, data);
    }
    seeds.push(seed.clone());

    for (record_type, data) in
        [(NEW_SEGMENT, &[][..]), (1, &metadata), (3, &hard_state), (2, &entry)]
    {
        seed.push(record_type);
        write_length_prefixed(&mut seed, data);
    }
    seeds.push(seed);
    seeds
}

fn append_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn append_record(out: &mut Vec<u8>, crc: &mut u32, record_type: u8, data: &[u8]) {
    *crc = crc32c(*crc, data);
    let mut record = vec![0x08, record_type, 0x10];
    append_varint(&mut record, u64::from(*crc));
    if record_type != CRC_RECORD {
        record.push(0x1a);
        append_varint(&mut record, data.len() as u64);
        record.extend_from_slice(data);
    }

    // Records are padded to 8 bytes. The top byte of the length field encodes the padding.
    let padding = record.len().wrapping_neg() % 8;
    let padding_tag = if padding == 0 { 0 } else { 0x80 | padding as u64 };
    out.extend_from_slice(&(record.len() as u64 | padding_tag << 56).to_le_bytes());
    out.extend_from_slice(&record);
    out.resize(out.len() + padding, 0);
}

/// Computes CRC-32C bit by bit, which is fast enough for small inputs.
pub(crate) fn crc32c(initial_crc: u32, data: &[u8]) -> u32 {
    !data.iter().fold(!initial_crc, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg())
        })
    })
}

/// Converts a fuzz input into the contents of segment files.
fn build_segments(input: &[u8]) -> Vec<Vec<u8>> {
    let mut reader = InputReader::new(input);
    if reader.read_u8() == MODE_RAW_SEGMENT {
        return vec![reader.read_to_end().to_vec()];
    }

    let mut crc = 0;
    let mut segments = vec![Vec::new()];
    append_record(&mut segments[0], &mut crc, CRC_RECORD, &[]);
    while !reader.is_empty() {
        let record_type = reader.read_u8();
        let data = reader.read_length_prefixed();
        if record_type == NEW_SEGMENT && segments.len() < 4 {
            segments.push(Vec::new());
        }
        let segment = segments.last_mut().expect("there is at least one segment");
        match record_type {
            NEW_SEGMENT => append_record(segment, &mut crc, CRC_RECORD, &[]),
            _ => append_record(segment, &mut crc, record_type, data),
        }
    }

    let segment = segments.last_mut().expect("there is at least one segment");
    segment.resize(segment.len() + 64, 0);
    segments
}

fn run_input(input: &[u8]) -> u64 {
    let disk = SimDisk::new(1);
    let dir = Path::new(WAL_DIR);
    disk.create_dir_all(dir).expect("the disk has no faults");
    for (seq, segment) in build_segments(input).into_iter().enumerate() {
        // The index in the file name need not be accurate, because each entry carries its own.
        disk.install(format!("{WAL_DIR}/{seq:016x}-{seq:016x}.wal"), &segment);
    }

    let mut outcome = OutcomeHasher::default();
    let snapshot_records = valid_snapshots(&disk, dir);
    let mut start_snapshots = vec![SnapshotRecord::default()];
    match snapshot_records {
        Ok(snapshot_records) => start_snapshots.extend(snapshot_records.into_iter().take(2)),
        Err(error) => outcome.add_text(&error.to_string()),
    }

    for start_snapshot in start_snapshots {
        match check_read_and_reopen(&disk, &start_snapshot) {
            Ok(entry_count) => outcome.add_magnitude(entry_count),
            Err(error) => outcome.add_text(&error.to_string()),
        }
    }
    outcome.finish()
}

/// Checks that reading and opening the WAL at `start_snapshot` agree, that a failed open leaves the
/// files unchanged, and that an opened WAL can be appended to and reopened. Returns the number of
/// entries.
fn check_read_and_reopen(
    disk: &SimDisk,
    start_snapshot: &SnapshotRecord,
) -> Result<usize, WalError> {
    let disk = disk.copy();
    let dir = Path::new(WAL_DIR);
    let read_result = read(&disk, dir, start_snapshot);
    let read_files = |disk: &SimDisk| -> Vec<_> {
        disk.paths().into_iter().map(|path| disk.contents(path)).collect()
    };
    let original_files = read_files(&disk);

    let shared_disk = Arc::new(disk.clone());
    let (mut wal, replay) = match Wal::open_with(shared_disk.clone(), dir, start_snapshot, OPTIONS)
    {
        Ok(wal_and_replay) => wal_and_replay,
        Err(error) => {
            assert!(read_result.is_err(), "a readable WAL failed to open: {error}");
            assert!(read_files(&disk) == original_files, "a failed open modified the WAL: {error}");
            return Err(error);
        }
    };
    let read_only_replay = read_result.expect("a WAL that opens can also be read");
    assert_eq!(
        (&read_only_replay.entries, read_only_replay.hard_state),
        (&replay.entries, replay.hard_state)
    );

    let last_index = replay.entries.last().map_or(start_snapshot.index, |entry| entry.index);
    if last_index.0 == u64::MAX || wal.last_index() != last_index {
        return Ok(replay.entries.len());
    }
    let next_entry = Entry { term: Term(u64::MAX), ..entry(last_index.0 + 1, b"next") };
    wal.save(None, std::slice::from_ref(&next_entry), true)?;
    wal.close()?;

    let (_, second_replay) = Wal::open_with(shared_disk, dir, start_snapshot, OPTIONS)?;
    assert_eq!(second_replay.entries.last(), Some(&next_entry), "the appended entry was lost");
    assert_eq!(second_replay.entries.len(), replay.entries.len() + 1);
    Ok(replay.entries.len())
}
