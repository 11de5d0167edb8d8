//! Write transactions. All changes of one share a main revision and are numbered from 0.

use std::cell::Cell;

use bytes::Bytes;
use mainstay_backend::{KeyRow, KeyValueRef, encode_key_value};
use mainstay_proto::mvccpb;
use mainstay_types::{KeyRange, LeaseId, Revision};

use crate::error::MvccError;
use crate::index::Step;
use crate::item::KeyState;
use crate::range::{self, RangeReply, RangeSource, decode};
use crate::store::Store;

/// One change of one key, for watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the key was deleted.
    pub deleted: bool,
    /// The revision of the change; `sub` counts the changes of the transaction.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// The encoded `KeyValue`. For a deletion it has only the key and the mod revision.
    pub kv: Bytes,
    /// The revision of the replaced value, or `None` when the key did not exist.
    pub prev: Option<Revision>,
}

/// A deleted key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The key.
    pub key: Bytes,
    /// The deleted `KeyValue`, if requested.
    pub prev: Option<mvccpb::KeyValue>,
}

/// Number of operations of a transaction, as etcd counts them for its metrics (mvcc,
/// `metricsTxnWrite`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Reads of a key or a range, including those for comparisons and previous values.
    pub ranges: u64,
    /// Keys put.
    pub puts: u64,
    /// Delete operations, whether or not they found a key.
    pub deletes: u64,
    /// Size of the keys and values that were put, in bytes.
    pub put_bytes: u64,
    /// Transactions with more than one operation.
    pub txns: u64,
}

/// Result of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnEnd {
    /// The revision after the transaction, which is unchanged if nothing was written.
    pub revision: i64,
    /// Rows to append to the backend.
    pub rows: Vec<KeyRow>,
    /// Events, in the order of their sub revisions.
    pub events: Vec<Event>,
    /// Number of operations.
    pub counts: Counts,
}

/// A write transaction, which sees its own changes.
pub struct WriteTxn<'s> {
    store: &'s mut Store,
    main: i64,
    rows: Vec<KeyRow>,
    events: Vec<Event>,
    /// Number of reads since [`WriteTxn::end_comparisons`].
    ranges: Cell<u64>,
    /// All other operations, and the reads before [`WriteTxn::end_comparisons`].
    counts: Counts,
}

impl<'s> WriteTxn<'s> {
    pub(crate) fn new(store: &'s mut Store) -> WriteTxn<'s> {
        let main = store.revision + 1;
        let rows = Vec::new();
        let events = Vec::new();
        WriteTxn { store, main, rows, events, ranges: Cell::new(0), counts: Counts::default() }
    }

    /// Returns the revision that reads see. The first change increments it.
    pub fn revision(&self) -> i64 {
        if self.rows.is_empty() { self.main - 1 } else { self.main }
    }

    /// Returns the compacted revision, or -1.
    pub fn compact_revision(&self) -> i64 {
        self.store.compacted
    }

    /// Marks the end of the comparisons. etcd counts their reads as a transaction of its own.
    pub fn end_comparisons(&mut self) {
        let ranges = self.ranges.take();
        self.counts.ranges += ranges;
        self.counts.txns += u64::from(ranges > 1);
    }

    fn count_read(&self) {
        self.ranges.set(self.ranges.get() + 1);
    }

    /// Returns the current `KeyValue` of a key.
    ///
    /// # Errors
    /// When the disk fails or the row is damaged.
    pub fn get(&self, key: &[u8]) -> Result<Option<mvccpb::KeyValue>, MvccError> {
        self.count_read();
        let Some(found) = self.store.index.get(key) else { return Ok(None) };
        decode(found.modified, self.value(found.modified)?).map(Some)
    }

    /// Returns the revisions and the version of a key from the index, without a disk access. Value
    /// and lease are empty.
    pub fn get_revisions(&self, key: &[u8]) -> Option<mvccpb::KeyValue> {
        self.count_read();
        self.store.index.get(key).map(revisions_of)
    }

    /// Whether `holds` is true for every key in the range; `None` when there is no key. Stops at
    /// the first key for which it is false.
    ///
    /// # Errors
    /// When the disk fails or a row is damaged.
    pub fn all(
        &self,
        range: &KeyRange,
        holds: &mut dyn FnMut(&mvccpb::KeyValue) -> bool,
    ) -> Result<Option<bool>, MvccError> {
        self.count_read();
        range::all(self, range, holds)
    }

    /// Executes a range request.
    ///
    /// # Errors
    /// When the revision is compacted or in the future, or the disk fails.
    pub fn range(
        &self,
        request: &mainstay_proto::etcdserverpb::RangeRequest,
    ) -> Result<RangeReply, MvccError> {
        self.count_read();
        range::range(self, request)
    }

    /// Writes a key. Returns its new state.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: LeaseId) -> KeyState {
        self.counts.puts += 1;
        self.counts.put_bytes += (key.len() + value.len()) as u64;
        let modified = self.next_revision();
        let (prev, found) = self.store.index.put(key, modified, key.len() + value.len(), lease);
        let kv = encode_key_value(&KeyValueRef {
            key,
            create_revision: found.created,
            mod_revision: modified.main,
            version: found.version,
            value,
            lease: lease.0,
        });
        self.rows.push(KeyRow { revision: modified, tombstone: false, value: kv.clone() });
        self.events.push(Event {
            deleted: false,
            revision: modified,
            key: key_within(&kv, key),
            kv,
            prev: prev.map(|p| p.modified),
        });
        found
    }

    /// Deletes every key of the range, in order.
    ///
    /// # Errors
    /// When previous values are requested and the disk fails.
    pub fn delete_range(
        &mut self,
        range: &KeyRange,
        want_prev: bool,
    ) -> Result<Vec<Deleted>, MvccError> {
        self.counts.deletes += 1;
        if want_prev {
            self.count_read();
        }
        let mut keys = Vec::new();
        self.store.index.walk(range, None, &mut |key, found| {
            keys.push((Bytes::copy_from_slice(key), found));
            Step::Continue
        });
        let mut deleted = Vec::with_capacity(keys.len());
        for (key, found) in keys {
            let prev = match want_prev {
                true => {
                    Some(decode(found.modified, range::without_page(self.value(found.modified)?))?)
                }
                false => None,
            };
            self.delete(&key, found);
            deleted.push(Deleted { key, prev });
        }
        Ok(deleted)
    }

    fn delete(&mut self, key: &Bytes, found: KeyState) {
        let modified = self.next_revision();
        self.store.index.delete(key, modified);
        // A deletion's row contains only the key. The event also has the mod revision.
        let row = encode_key_value(&KeyValueRef { key, ..Default::default() });
        let event = KeyValueRef { key, mod_revision: modified.main, ..Default::default() };
        self.rows.push(KeyRow { revision: modified, tombstone: true, value: row });
        self.events.push(Event {
            deleted: true,
            revision: modified,
            key: key.clone(),
            kv: encode_key_value(&event),
            prev: Some(found.modified),
        });
    }

    /// Ends the transaction. The index already contains the changes. The caller must append the
    /// rows to the backend before the next read.
    pub fn end(self) -> TxnEnd {
        let revision = self.revision();
        self.store.revision = revision;
        let mut counts = self.counts;
        let ranges = self.ranges.get();
        counts.ranges += ranges;
        counts.txns += u64::from(ranges + counts.puts + counts.deletes > 1);
        TxnEnd { revision, rows: self.rows, events: self.events, counts }
    }

    fn next_revision(&self) -> Revision {
        Revision::new(self.main, self.rows.len() as i64)
    }
}

impl RangeSource for WriteTxn<'_> {
    fn index(&self) -> &crate::KeyIndex {
        &self.store.index
    }

    fn revision(&self) -> i64 {
        WriteTxn::revision(self)
    }

    fn compacted(&self) -> i64 {
        self.store.compacted
    }

    fn value(&self, revision: Revision) -> Result<Bytes, MvccError> {
        let missing = MvccError::Row { revision, what: "missing" };
        if revision.main == self.main {
            let row = self.rows.get(revision.sub as usize);
            return row.map(|row| row.value.clone()).ok_or(missing);
        }
        self.store.backend.value(revision)?.ok_or(missing)
    }

    fn values(&self, revisions: &[Revision]) -> Result<Vec<Bytes>, MvccError> {
        let before: Vec<_> = revisions.iter().copied().filter(|r| r.main != self.main).collect();
        let found = self.store.backend.snapshot().values(&before)?;
        let mut found = range::require_all(&before, found)?.into_iter();
        let value = |revision: &Revision| match revision.main == self.main {
            true => self.value(*revision),
            false => Ok(found.next().expect("one for each revision before")),
        };
        revisions.iter().map(value).collect()
    }
}

/// Returns the key as a slice of the encoded `KeyValue`, which begins with it.
fn key_within(kv: &Bytes, key: &[u8]) -> Bytes {
    let mut at = 1;
    while kv.get(at).is_some_and(|byte| byte & 0x80 != 0) {
        at += 1;
    }
    let slice = kv.slice(at + 1..at + 1 + key.len());
    assert!(slice == key, "a pair begins with its key");
    slice
}

/// Returns a `KeyValue` with only the revisions and the version.
pub(crate) fn revisions_of(found: KeyState) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        create_revision: found.created,
        mod_revision: found.modified.main,
        version: found.version,
        ..Default::default()
    }
}
