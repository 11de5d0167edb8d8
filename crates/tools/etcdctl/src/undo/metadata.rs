//! What an undo has to know about an object of Kubernetes.

use mainstay_kube_objects::Object;
use serde_json::Value;

use super::kinds::{Class, Kind};

/// The default of kube-apiserver's `--etcd-prefix`.
pub(super) const REGISTRY: &[u8] = b"/registry/";
pub(super) const NAMESPACES: &str = "/registry/namespaces/";
pub(super) const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// A reference to an object's owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) uid: String,
    pub(super) name: String,
    pub(super) kind: String,
}

#[derive(Clone, Debug)]
pub(super) struct Metadata {
    /// Whether the value is encrypted, damaged, or stored under another `--etcd-prefix`. Only the
    /// fields that come from the key are known then.
    pub(super) is_opaque: bool,
    /// Its directory below `/registry/`, such as `pods` or `example.org/carts`.
    pub(super) resource: String,
    pub(super) kind: &'static Kind,
    pub(super) name: String,
    /// The key of its namespace.
    pub(super) namespace: Option<Vec<u8>>,
    /// The key of its CustomResourceDefinition, if its resource is named with a group.
    pub(super) definition: Option<Vec<u8>>,
    pub(super) uid: String,
    pub(super) owners: Vec<Owner>,
    pub(super) has_controller: bool,
    pub(super) has_finalizers: bool,
    /// Whether its deletion has begun.
    pub(super) is_deleted: bool,
}

impl Metadata {
    /// Returns `None` for a value that is no object of Kubernetes.
    pub(super) fn of(key: &[u8], value: &[u8]) -> Option<Metadata> {
        let object = fields(key, value);
        let metadata = &object["metadata"];
        let is_in_registry = key.starts_with(REGISTRY);
        let has_magic = value.starts_with(b"k8s\0") || value.starts_with(b"k8s:enc:");
        let has_uid = metadata["uid"].is_string() && (is_in_registry || object["kind"].is_string());
        let is_undecodable = is_in_registry
            && object.is_null()
            && (value.starts_with(b"{") || value.starts_with(b"\xd9\xd9\xf7"));
        if !has_magic && !has_uid && !is_undecodable {
            return None;
        }

        let known = Metadata::of_key(key);
        let namespace = metadata["namespace"].as_str().filter(|name| !name.is_empty());
        let namespace = namespace.map(|name| format!("{NAMESPACES}{name}").into_bytes());
        let has_other_name = metadata["name"].as_str().is_some_and(|name| {
            !name.is_empty() && (name != known.name || namespace != known.namespace)
        });
        let has_other_group = known.definition.is_some() && object["apiVersion"] == "v1";
        let is_misplaced = has_other_name || has_other_group;
        if object.is_null() || !is_in_registry || is_misplaced {
            return Some(known);
        }

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        // A StatefulSet adopts such a pod even if it has no owner.
        let is_adopted = metadata["labels"]["statefulset.kubernetes.io/pod-name"].is_string();
        Some(Metadata {
            is_opaque: false,
            kind: Kind::of(&known.resource, &object),
            uid: text(&metadata["uid"]),
            has_controller: is_adopted || owners.clone().any(|owner| owner["controller"] == true),
            owners: owners
                .map(|owner| Owner {
                    uid: text(&owner["uid"]),
                    name: text(&owner["name"]),
                    kind: text(&owner["kind"]),
                })
                .collect(),
            has_finalizers: metadata["finalizers"][0].is_string(),
            is_deleted: metadata["deletionTimestamp"].is_string(),
            ..known
        })
    }

    /// Returns what the key alone reveals.
    pub(super) fn of_key(key: &[u8]) -> Metadata {
        let path = String::from_utf8_lossy(key.strip_prefix(REGISTRY).unwrap_or_default());
        let parts: Vec<&str> = path.split('/').collect();
        let definition = match parts[..] {
            [group, plural, ..] if group.contains('.') => {
                Some(format!("{DEFINITIONS}{plural}.{group}").into_bytes())
            }
            _ => None,
        };
        let resource_parts =
            if definition.is_some() || path.starts_with("services/") { 2 } else { 1 };
        let (resource, rest) = parts.split_at(resource_parts);
        let resource = resource.join("/");

        Metadata {
            is_opaque: true,
            kind: Kind::of(&resource, &Value::Null),
            resource,
            name: if let [_, name] = rest { (*name).to_owned() } else { rest.join("/") },
            namespace: (rest.len() == 2).then(|| format!("{NAMESPACES}{}", rest[0]).into_bytes()),
            definition,
            uid: String::new(),
            owners: Vec::new(),
            has_controller: false,
            has_finalizers: false,
            is_deleted: false,
        }
    }

    /// Returns whether changing or deleting the object can destroy something outside etcd.
    pub(super) fn is_external(&self) -> bool {
        self.has_finalizers || matches!(self.kind.class, Class::External | Class::Observed)
    }

    /// Returns the keys of the namespace and the definition, whose deletion deletes the object.
    pub(super) fn holders(&self) -> impl Iterator<Item = &[u8]> {
        self.namespace.iter().chain(&self.definition).map(Vec::as_slice)
    }
}

/// Returns the fields of an object, or null.
pub(super) fn fields(key: &[u8], value: &[u8]) -> Value {
    Some(Object::decode(key, value, 0).reveal(true).json())
        .filter(Value::is_object)
        .unwrap_or_default()
}
