//! Tests of rewriting the file in steps, with commits in between.

use std::assert_matches;

use mainstay_backend::bolt::ChecksumState;
use mainstay_backend::{Backend, BackendError};
use mainstay_env::{Disk as _, Rng as _};
use mainstay_env_sim::{FailingCall, SimDisk};

use crate::support::{BatchGenerator, DB_PATH, read_all_buckets, try_open};

const COPY_PATH: &str = "/db.tmp.0";

fn commit_entries(backend: &Backend, generator: &mut BatchGenerator, count: u64) {
    for _ in 0..count {
        backend.append(generator.next_batch());
    }
    backend.commit().unwrap();
}

/// Returns a backend whose rewrite has copied the first rows.
fn start_rewrite(disk: &SimDisk, generator: &mut BatchGenerator) -> Backend {
    let backend = try_open(disk, false).unwrap();
    commit_entries(&backend, generator, 200);
    backend.start_rewrite().unwrap();
    assert!(!backend.advance_rewrite(1).unwrap());
    backend
}

/// The steps are smaller than the commits, so this also shows that a rewrite overtakes the writes.
#[test]
fn rewrite_includes_commits_between_its_steps() {
    for seed in 0..40 {
        let disk = SimDisk::new(seed);
        let mut generator = BatchGenerator::new(seed);
        let backend = start_rewrite(&disk, &mut generator);
        while !backend.advance_rewrite(1).unwrap() {
            for _ in 0..generator.rng.below(3) {
                commit_entries(&backend, &mut generator, 1);
            }
        }
        assert!(read_all_buckets(&backend).unwrap() == generator.contents, "seed {seed}");

        // The free list and the checksums of the new file were derived without reading it.
        commit_entries(&backend, &mut generator, 50);
        let size_in_use = backend.size_in_use();
        drop(backend);
        let backend = try_open(&disk, false).unwrap();
        assert_eq!(backend.checksum_state(), ChecksumState::Valid);
        assert_eq!(backend.size_in_use(), size_in_use);
        assert!(read_all_buckets(&backend).unwrap() == generator.contents, "seed {seed}");
    }
}

#[test]
fn failed_rewrite_removes_copy_and_keeps_old_file() {
    let disk = SimDisk::new(1);
    let mut generator = BatchGenerator::new(1);
    let backend = start_rewrite(&disk, &mut generator);

    disk.fail(FailingCall::Sync, 1);
    backend.advance_rewrite(1).unwrap_err();

    assert!(disk.metadata(COPY_PATH.as_ref()).unwrap().is_none());
    commit_entries(&backend, &mut generator, 10);
    assert!(read_all_buckets(&backend).unwrap() == generator.contents);
}

#[test]
fn failed_rename_keeps_page_checksums() {
    let disk = SimDisk::new(1);
    let backend = start_rewrite(&disk, &mut BatchGenerator::new(1));

    disk.remove_file(COPY_PATH.as_ref()).unwrap();
    backend.advance_rewrite(u64::MAX).unwrap_err();

    drop(backend);
    assert_eq!(try_open(&disk, false).unwrap().checksum_state(), ChecksumState::Valid);
}

#[test]
fn snapshot_cancels_rewrite() {
    let leader_disk = SimDisk::new(2);
    let mut leader_generator = BatchGenerator::new(2);
    commit_entries(&try_open(&leader_disk, false).unwrap(), &mut leader_generator, 300);
    let disk = SimDisk::new(1);
    let backend = start_rewrite(&disk, &mut BatchGenerator::new(1));

    let snapshot = disk.open("/snapshot".as_ref(), mainstay_env::OpenMode::CreateNew).unwrap();
    snapshot.write_at(0, &leader_disk.contents(DB_PATH).unwrap()).unwrap();
    backend.replace_db("/snapshot".as_ref(), &mut |_, _, _| {}).unwrap();

    assert_matches!(backend.advance_rewrite(u64::MAX), Err(BackendError::RewriteInterrupted));
    assert!(disk.metadata(COPY_PATH.as_ref()).unwrap().is_none());
    assert!(read_all_buckets(&backend).unwrap() == leader_generator.contents);
}
