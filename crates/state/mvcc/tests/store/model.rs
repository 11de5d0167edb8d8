//! A reference model of the store: a list of all changes, searched linearly. It implements the
//! specification independently of the store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_backend::{Backend, Bucket, decode_revision};
use mainstay_proto::{etcdserverpb as pb, mvccpb::KeyValue};
use mainstay_types::{KeyRange, Revision};

use crate::support::hash_rows;

/// One change. The `KeyValue` of a deletion has only its key.
#[derive(Clone, Debug)]
pub(crate) struct ChangeRecord {
    pub(crate) revision: Revision,
    pub(crate) deleted: bool,
    pub(crate) kv: KeyValue,
}

/// Every change so far, in order.
#[derive(Debug)]
pub(crate) struct StoreModel {
    pub(crate) records: Vec<ChangeRecord>,
    /// The current revision.
    pub(crate) revision: i64,
    /// The compacted revision, or -1.
    pub(crate) compact_revision: i64,
}

/// The response that the model expects for a range request.
#[derive(Debug)]
pub(crate) struct ExpectedRange {
    pub(crate) kvs: Vec<KeyValue>,
    pub(crate) has_more: bool,
    pub(crate) count: i64,
}

#[derive(Debug)]
pub(crate) enum ModelError {
    FutureRevision,
    Compacted,
}

/// A row of the `key` bucket. `revision` and `tombstone` are decoded from `key`.
pub(crate) struct StoredRow {
    pub(crate) revision: Revision,
    tombstone: bool,
    key: Bytes,
    value: Bytes,
}

impl StoreModel {
    pub(crate) fn new() -> StoreModel {
        StoreModel { records: Vec::new(), revision: 1, compact_revision: -1 }
    }

    /// Returns the keys that existed at main revision `revision`.
    pub(crate) fn state_at(&self, revision: i64) -> BTreeMap<Bytes, &ChangeRecord> {
        let mut state = BTreeMap::new();
        for record in self.records.iter().filter(|record| record.revision.main <= revision) {
            if record.deleted {
                state.remove(&record.kv.key);
            } else {
                state.insert(record.kv.key.clone(), record);
            }
        }
        state
    }

    pub(crate) fn live_keys(&self) -> BTreeMap<Bytes, &ChangeRecord> {
        self.state_at(i64::MAX)
    }

    /// Returns the revision at which a query reads.
    pub(crate) fn read_revision(&self, query: &pb::RangeRequest) -> i64 {
        if query.revision <= 0 { self.revision } else { query.revision }
    }

    /// Returns the expected response to a range request, following semantics 2.
    pub(crate) fn range(&self, query: &pb::RangeRequest) -> Result<ExpectedRange, ModelError> {
        let read_revision = self.read_revision(query);
        if query.revision > self.revision {
            return Err(ModelError::FutureRevision);
        }
        if read_revision < self.compact_revision {
            return Err(ModelError::Compacted);
        }

        let range = KeyRange::from_wire(query.key.clone(), query.range_end.clone());
        let records =
            self.state_at(read_revision).into_iter().filter(|(key, _)| range.contains(key));
        let mut kvs: Vec<KeyValue> = records.map(|(_, record)| record.kv.clone()).collect();
        let count = kvs.len() as i64;
        if query.count_only {
            return Ok(ExpectedRange { kvs: Vec::new(), has_more: false, count });
        }

        let filters = [
            query.min_mod_revision,
            query.max_mod_revision,
            query.min_create_revision,
            query.max_create_revision,
        ];
        let can_limit_early =
            query.sort_order == 0 || (query.sort_order == 1 && query.sort_target == 0);
        if can_limit_early && filters == [0; 4] && query.limit > 0 {
            kvs.truncate(query.limit.saturating_add(1) as usize);
        }
        apply_revision_filters(query, &mut kvs);
        sort_kvs(query, &mut kvs);

        let has_more = query.limit > 0 && kvs.len() as i64 > query.limit;
        if has_more {
            kvs.truncate(query.limit as usize);
        }
        if query.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        Ok(ExpectedRange { kvs, has_more, count })
    }

    /// Returns the hash (disk.md 7.2) over the rows in the file.
    pub(crate) fn hash(&self, rows: &[StoredRow], revision: i64) -> u32 {
        let last_revision = if revision == 0 { self.revision } else { revision };
        let revisions_kept_at = |main: i64| -> BTreeSet<Revision> {
            let was_deleted = |key: &Bytes| {
                let mut txn_records =
                    self.records.iter().filter(|record| record.revision.main == main);
                txn_records.any(|record| record.deleted && record.kv.key == *key)
            };
            let kept_records = self.state_at(main).into_iter().filter(|(key, _)| !was_deleted(key));
            kept_records.map(|(_, record)| record.revision).collect()
        };
        let mut kept_revisions = revisions_kept_at(last_revision);
        if kept_revisions.is_empty() {
            // If no key exists, etcd hashes every row that the last compaction kept.
            kept_revisions = revisions_kept_at(self.compact_revision);
        }

        let is_hashed = |row: &&StoredRow| {
            let main = row.revision.main;
            let is_obsolete =
                main <= self.compact_revision && !kept_revisions.contains(&row.revision);
            main <= last_revision
                && !is_obsolete
                && !(main == self.compact_revision && row.tombstone)
        };
        hash_rows(rows.iter().filter(is_hashed).map(|row| (&row.key, &row.value)))
    }

    /// Returns the rows that a finished compaction leaves (disk.md 5.2).
    pub(crate) fn rows_after_compaction(&self) -> Vec<Revision> {
        let mut newest_revisions = BTreeMap::new();
        for record in
            self.records.iter().filter(|record| record.revision.main <= self.compact_revision)
        {
            newest_revisions.insert(&record.kv.key, record.revision);
        }

        let is_kept = |record: &&ChangeRecord| {
            let revision = record.revision;
            if record.deleted {
                revision.main >= self.compact_revision
            } else {
                revision.main > self.compact_revision
                    || newest_revisions[&record.kv.key] == revision
            }
        };
        self.records.iter().filter(is_kept).map(|record| record.revision).collect()
    }
}

fn apply_revision_filters(query: &pb::RangeRequest, kvs: &mut Vec<KeyValue>) {
    if query.max_mod_revision != 0 {
        kvs.retain(|kv| kv.mod_revision <= query.max_mod_revision);
    }
    if query.min_mod_revision != 0 {
        kvs.retain(|kv| kv.mod_revision >= query.min_mod_revision);
    }
    if query.max_create_revision != 0 {
        kvs.retain(|kv| kv.create_revision <= query.max_create_revision);
    }
    if query.min_create_revision != 0 {
        kvs.retain(|kv| kv.create_revision >= query.min_create_revision);
    }
}

/// Sorts the result. Equal elements stay in the order of their keys, in both directions.
fn sort_kvs(query: &pb::RangeRequest, kvs: &mut [KeyValue]) {
    if query.sort_order == 2 && query.sort_target != 0 {
        kvs.reverse();
    }
    match query.sort_target {
        1 => kvs.sort_by_key(|kv| kv.version),
        2 => kvs.sort_by_key(|kv| kv.create_revision),
        3 => kvs.sort_by_key(|kv| kv.mod_revision),
        4 => kvs.sort_by(|a, b| a.value.cmp(&b.value)),
        _ => {}
    }
    if query.sort_order == 2 {
        kvs.reverse();
    }
}

/// Commits, and returns all rows of the `key` bucket.
pub(crate) fn commit_and_read_rows(backend: &Backend) -> Vec<StoredRow> {
    backend.commit().unwrap();
    let decode_row = |(key, value): (Bytes, Bytes)| {
        let (revision, tombstone) = decode_revision(&key).unwrap();
        StoredRow { revision, tombstone, key, value }
    };
    backend.read_bucket(Bucket::Key).unwrap().into_iter().map(decode_row).collect()
}
