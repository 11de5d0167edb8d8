//! The db changes of one log entry.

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

/// A row of another bucket, or the deletion of any row if `value` is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OtherRow {
    pub(crate) bucket: Bucket,
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
}

/// The rows of one log entry. A batch always has the entry's index and term, so rows and applied
/// index are committed together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub(crate) applied: (Index, Term),
    pub(crate) rows: Vec<KeyRow>,
    pub(crate) others: Vec<OtherRow>,
}

impl Batch {
    /// Creates an empty batch for the entry at this index and term.
    pub fn new(applied: (Index, Term)) -> Batch {
        Batch { applied, rows: Vec::new(), others: Vec::new() }
    }

    /// Returns the entry's index and term.
    pub fn applied(&self) -> (Index, Term) {
        self.applied
    }

    /// Adds a row of the `key` bucket. Revisions must ascend.
    pub fn put_revision(&mut self, row: KeyRow) {
        assert!(
            self.rows.last().is_none_or(|last| last.revision < row.revision),
            "revisions ascend"
        );
        self.rows.push(row);
    }

    /// Deletes a row of the `key` bucket, for compaction.
    pub fn delete_revision(&mut self, revision: Revision, tombstone: bool) {
        let key = crate::encode_revision(revision, tombstone);
        self.others.push(OtherRow { bucket: Bucket::Key, key, value: None });
    }

    /// Writes a row of any bucket but `key`.
    pub fn put(&mut self, bucket: Bucket, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        assert!(bucket != Bucket::Key, "rows of the key bucket have revisions");
        self.others.push(OtherRow { bucket, key: key.into(), value: Some(value.into()) });
    }

    /// Deletes a row of any bucket but `key`.
    pub fn delete(&mut self, bucket: Bucket, key: impl Into<Bytes>) {
        assert!(bucket != Bucket::Key, "rows of the key bucket have revisions");
        self.others.push(OtherRow { bucket, key: key.into(), value: None });
    }

    /// Returns the number of rows and deletions.
    pub fn len(&self) -> usize {
        self.rows.len() + self.others.len()
    }

    /// Returns the bytes that the rows and deletions count for in limits of memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let of_other = |row: &OtherRow| row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
        let bytes =
            self.rows.iter().map(|row| row.value.len()).chain(self.others.iter().map(of_other));
        bytes.map(|bytes| bytes as u64 + ITEM_OVERHEAD_BYTES).sum()
    }

    /// Returns the bytes of the new rows of the `key` bucket.
    pub(crate) fn new_bytes(&self) -> u64 {
        self.rows.iter().map(|row| row.value.len() as u64).sum()
    }

    /// Whether only the applied index changes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
