//! Kinds of the operator: their definitions, and their fields as Rust values.

use std::collections::BTreeMap;

use mainstay_decisions::{Component, Keyring, NodeStatus, Provider, Rollout, Status};
use serde_json::{Value, json};

/// API group of all kinds.
pub(crate) const GROUP: &str = "mainstay.internal";
/// Namespace of the operator's pods and Leases, as on OpenShift.
pub(crate) const NAMESPACE: &str = "openshift-etcd";

/// Kind with one object, `cluster`.
pub(crate) struct Kind {
    pub(crate) kind: &'static str,
    pub(crate) plural: &'static str,
    pub(crate) component: Option<Component>,
}

pub(crate) const KINDS: [Kind; 6] = [
    Kind { kind: "Etcd", plural: "etcds", component: Some(Component::Etcd) },
    Kind { kind: "KubeAPIServer", plural: "kubeapiservers", component: Some(Component::ApiServer) },
    Kind {
        kind: "KubeControllerManager",
        plural: "kubecontrollermanagers",
        component: Some(Component::ControllerManager),
    },
    Kind { kind: "KubeScheduler", plural: "kubeschedulers", component: Some(Component::Scheduler) },
    Kind { kind: "APIServer", plural: "apiservers", component: None },
    Kind { kind: "OpenShiftAPIServer", plural: "openshiftapiservers", component: None },
];

/// Resources that are encrypted, in the words of the two conditions.
pub(crate) const RESOURCES: [(&str, &str); 2] = [
    ("KubeAPIServer", "secrets, configmaps"),
    (
        "OpenShiftAPIServer",
        "routes.route.openshift.io, oauthaccesstokens.oauth.openshift.io, \
         oauthauthorizetokens.oauth.openshift.io",
    ),
];

impl Kind {
    /// Returns the path of the collection.
    pub(crate) fn path(&self) -> String {
        format!("/apis/{GROUP}/v1/{}", self.plural)
    }

    /// Returns the object that the operator creates.
    pub(crate) fn object(&self, keyring: &Keyring) -> Value {
        // The deletion of an object is no request to decrypt.
        let cipher = match keyring.file.first() {
            Some(Provider::Key(_, cipher)) => crate::keys::name(*cipher),
            _ => "identity",
        };
        let spec = match self.kind {
            // `kubectl edit` shows the field that the runbooks change.
            "APIServer" => json!({"encryption": {"type": cipher}}),
            _ => json!({"managementState": "Managed", "forceRedeploymentReason": ""}),
        };
        json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": self.kind,
            "metadata": {"name": "cluster"},
            "spec": spec,
        })
    }

    /// Returns the definition of the kind.
    pub(crate) fn definition(&self) -> Value {
        let mut properties = json!({"spec": self.spec_schema()});
        let mut version = json!({"name": "v1", "served": true, "storage": true});
        if self.kind != "APIServer" {
            properties["status"] = status_schema();
            version["subresources"] = json!({"status": {}});
        }
        version["schema"] =
            json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{}.{GROUP}", self.plural)},
            "spec": {
                "group": GROUP,
                "scope": "Cluster",
                "names": {
                    "kind": self.kind,
                    "listKind": format!("{}List", self.kind),
                    "plural": self.plural,
                    "singular": self.kind.to_lowercase(),
                },
                "versions": [version],
            },
        })
    }

    fn spec_schema(&self) -> Value {
        if self.kind == "APIServer" {
            let types = ["", "identity", "aescbc", "aesgcm", "secretbox"];
            let encryption = json!({"type": "object", "properties": {
                "type": {"type": "string", "enum": types},
            }});
            return json!({"type": "object", "properties": {"encryption": encryption}});
        }
        let mut schema = json!({"type": "object", "properties": {
            "managementState": {"type": "string", "enum": ["Managed", "Unmanaged"]},
            "forceRedeploymentReason": {"type": "string", "maxLength": 1024},
            "arguments": {
                "type": "object", "maxProperties": 64,
                "additionalProperties": {"type": "string", "maxLength": 1024},
            },
            "unsupportedConfigOverrides": {
                "type": "object", "x-kubernetes-preserve-unknown-fields": true,
            },
        }});
        if self.component == Some(Component::Etcd) {
            let rule = |flag| {
                json!({
                    "rule": format!("!('{flag}' in self)"),
                    "message": format!("--{flag} can make a member start a new cluster: edit the manifest by hand"),
                })
            };
            schema["properties"]["arguments"]["x-kubernetes-validations"] =
                CLUSTER_IDENTITY_FLAGS.into_iter().map(rule).collect();
            schema["properties"]["backup"] = json!({
                "type": "object", "required": ["every"], "properties": {
                    "every": {"type": "string", "pattern": "^[1-9][0-9]{0,5}[smh]$"},
                    "keep": {"type": "integer", "minimum": 1, "maximum": 1000},
                },
            });
        }
        schema
    }
}

/// Flags of etcd that `spec.arguments` refuses. A new, empty cluster would pass as healthy.
const CLUSTER_IDENTITY_FLAGS: [&str; 7] = [
    "config-file",
    "data-dir",
    "force-new-cluster",
    "initial-cluster",
    "initial-cluster-state",
    "name",
    "wal-dir",
];

fn status_schema() -> Value {
    let text = json!({"type": "string"});
    let number = json!({"type": "integer", "format": "int32"});
    let condition = json!({"type": "object", "required": ["type", "status"], "properties": {
        "type": text, "status": text, "reason": text, "message": text,
        "lastTransitionTime": {"type": "string", "format": "date-time"},
    }});
    let node = json!({"type": "object", "required": ["nodeName"], "properties": {
        "nodeName": text, "currentRevision": number, "targetRevision": number,
        "lastFailedRevision": number, "lastFailedReason": text,
        "lastFailedRevisionErrors": {"type": "array", "items": text},
    }});
    json!({
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": true,
        "properties": {
            "latestAvailableRevision": number,
            "observedRequest": text,
            "requestedAt": {"type": "integer", "format": "int64"},
            "conditions": {
                "type": "array", "items": condition, "maxItems": 32,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"],
            },
            "nodeStatuses": {
                "type": "array", "items": node, "maxItems": 15,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["nodeName"],
                "x-kubernetes-validations": [{
                    "rule": "self.filter(n, has(n.targetRevision)).size() <= 1",
                    "message": "only one node may have a target revision",
                }],
            },
        },
    })
}

fn text(value: &Value, path: &str) -> String {
    value.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn number(value: &Value, path: &str) -> Option<u32> {
    value.pointer(path).and_then(Value::as_u64).and_then(|number| number.try_into().ok())
}

/// Returns the flags that the next revision gets.
pub(crate) fn arguments(object: &Value) -> BTreeMap<String, String> {
    let all = object.pointer("/spec/arguments").and_then(Value::as_object);
    let pair = |(name, value): (&String, &Value)| Some((name.clone(), value.as_str()?.to_owned()));
    all.into_iter().flatten().filter_map(pair).collect()
}

/// Reads the object of a component. `has_keys`: API servers need the flags of the encryption file.
pub(crate) fn rollout(object: &Value, has_keys: bool) -> Rollout {
    let mut wanted = text(object, "/spec/forceRedeploymentReason");
    for (name, value) in arguments(object) {
        wanted += &format!(" --{name}={value}");
    }
    if has_keys {
        wanted += " encryption";
    }
    let nodes = object.pointer("/status/nodeStatuses").and_then(Value::as_array);
    let node = |value: &Value| {
        let why = text(value, "/lastFailedRevisionErrors/0");
        let status = NodeStatus {
            current: number(value, "/currentRevision").unwrap_or(0),
            target: number(value, "/targetRevision"),
            failed: number(value, "/lastFailedRevision").map(|revision| (revision, why)),
        };
        (text(value, "/nodeName"), status)
    };
    let silent = object.pointer("/status/silentMembers").and_then(Value::as_object);
    let silent = silent.into_iter().flatten();
    let status = Status {
        observed: text(object, "/status/observedRequest"),
        latest: number(object, "/status/latestAvailableRevision").unwrap_or(0),
        requested_at: object["status"]["requestedAt"].as_u64().unwrap_or(0),
        nodes: nodes.into_iter().flatten().map(node).collect(),
        silent: silent
            .filter_map(|(id, since)| Some((u64::from_str_radix(id, 16).ok()?, since.as_u64()?)))
            .collect(),
    };
    let managed = text(object, "/spec/managementState") != "Unmanaged";
    Rollout { wanted, managed, status }
}

/// Writes a status into an object. Other fields of the status stay.
pub(crate) fn set_status(object: &mut Value, status: &Status) {
    let node = |(name, node): (&String, &NodeStatus)| {
        let mut value = json!({"nodeName": name, "currentRevision": node.current});
        if let Some(target) = node.target {
            value["targetRevision"] = json!(target);
        }
        if let Some((revision, why)) = &node.failed {
            value["lastFailedRevision"] = json!(revision);
            value["lastFailedReason"] = json!("InstallerFailed");
            value["lastFailedRevisionErrors"] = json!([why]);
        }
        value
    };
    object["status"]["observedRequest"] = json!(status.observed);
    object["status"]["latestAvailableRevision"] = json!(status.latest);
    object["status"]["requestedAt"] = json!(status.requested_at);
    object["status"]["nodeStatuses"] = status.nodes.iter().map(node).collect();
    if !status.silent.is_empty() || object.pointer("/status/silentMembers").is_some() {
        let silent = status.silent.iter().map(|(id, since)| (format!("{id:x}"), json!(since)));
        object["status"]["silentMembers"] = Value::Object(silent.collect());
    }
}

/// Sets a condition. The time of its last change stays if the status is the same.
pub(crate) fn set_condition(
    object: &mut Value,
    kind: &str,
    (status, reason, message): (bool, &str, &str),
    now: &str,
) {
    let status = if status { "True" } else { "False" };
    let mut conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let old = conditions.iter().position(|condition| condition["type"] == kind);
    let time = old.filter(|at| conditions[*at]["status"] == status);
    let time = time.map_or(json!(now), |at| conditions[at]["lastTransitionTime"].clone());
    let new = json!({
        "type": kind, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": time,
    });
    match old {
        Some(at) => conditions[at] = new,
        None => conditions.push(new),
    }
    object["status"]["conditions"] = Value::Array(conditions);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_read_as_they_are_written() {
        let failed =
            NodeStatus { current: 2, target: None, failed: Some((3, "no start".to_owned())) };
        let target = NodeStatus { current: 2, target: Some(4), ..NodeStatus::default() };
        let status = Status {
            observed: "recovery-1".to_owned(),
            latest: 4,
            requested_at: 9,
            nodes: [("a".to_owned(), failed), ("b".to_owned(), target)].into(),
            silent: [(0x8000_0000_0000_0001, 7)].into(),
        };
        let mut object = KINDS[0].object(&Keyring::default());
        set_status(&mut object, &status);
        assert_eq!(rollout(&object, false).status, status);
    }

    #[test]
    fn an_untouched_object_asks_for_nothing() {
        let mut object = KINDS[0].object(&Keyring::default());
        assert_eq!(rollout(&object, false).wanted, "");
        object["spec"]["arguments"] = json!({"quota-backend-bytes": "7"});
        assert_eq!(rollout(&object, false).wanted, " --quota-backend-bytes=7");
        assert!(rollout(&object, true).managed);
    }

    #[test]
    fn a_deleted_apiserver_object_comes_back_with_the_cipher_in_use() {
        let kind = KINDS.iter().find(|kind| kind.kind == "APIServer").unwrap();
        let file = vec![Provider::Key(1, mainstay_decisions::Cipher::AesGcm), Provider::Identity];
        let object = kind.object(&Keyring { file, ..Keyring::default() });
        assert_eq!(object["spec"]["encryption"]["type"], "aesgcm");
    }

    #[test]
    fn conditions_keep_the_time_of_their_last_change() {
        let mut object = KINDS[0].object(&Keyring::default());
        set_condition(&mut object, "Encrypted", (false, "A", "a"), "1");
        set_condition(&mut object, "Encrypted", (false, "B", "b"), "2");
        let condition = &object["status"]["conditions"][0];
        assert_eq!(
            (&condition["lastTransitionTime"], &condition["reason"]),
            (&json!("1"), &json!("B"))
        );
        set_condition(&mut object, "Encrypted", (true, "C", "c"), "3");
        assert_eq!(object["status"]["conditions"][0]["lastTransitionTime"], "3");
    }
}
