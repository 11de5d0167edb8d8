//! Changes of one commit, grouped by bucket.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_types::limits::{BOLT_KEY_BYTES_MAX, BOLT_VALUE_BYTES_MAX};

use crate::error::{Error, Result, lossy_string};

/// What a commit does to a key.
#[derive(Clone, Debug)]
pub(crate) enum KeyChange {
    /// Sets the value.
    Put(Bytes),
    /// Deletes the key.
    Delete,
    /// Leaves all rows unchanged, but forces the key's leaf to be rewritten to a new page.
    RewriteLeaf,
}

/// A key and the change to apply to it.
#[derive(Clone, Debug)]
pub(crate) struct KeyOp {
    pub(crate) key: Bytes,
    pub(crate) change: KeyChange,
}

impl KeyOp {
    /// Returns the new value, if this is a put.
    pub(crate) fn value(&self) -> Option<&Bytes> {
        match &self.change {
            KeyChange::Put(value) => Some(value),
            KeyChange::Delete | KeyChange::RewriteLeaf => None,
        }
    }
}

/// Changes to one top-level bucket. It is first deleted, then created, and then `ops` are applied.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketOps {
    pub(crate) should_delete: bool,
    pub(crate) should_create: bool,
    pub(crate) ops: Vec<KeyOp>,
    needs_sort: bool,
}

impl BucketOps {
    /// Merges a [`KeyChange::RewriteLeaf`] for each key into the sorted changes. `keys` must be
    /// sorted.
    pub(crate) fn force_leaf_rewrites(&mut self, keys: Vec<Bytes>) {
        if self.should_delete {
            return;
        }

        let changes = std::mem::take(&mut self.ops);
        self.ops.reserve(changes.len() + keys.len());
        let mut changes = changes.into_iter().peekable();
        for key in keys {
            while let Some(op) = changes.next_if(|op| op.key < key) {
                self.ops.push(op);
            }
            self.ops.push(KeyOp { key, change: KeyChange::RewriteLeaf });
        }
        self.ops.extend(changes);
    }
}

/// Changes for one [`crate::Bolt::commit`].
///
/// Keys may be added in any order, and the last change to a key wins. Adding them in ascending
/// order avoids a sort at commit time.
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

    /// Allocates space for `count` more changes to the top-level bucket `bucket`.
    pub fn reserve(&mut self, bucket: &[u8], count: usize) {
        if count > 0 {
            self.bucket_ops_mut(bucket).ops.reserve_exact(count);
        }
    }

    /// Sets `key` to `value` in the top-level bucket `bucket`.
    pub fn put(&mut self, bucket: &[u8], key: Bytes, value: Bytes) {
        self.push(bucket, KeyOp { key, change: KeyChange::Put(value) });
    }

    /// Deletes `key` from the top-level bucket `bucket`. A missing key is ignored.
    pub fn delete(&mut self, bucket: &[u8], key: Bytes) {
        self.push(bucket, KeyOp { key, change: KeyChange::Delete });
    }

    /// Creates a top-level bucket, if it does not exist.
    pub fn create_bucket(&mut self, bucket: &[u8]) {
        self.bucket_ops_mut(bucket).should_create = true;
    }

    /// Deletes a top-level bucket with all its rows, and discards the batch's earlier changes to
    /// it. A missing bucket is ignored.
    pub fn delete_bucket(&mut self, bucket: &[u8]) {
        let bucket_ops = self.bucket_ops_mut(bucket);
        let discarded_count = bucket_ops.ops.len();
        *bucket_ops = BucketOps { should_delete: true, ..BucketOps::default() };
        self.len -= discarded_count;
    }

    /// Returns the number of puts and deletes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the batch contains no changes to rows or buckets.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    fn bucket_ops_mut(&mut self, bucket: &[u8]) -> &mut BucketOps {
        // Avoid the entry API, which would copy the name even for an existing bucket.
        if !self.buckets.contains_key(bucket) {
            self.buckets.insert(Bytes::copy_from_slice(bucket), BucketOps::default());
        }
        self.buckets.get_mut(bucket).expect("inserted above when it was missing")
    }

    /// Returns the changes to rows, each with the name of its bucket.
    pub(crate) fn ops(&self) -> impl Iterator<Item = (&Bytes, &KeyOp)> {
        self.buckets.iter().flat_map(|(name, bucket)| bucket.ops.iter().map(move |op| (name, op)))
    }

    pub(crate) fn push(&mut self, bucket: &[u8], op: KeyOp) {
        let bucket_ops = self.bucket_ops_mut(bucket);
        if bucket_ops.ops.last().is_some_and(|last_op| last_op.key >= op.key) {
            bucket_ops.needs_sort = true;
        }
        bucket_ops.ops.push(op);
        self.len += 1;
    }

    /// Validates key and value sizes, and sorts each bucket's changes by key, without duplicates.
    pub(crate) fn into_sorted(self) -> Result<BTreeMap<Bytes, BucketOps>> {
        let mut buckets = self.buckets;
        for (name, bucket) in &mut buckets {
            check_key_len(name, name)?;
            for op in &bucket.ops {
                check_key_len(name, &op.key)?;
                if let KeyChange::Put(value) = &op.change
                    && value.len() > BOLT_VALUE_BYTES_MAX
                {
                    return Err(Error::ValueTooLarge {
                        bucket: lossy_string(name),
                        bytes: value.len(),
                    });
                }
            }

            if bucket.needs_sort {
                sort_and_keep_last_op_per_key(&mut bucket.ops);
                bucket.needs_sort = false;
            }
        }
        Ok(buckets)
    }
}

fn check_key_len(bucket: &[u8], key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(Error::KeyEmpty { bucket: lossy_string(bucket) }),
        bytes if bytes > BOLT_KEY_BYTES_MAX => {
            Err(Error::KeyTooLarge { bucket: lossy_string(bucket), bytes })
        }
        _ => Ok(()),
    }
}

fn sort_and_keep_last_op_per_key(ops: &mut Vec<KeyOp>) {
    // The sort is stable, so changes to the same key stay in insertion order.
    ops.sort_by(|a, b| a.key.cmp(&b.key));
    // `dedup_by` removes the later duplicate, so swap its change into the entry that is kept.
    ops.dedup_by(|later_op, earlier_op| {
        let is_same_key = later_op.key == earlier_op.key;
        if is_same_key {
            std::mem::swap(&mut earlier_op.change, &mut later_op.change);
        }
        is_same_key
    });
}
