//! The database changes made by one log entry.

use bytes::Bytes;
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_types::{Index, Revision, Term};

use crate::bucket::Bucket;

/// A row of the `key` bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRow {
    /// The revision, which is the row's key.
    pub revision: Revision,
    /// Whether the row marks a deletion.
    pub tombstone: bool,
    /// The encoded `KeyValue`.
    pub value: Bytes,
}

/// A write that readers see only after it is committed: a put to a bucket other than `key`, or, if
/// `value` is `None`, a deletion from any bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowMutation {
    pub(crate) bucket: Bucket,
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
}

/// The rows written by one log entry. A batch carries the entry's index and term, so that the rows
/// and the applied index are committed atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub(crate) log_position: (Index, Term),
    pub(crate) key_rows: Vec<KeyRow>,
    pub(crate) mutations: Vec<RowMutation>,
}

impl Batch {
    /// Creates an empty batch for the entry at this index and term.
    pub fn new(log_position: (Index, Term)) -> Batch {
        Batch { log_position, key_rows: Vec::new(), mutations: Vec::new() }
    }

    /// Returns the entry's index and term.
    pub fn log_position(&self) -> (Index, Term) {
        self.log_position
    }

    /// Adds a row to the `key` bucket.
    ///
    /// # Panics
    /// Panics unless the row's revision is greater than all earlier ones in this batch.
    pub fn put_revision(&mut self, row: KeyRow) {
        assert!(
            self.key_rows.last().is_none_or(|last| last.revision < row.revision),
            "revisions must be strictly increasing"
        );
        self.key_rows.push(row);
    }

    /// Sets all rows that the entry adds to the `key` bucket, without copying the list.
    ///
    /// # Panics
    /// Panics if the batch already has such rows, or unless the revisions are strictly increasing.
    pub fn set_key_rows(&mut self, rows: Vec<KeyRow>) {
        assert!(self.key_rows.is_empty(), "an entry has at most one transaction");
        assert!(
            rows.is_sorted_by(|row, next_row| row.revision < next_row.revision),
            "revisions must be strictly increasing"
        );
        self.key_rows = rows;
    }

    /// Returns the rows that the entry adds to the `key` bucket.
    pub fn key_rows(&self) -> &[KeyRow] {
        &self.key_rows
    }

    /// Deletes a row of the `key` bucket, for compaction.
    pub fn delete_revision(&mut self, revision: Revision, tombstone: bool) {
        let key = crate::encode_revision(revision, tombstone);
        self.mutations.push(RowMutation { bucket: Bucket::Key, key, value: None });
    }

    /// Inserts or overwrites a row.
    ///
    /// # Panics
    /// Panics if `bucket` is the `key` bucket. Use [`Batch::put_revision`] for that.
    pub fn put(&mut self, bucket: Bucket, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        assert!(bucket != Bucket::Key, "use put_revision for the key bucket");
        self.mutations.push(RowMutation { bucket, key: key.into(), value: Some(value.into()) });
    }

    /// Deletes the row with this key.
    ///
    /// # Panics
    /// Panics if `bucket` is the `key` bucket. Use [`Batch::delete_revision`] for that.
    pub fn delete(&mut self, bucket: Bucket, key: impl Into<Bytes>) {
        assert!(bucket != Bucket::Key, "use delete_revision for the key bucket");
        self.mutations.push(RowMutation { bucket, key: key.into(), value: None });
    }

    /// Returns the number of puts and deletions.
    pub fn len(&self) -> usize {
        self.key_rows.len() + self.mutations.len()
    }

    /// Returns the size that this batch counts toward memory limits, including per-row overhead.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let row_sizes = self.key_rows.iter().map(|row| row.value.len());
        let mutation_sizes = self
            .mutations
            .iter()
            .map(|mutation| mutation.key.len() + mutation.value.as_ref().map_or(0, Bytes::len));
        row_sizes.chain(mutation_sizes).map(|size| size as u64 + ITEM_OVERHEAD_BYTES).sum()
    }

    /// Returns the total size of the values that this batch adds to the `key` bucket.
    pub(crate) fn growth_bytes(&self) -> u64 {
        self.key_rows.iter().map(|row| row.value.len() as u64).sum()
    }

    /// Returns whether the batch changes nothing but the applied index.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
