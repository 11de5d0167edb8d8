//! Generates random batches, along with a model of the resulting database.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_backend::{
    Backend, BackendError, BackendOptions, Batch, Bucket, ChecksumConfig, KeyRow, KeyValueRef,
    decode_revision, encode_key_value, encode_revision, meta,
};
use mainstay_env::{Disk, Rng};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_types::{ClusterId, Index, MemberId, Revision, Term};

/// Path of the database on the simulated disk.
pub(crate) const DB_PATH: &str = "/db";

/// The value of every row, keyed by bucket and key.
pub(crate) type DbContents = BTreeMap<(Bucket, Bytes), Bytes>;

/// The expected content of a row of the `key` bucket.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ModelRow {
    pub(crate) is_tombstone: bool,
    pub(crate) value: Bytes,
}

/// Path of the page checksums.
pub(crate) const CHECKSUM_PATH: &str = "/mainstay/pages";

pub(crate) fn try_open(disk: &SimDisk, no_sync: bool) -> Result<Backend, BackendError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let checksums = ChecksumConfig {
        path: CHECKSUM_PATH.into(),
        cluster: ClusterId(1),
        member: MemberId(2),
        seed: 0,
    };
    let options = BackendOptions { no_sync, checksums: Some(checksums) };
    Backend::open(disk, DB_PATH.as_ref(), options, &mut |_, _, _| {})
}

/// Returns all committed rows.
pub(crate) fn read_all_buckets(backend: &Backend) -> Result<DbContents, BackendError> {
    let mut contents = DbContents::new();
    for bucket in Bucket::ALL {
        for (key, value) in backend.read_bucket(bucket)? {
            contents.insert((bucket, key), value);
        }
    }
    Ok(contents)
}

/// Generates batches as log entries would, and tracks the expected database contents.
pub(crate) struct BatchGenerator {
    pub(crate) rng: SimRng,
    pub(crate) contents: DbContents,
    /// Every row of the `key` bucket that ever existed.
    pub(crate) all_rows: BTreeMap<Revision, ModelRow>,
    log_index: u64,
    main_revision: i64,
}

impl BatchGenerator {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: SimRng::new(seed),
            contents: DbContents::new(),
            all_rows: BTreeMap::new(),
            log_index: 0,
            main_revision: 1,
        }
    }

    /// Returns the newest revision.
    pub(crate) fn revision(&self) -> i64 {
        self.main_revision
    }

    /// Returns the rows of the `key` bucket.
    pub(crate) fn rows(&self) -> BTreeMap<Revision, ModelRow> {
        self.contents
            .iter()
            .filter(|((bucket, _), _)| *bucket == Bucket::Key)
            .map(|((_, key), value)| {
                let (revision, is_tombstone) = decode_revision(key).unwrap();
                (revision, ModelRow { is_tombstone, value: value.clone() })
            })
            .collect()
    }

    /// Returns the next entry's batch: a random, possibly empty mix of new revisions, writes to
    /// other buckets, and deletions.
    pub(crate) fn next_batch(&mut self) -> Batch {
        self.log_index += 1;
        let term = 1 + self.log_index / 100;
        let mut batch = Batch::new((Index(self.log_index), Term(term)));

        if self.rng.below(8) > 0 {
            self.put_key_rows(&mut batch);
        }
        if self.rng.below(3) == 0 {
            self.mutate_other_buckets(&mut batch);
        }
        if self.rng.below(10) == 0 {
            self.delete_old_revisions(&mut batch);
        }

        let encode_u64 = |n: u64| Bytes::copy_from_slice(&n.to_be_bytes());
        self.record_row(Bucket::Meta, meta::CONSISTENT_INDEX, encode_u64(self.log_index));
        self.record_row(Bucket::Meta, meta::TERM, encode_u64(term));
        batch
    }

    fn record_row(&mut self, bucket: Bucket, key: &[u8], value: Bytes) {
        self.contents.insert((bucket, Bytes::copy_from_slice(key)), value);
    }

    fn put_key_rows(&mut self, batch: &mut Batch) {
        self.main_revision += 1;
        for sub in 0..=self.rng.below(3) {
            let revision = Revision::new(self.main_revision, sub as i64);
            let is_tombstone = self.rng.below(5) == 0;
            let value_len = match self.rng.below(30) {
                0 => 9000,
                n => n as usize * 7,
            };
            let key = format!("key-{}", self.rng.below(50));
            let value = vec![self.log_index as u8; value_len];
            let kv = KeyValueRef { key: key.as_bytes(), value: &value, ..Default::default() };
            let value = encode_key_value(&kv);

            self.record_row(Bucket::Key, &encode_revision(revision, is_tombstone), value.clone());
            self.all_rows.insert(revision, ModelRow { is_tombstone, value: value.clone() });
            batch.put_revision(KeyRow { revision, tombstone: is_tombstone, value });
        }
    }

    fn mutate_other_buckets(&mut self, batch: &mut Batch) {
        for _ in 0..=self.rng.below(2) {
            let bucket = Bucket::ALL[self.rng.below(Bucket::ALL.len() as u64) as usize];
            if bucket == Bucket::Key {
                continue;
            }

            let key = Bytes::from(format!("other-{}", self.rng.below(20)));
            if self.rng.below(4) == 0 {
                batch.delete(bucket, key.clone());
                self.contents.remove(&(bucket, key));
            } else {
                let value = Bytes::from(format!("value of entry {}", self.log_index));
                batch.put(bucket, key.clone(), value.clone());
                self.contents.insert((bucket, key), value);
            }
        }
    }

    /// Deletes revisions as compaction does, including uncommitted ones.
    pub(crate) fn delete_old_revisions(&mut self, batch: &mut Batch) {
        let rows: Vec<_> = self.rows().into_iter().collect();
        let start_offset = self.rng.below(rows.len().max(1) as u64) as usize;
        for (revision, row) in rows.into_iter().skip(start_offset).step_by(3).take(12) {
            batch.delete_revision(revision, row.is_tombstone);
            self.contents.remove(&(Bucket::Key, encode_revision(revision, row.is_tombstone)));
        }
    }
}
