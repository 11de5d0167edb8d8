//! Model of the effects of one writer's operations.
//!
//! Each writer has its own keys and leases and sends one operation at a time, so its operations
//! alone determine the contents of its keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb;
use pb::request_op::Request;

/// The value and metadata of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    pub(crate) value: Bytes,
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

impl KeyState {
    pub(crate) fn from_key_value(kv: &mvccpb::KeyValue) -> KeyState {
        KeyState {
            value: kv.value.clone(),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

/// A change to one key, as reported by a watch event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyChange {
    pub(crate) key: Bytes,
    /// The new state of the key, or `None` if it was deleted.
    pub(crate) row: Option<KeyState>,
}

/// A request that a writer can send. `Grant` and `Revoke` hold a lease ID.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum WriterOp {
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Grant(i64),
    Revoke(i64),
}

/// The keys and leases that one writer expects to exist.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct WriterState {
    pub(crate) rows: BTreeMap<Bytes, KeyState>,
    pub(crate) leases: Vec<i64>,
}

impl WriterState {
    /// Applies `op` at `revision` and returns the changes in the order of their watch events. An
    /// operation that changes no key does not consume a revision.
    pub(crate) fn apply(&mut self, op: &WriterOp, revision: i64) -> Vec<KeyChange> {
        let mut changes = Vec::new();
        match op {
            WriterOp::Put(put) => self.apply_put(put, revision, &mut changes),
            WriterOp::Delete(delete) => self.apply_delete(delete, &mut changes),
            WriterOp::Txn(txn) => self.apply_txn(txn, revision, &mut changes),
            WriterOp::Grant(lease_id) => self.leases.push(*lease_id),
            WriterOp::Revoke(lease_id) => self.apply_revoke(*lease_id, &mut changes),
        }
        changes
    }

    fn apply_put(&mut self, put: &pb::PutRequest, revision: i64, changes: &mut Vec<KeyChange>) {
        let previous_row = self.rows.get(&put.key);
        let row = KeyState {
            value: put.value.clone(),
            create_revision: previous_row.map_or(revision, |row| row.create_revision),
            mod_revision: revision,
            version: previous_row.map_or(0, |row| row.version) + 1,
            lease: put.lease,
        };
        self.rows.insert(put.key.clone(), row.clone());
        changes.push(KeyChange { key: put.key.clone(), row: Some(row) });
    }

    fn apply_delete(&mut self, delete: &pb::DeleteRangeRequest, changes: &mut Vec<KeyChange>) {
        let is_in_range = |key: &&Bytes| {
            if delete.range_end.is_empty() {
                **key == delete.key
            } else {
                **key >= delete.key && **key < delete.range_end
            }
        };

        let deleted_keys: Vec<Bytes> = self.rows.keys().filter(is_in_range).cloned().collect();
        for key in deleted_keys {
            self.rows.remove(&key);
            changes.push(KeyChange { key, row: None });
        }
    }

    /// Applies a transaction. Only version equality is modeled, as writers compare nothing else.
    fn apply_txn(&mut self, txn: &pb::TxnRequest, revision: i64, changes: &mut Vec<KeyChange>) {
        let compares_succeed = txn.compare.iter().all(|compare| {
            let version = self.rows.get(&compare.key).map_or(0, |row| row.version);
            compare.target_union == Some(pb::compare::TargetUnion::Version(version))
        });

        let branch = if compares_succeed { &txn.success } else { &txn.failure };
        for op in branch {
            match &op.request {
                Some(Request::RequestPut(put)) => self.apply_put(put, revision, changes),
                Some(Request::RequestDeleteRange(delete)) => self.apply_delete(delete, changes),
                _ => {}
            }
        }
    }

    fn apply_revoke(&mut self, lease_id: i64, changes: &mut Vec<KeyChange>) {
        self.leases.retain(|lease| *lease != lease_id);

        let is_attached = |row: &KeyState| row.lease == lease_id;
        let deleted_keys: Vec<Bytes> = self
            .rows
            .iter()
            .filter(|(_, row)| is_attached(row))
            .map(|(key, _)| key.clone())
            .collect();
        for key in deleted_keys {
            self.rows.remove(&key);
            changes.push(KeyChange { key, row: None });
        }
    }
}
