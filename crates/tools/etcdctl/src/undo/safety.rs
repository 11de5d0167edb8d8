//! The rules that keep an undo from making a controller destroy data. No flag overrides them.
//!
//! 1. A live object with effects outside etcd is neither overwritten nor deleted.
//! 2. A live object keeps its UID and its owners while other objects depend on it.
//! 3. An object is written only after one of its owners, and with its safeguards set.
//! 4. Unfinished work is not started again, and pods are not stopped if that deletes a claim.
//! 5. A value that cannot be read is assumed to be the worst possible one of its kind.
//!
//! No write relies on a later one for its safety, so an undo can be interrupted anywhere.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_etcdutl::archive::Selector;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::cluster::Cluster;
use super::kinds::Class;
use super::metadata::{Metadata, REGISTRY, fields};
use super::plan::{Action, Step};
use crate::error::Failure;

/// Resources whose objects a controller derives from their owner.
const DERIVED: [&str; 4] = ["pods", "replicasets", "controllerrevisions", "endpointslices"];

/// The live objects that a plan can affect, whether they are selected or not.
#[derive(Default)]
pub(super) struct LiveObjects {
    objects: BTreeMap<Bytes, Metadata>,
    /// Keys of the namespaces in which scaling a StatefulSet down may delete claims.
    scaling_deletes_claims: BTreeSet<Vec<u8>>,
}

impl LiveObjects {
    pub(super) async fn read(cluster: &Cluster<'_>, steps: &[Step]) -> Result<Self, Failure> {
        let mut namespaces = BTreeSet::new();
        let mut needs_all = false;
        for step in steps {
            let Some(object) = step.live.as_ref().or(step.old.as_ref()) else { continue };
            namespaces.insert(object.namespace.as_deref().unwrap_or(&step.kv.key));
            // A cluster-scoped object can have dependents in any namespace.
            needs_all |= object.namespace.is_none() && step.live.is_some();
        }

        let mut live = LiveObjects::default();
        if !namespaces.is_empty() {
            let visit = |kv: KeyValue| {
                let namespace = Metadata::of_key(&kv.key).namespace;
                if needs_all || namespace.is_none_or(|key| namespaces.contains(&*key)) {
                    live.insert(&kv);
                }
                true
            };
            cluster.scan(&Selector::of_key(REGISTRY, true), visit).await?;
        }
        Ok(live)
    }

    pub(super) fn insert(&mut self, kv: &KeyValue) {
        if kv.lease != 0 {
            return;
        }
        let Some(object) = Metadata::of(&kv.key, &kv.value) else { return };

        if object.resource == "statefulsets" {
            let spec = &fields(&kv.key, &kv.value)["spec"];
            if spec.is_null()
                || spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete"
            {
                self.scaling_deletes_claims.extend(object.namespace.clone());
            }
        }
        // A clone of the key would keep the whole response in memory.
        self.objects.insert(Bytes::copy_from_slice(&kv.key), object);
    }
}

/// Keys of namespaces, with `None` for the cluster scope.
type Namespaces<'a> = BTreeSet<&'a Option<Vec<u8>>>;

/// The direct and indirect owners of the objects that have to survive the undo.
#[derive(Default)]
struct NeededOwners<'a> {
    uids: BTreeSet<&'a str>,
    /// The namespaces in which each name is referenced, by kind. This identifies opaque owners.
    names: BTreeMap<&'a str, BTreeMap<&'a str, Namespaces<'a>>>,
    /// Namespaces that contain such an object with unknown owners.
    unknown: Namespaces<'a>,
}

impl<'a> NeededOwners<'a> {
    fn find(live: &'a LiveObjects, steps: &[Step]) -> Self {
        let deletions = steps.iter().filter(|step| step.action == Action::Delete);
        let deleted: BTreeSet<_> = deletions.map(|step| &step.kv.key).collect();
        let is_expendable = |key: &Bytes, object: &Metadata| {
            if object.is_opaque {
                return object.kind.class == Class::Passive;
            }
            let is_derived = DERIVED.contains(&&*object.resource) && !object.has_finalizers;
            let is_deletable = !object.is_external() && object.kind.class != Class::Container;
            is_derived || is_deletable && deleted.contains(key)
        };

        let mut needed = NeededOwners::default();
        let mut remaining: Vec<_> = live.objects.iter().collect();
        loop {
            let must_survive = |(key, object): &mut (&Bytes, &Metadata)| {
                !is_expendable(key, object) || needed.contains(object)
            };
            let survivors: Vec<_> = remaining.extract_if(.., must_survive).collect();
            if survivors.is_empty() {
                return needed;
            }

            for (_, object) in survivors {
                if object.is_opaque {
                    needed.unknown.insert(&object.namespace);
                }
                for owner in &object.owners {
                    needed.uids.insert(&owner.uid);
                    let kinds = needed.names.entry(&owner.name).or_default();
                    kinds.entry(&owner.kind).or_default().insert(&object.namespace);
                }
            }
        }
    }

    fn contains(&self, object: &Metadata) -> bool {
        if object.is_opaque {
            // Only the passive resources are known to be named after their kind.
            let may_be_kind = |kind: &str| {
                object.kind.class != Class::Passive
                    || object.resource.starts_with(&kind.to_lowercase())
            };
            let mut kinds = self.names.get(&*object.name).into_iter().flatten();
            kinds.any(|(kind, namespaces)| may_be_kind(kind) && can_own_in(object, namespaces))
        } else {
            self.uids.contains(&*object.uid)
        }
    }
}

/// Returns whether an object can have dependents in one of these namespaces.
fn can_own_in(object: &Metadata, namespaces: &Namespaces<'_>) -> bool {
    namespaces.contains(&object.namespace) || object.namespace.is_none() && !namespaces.is_empty()
}

/// Skips the unsafe steps, and sets the safeguards in the values of the others.
pub(super) fn restrict(steps: &mut Vec<Step>, live: &LiveObjects) {
    let needed = NeededOwners::find(live, steps);
    for step in steps.iter_mut() {
        if step.action.writes() {
            if let Err(skip) = check_live(step, &needed).and_then(|()| prepare_old(step, live)) {
                step.action = skip;
            }
        } else if step.action != Action::SkipLease
            && check_live(step, &needed) == Err(Action::SkipExternal)
        {
            // The plan must not ask for a flag that would not help.
            step.action = Action::SkipExternal;
        }
    }

    // An earlier run has written these, and only the safeguards differ from the past.
    steps.retain(|step| step.action != Action::Overwrite || step.kv.value != step.live_value);
    protect_claims(steps, live);
}

/// Skips the remaining steps that relied on a write that has failed.
pub(super) fn restrict_after_failure(steps: &mut [Step], live: &LiveObjects) {
    protect_claims(steps, live);
    skip_orphans(steps, live);
}

/// Checks that the object in the cluster may be overwritten or deleted.
fn check_live(step: &Step, needed: &NeededOwners<'_>) -> Result<(), Action> {
    let Some(live) = &step.live else { return Ok(()) };
    let is_edit = step.old.as_ref().is_some_and(|old| {
        !old.is_opaque && !live.is_opaque && old.uid == live.uid && old.owners == live.owners
    });
    let spec = |value: &[u8]| fields(&step.kv.key, value)["spec"].take();
    let only_cancels_deletion =
        is_edit && live.is_deleted && spec(&step.kv.value) == spec(&step.live_value);

    if live.is_opaque && (!live.kind.is_harmless() || live.kind.class == Class::Container) {
        Err(Action::SkipUnknown)
    } else if live.is_external() && !only_cancels_deletion {
        Err(Action::SkipExternal)
    } else if is_edit {
        Ok(())
    } else if live.kind.class == Class::Container {
        Err(Action::SkipExternal)
    } else if needed.contains(live) {
        Err(Action::SkipDependents)
    } else if can_own_in(live, &needed.unknown) {
        Err(Action::SkipUnknown)
    } else {
        Ok(())
    }
}

/// Checks that the old value may be written, and sets its safeguards.
fn prepare_old(step: &mut Step, live: &LiveObjects) -> Result<(), Action> {
    let Some(old) = &step.old else { return Ok(()) };
    if old.kind.class == Class::Observed {
        return Err(Action::SkipControlled);
    }
    if old.is_opaque {
        // A namespace may have been terminating, and would then delete what it contains.
        let is_inside = |object: &Metadata| object.holders().any(|key| key == step.kv.key);
        let has_contents = old.kind.class == Class::Container
            && live.objects.values().any(|object| is_inside(object) && !object.kind.is_harmless());
        return if old.kind.is_harmless() && !has_contents {
            Ok(())
        } else {
            Err(Action::SkipUnknown)
        };
    }

    let object = fields(&step.kv.key, &step.kv.value);
    if is_unfinished(&old.resource, &object) {
        return Err(Action::SkipUnfinished);
    }
    if old.resource == "jobs" && object["spec"]["ttlSecondsAfterFinished"].is_number() {
        return Err(Action::SkipExpiring);
    }

    step.kv.value =
        old.kind.safeguard(step.kv.value.clone(), &object).ok_or(Action::SkipUnknown)?;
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

/// Skips the steps that can delete a claim by stopping a pod. A terminating claim exists only for
/// as long as a pod uses it.
fn protect_claims(steps: &mut [Step], live: &LiveObjects) {
    // Only claims without an owner are written before the workloads.
    let overwrites = steps.iter().filter(|step| {
        step.action == Action::Overwrite
            && step.old.as_ref().is_some_and(|old| old.owners.is_empty() && !old.is_deleted)
    });
    let rescued: BTreeSet<_> = overwrites.map(|step| &step.kv.key).collect();
    let mut terminating = BTreeSet::new();
    for (key, object) in &live.objects {
        let may_be_terminating = object.is_deleted || object.is_opaque;
        if object.resource == "persistentvolumeclaims"
            && may_be_terminating
            && !rescued.contains(key)
        {
            terminating.insert(&object.namespace);
        }
    }

    for step in steps.iter_mut().filter(|step| step.action.writes() && step.written.is_none()) {
        let Some(object) = step.old.as_ref().or(step.live.as_ref()) else { continue };
        let stops_pods = object.kind.class == Class::Workload
            || object.resource == "statefulsets"
            || step.action == Action::Delete;
        let scales_claims_away = object.resource == "horizontalpodautoscalers"
            && object.holders().any(|key| live.scaling_deletes_claims.contains(key));
        if stops_pods && can_own_in(object, &terminating) || scales_claims_away {
            step.action = Action::SkipClaims;
        }
    }
}

/// Skips the objects that Kubernetes would delete, because no owner exists when they are written or
/// their namespace or definition is not known to stay. The steps must be in their final order.
pub(super) fn skip_orphans(steps: &mut [Step], live: &LiveObjects) {
    let alive = live.objects.values().filter(|object| !object.is_deleted);
    let mut present: BTreeSet<&str> = alive.map(|object| &*object.uid).collect();
    let opaque = live.objects.iter().filter(|(_, object)| object.is_opaque);
    let mut opaque: BTreeSet<Bytes> = opaque.map(|(key, _)| key.clone()).collect();
    let mut failed = BTreeSet::new();
    for step in steps.iter() {
        if matches!(step.action, Action::Conflict | Action::Refused) {
            failed.insert(step.kv.key.clone());
        }
        if step.old.as_ref().is_some_and(|old| old.is_opaque) {
            opaque.insert(step.kv.key.clone());
        }
        if let Some(live) = &step.live
            && (step.action.writes() || step.action == Action::Conflict)
        {
            present.remove(&*live.uid);
        }
    }

    let mut skipped = BTreeSet::new();
    for step in steps {
        let Some(old) = &step.old else { continue };
        let has_owner_in =
            |uids: &BTreeSet<&str>| old.owners.iter().any(|owner| uids.contains(&*owner.uid));
        if step.action.puts() && step.written.is_none() {
            if old.holders().any(|key| failed.contains(key)) {
                step.action = Action::SkipOrphan;
            } else if !old.kind.is_harmless() && old.holders().any(|key| opaque.contains(key)) {
                step.action = Action::SkipUnknown;
            } else if !old.owners.is_empty() && !has_owner_in(&present) {
                step.action = if has_owner_in(&skipped) {
                    Action::SkipOrphan
                } else {
                    Action::SkipOwnerMissing
                };
            }
        }

        if step.action.puts() {
            present.insert(&old.uid);
        } else {
            skipped.insert(&old.uid);
        }
    }
}
