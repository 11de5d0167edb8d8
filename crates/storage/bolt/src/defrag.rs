//! Writes a compacted copy of a db, which may be modified meanwhile.
//!
//! The copy proceeds in key order and in steps, each of which reads the newest state of the source.
//! Changes to rows that were already copied are repeated in the copy. No snapshot is held between
//! steps, so the source does not grow, and the memory needed does not depend on its size.

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use bytes::Bytes;
use mainstay_env::Disk;

use crate::cursor::LeafElement;
use crate::error::{Error, Result, lossy_string};
use crate::meta::BoltMeta;
use crate::page::{ELEMENT_BYTES, FLAG_BUCKET};
use crate::{Bolt, BoltOptions, BoltReader, ChecksumLocation, WriteBatch};

/// Maximum number of rows copied per commit, which matches etcd's `defragLimit`.
const COMMIT_ROWS_MAX: usize = 10_000;
/// Maximum number of bytes copied per commit. This bounds the memory that the copy needs.
const COMMIT_BYTES_MAX: u64 = 4 << 20;

/// Writes every row of `reader` into a new file at `destination`, bucket by bucket in key order
/// (disk.md 4.5), and syncs the file. The caller renames it and syncs the directory. Sequence
/// numbers are not copied. `options.page_size` applies to the new file.
///
/// # Errors
/// Returns [`Error::NestedBuckets`] if the source has nested buckets. Also fails if `destination`
/// already exists, a source page is damaged, or I/O fails.
pub fn write_compacted(
    reader: &BoltReader,
    disk: &dyn Disk,
    destination: &Path,
    options: BoltOptions,
) -> Result<()> {
    CompactedCopy::create(reader, disk, destination, options)?.advance(reader, u64::MAX)
}

/// A compacted copy that is being written. The source must keep its set of buckets.
pub struct CompactedCopy {
    bolt: Bolt,
    options: BoltOptions,
    /// The buckets that are not completely copied, in order.
    remaining_buckets: VecDeque<Bytes>,
    /// The rows of the first remaining bucket are copied up to this key, exclusive.
    next_key: Bytes,
    /// The changes for the next commit of the copy.
    batch: WriteBatch,
    /// Size of the rows that were written to the uncopied part of the source since the last step.
    added_bytes: u64,
}

/// What a commit to the source means for a [`CompactedCopy`].
pub struct SourceChanges {
    copied_rows: WriteBatch,
    added_bytes: u64,
}

impl CompactedCopy {
    /// Creates an empty file at `destination`.
    ///
    /// # Errors
    /// Fails if `destination` already exists, a source page is damaged, or I/O fails.
    pub fn create(
        source: &BoltReader,
        disk: &dyn Disk,
        destination: &Path,
        options: BoltOptions,
    ) -> Result<CompactedCopy> {
        let to_disk_error = |source| Error::Disk {
            path: destination.to_owned(),
            operation: "create".into(),
            source,
        };
        if disk.metadata(destination).map_err(to_disk_error)?.is_some() {
            return Err(to_disk_error(io::ErrorKind::AlreadyExists.into()));
        }

        Ok(CompactedCopy {
            remaining_buckets: source.buckets()?.into(),
            // The file is not used before it is complete, so the order of its writes is irrelevant.
            bolt: Bolt::open(disk, destination, BoltOptions { no_sync: true, ..options })?,
            options,
            next_key: Bytes::new(),
            batch: WriteBatch::new(),
            added_bytes: 0,
        })
    }

    /// Examines a batch that is about to be committed to the source.
    #[must_use]
    pub fn select_changes(&self, batch: &WriteBatch) -> SourceChanges {
        let position = self.remaining_buckets.front().map(|bucket| (bucket, &self.next_key));
        let mut changes = SourceChanges { copied_rows: WriteBatch::new(), added_bytes: 0 };
        for (bucket, op) in batch.ops() {
            if position.is_none_or(|position| (bucket, &op.key) < position) {
                changes.copied_rows.push(bucket, op.clone());
            } else if let Some(value) = op.value() {
                changes.added_bytes += row_bytes(&op.key, value);
            }
        }
        changes
    }

    /// Records that the source has committed `changes`. Must be called before the next step.
    pub fn record_commit(&mut self, changes: &SourceChanges) {
        for (bucket, op) in changes.copied_rows.ops() {
            self.batch.push(bucket, op.clone());
        }
        self.added_bytes += changes.added_bytes;
    }

    /// Copies about `step_bytes` from the newest state of the source, and syncs the file. In
    /// addition it copies twice as much as the source has grown, so that it finishes under any load.
    ///
    /// # Errors
    /// Fails like [`write_compacted`]. The copy must then be abandoned.
    pub fn advance(&mut self, source: &BoltReader, step_bytes: u64) -> Result<()> {
        let mut remaining_bytes =
            step_bytes.saturating_add(2 * std::mem::take(&mut self.added_bytes));
        while remaining_bytes > 0
            && let Some(bucket) = self.remaining_buckets.front().cloned()
        {
            let bytes_max = remaining_bytes.min(COMMIT_BYTES_MAX);
            let copied_bytes = self.read_rows(source, &bucket, bytes_max)?;
            remaining_bytes = remaining_bytes.saturating_sub(copied_bytes);
            self.bolt.commit(std::mem::take(&mut self.batch))?;
        }

        if self.is_complete() {
            // Opening a file falls back to the older meta page if the newer one is damaged. Write
            // the final state to both, so that neither describes a partial copy.
            let last_meta = *self.bolt.current_snapshot.meta();
            self.bolt.make_durable(
                &BoltMeta { txid: last_meta.txid + 1, ..last_meta },
                &[],
                &[],
            )?;
        }
        if !self.options.no_sync {
            self.bolt.sync()?;
        }
        Ok(())
    }

    /// Adds the next rows of `bucket` to the batch, and returns their size.
    fn read_rows(&mut self, source: &BoltReader, bucket: &Bytes, bytes_max: u64) -> Result<u64> {
        self.batch.create_bucket(bucket);
        let mut cursor = source.cursor(bucket)?;
        let mut element = cursor.seek_element(&self.next_key)?;
        let mut copied_bytes = 0;
        while let Some(LeafElement { flags, key, value }) = element {
            if flags == FLAG_BUCKET {
                return Err(Error::NestedBuckets { bucket: lossy_string(bucket) });
            }
            if self.batch.len() >= COMMIT_ROWS_MAX || copied_bytes >= bytes_max {
                self.next_key = key;
                return Ok(copied_bytes);
            }

            copied_bytes += row_bytes(&key, &value);
            self.batch.put(bucket, key, value);
            element = cursor.next_element()?;
        }

        self.remaining_buckets.pop_front();
        self.next_key = Bytes::new();
        Ok(copied_bytes)
    }

    /// Returns whether the copy equals the source of the last step.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.remaining_buckets.is_empty()
    }

    /// Opens the copy after it was renamed to `path`, without reading it again.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked.
    ///
    /// # Panics
    /// Panics if the copy is incomplete, or if the source has changed since.
    pub fn reopen(
        self,
        disk: &dyn Disk,
        path: &Path,
        checksum_location: Option<ChecksumLocation>,
    ) -> Result<Bolt> {
        assert!(self.is_complete() && self.batch.is_empty(), "the copy must equal its source");
        self.bolt.reopen(disk, path, self.options, checksum_location)
    }
}

fn row_bytes(key: &[u8], value: &[u8]) -> u64 {
    (ELEMENT_BYTES + key.len() + value.len()) as u64
}
