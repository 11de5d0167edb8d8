//! Fuzzes bbolt files: opens, reads and checks a file, then writes to it and checks it again.
//!
//! If the first byte is nonzero, the checksums of both meta pages are corrected. The second byte
//! selects the number of commits.

use std::path::Path;

use bytes::Bytes;
use mainstay_bolt::{Bolt, BoltOptions, BoltReader, BucketReader, WriteBatch};
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "bolt", seed_inputs, run_input };

const DB_PATH: &str = "/d/db";
const PAGE_BYTES: usize = 1024;
const OPTIONS: BoltOptions = BoltOptions { page_size: PAGE_BYTES, no_sync: false };
/// The bytes of a meta page that its checksum covers. They follow the page header.
const META_CHECKSUM_RANGE: std::ops::Range<usize> = 16..72;

fn db_path() -> &'static Path {
    Path::new(DB_PATH)
}

fn disk_with_db(bytes: &[u8]) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new("/d")).expect("the disk has no faults");
    if !bytes.is_empty() {
        disk.install(DB_PATH, bytes);
    }
    disk
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (row_count, value_len) in [(0_u32, 0_usize), (3, 10), (60, 40), (200, 20), (4, 3000)] {
        let disk = disk_with_db(&[]);
        let mut bolt =
            Bolt::open(&disk, db_path(), OPTIONS).expect("a new database can be created");
        for name in [&b"key"[..], b"meta"] {
            let mut batch = WriteBatch::new();
            batch.create_bucket(name);
            for row in 0..row_count {
                let key = Bytes::copy_from_slice(&row.to_be_bytes());
                batch.put(name, key, Bytes::from(vec![row as u8; value_len]));
            }
            bolt.commit(batch).expect("the disk has no faults");
        }
        drop(bolt);

        let db_bytes = disk.contents(DB_PATH).expect("the file exists");
        let seed_len = db_bytes.len().min(40 << 10);
        seeds.push([&[1, 3], &db_bytes[..seed_len]].concat());
    }
    seeds
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn run_input(input: &[u8]) -> u64 {
    let [mode, commit_selector, rest @ ..] = input else { return 0 };
    let mut db_bytes = rest.to_vec();
    for meta_offset in [0, PAGE_BYTES] {
        let start = meta_offset + META_CHECKSUM_RANGE.start;
        let end = meta_offset + META_CHECKSUM_RANGE.end;
        if *mode != 0 && db_bytes.len() >= end + 8 {
            let checksum = fnv1a(&db_bytes[start..end]);
            db_bytes[end..end + 8].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    if db_bytes.is_empty() {
        return 0;
    }

    let disk = disk_with_db(&db_bytes);
    let mut outcome = OutcomeHasher::default();
    match BoltReader::open(&disk, db_path()) {
        Ok(reader) => {
            match reader.check() {
                Ok(problems) => outcome.add_magnitude(problems.len()),
                Err(error) => outcome.add_text(&error.to_string()),
            }
            scan_buckets(&reader, &mut outcome);
        }
        Err(error) => outcome.add_text(&error.to_string()),
    }

    match Bolt::open(&disk, db_path(), OPTIONS) {
        Ok(bolt) => check_db_stays_valid_after_commits(bolt, *commit_selector, &disk, &mut outcome),
        Err(error) => {
            let current_contents = disk.contents(DB_PATH).expect("the file exists");
            assert!(current_contents == db_bytes, "a rejected file was modified: {error}");
            outcome.add_text(&error.to_string());
        }
    }
    outcome.finish()
}

/// Maximum number of rows to read from one bucket. A damaged tree can reference the same page
/// many times.
const ROWS_MAX: usize = 2_000;

/// Scans each bucket forward and backward, and asserts that the row counts match.
fn scan_buckets(reader: &BoltReader, outcome: &mut OutcomeHasher) {
    let bucket_names = match reader.buckets() {
        Ok(bucket_names) => bucket_names,
        Err(error) => return outcome.add_text(&error.to_string()),
    };

    for name in bucket_names.into_iter().take(20) {
        match reader.bucket(&name) {
            Ok(Some(bucket)) => match (count_rows(&bucket, true), count_rows(&bucket, false)) {
                (Ok(forward_count), Ok(backward_count))
                    if forward_count < ROWS_MAX && backward_count < ROWS_MAX =>
                {
                    assert_eq!(forward_count, backward_count, "row counts differ by direction");
                    outcome.add_magnitude(forward_count);
                }
                (Err(error), _) | (_, Err(error)) => outcome.add_text(&error.to_string()),
                _ => {}
            },
            Ok(None) => outcome.add(1),
            Err(error) => outcome.add_text(&error.to_string()),
        }
    }
}

fn count_rows(bucket: &BucketReader, is_forward: bool) -> mainstay_bolt::Result<usize> {
    let mut cursor = bucket.cursor();
    let mut row = if is_forward { cursor.first()? } else { cursor.last()? };
    let mut row_count = 0;
    while row.is_some() && row_count < ROWS_MAX {
        row_count += 1;
        row = if is_forward { cursor.next()? } else { cursor.prev()? };
    }
    Ok(row_count)
}

/// Commits a few batches and asserts that the file remains valid.
fn check_db_stays_valid_after_commits(
    mut bolt: Bolt,
    commit_selector: u8,
    disk: &SimDisk,
    outcome: &mut OutcomeHasher,
) {
    let is_valid = match bolt.check() {
        Ok(problems) => problems.is_empty(),
        Err(error) => return outcome.add_text(&error.to_string()),
    };
    assert!(is_valid, "open accepted a file that fails the check: {:?}", bolt.check());
    scan_buckets(&bolt.reader(), outcome);

    for commit_number in 0..u32::from(commit_selector % 4) {
        let mut batch = WriteBatch::new();
        for row in 0..20_u32 {
            let key = Bytes::copy_from_slice(&(row * 7 + commit_number).to_be_bytes());
            if row % 3 == 2 {
                batch.delete(b"key", key);
            } else {
                batch.put(b"key", key, Bytes::from(vec![9; 50]));
            }
        }

        if let Err(error) = bolt.commit(batch) {
            // A commit may be rejected, for example if `key` is not a bucket. The file must
            // still be valid afterward.
            outcome.add_text(&error.to_string());
            break;
        }
    }

    let problems = bolt.check().expect("the disk has no faults");
    assert!(problems.is_empty(), "a commit corrupted a valid file: {problems:?}");
    drop(bolt);

    let reopened_db =
        Bolt::open(disk, db_path(), OPTIONS).expect("the database reopens after a commit");
    assert!(reopened_db.check().expect("the disk has no faults").is_empty());
}
