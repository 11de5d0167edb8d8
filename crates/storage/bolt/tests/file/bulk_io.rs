//! Large commits and preloading, which share the disk with the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_bolt::{Bolt, PREFETCH_REGION_BYTES, WriteBatch};
use mainstay_env_sim::{DiskStepKind, SimDisk};

use crate::checksums::{checksum_location, open};
use crate::support::{DB_PATH, options};

const BUCKET: &[u8] = b"key";

/// Returns a batch of about `mib` MiB, which always uses the same keys.
fn large_batch(mib: u32) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.create_bucket(BUCKET);
    for row in 0..mib * 16 {
        batch.put(BUCKET, row.to_be_bytes().to_vec().into(), vec![1; 64 << 10].into());
    }
    batch
}

#[test]
fn large_sequential_commit_syncs_every_few_megabytes() {
    let disk = SimDisk::new(1);
    // The observer sees a new file under its temporary name.
    drop(open(&disk));
    let mut bolt = open(&disk);
    let sync_count = Arc::new(AtomicUsize::new(0));
    let observed_count = Arc::clone(&sync_count);
    disk.observe(move |_, step| {
        if step.kind == DiskStepKind::Sync && step.path.as_os_str() == DB_PATH {
            observed_count.fetch_add(1, Ordering::Relaxed);
        }
    });

    bolt.commit(large_batch(24)).unwrap();
    let sync_count = sync_count.load(Ordering::Relaxed);
    assert!((7..=9).contains(&sync_count), "{sync_count} syncs");
}

#[test]
fn preload_reads_each_used_region_once_and_skips_free_ones() {
    let disk = SimDisk::new(1);
    let mut bolt = open(&disk);
    // The second commit frees the first half of the file.
    bolt.commit(large_batch(8)).unwrap();
    bolt.commit(large_batch(8)).unwrap();
    let lineage = bolt.lineage();
    drop(bolt);

    let location = checksum_location(&disk);
    let bolt = Bolt::open_without_scan(&disk, DB_PATH.as_ref(), options(1024), location, lineage);
    let reader = bolt.unwrap().expect("the checksums are valid").reader();
    let region_count = reader.size().div_ceil(PREFETCH_REGION_BYTES);
    let preload = || (0..region_count).map(|region| reader.preload_region(region)).sum::<u64>();

    let loaded_bytes = preload();
    assert!((8 << 20..10 << 20).contains(&loaded_bytes), "{loaded_bytes} of {}", reader.size());
    assert_eq!(preload(), 0);
}
