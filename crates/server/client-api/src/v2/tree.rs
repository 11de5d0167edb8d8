//! Storage of the v2 tree in keys of the v3 store.
//!
//! A node's key is [`PREFIX`] followed by its path, and its value is a [`NodeRecord`]. The
//! descendants of a directory therefore form one key range. Each write also stores a description of
//! itself in [`EVENT_KEY`]. When a lease expires, its keys are deleted without such a description.
//!
//! A directory's record never changes. A node that is older than its directory belonged to an
//! earlier directory that has expired, so it counts as deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::limits::V2_PATH_DEPTH_MAX;
use serde_json::{Value, json};

use super::response::{V2Error, V2ErrorCode, V2Node};

/// Prefix of the keys of all nodes.
pub(super) const PREFIX: &str = "etcd-v2";
/// The key that holds a description of the latest write. It is not part of the tree.
pub(super) const EVENT_KEY: &str = "etcd-v2:event";

/// Returns the start and the exclusive end of the key range with all nodes and [`EVENT_KEY`].
pub(super) fn full_range() -> (Bytes, Bytes) {
    // `;` is the character after the colon in the event key.
    (format!("{PREFIX}/").into(), format!("{PREFIX};").into())
}

pub(super) fn path_to_key(path: &str) -> Bytes {
    format!("{PREFIX}{path}").into()
}

/// Returns the path of a node's key.
pub(super) fn key_to_path(key: &[u8]) -> Option<&str> {
    let path = std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?;
    path.starts_with('/').then_some(path)
}

/// Returns the start and the exclusive end of the key range with all descendants of a path.
pub(super) fn descendant_range(path: &str) -> (Bytes, Bytes) {
    // `0` is the character after the slash.
    (format!("{PREFIX}{path}/").into(), format!("{PREFIX}{path}0").into())
}

/// Returns the ancestor directories of a path from the top down, excluding the root.
pub(super) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').skip(1).map(|(end, _)| &path[..end])
}

/// The data of a node, which is stored as JSON in the value of its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeRecord {
    /// `None` for a directory.
    pub(super) value: Option<String>,
    /// Revision at which the node was created. `None` if the node has not changed since.
    pub(super) create_revision: Option<i64>,
    pub(super) expires_at: Option<Duration>,
}

impl NodeRecord {
    pub(super) fn encode(&self) -> Bytes {
        let mut fields = match &self.value {
            Some(value) => json!({ "value": value }),
            None => json!({ "dir": true }),
        };
        if let Some(create_revision) = self.create_revision {
            fields["createdIndex"] = create_revision.into();
        }
        if let Some(expires_at) = self.expires_at {
            fields["expiresMillis"] =
                u64::try_from(expires_at.as_millis()).unwrap_or(u64::MAX).into();
        }
        fields.to_string().into()
    }

    /// Parses a record. Returns `None` if a v3 client has stored something else in the key.
    fn decode(bytes: &[u8]) -> Option<NodeRecord> {
        let fields: Value = serde_json::from_slice(bytes).ok()?;
        let value = match fields.get("value") {
            Some(value) => Some(value.as_str()?.to_owned()),
            None if fields["dir"] == true => None,
            None => return None,
        };
        let expires_at = fields["expiresMillis"].as_u64().map(Duration::from_millis);
        Some(NodeRecord { value, create_revision: fields["createdIndex"].as_i64(), expires_at })
    }
}

/// Decodes a key-value pair as a node without children. Returns `None` if it is not a valid node.
pub(super) fn decode_node(kv: &KeyValue) -> Option<V2Node> {
    let path = key_to_path(&kv.key)?;
    let record = NodeRecord::decode(&kv.value)?;

    // Only a v3 client can have written a deeper key. Ignore it, because listing is recursive and
    // could overflow the stack. One extra level is valid, since a POST appends a path segment.
    if path.matches('/').count() > V2_PATH_DEPTH_MAX + 1 {
        return None;
    }

    Some(V2Node {
        path: path.to_owned(),
        is_dir: record.value.is_none(),
        value: record.value,
        expires_at: record.expires_at,
        nodes: Vec::new(),
        mod_revision: kv.mod_revision,
        create_revision: record.create_revision.unwrap_or(kv.mod_revision),
    })
}

/// Part of the tree at one revision: a node, its ancestors, and possibly its descendants.
pub(super) struct TreeView {
    pub(super) revision: i64,
    /// The time of the read, as a duration since the Unix epoch.
    pub(super) now: Duration,
    nodes: BTreeMap<String, StoredNode>,
    /// Mod revisions of all keys that were read, including keys that are not valid nodes.
    mod_revisions: BTreeMap<Bytes, i64>,
    /// Leases of expired nodes whose keys still exist, for example because a new leader has
    /// extended all leases.
    pub(super) overdue_leases: Vec<i64>,
}

/// A node and its lease.
#[derive(Clone, Debug)]
pub(super) struct StoredNode {
    pub(super) node: V2Node,
    pub(super) lease: i64,
}

impl TreeView {
    pub(super) fn new(revision: i64, now: Duration, mut kvs: Vec<KeyValue>) -> TreeView {
        // Sorting puts each directory before its children, which `has_valid_parent` relies on.
        kvs.sort_by(|a, b| a.key.cmp(&b.key));

        let mut view = TreeView {
            revision,
            now,
            nodes: BTreeMap::new(),
            mod_revisions: BTreeMap::new(),
            overdue_leases: Vec::new(),
        };
        for kv in kvs {
            view.mod_revisions.insert(kv.key.clone(), kv.mod_revision);
            let Some(node) = decode_node(&kv) else { continue };
            let is_expired = node.expires_at.is_some_and(|expires_at| expires_at <= now);
            if is_expired && kv.lease != 0 {
                view.overdue_leases.push(kv.lease);
            } else if !is_expired && view.has_valid_parent(&node) {
                view.nodes.insert(node.path.clone(), StoredNode { node, lease: kv.lease });
            }
        }
        view
    }

    /// Returns whether the parent directory exists and is not newer than the node.
    fn has_valid_parent(&self, node: &V2Node) -> bool {
        let Some(parent) = ancestors(&node.path).last() else { return true };
        self.nodes.get(parent).is_some_and(|stored_node| {
            stored_node.node.is_dir && stored_node.node.mod_revision <= node.mod_revision
        })
    }

    /// Returns the mod revision of a key, or 0 if the key does not exist.
    pub(super) fn mod_revision(&self, key: &Bytes) -> i64 {
        self.mod_revisions.get(key).copied().unwrap_or_default()
    }

    pub(super) fn error(&self, code: V2ErrorCode, cause: impl Into<String>) -> V2Error {
        V2Error { code, cause: cause.into(), index: self.revision }
    }

    /// Returns the node at a path, if the node and all directories above it exist.
    pub(super) fn find(&self, path: &str) -> Option<&StoredNode> {
        self.nodes.get(path)
    }

    /// Returns the node at a path.
    ///
    /// # Errors
    /// Returns `KeyNotFound` or `NotDir` for the first segment that is missing or not a directory.
    pub(super) fn get(&self, path: &str) -> Result<&StoredNode, V2Error> {
        for ancestor in ancestors(path) {
            match self.find(ancestor) {
                None => return Err(self.error(V2ErrorCode::KeyNotFound, ancestor)),
                Some(stored_node) if !stored_node.node.is_dir => {
                    return Err(self.error(V2ErrorCode::NotDir, ancestor));
                }
                Some(_) => {}
            }
        }
        self.find(path).ok_or_else(|| self.error(V2ErrorCode::KeyNotFound, path))
    }

    /// Returns the direct children of a path.
    pub(super) fn children<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a StoredNode> {
        let prefix = format!("{path}/");
        self.nodes
            .range(prefix.clone()..)
            .take_while(move |(descendant_path, _)| descendant_path.starts_with(&prefix))
            .map(|(_, stored_node)| stored_node)
            .filter(move |stored_node| !stored_node.node.path[path.len() + 1..].contains('/'))
    }

    /// Returns a node with its direct children, or with all nodes below it if `recursive`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`TreeView::get`].
    pub(super) fn get_with_children(&self, path: &str, recursive: bool) -> Result<V2Node, V2Error> {
        let root = V2Node { is_dir: true, ..V2Node::default() };
        let mut node = if path.is_empty() { root } else { self.get(path)?.node.clone() };
        if node.is_dir {
            node.nodes = self.list_children(path, recursive);
        }
        Ok(node)
    }

    fn list_children(&self, path: &str, recursive: bool) -> Vec<V2Node> {
        // Nodes whose name starts with an underscore are hidden from listings.
        let is_visible =
            |stored_node: &&StoredNode| !stored_node.node.path[path.len()..].starts_with("/_");
        let children = self.children(path).filter(is_visible).map(|stored_node| {
            let mut node = stored_node.node.clone();
            if recursive && node.is_dir {
                node.nodes = self.list_children(&node.path, true);
            }
            node
        });
        children.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_tree_ignores_keys_beyond_max_path_depth() {
        let decode_at_depth = |depth: usize| {
            let key = format!("{PREFIX}{}", "/a".repeat(depth));
            decode_node(&KeyValue {
                key: key.into(),
                value: r#"{"dir":true}"#.into(),
                ..KeyValue::default()
            })
        };

        assert!(decode_at_depth(V2_PATH_DEPTH_MAX + 1).is_some());
        assert!(decode_at_depth(V2_PATH_DEPTH_MAX + 2).is_none());
    }
}
