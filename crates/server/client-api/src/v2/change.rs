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
use super::tree::{self, Record, StoredNode, View, above, below, key_of};

/// Operations of a change.
#[derive(Debug)]
pub(super) struct Plan {
    compare: Vec<pb::Compare>,
    operations: Vec<pb::RequestOp>,
    /// The node's own TTL, for which it needs a lease.
    pub(super) ttl: Option<Duration>,
    /// Lease of the replaced node, which has no other keys.
    pub(super) released: Option<i64>,
    /// The response. A revision of 0 stands for that of the change.
    event: Event,
}

impl Plan {
    /// Returns the transaction. `lease` is required if the plan has a TTL.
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

    /// Returns the response, after the transaction succeeded at `revision`.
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

/// Plans a put.
pub(super) fn put(view: &View, path: &str, put: &Put) -> Result<Plan, V2Error> {
    let path = match put.mode {
        // The plan fails if another change of the tree comes first. So the next revision is larger
        // than all existing names.
        PutMode::CreateInOrder => format!("{path}/{:020}", view.revision + 1),
        _ => path.to_owned(),
    };
    if path.is_empty() {
        return Err(view.error(Code::RootReadOnly, "/"));
    }
    let before = match view.get(&path) {
        Ok(found) => Some(found),
        Err(wrong) if wrong.code == Code::KeyNotFound => None,
        Err(wrong) => return Err(wrong),
    };
    let missing = || view.get(&path).err().unwrap_or_else(|| view.error(Code::KeyNotFound, &path));
    let is_dir = before.is_some_and(|found| found.node.dir);
    let (action, keeps_age) = match &put.mode {
        PutMode::Set if is_dir => return Err(view.error(Code::NotFile, path)),
        PutMode::Set => (Action::Set, false),
        PutMode::Create | PutMode::CreateInOrder if before.is_some() => {
            return Err(view.error(Code::NodeExist, path));
        }
        PutMode::Create | PutMode::CreateInOrder => (Action::Create, false),
        PutMode::Update | PutMode::Compare(_) if before.is_none() => return Err(missing()),
        PutMode::Update | PutMode::Compare(_) if is_dir => {
            return Err(view.error(Code::NotFile, path));
        }
        PutMode::Update => (Action::Update, true),
        PutMode::Compare(previous) => {
            compare(view, before, previous)?;
            (Action::CompareAndSwap, true)
        }
    };
    let value = match (put.refresh, before) {
        (true, None) => return Err(missing()),
        (true, Some(found)) => found.node.value.clone().unwrap_or_default(),
        (false, _) => put.value.clone(),
    };
    let record = Record {
        // Only a new node can be a directory.
        value: (keeps_age || !put.dir).then_some(value),
        created: before.filter(|_| keeps_age).map(|found| found.node.created),
        expires: put.ttl.map(|ttl| view.now.saturating_add(ttl)),
    };
    Ok(write(view, path, record, before, action, put))
}

/// Plans the transaction that writes a record and its missing directories.
fn write(
    view: &View,
    path: String,
    record: Record,
    before: Option<&StoredNode>,
    action: Action,
    put: &Put,
) -> Plan {
    let around = lease_around(view, &path);
    // A node that expires with its directory uses the directory's lease.
    let own =
        put.ttl.filter(|_| record.expires < around.map(|(end, _)| end).or(Some(Duration::MAX)));
    let lease = around.map_or(0, |(_, lease)| lease);
    let mut operations = vec![operation(key_of(&path), record.text(), lease)];
    let made = above(&path).filter(|above| view.find(above).is_none());
    operations.extend(made.map(|above| operation(key_of(above), Record::default().text(), lease)));
    operations.push(event_put(action, &path, put.refresh));
    let mut compare: Vec<_> = above(&path).map(|above| unchanged(view, key_of(above))).collect();
    compare.push(unchanged(view, key_of(&path)));
    if put.mode == PutMode::CreateInOrder {
        compare.push(unchanged(view, tree::EVENT.into()));
    }
    let node = Node {
        path,
        dir: record.value.is_none(),
        value: record.value,
        expires: record.expires,
        created: record.created.unwrap_or_default(),
        ..Node::default()
    };
    let prev = before.map(|found| found.node.clone());
    let event = Event { action, node: Some(node), prev };
    Plan { compare, operations, ttl: own, released: released(before, lease), event }
}

/// Plans a deletion.
pub(super) fn delete(
    view: &View,
    path: &str,
    dir: bool,
    recursive: bool,
    previous: &Precondition,
) -> Result<Plan, V2Error> {
    if path.is_empty() {
        return Err(view.error(Code::RootReadOnly, "/"));
    }
    let found = view.get(path)?;
    let is_dir = found.node.dir;
    if is_dir && !(previous.is_any() && (dir || recursive)) {
        return Err(view.error(Code::NotFile, path));
    }
    if is_dir && !recursive && view.children(path).next().is_some() {
        return Err(view.error(Code::DirNotEmpty, path));
    }
    compare(view, Some(found), previous)?;
    let action = if previous.is_any() { Action::Delete } else { Action::CompareAndDelete };
    let mut operations = vec![deletion(key_of(path), Bytes::new())];
    let mut compare = vec![unchanged(view, key_of(path))];
    if is_dir {
        let (from, to) = below(path);
        operations.push(deletion(from.clone(), to.clone()));
        if !recursive {
            compare.push(pb::Compare {
                range_end: to,
                ..condition(from, CompareResult::Less, view.revision + 1)
            });
        }
    }
    operations.push(event_put(action, path, false));
    let created = found.node.created;
    let dir = is_dir;
    let node = Node { path: path.to_owned(), dir, created, ..Node::default() };
    let event = Event { action, node: Some(node), prev: Some(found.node.clone()) };
    let around = lease_around(view, path).map_or(0, |(_, lease)| lease);
    Ok(Plan { compare, operations, ttl: None, released: released(Some(found), around), event })
}

/// Checks the conditions of a change against the current node.
fn compare(
    view: &View,
    found: Option<&StoredNode>,
    previous: &Precondition,
) -> Result<(), V2Error> {
    let Some(StoredNode { node, .. }) = found else { return Ok(()) };
    let value = node.value.as_deref().unwrap_or_default();
    let index = node.modified.unsigned_abs();
    let mut causes = Vec::new();
    if !previous.value.is_empty() && previous.value != value {
        causes.push(format!("[{} != {value}]", previous.value));
    }
    if previous.index != 0 && previous.index != index {
        causes.push(format!("[{} != {index}]", previous.index));
    }
    if causes.is_empty() { Ok(()) } else { Err(view.error(Code::TestFailed, causes.join(" "))) }
}

/// Returns the expiry time and lease of the nearest directory above that expires.
fn lease_around(view: &View, path: &str) -> Option<(Duration, i64)> {
    let dirs: Vec<_> = above(path).filter_map(|above| view.find(above)).collect();
    dirs.iter().rev().find_map(|found| Some((found.node.expires?, found.lease)))
}

/// Returns the lease of a removed node, if the node has its own.
fn released(before: Option<&StoredNode>, around: i64) -> Option<i64> {
    before.map(|found| found.lease).filter(|lease| ![0, around].contains(lease))
}

fn condition(key: Bytes, result: CompareResult, revision: i64) -> pb::Compare {
    pb::Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(revision)),
    }
}

fn unchanged(view: &View, key: Bytes) -> pb::Compare {
    let changed = view.changed(&key);
    condition(key, CompareResult::Equal, changed)
}

fn operation(key: Bytes, value: Bytes, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

fn deletion(key: Bytes, range_end: Bytes) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) }
}

/// Returns the put of the event key, which watchers read.
fn event_put(action: Action, path: &str, refresh: bool) -> pb::RequestOp {
    let text = json!({ "action": action.name(), "key": path, "refresh": refresh });
    operation(tree::EVENT.into(), text.to_string().into(), 0)
}
