//! What an undo has to know about an object of Kubernetes.

use mainstay_objects::Object;
use serde_json::Value;

/// The default of kube-apiserver's `--etcd-prefix`.
const REGISTRY: &[u8] = b"/registry/";
pub(super) const NAMESPACES: &str = "/registry/namespaces/";
pub(super) const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// Of an encrypted object, only the namespace and the definition are known.
#[derive(Clone, Debug, Default)]
pub(super) struct Metadata {
    pub(super) is_encrypted: bool,
    /// The key of its namespace.
    pub(super) namespace: Option<Vec<u8>>,
    /// The key of its CustomResourceDefinition, if its resource is named with a group.
    pub(super) definition: Option<Vec<u8>>,
    pub(super) uid: String,
    /// The UIDs of its owners.
    pub(super) owners: Vec<String>,
    pub(super) has_controller: bool,
    /// Whether its deletion has begun.
    pub(super) is_deleted: bool,
}

impl Metadata {
    /// Returns `None` for a value that is no object of Kubernetes.
    pub(super) fn of(key: &[u8], value: &[u8]) -> Option<Metadata> {
        let parts: Vec<&[u8]> = key.strip_prefix(REGISTRY)?.split(|byte| *byte == b'/').collect();
        let definition = match parts[..] {
            [group, plural, ..] if group.contains(&b'.') => {
                Some([DEFINITIONS.as_bytes(), plural, b".", group].concat())
            }
            _ => None,
        };
        let resource_parts = if definition.is_some() || parts[0] == b"services" { 2 } else { 1 };
        let namespace = match parts.get(resource_parts..)? {
            [namespace, _] => Some([NAMESPACES.as_bytes(), namespace].concat()),
            _ => None,
        };
        if value.starts_with(b"k8s:enc:") {
            return Some(Metadata {
                is_encrypted: true,
                namespace,
                definition,
                ..Metadata::default()
            });
        }
        let metadata = &fields(key, value)["metadata"];
        let owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        Some(Metadata {
            is_encrypted: false,
            namespace,
            definition,
            uid: metadata["uid"].as_str()?.to_owned(),
            owners: owners.clone().filter_map(|it| Some(it["uid"].as_str()?.to_owned())).collect(),
            has_controller: owners.clone().any(|owner| owner["controller"] == true),
            is_deleted: metadata["deletionTimestamp"].is_string(),
        })
    }
}

/// Returns the fields of an object, or null.
pub(super) fn fields(key: &[u8], value: &[u8]) -> Value {
    Some(Object::decode(key, value, 0).reveal(true).json())
        .filter(Value::is_object)
        .unwrap_or_default()
}
