//! The table of Kubernetes resources, and what an undo may do with each.
//!
//! `docs/guides/archive.md` has the same table for users.

use bytes::Bytes;
use serde_json::{Value, json};

/// Classifies an object by the effects that changing it can have outside etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RiskClass {
    /// Only holds data, like a ConfigMap, so any change can be reverted from the archive.
    DataOnly,
    /// Starts and stops pods.
    Workload,
    /// Any other built-in object.
    Ordinary,
    /// May be edited, but deleting or replacing it can also delete volumes.
    EditOnly,
    /// Represents something outside etcd. May be restored if missing, but not changed otherwise.
    External,
    /// Records the present state of the outside world, and is never written.
    ObservedState,
}

/// A change to the restored value that keeps the object's controller from destroying data.
#[derive(Debug)]
enum Safeguard {
    /// Sets the deletion policy at this path to `Retain`, which is also its default.
    Retain(&'static [&'static str]),
    /// Sets `spec.suspend` to true.
    Suspend,
}

/// The undo rules for a group of Kubernetes resources.
#[derive(Debug)]
pub(super) struct ResourceKind {
    /// Directories below `/registry/`.
    resources: &'static [&'static str],
    pub(super) class: RiskClass,
    safeguards: &'static [Safeguard],
    /// The consequence of writing such an object, as shown to the user in the plan.
    pub(super) effect: Option<&'static str>,
}

const ORDINARY_KIND: ResourceKind =
    ResourceKind { resources: &[], class: RiskClass::Ordinary, safeguards: &[], effect: None };
const EXTERNAL_KIND: ResourceKind = ResourceKind { class: RiskClass::External, ..ORDINARY_KIND };
const CUSTOM_RESOURCE_KIND: ResourceKind =
    ResourceKind { effect: Some("its controller acts on it again"), ..EXTERNAL_KIND };
const LOAD_BALANCER_KIND: ResourceKind = ResourceKind {
    effect: Some("a deleted load balancer is recreated, and its address may change"),
    ..EXTERNAL_KIND
};

const KINDS: &[ResourceKind] = &[
    ResourceKind {
        resources: &["secrets", "configmaps", "serviceaccounts"],
        class: RiskClass::DataOnly,
        ..ORDINARY_KIND
    },
    ResourceKind {
        resources: &[
            "deployments",
            "replicasets",
            "daemonsets",
            "controllers",
            "horizontalpodautoscalers",
        ],
        class: RiskClass::Workload,
        effect: Some("pods may be started or stopped"),
        ..ORDINARY_KIND
    },
    ResourceKind {
        resources: &["cronjobs"],
        class: RiskClass::Workload,
        safeguards: &[Safeguard::Suspend],
        effect: Some("suspended: it starts no Jobs until you resume it"),
    },
    ResourceKind { resources: &["namespaces"], class: RiskClass::EditOnly, ..ORDINARY_KIND },
    ResourceKind {
        resources: &["statefulsets"],
        class: RiskClass::EditOnly,
        safeguards: &[
            Safeguard::Retain(&["spec", "persistentVolumeClaimRetentionPolicy", "whenDeleted"]),
            Safeguard::Retain(&["spec", "persistentVolumeClaimRetentionPolicy", "whenScaled"]),
        ],
        effect: Some("with claim retention policy Retain; a missing claim is recreated empty"),
    },
    ResourceKind {
        resources: &["persistentvolumes"],
        safeguards: &[Safeguard::Retain(&["spec", "persistentVolumeReclaimPolicy"])],
        effect: Some("with reclaim policy Retain; an erased disk does not come back"),
        ..EXTERNAL_KIND
    },
    ResourceKind {
        resources: &["persistentvolumeclaims"],
        effect: Some("binds to its volume if that was retained, and is Lost otherwise"),
        ..EXTERNAL_KIND
    },
    ResourceKind {
        resources: &[
            "snapshot.storage.k8s.io/volumesnapshotcontents",
            "groupsnapshot.storage.k8s.io/volumegroupsnapshotcontents",
        ],
        safeguards: &[Safeguard::Retain(&["spec", "deletionPolicy"])],
        effect: Some("with deletion policy Retain; an erased snapshot does not come back"),
        ..EXTERNAL_KIND
    },
    ResourceKind {
        resources: &[
            "snapshot.storage.k8s.io/volumesnapshots",
            "groupsnapshot.storage.k8s.io/volumegroupsnapshots",
        ],
        effect: Some("usable only if its snapshot content was retained"),
        ..EXTERNAL_KIND
    },
    ResourceKind {
        resources: &["jobs"],
        effect: Some("had finished, and does not run again"),
        ..EXTERNAL_KIND
    },
    ResourceKind {
        resources: &["pods"],
        effect: Some("starts again with empty temporary volumes, unless it had finished"),
        ..EXTERNAL_KIND
    },
    ResourceKind { resources: &["ingress"], class: RiskClass::Ordinary, ..LOAD_BALANCER_KIND },
    ResourceKind { resources: &["minions", "resourceclaims"], ..CUSTOM_RESOURCE_KIND },
    ResourceKind {
        resources: &["volumeattachments", "csinodes"],
        class: RiskClass::ObservedState,
        ..ORDINARY_KIND
    },
];

impl ResourceKind {
    pub(super) fn classify(resource: &str, object: &Value) -> &'static ResourceKind {
        match KINDS.iter().find(|kind| kind.resources.contains(&resource)) {
            Some(kind) => kind,
            None if resource.contains('.') => &CUSTOM_RESOURCE_KIND,
            None if object["spec"]["type"] == "LoadBalancer" => &LOAD_BALANCER_KIND,
            None => &ORDINARY_KIND,
        }
    }

    /// Returns whether an object of this kind may be put back without knowing its fields.
    pub(super) fn is_safe_to_restore_unchecked(&self) -> bool {
        matches!(self.class, RiskClass::DataOnly | RiskClass::Workload | RiskClass::EditOnly)
            && self.safeguards.is_empty()
    }

    /// Returns the stored value of `object` with the safeguards set, or `None` if that fails.
    pub(super) fn apply_safeguards(
        &self,
        mut stored_value: Bytes,
        object: &Value,
    ) -> Option<Bytes> {
        for safeguard in self.safeguards {
            // An unknown API version is decoded without its spec.
            object.get("spec")?;

            let (path, value) = match safeguard {
                Safeguard::Retain(path) => (*path, json!("Retain")),
                Safeguard::Suspend => (&["spec", "suspend"][..], json!(true)),
            };
            let current_value = path.iter().fold(object, |node, name| &node[name]);
            let has_safe_default =
                current_value.is_null() && matches!(safeguard, Safeguard::Retain(_));
            if *current_value != value && !has_safe_default {
                stored_value =
                    mainstay_kube_objects::with_field(&stored_value, path, &value)?.into();
            }
        }
        Some(stored_value)
    }
}
