//! The table of Kubernetes resources, and what an undo may do with each.
//!
//! `docs/archive.md` has the same table for users.

use bytes::Bytes;
use serde_json::{Value, json};

/// How much depends on an object outside etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Only holds data, which the archive also has.
    Passive,
    /// Starts and stops pods.
    Workload,
    /// Any other built-in object.
    Ordinary,
    /// May be edited, but deleting or replacing it can take volumes with it.
    Container,
    /// Represents something outside etcd. It may be put back, but is left alone while it exists.
    External,
    /// Records the present state of the outside world, and is never written.
    Observed,
}

/// A field that is changed in the old value, so that the object's controller destroys nothing.
#[derive(Debug)]
enum Safeguard {
    /// A deletion policy, whose default is `Retain`.
    Retain(&'static [&'static str]),
    Suspend,
}

#[derive(Debug)]
pub(super) struct Kind {
    /// Directories below `/registry/`.
    resources: &'static [&'static str],
    pub(super) class: Class,
    safeguards: &'static [Safeguard],
    /// What happens when such an object is written.
    pub(super) effect: Option<&'static str>,
}

const ORDINARY: Kind =
    Kind { resources: &[], class: Class::Ordinary, safeguards: &[], effect: None };
const EXTERNAL: Kind = Kind { class: Class::External, ..ORDINARY };
const CUSTOM: Kind = Kind { effect: Some("its controller acts on it again"), ..EXTERNAL };
const LOAD_BALANCER: Kind = Kind {
    effect: Some("a deleted load balancer is recreated, and its address may change"),
    ..EXTERNAL
};

const KINDS: &[Kind] = &[
    Kind {
        resources: &["secrets", "configmaps", "serviceaccounts"],
        class: Class::Passive,
        ..ORDINARY
    },
    Kind {
        resources: &[
            "deployments",
            "replicasets",
            "daemonsets",
            "controllers",
            "horizontalpodautoscalers",
        ],
        class: Class::Workload,
        effect: Some("pods may be started or stopped"),
        ..ORDINARY
    },
    Kind {
        resources: &["cronjobs"],
        class: Class::Workload,
        safeguards: &[Safeguard::Suspend],
        effect: Some("suspended: it starts no Jobs until you resume it"),
    },
    Kind { resources: &["namespaces"], class: Class::Container, ..ORDINARY },
    Kind {
        resources: &["statefulsets"],
        class: Class::Container,
        safeguards: &[
            Safeguard::Retain(&["spec", "persistentVolumeClaimRetentionPolicy", "whenDeleted"]),
            Safeguard::Retain(&["spec", "persistentVolumeClaimRetentionPolicy", "whenScaled"]),
        ],
        effect: Some("with claim retention policy Retain; a missing claim is recreated empty"),
    },
    Kind {
        resources: &["persistentvolumes"],
        safeguards: &[Safeguard::Retain(&["spec", "persistentVolumeReclaimPolicy"])],
        effect: Some("with reclaim policy Retain; an erased disk does not come back"),
        ..EXTERNAL
    },
    Kind {
        resources: &["persistentvolumeclaims"],
        effect: Some("binds to its volume if that was retained, and is Lost otherwise"),
        ..EXTERNAL
    },
    Kind {
        resources: &[
            "snapshot.storage.k8s.io/volumesnapshotcontents",
            "groupsnapshot.storage.k8s.io/volumegroupsnapshotcontents",
        ],
        safeguards: &[Safeguard::Retain(&["spec", "deletionPolicy"])],
        effect: Some("with deletion policy Retain; an erased snapshot does not come back"),
        ..EXTERNAL
    },
    Kind {
        resources: &[
            "snapshot.storage.k8s.io/volumesnapshots",
            "groupsnapshot.storage.k8s.io/volumegroupsnapshots",
        ],
        effect: Some("usable only if its snapshot content was retained"),
        ..EXTERNAL
    },
    Kind { resources: &["jobs"], effect: Some("had finished, and does not run again"), ..EXTERNAL },
    Kind {
        resources: &["pods"],
        effect: Some("starts again with empty temporary volumes, unless it had finished"),
        ..EXTERNAL
    },
    Kind { resources: &["ingress"], class: Class::Ordinary, ..LOAD_BALANCER },
    Kind { resources: &["minions", "resourceclaims"], ..CUSTOM },
    Kind { resources: &["volumeattachments", "csinodes"], class: Class::Observed, ..ORDINARY },
];

impl Kind {
    pub(super) fn of(resource: &str, object: &Value) -> &'static Kind {
        match KINDS.iter().find(|kind| kind.resources.contains(&resource)) {
            Some(kind) => kind,
            None if resource.contains('.') => &CUSTOM,
            None if object["spec"]["type"] == "LoadBalancer" => &LOAD_BALANCER,
            None => &ORDINARY,
        }
    }

    /// Returns whether an object of this kind may be put back without knowing its fields.
    pub(super) fn is_harmless(&self) -> bool {
        matches!(self.class, Class::Passive | Class::Workload | Class::Container)
            && self.safeguards.is_empty()
    }

    /// Returns the stored value of `object` with the safeguards set, or `None` if that fails.
    pub(super) fn safeguard(&self, mut stored: Bytes, object: &Value) -> Option<Bytes> {
        for safeguard in self.safeguards {
            // An unknown API version is decoded without its spec.
            object.get("spec")?;
            let (path, value) = match safeguard {
                Safeguard::Retain(path) => (*path, json!("Retain")),
                Safeguard::Suspend => (&["spec", "suspend"][..], json!(true)),
            };
            let current = path.iter().fold(object, |node, name| &node[name]);
            let has_safe_default = current.is_null() && matches!(safeguard, Safeguard::Retain(_));
            if *current != value && !has_safe_default {
                stored = mainstay_kube_objects::with_field(&stored, path, &value)?.into();
            }
        }
        Some(stored)
    }
}
