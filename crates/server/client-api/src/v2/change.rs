//! Planning of v2 changes as transactions of the v3 store.
//!
//! A change is planned on a [`TreeView`]. Its transaction succeeds only if none of the keys in the
//! plan has changed since. Otherwise the caller reads a new view and plans again.

use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use serde_json::json;

use super::request::{Precondition, PutMode, PutOperation};
use super::response::{EventAction, V2Error, V2ErrorCode, V2Event, V2Node};
use super::tree::{
    self, NodeRecord, StoredNode, TreeView, ancestors, descendant_range, path_to_key,
};

/// The v3 transaction that implements a v2 write, and the event that results from it.
#[derive(Debug)]
pub(super) struct ChangePlan {
    compare: Vec<pb::Compare>,
    operations: Vec<pb::RequestOp>,
    /// The node's own TTL, for which it needs a lease.
    pub(super) ttl: Option<Duration>,
    /// Lease of the replaced or deleted node, to be revoked once the transaction has succeeded.
    pub(super) lease_to_revoke: Option<i64>,
    /// The resulting event, with 0 as a placeholder for the revision of the transaction.
    event: V2Event,
}

impl ChangePlan {
    /// Builds the transaction. `lease` is required if the plan has a TTL.
    pub(super) fn build_txn(&self, lease: Option<i64>) -> pb::TxnRequest {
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
    pub(super) fn into_event(mut self, revision: i64) -> V2Event {
        if let Some(node) = &mut self.event.node {
            node.mod_revision = revision;
            if node.create_revision == 0 {
                node.create_revision = revision;
            }
        }
        self.event
    }
}

/// Checks a put against the current tree and plans its transaction.
pub(super) fn plan_put(
    view: &TreeView,
    path: &str,
    put: &PutOperation,
) -> Result<ChangePlan, V2Error> {
    let path = match put.mode {
        // The transaction fails if any other v2 write commits first, so a name based on the next
        // revision sorts after all previously generated names.
        PutMode::CreateInOrder => format!("{path}/{:020}", view.revision + 1),
        _ => path.to_owned(),
    };
    if path.is_empty() {
        return Err(view.error(V2ErrorCode::RootReadOnly, "/"));
    }

    let prev_node = match view.get(&path) {
        Ok(stored_node) => Some(stored_node),
        Err(error) if error.code == V2ErrorCode::KeyNotFound => None,
        Err(error) => return Err(error),
    };
    let not_found_error =
        || view.get(&path).err().unwrap_or_else(|| view.error(V2ErrorCode::KeyNotFound, &path));
    let is_dir = prev_node.is_some_and(|stored_node| stored_node.node.is_dir);

    let (action, is_update) = match &put.mode {
        PutMode::Set if is_dir => return Err(view.error(V2ErrorCode::NotFile, path)),
        PutMode::Set => (EventAction::Set, false),
        PutMode::Create | PutMode::CreateInOrder if prev_node.is_some() => {
            return Err(view.error(V2ErrorCode::NodeExist, path));
        }
        PutMode::Create | PutMode::CreateInOrder => (EventAction::Create, false),
        PutMode::Update | PutMode::Compare(_) if prev_node.is_none() => {
            return Err(not_found_error());
        }
        PutMode::Update | PutMode::Compare(_) if is_dir => {
            return Err(view.error(V2ErrorCode::NotFile, path));
        }
        PutMode::Update => (EventAction::Update, true),
        PutMode::Compare(precondition) => {
            check_precondition(view, prev_node, precondition)?;
            (EventAction::CompareAndSwap, true)
        }
    };

    let value = match (put.refresh, prev_node) {
        (true, None) => return Err(not_found_error()),
        (true, Some(stored_node)) => stored_node.node.value.clone().unwrap_or_default(),
        (false, _) => put.value.clone(),
    };
    let record = NodeRecord {
        // Only a new node can be a directory.
        value: (is_update || !put.dir).then_some(value),
        create_revision: prev_node
            .filter(|_| is_update)
            .map(|stored_node| stored_node.node.create_revision),
        expires_at: put.ttl.map(|ttl| view.now.saturating_add(ttl)),
    };
    Ok(plan_write(view, path, record, prev_node, action, put))
}

/// Plans the transaction that writes a record and its missing directories.
fn plan_write(
    view: &TreeView,
    path: String,
    record: NodeRecord,
    prev_node: Option<&StoredNode>,
    action: EventAction,
    put: &PutOperation,
) -> ChangePlan {
    let inherited_lease = find_inherited_lease(view, &path);
    // A node needs its own lease only if it expires before its directory does.
    let dir_expiry = inherited_lease.map_or(Duration::MAX, |lease| lease.expires_at);
    let own_ttl = put.ttl.filter(|_| record.expires_at < Some(dir_expiry));
    let lease = inherited_lease.map_or(0, |lease| lease.id);

    let mut operations = vec![put_op(path_to_key(&path), record.encode(), lease)];
    for missing_dir in ancestors(&path).filter(|ancestor| view.find(ancestor).is_none()) {
        operations.push(put_op(path_to_key(missing_dir), NodeRecord::default().encode(), lease));
    }
    operations.push(event_put_op(action, &path, put.refresh));

    let mut compare: Vec<_> =
        ancestors(&path).map(|ancestor| compare_unchanged(view, path_to_key(ancestor))).collect();
    compare.push(compare_unchanged(view, path_to_key(&path)));
    if put.mode == PutMode::CreateInOrder {
        compare.push(compare_unchanged(view, tree::EVENT_KEY.into()));
    }

    let node = V2Node {
        path,
        is_dir: record.value.is_none(),
        value: record.value,
        expires_at: record.expires_at,
        create_revision: record.create_revision.unwrap_or_default(),
        ..V2Node::default()
    };
    let event = V2Event {
        action,
        node: Some(node),
        prev_node: prev_node.map(|stored_node| stored_node.node.clone()),
    };
    ChangePlan {
        compare,
        operations,
        ttl: own_ttl,
        lease_to_revoke: find_own_lease(prev_node, lease),
        event,
    }
}

/// Checks a deletion against the current tree and plans its transaction.
pub(super) fn plan_delete(
    view: &TreeView,
    path: &str,
    allows_dir: bool,
    recursive: bool,
    precondition: &Precondition,
) -> Result<ChangePlan, V2Error> {
    if path.is_empty() {
        return Err(view.error(V2ErrorCode::RootReadOnly, "/"));
    }

    let stored_node = view.get(path)?;
    let is_dir = stored_node.node.is_dir;
    if is_dir && !(precondition.is_unconditional() && (allows_dir || recursive)) {
        return Err(view.error(V2ErrorCode::NotFile, path));
    }
    if is_dir && !recursive && view.children(path).next().is_some() {
        return Err(view.error(V2ErrorCode::DirNotEmpty, path));
    }
    check_precondition(view, Some(stored_node), precondition)?;

    let action = if precondition.is_unconditional() {
        EventAction::Delete
    } else {
        EventAction::CompareAndDelete
    };
    let mut operations = vec![delete_op(path_to_key(path), Bytes::new())];
    let mut compare = vec![compare_unchanged(view, path_to_key(path))];
    if is_dir {
        let (range_start, range_end) = descendant_range(path);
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

    let node = V2Node {
        path: path.to_owned(),
        is_dir,
        create_revision: stored_node.node.create_revision,
        ..V2Node::default()
    };
    let event = V2Event { action, node: Some(node), prev_node: Some(stored_node.node.clone()) };
    let inherited_lease = find_inherited_lease(view, path).map_or(0, |lease| lease.id);
    let own_lease = find_own_lease(Some(stored_node), inherited_lease);
    Ok(ChangePlan { compare, operations, ttl: None, lease_to_revoke: own_lease, event })
}

/// Checks `prevValue` and `prevIndex` against the current node.
fn check_precondition(
    view: &TreeView,
    stored_node: Option<&StoredNode>,
    precondition: &Precondition,
) -> Result<(), V2Error> {
    let Some(StoredNode { node, .. }) = stored_node else { return Ok(()) };
    let value = node.value.as_deref().unwrap_or_default();
    let index = node.mod_revision.unsigned_abs();

    let mut causes = Vec::new();
    if !precondition.value.is_empty() && precondition.value != value {
        causes.push(format!("[{} != {value}]", precondition.value));
    }
    if precondition.index != 0 && precondition.index != index {
        causes.push(format!("[{} != {index}]", precondition.index));
    }
    if causes.is_empty() {
        Ok(())
    } else {
        Err(view.error(V2ErrorCode::TestFailed, causes.join(" ")))
    }
}

/// The lease of a directory with a TTL, which the directory's descendants share.
#[derive(Clone, Copy)]
struct InheritedLease {
    id: i64,
    /// Expiry time as a duration since the Unix epoch.
    expires_at: Duration,
}

/// Returns the lease of the nearest ancestor directory that has a TTL.
fn find_inherited_lease(view: &TreeView, path: &str) -> Option<InheritedLease> {
    let dirs: Vec<_> = ancestors(path).filter_map(|ancestor| view.find(ancestor)).collect();
    dirs.iter()
        .rev()
        .find_map(|dir| Some(InheritedLease { id: dir.lease, expires_at: dir.node.expires_at? }))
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

fn compare_unchanged(view: &TreeView, key: Bytes) -> pb::Compare {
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

/// Builds the put that stores a description of the change in [`tree::EVENT_KEY`], for watchers.
fn event_put_op(action: EventAction, path: &str, refresh: bool) -> pb::RequestOp {
    let event_json = json!({ "action": action.name(), "key": path, "refresh": refresh });
    put_op(tree::EVENT_KEY.into(), event_json.to_string().into(), 0)
}
