//! Helpers for testing a store on a simulated disk.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_backend::{Backend, BackendOptions, Batch};
use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_mvcc::{LoadedStore, MvccStore, StoreLoader};
use mainstay_types::{Index, LeaseId, Term, crc32c};

/// Path of the database on the simulated disk.
pub(crate) const DB_PATH: &str = "/d/db";

pub(crate) fn new_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    disk.create_dir_all("/d".as_ref()).unwrap();
    disk.sync_dir("/".as_ref()).unwrap();
    disk
}

pub(crate) fn try_load_store(disk: &SimDisk) -> anyhow::Result<(Backend, LoadedStore)> {
    let mut loader = StoreLoader::default();
    let disk = Arc::new(disk.clone());
    let backend = Backend::open(
        disk,
        DB_PATH.as_ref(),
        BackendOptions::default(),
        &mut |revision, tombstone, value| {
            loader.add_row(revision, tombstone, value);
        },
    )?;
    let loaded_store = loader.finish(&backend)?;
    Ok((backend, loaded_store))
}

pub(crate) fn open_store(disk: &SimDisk) -> (Backend, MvccStore) {
    let (backend, loaded_store) = try_load_store(disk).unwrap();
    (backend, loaded_store.store)
}

/// Creates an empty backend batch for the log entry at `index`.
pub(crate) fn new_batch(index: u64) -> Batch {
    Batch::new((Index(index), Term(1)))
}

/// Puts one key and appends it to the backend as the log entry at `index`.
pub(crate) fn put(store: &mut MvccStore, backend: &Backend, index: u64, key: &[u8]) {
    let mut batch = new_batch(index);
    put_into_batch(store, &mut batch, key, b"v");
    backend.append(batch);
}

pub(crate) fn put_into_batch(store: &mut MvccStore, batch: &mut Batch, key: &[u8], value: &[u8]) {
    let mut txn = store.write();
    txn.put(key, value, LeaseId(0));
    for row in txn.end().rows {
        batch.put_revision(row);
    }
}

/// Computes the CRC-32C that HashKV returns for these database rows.
pub(crate) fn hash_rows<'r>(rows: impl IntoIterator<Item = (&'r Bytes, &'r Bytes)>) -> u32 {
    let mut hash_input = b"key".to_vec();
    for (key, value) in rows {
        hash_input.extend_from_slice(key);
        hash_input.extend_from_slice(value);
    }
    crc32c(&hash_input)
}
