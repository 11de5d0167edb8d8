//! Damaged files cause errors that identify the page, and never cause a panic.

use std::assert_matches;

use mainstay_bolt::{Bolt, BoltReader, Error, MetaFault, Result, WriteBatch};
use mainstay_env::Rng;
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_testing::gate_or_soak;

use crate::support::{BatchGenerator, DB_PATH, DbModel, open, options};

/// Creates a file of a few hundred pages, with every kind of page.
fn create_sample_file(seed: u64) -> (Vec<u8>, DbModel) {
    let disk = SimDisk::new(seed);
    let mut bolt = open(&disk, 1024);
    let mut generator = BatchGenerator::new(seed);
    let mut model = DbModel::new();
    for _ in 0..25 {
        bolt.commit(generator.next_batch(&mut model)).unwrap();
    }

    let size = bolt.reader().size() as usize;
    let mut bytes = disk.contents(DB_PATH).unwrap();
    bytes.truncate(size);
    (bytes, model)
}

/// Reads and then rewrites every bucket. This may return any error, but must not panic.
fn exercise_db(disk: &SimDisk) -> Result<()> {
    let reader = BoltReader::open(disk, DB_PATH.as_ref())?;
    let problems = reader.check()?;
    for name in reader.buckets().unwrap_or_default() {
        if let Ok(mut cursor) = reader.cursor(&name) {
            while let Ok(Some(_)) = cursor.next() {}
            while let Ok(Some(_)) = cursor.prev() {}
            let _ = cursor.seek(b"key-1");
        }
        let _ = reader.get(&name, b"key-77");
    }

    let mut bolt = Bolt::open(disk, DB_PATH.as_ref(), options(1024))?;
    assert_eq!(problems, [], "a file that opens for writing must pass the check");

    let mut model = DbModel::new();
    let mut generator = BatchGenerator::new(1);
    for _ in 0..3 {
        let mut batch = generator.next_batch(&mut model);
        for name in bolt.reader().buckets()? {
            batch.delete_bucket(&name);
            batch.create_bucket(&name);
        }
        bolt.commit(batch)?;
    }
    Ok(())
}

#[test]
fn bit_flips_before_open_never_cause_panic() {
    let (bytes, _) = create_sample_file(3);
    let mut rng = SimRng::new(9);
    let mut detected_count = 0;
    let mut undetected_count = 0;

    for iteration in 0..gate_or_soak(500, 1500) {
        let disk = SimDisk::new(iteration);
        disk.install(DB_PATH, &bytes);
        for _ in 0..1 + rng.below(3) {
            // Headers and elements are at the start of a page, so half of the flips go there.
            let page = rng.below(bytes.len() as u64 / 1024);
            let offset_in_page = if rng.one_in(2) { rng.below(64) } else { rng.below(1024) };
            disk.flip_bit(DB_PATH, page * 1024 + offset_in_page, rng.below(8) as u8);
        }

        match exercise_db(&disk) {
            // The flip hit a value, padding or a free page, for which the format has no checksum.
            Ok(()) => undetected_count += 1,
            Err(Error::Damaged { page, offset, reason, .. }) => {
                assert_eq!(offset, page.saturating_mul(1024), "{reason}");
                detected_count += 1;
            }
            Err(Error::NotBolt { .. } | Error::Disk { .. }) => detected_count += 1,
            Err(error) => panic!("{error}"),
        }
    }

    assert!(
        detected_count > gate_or_soak(90, 300) && undetected_count > gate_or_soak(30, 100),
        "{detected_count} detected, {undetected_count} undetected"
    );
}

#[test]
fn bit_flips_after_open_never_cause_commit_panic() {
    let (bytes, _) = create_sample_file(4);
    let mut rng = SimRng::new(10);
    for iteration in 0..300 {
        let disk = SimDisk::new(iteration);
        disk.install(DB_PATH, &bytes);
        let mut bolt = open(&disk, 1024);
        let mut generator = BatchGenerator::new(iteration);
        for _ in 0..4 {
            let page = rng.below(bytes.len() as u64 / 1024);
            disk.flip_bit(DB_PATH, page * 1024 + rng.below(64), rng.below(8) as u8);

            let mut batch = WriteBatch::new();
            for name in ["a", "key", "lease", "meta"] {
                batch.create_bucket(name.as_bytes());
                for n in 0..generator.rng.below(60) {
                    let key = format!("key-{}", n * 50).into_bytes();
                    match n % 2 {
                        0 => batch.delete(name.as_bytes(), key.into()),
                        _ => batch.put(name.as_bytes(), key.into(), vec![0; 500].into()),
                    }
                }
            }

            match bolt.commit(batch) {
                Ok(_) | Err(Error::Damaged { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[test]
fn open_succeeds_only_if_at_least_one_meta_page_is_valid() {
    let (bytes, _) = create_sample_file(5);
    let read_txid =
        |disk: &SimDisk| BoltReader::open(disk, DB_PATH.as_ref()).map(|reader| reader.txid());
    let disk_with_flips = |flips: &[(u64, u8)]| {
        let disk = SimDisk::new(1);
        disk.install(DB_PATH, &bytes);
        for (offset, bit) in flips {
            disk.flip_bit(DB_PATH, *offset, *bit);
        }
        disk
    };

    // If one meta page is damaged, the other is used.
    let newest_txid = read_txid(&disk_with_flips(&[])).unwrap();
    let slot_offset = (newest_txid % 2) * 1024;
    assert_eq!(
        read_txid(&disk_with_flips(&[(slot_offset + 16 + 40, 3)])).unwrap(),
        newest_txid - 1
    );
    assert_eq!(
        read_txid(&disk_with_flips(&[((1024 - slot_offset) + 16 + 40, 3)])).unwrap(),
        newest_txid
    );

    // If both are damaged, the error describes the first.
    for (offset, fault) in
        [(0, MetaFault::Invalid), (4, MetaFault::Version), (50, MetaFault::Checksum)]
    {
        let disk = disk_with_flips(&[(16 + offset, 0), (1024 + 16 + 8, 0)]);
        match read_txid(&disk) {
            Err(Error::NotBolt { reason, .. }) => assert_eq!(reason, fault),
            other => panic!("{other:?}"),
        }
    }

    // Truncated files and files of another format are rejected.
    let disk = SimDisk::new(1);
    disk.install(DB_PATH, &bytes[..bytes.len() / 2]);
    assert!(matches!(read_txid(&disk), Err(Error::Damaged { .. })), "truncated file");
    disk.install(DB_PATH, b"not a db");
    assert_matches!(read_txid(&disk), Err(Error::NotBolt { reason: MetaFault::Invalid, .. }));
}
