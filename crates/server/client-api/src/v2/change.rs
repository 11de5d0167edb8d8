//! Planning of v2 changes as transactions of the v3 store.
//!
//! A change is planned on a [`View`]. Its transaction succeeds only if none of the keys in the plan
//! has changed since. Otherwise the caller reads a new view and plans again.

use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use serde_json::json;

use super::request::{Precondition, Put, PutMode};
use super::response::{Action, Code, Event, Node, V2Error};
use super::tree::{self, Record, StoredNode, View, above, below, path_to_key};

/// The v3 transaction that implements a v2 write, and the event that results from it.
#[derive(Debug)]
// RENAME Plan=ChangePlan
pub(super) struct Plan {
    compare: Vec<pb::Compare>,
    operations: Vec<pb::RequestOp>,
    /// The node's own TTL, for which it needs a lease.
    pub(super) ttl: Option<Duration>,
    /// Lease of the replaced or deleted node, to be revoked once the transaction has succeeded.
    // RENAME released=lease_to_revoke
    pub(super) released: Option<i64>,
    /// The resulting event, with 0 as a placeholder for the revision of the transaction.
    event: Event,
}

impl Plan {
    /// Builds the transaction. `lease` is required if the plan has a TTL.
    // RENAME transaction=build_txn
    pub(super) fn transaction(&self, lease: Option<i64>) -> pb::TxnRequest {
        let mut success = self.operations.clone();
        // The first operation is the put of the node itself.
        if let Some(lease) = lease
            && let Some(pb::request_op::Request::RequestPut(put)) =
                success.first_mut().and_then(|operation| operation.request.as_mut())
        {
            put.lease = lease;
        }
        pb::TxnRequest { compare: self.compare.clone(), success, failure: Vec::new() }
    }

    /// Returns the resulting event, given the `revision` at which the transaction succeeded.
    // RENAME done=into_event
    pub(super) fn done(mut self, revision: i64) -> Event {
        if let Some(node) = &mut self.event.node {
            node.modified = revision;
            if node.created == 0 {
                node.created = revision;
            }
        }
        self.event
    }
}

/// Checks a put against the current tree and plans its transaction.
pub(super) fn plan_put(view: &View, path: &str, put: &Put) -> Result<Plan, V2Error> {
    let path = match put.mode {
        // The transaction fails if any other v2 write commits first, so a name based on the next
        // revision sorts after all previously generated names.
        PutMode::CreateInOrder => format!("{path}/{:020}", view.revision + 1),
        _ => path.to_owned(),
    };
    if path.is_empty() {
        return Err(view.error(Code::RootReadOnly, "/"));
    }

    let prev_node = match view.get(&path) {
        Ok(stored_node) => Some(stored_node),
        Err(error) if error.code == Code::KeyNotFound => None,
        Err(error) => return Err(error),
    };
    let not_found_error =
        || view.get(&path).err().unwrap_or_else(|| view.error(Code::KeyNotFound, &path));
    let is_dir = prev_node.is_some_and(|stored_node| stored_node.node.dir);

    let (action, is_update) = match &put.mode {
        PutMode::Set if is_dir => return Err(view.error(Code::NotFile, path)),
        PutMode::Set => (Action::Set, false),
        PutMode::Create | PutMode::CreateInOrder if prev_node.is_some() => {
            return Err(view.error(Code::NodeExist, path));
        }
        PutMode::Create | PutMode::CreateInOrder => (Action::Create, false),
        PutMode::Update | PutMode::Compare(_) if prev_node.is_none() => {
            return Err(not_found_error());
        }
        PutMode::Update | PutMode::Compare(_) if is_dir => {
            return Err(view.error(Code::NotFile, path));
        }
        PutMode::Update => (Action::Update, true),
        PutMode::Compare(precondition) => {
            check_precondition(view, prev_node, precondition)?;
            (Action::CompareAndSwap, true)
        }
    };

    let value = match (put.refresh, prev_node) {
        (true, None) => return Err(not_found_error()),
        (true, Some(stored_node)) => stored_node.node.value.clone().unwrap_or_default(),
        (false, _) => put.value.clone(),
    };
    let record = Record {
        // Only a new node can be a directory.
        value: (is_update || !put.dir).then_some(value),
        created: prev_node.filter(|_| is_update).map(|stored_node| stored_node.node.created),
        expires: put.ttl.map(|ttl| view.now.saturating_add(ttl)),
    };
    Ok(plan_write(view, path, record, prev_node, action, put))
}

/// Plans the transaction that writes a record and its missing directories.
fn plan_write(
    view: &View,
    path: String,
    record: Record,
    prev_node: Option<&StoredNode>,
    action: Action,
    put: &Put,
) -> Plan {
    let inherited_lease = find_inherited_lease(view, &path);
    // A node needs its own lease only if it expires before its directory does.
    let dir_expiry = inherited_lease.map_or(Duration::MAX, |(expiry, _)| expiry);
    let own_ttl = put.ttl.filter(|_| record.expires < Some(dir_expiry));
    let lease = inherited_lease.map_or(0, |(_, lease)| lease);

    let mut operations = vec![put_op(path_to_key(&path), record.text(), lease)];
    for missing_dir in above(&path).filter(|ancestor| view.find(ancestor).is_none()) {
        operations.push(put_op(path_to_key(missing_dir), Record::default().text(), lease));
    }
    operations.push(event_put_op(action, &path, put.refresh));

    let mut compare: Vec<_> =
        above(&path).map(|ancestor| compare_unchanged(view, path_to_key(ancestor))).collect();
    compare.push(compare_unchanged(view, path_to_key(&path)));
    if put.mode == PutMode::CreateInOrder {
        compare.push(compare_unchanged(view, tree::EVENT_KEY.into()));
    }

    let node = Node {
        path,
        dir: record.value.is_none(),
        value: record.value,
        expires: record.expires,
        created: record.created.unwrap_or_default(),
        ..Node::default()
    };
    let event = Event {
        action,
        node: Some(node),
        prev: prev_node.map(|stored_node| stored_node.node.clone()),
    };
    Plan { compare, operations, ttl: own_ttl, released: find_own_lease(prev_node, lease), event }
}

/// Checks a deletion against the current tree and plans its transaction.
pub(super) fn plan_delete(
    view: &View,
    path: &str,
    allows_dir: bool,
    recursive: bool,
    precondition: &Precondition,
) -> Result<Plan, V2Error> {
    if path.is_empty() {
        return Err(view.error(Code::RootReadOnly, "/"));
    }

    let stored_node = view.get(path)?;
    let is_dir = stored_node.node.dir;
    if is_dir && !(precondition.is_unconditional() && (allows_dir || recursive)) {
        return Err(view.error(Code::NotFile, path));
    }
    if is_dir && !recursive && view.children(path).next().is_some() {
        return Err(view.error(Code::DirNotEmpty, path));
    }
    check_precondition(view, Some(stored_node), precondition)?;

    let action =
        if precondition.is_unconditional() { Action::Delete } else { Action::CompareAndDelete };
    let mut operations = vec![delete_op(path_to_key(path), Bytes::new())];
    let mut compare = vec![compare_unchanged(view, path_to_key(path))];
    if is_dir {
        let (range_start, range_end) = below(path);
        operations.push(delete_op(range_start.clone(), range_end.clone()));
        if !recursive {
            // The directory must still be empty when the transaction runs.
            compare.push(pb::Compare {
                range_end,
                ..compare_mod_revision(range_start, CompareResult::Less, view.revision + 1)
            });
        }
    }
    operations.push(event_put_op(action, path, false));

    let node = Node {
        path: path.to_owned(),
        dir: is_dir,
        created: stored_node.node.created,
        ..Node::default()
    };
    let event = Event { action, node: Some(node), prev: Some(stored_node.node.clone()) };
    let inherited_lease = find_inherited_lease(view, path).map_or(0, |(_, lease)| lease);
    let own_lease = find_own_lease(Some(stored_node), inherited_lease);
    Ok(Plan { compare, operations, ttl: None, released: own_lease, event })
}

/// Checks `prevValue` and `prevIndex` against the current node.
fn check_precondition(
    view: &View,
    stored_node: Option<&StoredNode>,
    precondition: &Precondition,
) -> Result<(), V2Error> {
    let Some(StoredNode { node, .. }) = stored_node else { return Ok(()) };
    let value = node.value.as_deref().unwrap_or_default();
    let index = node.modified.unsigned_abs();

    let mut causes = Vec::new();
    if !precondition.value.is_empty() && precondition.value != value {
        causes.push(format!("[{} != {value}]", precondition.value));
    }
    if precondition.index != 0 && precondition.index != index {
        causes.push(format!("[{} != {index}]", precondition.index));
    }
    if causes.is_empty() { Ok(()) } else { Err(view.error(Code::TestFailed, causes.join(" "))) }
}

/// Returns the expiry time and lease ID of the nearest ancestor directory that has a TTL.
fn find_inherited_lease(view: &View, path: &str) -> Option<(Duration, i64)> {
    let dirs: Vec<_> = above(path).filter_map(|ancestor| view.find(ancestor)).collect();
    dirs.iter().rev().find_map(|stored_node| Some((stored_node.node.expires?, stored_node.lease)))
}

/// Returns the lease of a node, unless it has none or shares the lease of a directory.
fn find_own_lease(node: Option<&StoredNode>, inherited_lease: i64) -> Option<i64> {
    node.map(|node| node.lease).filter(|lease| ![0, inherited_lease].contains(lease))
}

fn compare_mod_revision(key: Bytes, result: CompareResult, revision: i64) -> pb::Compare {
    pb::Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(revision)),
    }
}

fn compare_unchanged(view: &View, key: Bytes) -> pb::Compare {
    let mod_revision = view.mod_revision(&key);
    compare_mod_revision(key, CompareResult::Equal, mod_revision)
}

fn put_op(key: Bytes, value: Bytes, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

fn delete_op(key: Bytes, range_end: Bytes) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) }
}

/// Builds the put that describes the change to watchers in the event key.
fn event_put_op(action: Action, path: &str, refresh: bool) -> pb::RequestOp {
    let event_json = json!({ "action": action.name(), "key": path, "refresh": refresh });
    put_op(tree::EVENT_KEY.into(), event_json.to_string().into(), 0)
}
