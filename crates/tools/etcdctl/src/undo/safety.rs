//! The rules that keep an undo from making a controller destroy data. No flag overrides them.
//!
//! 1. A live object with effects outside etcd is neither overwritten nor deleted.
//! 2. A live object keeps its UID and its owners while other objects depend on it.
//! 3. An object is written only after one of its owners, and with its safeguards set.
//! 4. Unfinished work is not started again, and pods are not stopped if that deletes a claim.
//! 5. An unreadable value is treated as the most dangerous object of its kind.
//!
//! A safeguard is a field that is changed in the restored value to prevent data loss, such as a
//! reclaim policy of `Retain`. A claim is a PersistentVolumeClaim.
//!
//! No write relies on a later one for its safety, so an undo can be interrupted anywhere.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_etcdutl::archive::KeySelector;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::cluster::LiveCluster;
use super::kinds::RiskClass;
use super::metadata::{ObjectMetadata, REGISTRY_PREFIX, decode_fields};
use super::plan::{UndoAction, UndoStep};
use crate::error::EtcdctlError;

/// Resources whose objects a controller derives from their owner.
const DERIVED_RESOURCES: [&str; 4] =
    ["pods", "replicasets", "controllerrevisions", "endpointslices"];

/// The live objects that a plan can affect, whether they are selected or not.
#[derive(Default)]
pub(super) struct LiveObjects {
    objects: BTreeMap<Bytes, ObjectMetadata>,
    /// Keys of the namespaces in which scaling a StatefulSet down may delete volume claims.
    claim_deleting_namespaces: BTreeSet<Vec<u8>>,
}

impl LiveObjects {
    pub(super) async fn read(
        cluster: &LiveCluster<'_>,
        steps: &[UndoStep],
    ) -> Result<Self, EtcdctlError> {
        let mut namespaces = BTreeSet::new();
        let mut needs_all_namespaces = false;
        for step in steps {
            let Some(object) = step.live_object.as_ref().or(step.old_object.as_ref()) else {
                continue;
            };
            namespaces.insert(object.namespace.as_deref().unwrap_or(&step.kv.key));
            // A cluster-scoped object can have dependents in any namespace.
            needs_all_namespaces |= object.namespace.is_none() && step.live_object.is_some();
        }

        let mut live_objects = LiveObjects::default();
        if !namespaces.is_empty() {
            let collect_object = |kv: KeyValue| {
                let namespace = ObjectMetadata::from_key(&kv.key).namespace;
                if needs_all_namespaces || namespace.is_none_or(|key| namespaces.contains(&*key)) {
                    live_objects.insert(&kv);
                }
                true
            };
            cluster.scan(&KeySelector::from_key(REGISTRY_PREFIX, true), collect_object).await?;
        }
        Ok(live_objects)
    }

    pub(super) fn insert(&mut self, kv: &KeyValue) {
        if kv.lease != 0 {
            return;
        }
        let Some(object) = ObjectMetadata::decode(&kv.key, &kv.value) else { return };

        if object.resource == "statefulsets" {
            let spec = &decode_fields(&kv.key, &kv.value)["spec"];
            if spec.is_null()
                || spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete"
            {
                self.claim_deleting_namespaces.extend(object.namespace.clone());
            }
        }

        // Copy the key's bytes. Cloning the `Bytes` would keep the whole response in memory.
        self.objects.insert(Bytes::copy_from_slice(&kv.key), object);
    }
}

/// Keys of namespaces, with `None` for the cluster scope.
type NamespaceSet<'a> = BTreeSet<&'a Option<Vec<u8>>>;

/// The direct and indirect owners of the objects that have to survive the undo.
#[derive(Default)]
struct ProtectedOwners<'a> {
    uids: BTreeSet<&'a str>,
    /// Maps an owner's name and kind to the namespaces of its dependents. Unreadable owners are
    /// looked up here, because their UIDs are unknown.
    names: BTreeMap<&'a str, BTreeMap<&'a str, NamespaceSet<'a>>>,
    /// Namespaces in which a surviving object is unreadable, so that its owners are unknown.
    unreadable_namespaces: NamespaceSet<'a>,
}

impl<'a> ProtectedOwners<'a> {
    fn find(live_objects: &'a LiveObjects, steps: &[UndoStep]) -> Self {
        let deletions = steps.iter().filter(|step| step.action == UndoAction::Delete);
        let deleted_keys: BTreeSet<_> = deletions.map(|step| &step.kv.key).collect();
        let is_expendable = |key: &Bytes, object: &ObjectMetadata| {
            if object.is_unreadable {
                return object.kind.class == RiskClass::DataOnly;
            }
            let is_derived =
                DERIVED_RESOURCES.contains(&&*object.resource) && !object.has_finalizers;
            let is_deletable =
                !object.has_effects_outside_etcd() && object.kind.class != RiskClass::EditOnly;
            is_derived || (is_deletable && deleted_keys.contains(key))
        };

        // The owner of a survivor must survive too, so repeat until no survivor is added.
        let mut protected_owners = ProtectedOwners::default();
        let mut candidates: Vec<_> = live_objects.objects.iter().collect();
        loop {
            let must_survive = |(key, object): &mut (&Bytes, &ObjectMetadata)| {
                !is_expendable(key, object) || protected_owners.contains(object)
            };
            let survivors: Vec<_> = candidates.extract_if(.., must_survive).collect();
            if survivors.is_empty() {
                return protected_owners;
            }

            for (_, object) in survivors {
                if object.is_unreadable {
                    protected_owners.unreadable_namespaces.insert(&object.namespace);
                }
                for owner in &object.owners {
                    protected_owners.uids.insert(&owner.uid);
                    let kinds = protected_owners.names.entry(&owner.name).or_default();
                    kinds.entry(&owner.kind).or_default().insert(&object.namespace);
                }
            }
        }
    }

    fn contains(&self, object: &ObjectMetadata) -> bool {
        if object.is_unreadable {
            // A key contains the resource name, but an owner reference contains the kind. The two
            // are known to correspond only for data-only resources, such as `secrets` and `Secret`.
            // Any other resource is assumed to match.
            let may_be_kind = |kind: &str| {
                object.kind.class != RiskClass::DataOnly
                    || object.resource.starts_with(&kind.to_lowercase())
            };
            let mut kinds = self.names.get(&*object.name).into_iter().flatten();
            kinds.any(|(kind, namespaces)| {
                may_be_kind(kind) && can_have_dependents_in(object, namespaces)
            })
        } else {
            self.uids.contains(&*object.uid)
        }
    }
}

/// Returns whether an object can have dependents in one of these namespaces.
fn can_have_dependents_in(object: &ObjectMetadata, namespaces: &NamespaceSet<'_>) -> bool {
    namespaces.contains(&object.namespace) || (object.namespace.is_none() && !namespaces.is_empty())
}

/// Skips the unsafe steps, and sets protective fields such as `Retain` in the remaining values.
pub(super) fn apply_safety_rules(steps: &mut Vec<UndoStep>, live_objects: &LiveObjects) {
    let protected_owners = ProtectedOwners::find(live_objects, steps);
    for step in steps.iter_mut() {
        if step.action.is_write() {
            let result = match check_live_object(step, &protected_owners) {
                Ok(()) => prepare_old_value(step, live_objects),
                error => error,
            };
            if let Err(skip_action) = result {
                step.action = skip_action;
            }
        } else if step.action != UndoAction::SkipLease
            && check_live_object(step, &protected_owners) == Err(UndoAction::SkipExternal)
        {
            // Do not suggest `--changed` or `--created` if the step would still be skipped.
            step.action = UndoAction::SkipExternal;
        }
    }

    // Drop overwrites that an earlier run has applied: those values differ from the archive
    // only by their safeguards.
    steps.retain(|step| step.action != UndoAction::Overwrite || step.kv.value != step.live_value);
    protect_volume_claims(steps, live_objects);
}

/// Skips the remaining steps that relied on a write that has failed.
pub(super) fn reapply_safety_rules(steps: &mut [UndoStep], live_objects: &LiveObjects) {
    protect_volume_claims(steps, live_objects);
    skip_orphans(steps, live_objects);
}

/// Checks that the live object may be overwritten or deleted. The error is the skip action.
fn check_live_object(
    step: &UndoStep,
    protected_owners: &ProtectedOwners<'_>,
) -> Result<(), UndoAction> {
    let Some(live_object) = &step.live_object else { return Ok(()) };
    let keeps_uid_and_owners = step.old_object.as_ref().is_some_and(|old_object| {
        !old_object.is_unreadable
            && !live_object.is_unreadable
            && old_object.uid == live_object.uid
            && old_object.owners == live_object.owners
    });
    let decode_spec = |value: &[u8]| decode_fields(&step.kv.key, value)["spec"].take();
    let only_cancels_deletion = keeps_uid_and_owners
        && live_object.is_terminating
        && decode_spec(&step.kv.value) == decode_spec(&step.live_value);

    if live_object.is_unreadable
        && (!live_object.kind.is_safe_to_restore_unchecked()
            || live_object.kind.class == RiskClass::EditOnly)
    {
        Err(UndoAction::SkipUnknown)
    } else if live_object.has_effects_outside_etcd() && !only_cancels_deletion {
        Err(UndoAction::SkipExternal)
    } else if keeps_uid_and_owners {
        Ok(())
    } else if live_object.kind.class == RiskClass::EditOnly {
        Err(UndoAction::SkipExternal)
    } else if protected_owners.contains(live_object) {
        Err(UndoAction::SkipDependents)
    } else if can_have_dependents_in(live_object, &protected_owners.unreadable_namespaces) {
        Err(UndoAction::SkipUnknown)
    } else {
        Ok(())
    }
}

/// Checks that the old value may be written, and sets its safeguards.
fn prepare_old_value(step: &mut UndoStep, live_objects: &LiveObjects) -> Result<(), UndoAction> {
    let Some(old_object) = &step.old_object else { return Ok(()) };
    if old_object.kind.class == RiskClass::ObservedState {
        return Err(UndoAction::SkipControlled);
    }

    if old_object.is_unreadable {
        // An unreadable namespace may have been terminating when it was archived. Restoring it
        // would then delete the live objects in it.
        let is_in_namespace =
            |object: &ObjectMetadata| object.namespace_and_crd_keys().any(|key| key == step.kv.key);
        let has_objects_at_risk = old_object.kind.class == RiskClass::EditOnly
            && live_objects.objects.values().any(|object| {
                is_in_namespace(object) && !object.kind.is_safe_to_restore_unchecked()
            });
        return if old_object.kind.is_safe_to_restore_unchecked() && !has_objects_at_risk {
            Ok(())
        } else {
            Err(UndoAction::SkipUnknown)
        };
    }

    let object = decode_fields(&step.kv.key, &step.kv.value);
    if is_unfinished(&old_object.resource, &object) {
        return Err(UndoAction::SkipUnfinished);
    }
    if old_object.resource == "jobs" && object["spec"]["ttlSecondsAfterFinished"].is_number() {
        return Err(UndoAction::SkipExpiring);
    }

    step.kv.value = old_object
        .kind
        .apply_safeguards(step.kv.value.clone(), &object)
        .ok_or(UndoAction::SkipUnknown)?;
    Ok(())
}

/// Returns whether a Job, or a pod that runs to completion, still had work to do.
fn is_unfinished(resource: &str, object: &Value) -> bool {
    let status = &object["status"];
    match resource {
        "jobs" => !status["conditions"].as_array().into_iter().flatten().any(|condition| {
            matches!(condition["type"].as_str(), Some("Complete" | "Failed"))
                && condition["status"] == "True"
        }),
        "pods" => {
            matches!(object["spec"]["restartPolicy"].as_str(), Some("Never" | "OnFailure"))
                && !matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
        }
        _ => false,
    }
}

/// Skips the steps that can delete a volume claim by stopping a pod. A terminating claim exists
/// only for as long as a pod uses it.
fn protect_volume_claims(steps: &mut [UndoStep], live_objects: &LiveObjects) {
    // A terminating volume claim is safe if the plan cancels its deletion before any pod is
    // stopped. That holds only for claims without an owner, which are written before the workloads.
    let overwrites = steps.iter().filter(|step| {
        step.action == UndoAction::Overwrite
            && step.old_object.as_ref().is_some_and(|old_object| {
                old_object.owners.is_empty() && !old_object.is_terminating
            })
    });
    let keys_restored_first: BTreeSet<_> = overwrites.map(|step| &step.kv.key).collect();

    let mut namespaces_at_risk = BTreeSet::new();
    for (key, object) in &live_objects.objects {
        let may_be_terminating = object.is_terminating || object.is_unreadable;
        if object.resource == "persistentvolumeclaims"
            && may_be_terminating
            && !keys_restored_first.contains(key)
        {
            namespaces_at_risk.insert(&object.namespace);
        }
    }

    for step in
        steps.iter_mut().filter(|step| step.action.is_write() && step.write_revision.is_none())
    {
        let Some(object) = step.old_object.as_ref().or(step.live_object.as_ref()) else { continue };
        let stops_pods = object.kind.class == RiskClass::Workload
            || object.resource == "statefulsets"
            || step.action == UndoAction::Delete;
        let may_delete_claims_by_scaling = object.resource == "horizontalpodautoscalers"
            && object
                .namespace_and_crd_keys()
                .any(|key| live_objects.claim_deleting_namespaces.contains(key));
        if (stops_pods && can_have_dependents_in(object, &namespaces_at_risk))
            || may_delete_claims_by_scaling
        {
            step.action = UndoAction::SkipClaims;
        }
    }
}

/// Skips objects that Kubernetes would delete, either because no owner exists when they are written
/// or because their namespace or CRD may not survive. The steps must be in their final order.
pub(super) fn skip_orphans(steps: &mut [UndoStep], live_objects: &LiveObjects) {
    let intact_objects = live_objects.objects.values().filter(|object| !object.is_terminating);
    let mut existing_uids: BTreeSet<&str> = intact_objects.map(|object| &*object.uid).collect();
    let unreadable_objects = live_objects.objects.iter().filter(|(_, object)| object.is_unreadable);
    let mut unreadable_keys: BTreeSet<Bytes> =
        unreadable_objects.map(|(key, _)| key.clone()).collect();

    let mut failed_keys = BTreeSet::new();
    for step in steps.iter() {
        if matches!(step.action, UndoAction::Conflict | UndoAction::Refused) {
            failed_keys.insert(step.kv.key.clone());
        }
        if step.old_object.as_ref().is_some_and(|old_object| old_object.is_unreadable) {
            unreadable_keys.insert(step.kv.key.clone());
        }
        if let Some(live_object) = &step.live_object
            && (step.action.is_write() || step.action == UndoAction::Conflict)
        {
            existing_uids.remove(&*live_object.uid);
        }
    }

    // Simulate the writes in order, tracking which owners exist at each step.
    let mut skipped_uids = BTreeSet::new();
    for step in steps {
        let Some(old_object) = &step.old_object else { continue };
        let has_owner_in = |uids: &BTreeSet<&str>| {
            old_object.owners.iter().any(|owner| uids.contains(&*owner.uid))
        };
        if step.action.is_put() && step.write_revision.is_none() {
            if old_object.namespace_and_crd_keys().any(|key| failed_keys.contains(key)) {
                step.action = UndoAction::SkipOrphan;
            } else if !old_object.kind.is_safe_to_restore_unchecked()
                && old_object.namespace_and_crd_keys().any(|key| unreadable_keys.contains(key))
            {
                step.action = UndoAction::SkipUnknown;
            } else if !old_object.owners.is_empty() && !has_owner_in(&existing_uids) {
                step.action = if has_owner_in(&skipped_uids) {
                    UndoAction::SkipOrphan
                } else {
                    UndoAction::SkipOwnerMissing
                };
            }
        }

        if step.action.is_put() {
            existing_uids.insert(&old_object.uid);
        } else {
            skipped_uids.insert(&old_object.uid);
        }
    }
}
