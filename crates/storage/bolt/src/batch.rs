//! Changes of one commit, grouped by bucket.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_types::limits::{BOLT_KEY_BYTES_MAX, BOLT_VALUE_BYTES_MAX};

use crate::error::{Error, Result, text};

/// The kinds of changes to a key.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// Sets the value.
    Put(Bytes),
    /// Deletes the key.
    Delete,
    /// Changes no row, but rewrites the leaf of this key at another place.
    Touch,
}

/// One change of one key.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    /// The key.
    pub(crate) key: Bytes,
    /// The change.
    pub(crate) change: Change,
}

/// Changes of one top-level bucket, applied in this order: delete, create, rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketOps {
    pub(crate) delete: bool,
    pub(crate) create: bool,
    pub(crate) ops: Vec<Op>,
    unsorted: bool,
}

impl BucketOps {
    /// Merges `keys`, whose leaves are to be rewritten, into the sorted changes. The keys must
    /// ascend.
    pub(crate) fn touch(&mut self, keys: Vec<Bytes>) {
        if self.delete {
            return;
        }
        let changes = std::mem::take(&mut self.ops);
        self.ops.reserve(changes.len() + keys.len());
        let mut changes = changes.into_iter().peekable();
        for key in keys {
            while let Some(op) = changes.next_if(|op| op.key < key) {
                self.ops.push(op);
            }
            self.ops.push(Op { key, change: Change::Touch });
        }
        self.ops.extend(changes);
    }
}

/// Changes for one [`crate::Bolt::commit`].
///
/// The calls may use any key order, and the last one for a key wins. Ascending keys need no
/// sorting.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    buckets: BTreeMap<Bytes, BucketOps>,
    len: usize,
}

impl WriteBatch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets `key` to `value` in the top-level bucket `bucket`.
    pub fn put(&mut self, bucket: &[u8], key: Bytes, value: Bytes) {
        self.push(bucket, Op { key, change: Change::Put(value) });
    }

    /// Deletes `key`. A missing key is no error.
    pub fn delete(&mut self, bucket: &[u8], key: Bytes) {
        self.push(bucket, Op { key, change: Change::Delete });
    }

    /// Creates a top-level bucket, if it does not exist.
    pub fn create_bucket(&mut self, bucket: &[u8]) {
        self.entry(bucket).create = true;
    }

    /// Deletes a top-level bucket with its content, and drops the batch's earlier changes to it. A
    /// missing bucket is no error.
    pub fn delete_bucket(&mut self, bucket: &[u8]) {
        let ops = self.entry(bucket);
        let dropped = ops.ops.len();
        *ops = BucketOps { delete: true, ..BucketOps::default() };
        self.len -= dropped;
    }

    /// Number of puts and deletes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the batch changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    fn entry(&mut self, bucket: &[u8]) -> &mut BucketOps {
        // A lookup first, so that the name is copied only for a new bucket.
        if !self.buckets.contains_key(bucket) {
            self.buckets.insert(Bytes::copy_from_slice(bucket), BucketOps::default());
        }
        self.buckets.get_mut(bucket).expect("inserted above when it was missing")
    }

    fn push(&mut self, bucket: &[u8], op: Op) {
        let ops = self.entry(bucket);
        if ops.ops.last().is_some_and(|last| last.key >= op.key) {
            ops.unsorted = true;
        }
        ops.ops.push(op);
        self.len += 1;
    }

    /// Checks all sizes and sorts each bucket's changes into strictly ascending order.
    pub(crate) fn into_sorted(self) -> Result<BTreeMap<Bytes, BucketOps>> {
        let mut buckets = self.buckets;
        for (name, bucket) in &mut buckets {
            check_key(name, name)?;
            for op in &bucket.ops {
                check_key(name, &op.key)?;
                if let Change::Put(value) = &op.change
                    && value.len() > BOLT_VALUE_BYTES_MAX
                {
                    let bytes = value.len();
                    return Err(Error::ValueTooLarge { bucket: text(name), bytes });
                }
            }
            if bucket.unsorted {
                sort_last_wins(&mut bucket.ops);
                bucket.unsorted = false;
            }
        }
        Ok(buckets)
    }
}

fn check_key(bucket: &[u8], key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(Error::KeyEmpty { bucket: text(bucket) }),
        bytes if bytes > BOLT_KEY_BYTES_MAX => {
            Err(Error::KeyTooLarge { bucket: text(bucket), bytes })
        }
        _ => Ok(()),
    }
}

fn sort_last_wins(ops: &mut Vec<Op>) {
    // The sort is stable: of equal keys, the last one pushed stays last.
    ops.sort_by(|a, b| a.key.cmp(&b.key));
    // `dedup_by` passes (later, earlier) and removes the later one, so its change is kept by a
    // swap.
    ops.dedup_by(|later, earlier| {
        let same = later.key == earlier.key;
        if same {
            std::mem::swap(&mut earlier.change, &mut later.change);
        }
        same
    });
}
