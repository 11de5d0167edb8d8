//! The JSON form of etcd's v2 store, which is the payload of a `.snap` file.
//!
//! etcd 3.5 loads its membership and cluster version from this JSON, and etcd 3.6 and 3.7 write it
//! to keep downgrades possible. Mainstay writes only `/0/members/ID/{raftAttributes,attributes}`,
//! `/0/removed_members/ID`, `/0/version` and the empty directory `/1`. It omits `WatcherHub` and
//! `Stats`: etcd 3.5 uses defaults if they are missing, but fails if they are `null`.

use std::collections::BTreeMap;

use mainstay_types::{MemberId, Version, gojson};
use serde::{Deserialize, Serialize};

use crate::member::{AttributesJson, RaftAttributesJson};
use crate::{Member, Membership, parse_member_id};

/// Go's zero time, which marks a node that never expires.
const NO_EXPIRY: &str = "0001-01-01T00:00:00Z";
/// The format version, which is the same for every etcd release.
const FORMAT_VERSION: u32 = 2;

/// The contents of a v2 store in a `.snap` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V2Snapshot {
    /// The members, the removed members, and the cluster version.
    pub membership: Membership,
    /// Whether the store contains keys of etcd's v2 API. etcd 3.6 and later refuse such a store.
    pub has_v2_keys: bool,
}

/// A v2 store that cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum V2StoreError {
    /// The data is not JSON, or not the JSON of a v2 store.
    #[error("the snapshot's v2 store is not the expected JSON")]
    Json(#[from] serde_json::Error),
    /// A node has a name or value that etcd would not write.
    #[error("the snapshot's v2 store has an unexpected node {path}: {reason}")]
    Node {
        /// The node's path.
        path: String,
        /// What is wrong with the node.
        reason: String,
    },
}

/// The v2 store as Mainstay writes it.
#[derive(Serialize)]
struct SerializedStore {
    #[serde(rename = "Root")]
    root: SerializedNode,
    #[serde(rename = "CurrentIndex")]
    index: u64,
    #[serde(rename = "CurrentVersion")]
    format_version: u32,
}

#[derive(Serialize)]
struct SerializedNode {
    #[serde(rename = "Path")]
    path: String,
    #[serde(rename = "CreatedIndex")]
    created_index: u64,
    #[serde(rename = "ModifiedIndex")]
    modified_index: u64,
    #[serde(rename = "ExpireTime")]
    expire_time: &'static str,
    #[serde(rename = "Value")]
    value: String,
    /// The children of a directory. For a file this is `null`, Go's encoding of a nil map.
    #[serde(rename = "Children")]
    children: Option<BTreeMap<String, SerializedNode>>,
}

impl SerializedNode {
    fn new_dir(path: &str, index: u64) -> SerializedNode {
        SerializedNode {
            children: Some(BTreeMap::new()),
            ..SerializedNode::new_file(path, index, String::new())
        }
    }

    fn new_file(path: &str, index: u64, value: String) -> SerializedNode {
        SerializedNode {
            path: path.to_owned(),
            created_index: index,
            modified_index: index,
            expire_time: NO_EXPIRY,
            value,
            children: None,
        }
    }

    /// Creates a file at `path` below this directory, along with any missing parents. All new nodes
    /// get the same `index`, as in etcd's `internalCreate`.
    fn create_file(&mut self, path: &str, index: u64, value: String) {
        let mut node = self;
        for (slash_offset, _) in path.match_indices('/').skip(1) {
            node = node.get_or_insert_child(&path[..slash_offset], || {
                SerializedNode::new_dir(&path[..slash_offset], index)
            });
        }
        node.get_or_insert_child(path, || SerializedNode::new_file(path, index, value));
    }

    fn get_or_insert_child(
        &mut self,
        path: &str,
        create_node: impl FnOnce() -> SerializedNode,
    ) -> &mut SerializedNode {
        let name = path.rsplit_once('/').map_or(path, |(_, name)| name).to_owned();
        self.children.get_or_insert_default().entry(name).or_insert_with(create_node)
    }
}

impl Membership {
    /// Encodes the membership as a v2 store. Nodes are created in the same order as in etcd 3.7:
    /// members, removed members, then the version. `self` must be the membership at exactly the
    /// log index in the name of the `.snap` file.
    pub fn to_v2_json(&self) -> Vec<u8> {
        let mut root = SerializedNode::new_dir("/", 0);
        root.get_or_insert_child("/0", || SerializedNode::new_dir("/0", 0));
        root.get_or_insert_child("/1", || SerializedNode::new_dir("/1", 0));

        let mut index = 0;
        let mut create_file = |path: String, value: String| {
            index += 1;
            root.create_file(&path, index, value);
        };

        for member in self.members.values() {
            let member_path = format!("/0/members/{}", member.id);
            let raft_attributes = gojson::to_string(&RaftAttributesJson::from(member));
            create_file(format!("{member_path}/raftAttributes"), raft_attributes);
            if !member.client_urls.is_empty() {
                let attributes = gojson::to_string(&AttributesJson::from(member));
                create_file(format!("{member_path}/attributes"), attributes);
            }
        }
        for id in &self.removed {
            create_file(format!("/0/removed_members/{id}"), String::new());
        }
        if let Some(version) = self.version {
            create_file("/0/version".to_owned(), version.to_string());
        }

        gojson::to_vec(&SerializedStore { root, index, format_version: FORMAT_VERSION })
    }
}

/// The fields of a v2 store that Mainstay reads.
#[derive(Deserialize)]
struct StoreIn {
    #[serde(rename = "Root")]
    root: NodeIn,
}

/// The fields of a v2 file or directory node that Mainstay reads.
#[derive(Deserialize, Default)]
struct NodeIn {
    #[serde(rename = "Value", default)]
    value: String,
    #[serde(rename = "Children", default)]
    children: Option<BTreeMap<String, NodeIn>>,
}

impl NodeIn {
    fn children(&self) -> impl Iterator<Item = (&String, &NodeIn)> {
        self.children.iter().flatten()
    }

    fn has_grandchildren(&self) -> bool {
        self.children().any(|(_, child)| child.children().next().is_some())
    }
}

impl V2Snapshot {
    /// Parses a v2 store written by Mainstay or by etcd 3.5 or later.
    ///
    /// # Errors
    /// Fails if `json` is not a v2 store, or if a membership or version node is invalid.
    pub fn parse(json: &[u8]) -> Result<V2Snapshot, V2StoreError> {
        let store: StoreIn = serde_json::from_slice(json)?;

        let mut membership = Membership::default();
        let mut has_v2_keys = false;
        for (name, node) in store.root.children() {
            match name.as_str() {
                "0" => read_cluster_directory(node, &mut membership)?,
                // `/2` holds v2 users and roles. Empty directories there do not count as keys.
                "2" => has_v2_keys |= node.has_grandchildren(),
                _ => has_v2_keys |= node.children().next().is_some(),
            }
        }

        Ok(V2Snapshot { membership, has_v2_keys })
    }
}

fn read_cluster_directory(node: &NodeIn, membership: &mut Membership) -> Result<(), V2StoreError> {
    for (name, child) in node.children() {
        match name.as_str() {
            "members" => {
                for (name, node) in child.children() {
                    let member = read_member(name, node)?;
                    membership.members.insert(member.id, member);
                }
            }
            "removed_members" => {
                for (name, _) in child.children() {
                    let path = format!("/0/removed_members/{name}");
                    membership.removed.insert(parse_node_name_as_member_id(name, &path)?);
                }
            }
            "version" => membership.version = Some(read_version(&child.value)?),
            _ => {}
        }
    }
    Ok(())
}

fn read_version(text: &str) -> Result<Version, V2StoreError> {
    text.parse().map_err(|_| node_error("/0/version", format!("{text:?} is not a version")))
}

fn read_member(name: &str, node: &NodeIn) -> Result<Member, V2StoreError> {
    let path = format!("/0/members/{name}");
    let id = parse_node_name_as_member_id(name, &path)?;

    let mut raft_attributes = None;
    let mut attributes = None;
    for (name, child) in node.children() {
        let path = format!("{path}/{name}");
        let to_node_error = |error: serde_json::Error| node_error(&path, error.to_string());
        match name.as_str() {
            "raftAttributes" => {
                raft_attributes = Some(
                    serde_json::from_str::<RaftAttributesJson>(&child.value)
                        .map_err(to_node_error)?,
                );
            }
            "attributes" => {
                attributes = Some(
                    serde_json::from_str::<AttributesJson>(&child.value).map_err(to_node_error)?,
                );
            }
            _ => return Err(node_error(&path, "etcd keeps no such node there".to_owned())),
        }
    }

    let raft_attributes = raft_attributes
        .ok_or_else(|| node_error(&path, "the node has no raftAttributes".to_owned()))?;
    let mut member = Member {
        id,
        peer_urls: raft_attributes.peer_urls.unwrap_or_default(),
        is_learner: raft_attributes.is_learner,
        ..Member::default()
    };
    if let Some(attributes) = attributes {
        member.name = attributes.name;
        member.client_urls = attributes.client_urls.unwrap_or_default();
    }
    Ok(member)
}

fn parse_node_name_as_member_id(name: &str, path: &str) -> Result<MemberId, V2StoreError> {
    parse_member_id(name).ok_or_else(|| node_error(path, "the name is not a member id".to_owned()))
}

fn node_error(path: &str, reason: String) -> V2StoreError {
    V2StoreError::Node { path: path.to_owned(), reason }
}

#[cfg(test)]
mod tests;
