//! Storage of the v2 tree in keys of the v3 store.
//!
//! The key of a node is [`PREFIX`] and its path, and the value is a [`Record`]. So everything below
//! a directory is one range of keys. Each change also puts [`EVENT`], which describes the change.
//! Expired leases delete keys without such an event.
//!
//! A directory's record never changes. A node that is older than its directory belonged to an
//! earlier directory that has expired, so it counts as deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::limits::V2_PATH_DEPTH_MAX;
use serde_json::{Value, json};

use super::response::{Code, Node, V2Error};

/// Prefix of the keys of all nodes.
pub(super) const PREFIX: &str = "etcd-v2";
/// Key with a description of the last change. Not a node.
pub(super) const EVENT: &str = "etcd-v2:event";

/// Returns the range of all nodes and [`EVENT`].
pub(super) fn everything() -> (Bytes, Bytes) {
    (format!("{PREFIX}/").into(), format!("{PREFIX};").into())
}

pub(super) fn key_of(path: &str) -> Bytes {
    format!("{PREFIX}{path}").into()
}

/// Returns the path of a node's key.
pub(super) fn path_of(key: &[u8]) -> Option<&str> {
    let path = std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?;
    path.starts_with('/').then_some(path)
}

/// Returns the range of all nodes below a path.
pub(super) fn below(path: &str) -> (Bytes, Bytes) {
    // `0` is the character after the slash.
    (format!("{PREFIX}{path}/").into(), format!("{PREFIX}{path}0").into())
}

/// Returns the directories above a path, the highest first, without the root.
pub(super) fn above(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').skip(1).map(|(end, _)| &path[..end])
}

/// Value of a node's key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// `None` for a directory.
    pub(super) value: Option<String>,
    /// Revision at which the node was created. `None` if the node has not changed since.
    pub(super) created: Option<i64>,
    pub(super) expires: Option<Duration>,
}

impl Record {
    pub(super) fn text(&self) -> Bytes {
        let mut fields = match &self.value {
            Some(value) => json!({ "value": value }),
            None => json!({ "dir": true }),
        };
        if let Some(created) = self.created {
            fields["createdIndex"] = created.into();
        }
        if let Some(expires) = self.expires {
            fields["expiresMillis"] = u64::try_from(expires.as_millis()).unwrap_or(u64::MAX).into();
        }
        fields.to_string().into()
    }

    /// Parses a record. Returns `None` if another client has written something else.
    fn read(bytes: &[u8]) -> Option<Record> {
        let fields: Value = serde_json::from_slice(bytes).ok()?;
        let value = match fields.get("value") {
            Some(value) => Some(value.as_str()?.to_owned()),
            None if fields["dir"] == true => None,
            None => return None,
        };
        let expires = fields["expiresMillis"].as_u64().map(Duration::from_millis);
        Some(Record { value, created: fields["createdIndex"].as_i64(), expires })
    }
}

/// Returns the node of a key, without its children.
pub(super) fn node(kv: &KeyValue) -> Option<Node> {
    let path = path_of(&kv.key)?;
    let record = Record::read(&kv.value)?;
    // Deeper keys were written by a v3 client. They are ignored, because listing is recursive and
    // would need too much stack. One more level than the maximum is valid, because a POST adds one
    // part to the path.
    if path.matches('/').count() > V2_PATH_DEPTH_MAX + 1 {
        return None;
    }
    Some(Node {
        path: path.to_owned(),
        dir: record.value.is_none(),
        value: record.value,
        expires: record.expires,
        nodes: Vec::new(),
        modified: kv.mod_revision,
        created: record.created.unwrap_or(kv.mod_revision),
    })
}

/// Part of the tree at one revision: the directories above a path, and the nodes that were read
/// with them.
pub(super) struct View {
    pub(super) revision: i64,
    /// Time since 1970.
    pub(super) now: Duration,
    nodes: BTreeMap<String, StoredNode>,
    /// Last revisions of all keys that were read, including keys that are not valid nodes.
    changed: BTreeMap<Bytes, i64>,
    /// Leases of nodes that have expired and still have their keys. A new leader extends leases.
    pub(super) overdue: Vec<i64>,
}

/// A node and its lease.
#[derive(Clone, Debug)]
pub(super) struct StoredNode {
    pub(super) node: Node,
    pub(super) lease: i64,
}

impl View {
    pub(super) fn new(revision: i64, now: Duration, mut kvs: Vec<KeyValue>) -> View {
        // Directories sort before their nodes.
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        let (nodes, changed, overdue) = Default::default();
        let mut view = View { revision, now, nodes, changed, overdue };
        for kv in kvs {
            view.changed.insert(kv.key.clone(), kv.mod_revision);
            let Some(node) = node(&kv) else { continue };
            let is_over = node.expires.is_some_and(|end| end <= now);
            if is_over && kv.lease != 0 {
                view.overdue.push(kv.lease);
            } else if !is_over && view.holds(&node) {
                view.nodes.insert(node.path.clone(), StoredNode { node, lease: kv.lease });
            }
        }
        view
    }

    /// Returns whether the parent directory exists and is not newer than the node.
    fn holds(&self, node: &Node) -> bool {
        let Some(parent) = above(&node.path).last() else { return true };
        self.nodes
            .get(parent)
            .is_some_and(|found| found.node.dir && found.node.modified <= node.modified)
    }

    /// Returns the last revision of a key, or 0 if the key does not exist.
    pub(super) fn changed(&self, key: &Bytes) -> i64 {
        self.changed.get(key).copied().unwrap_or_default()
    }

    pub(super) fn error(&self, code: Code, cause: impl Into<String>) -> V2Error {
        V2Error { code, cause: cause.into(), index: self.revision }
    }

    /// Returns the node at a path, if the node and all directories above it exist.
    pub(super) fn find(&self, path: &str) -> Option<&StoredNode> {
        self.nodes.get(path)
    }

    /// Returns the node at a path.
    ///
    /// # Errors
    /// The first part of the path that is missing or is not a directory.
    pub(super) fn get(&self, path: &str) -> Result<&StoredNode, V2Error> {
        for above in above(path) {
            match self.find(above) {
                None => return Err(self.error(Code::KeyNotFound, above)),
                Some(found) if !found.node.dir => return Err(self.error(Code::NotDir, above)),
                Some(_) => {}
            }
        }
        self.find(path).ok_or_else(|| self.error(Code::KeyNotFound, path))
    }

    /// Returns the direct children of a path.
    pub(super) fn children<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a StoredNode> {
        let from = format!("{path}/");
        let below =
            self.nodes.range(from.clone()..).take_while(move |(at, _)| at.starts_with(&from));
        below
            .map(|(_, found)| found)
            .filter(move |found| !found.node.path[path.len() + 1..].contains('/'))
    }

    /// Returns a node with its direct children, or with all nodes below it if `recursive`.
    ///
    /// # Errors
    /// As [`View::get`].
    pub(super) fn listed(&self, path: &str, recursive: bool) -> Result<Node, V2Error> {
        let root = Node { dir: true, ..Node::default() };
        let mut node = if path.is_empty() { root } else { self.get(path)?.node.clone() };
        if node.dir {
            node.nodes = self.nodes_in(path, recursive);
        }
        Ok(node)
    }

    fn nodes_in(&self, path: &str, recursive: bool) -> Vec<Node> {
        let shown = |found: &&StoredNode| !found.node.path[path.len()..].starts_with("/_");
        let listed = self.children(path).filter(shown).map(|found| {
            let mut node = found.node.clone();
            if recursive && node.dir {
                node.nodes = self.nodes_in(&node.path, true);
            }
            node
        });
        listed.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_too_deep_to_list_are_no_nodes() {
        let deep = |parts: usize| {
            let key = format!("{PREFIX}{}", "/a".repeat(parts));
            node(&KeyValue {
                key: key.into(),
                value: r#"{"dir":true}"#.into(),
                ..KeyValue::default()
            })
        };
        assert!(deep(V2_PATH_DEPTH_MAX + 1).is_some());
        assert!(deep(V2_PATH_DEPTH_MAX + 2).is_none());
    }
}
