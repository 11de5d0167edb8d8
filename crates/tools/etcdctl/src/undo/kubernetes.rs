//! Orders and checks an undo plan so that it is safe to apply while Kubernetes is running.
//!
//! The garbage collector remembers the UIDs of deleted owners. Consider a Deployment that owns a
//! ReplicaSet that owns a Pod. If the collector sees the restored Pod before the ReplicaSet, it
//! examines the ReplicaSet, remembers the Deployment as deleted, and deletes the ReplicaSet. An
//! object that has an owner is therefore restored one stage before its own dependents.
//!
//! A namespace is restored last. Until then the API server rejects new objects in it, so no
//! controller can replace an object that is about to be restored.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use mainstay_etcdutl::archive::{HistoricalKeyspace, KeySelector, format_key};
use mainstay_types::shell_quote;

use super::cluster::LiveCluster;
use super::kinds::RiskClass;
use super::metadata::{CRD_PREFIX, NAMESPACES_PREFIX, ObjectMetadata};
use super::plan::{UndoAction, UndoStep};
use super::safety::{self, LiveObjects};
use crate::error::EtcdctlError;
use crate::output::print_error;

/// Advice for a user who must wait for a deletion to finish, since it may erase volumes.
const RETAIN_VOLUMES_HINT: &str = "first set the reclaim policy of all affected volumes and the \
    deletion policy of their snapshots to Retain, or they may be erased";
/// Maximum length of an ownership chain that is followed. Owner references may form a cycle.
const OWNER_DEPTH_MAX: u32 = 16;

fn has_key_prefix(step: &UndoStep, prefix: &str) -> bool {
    step.kv.key.starts_with(prefix.as_bytes())
}

/// Returns whether objects of this kind normally own no others.
fn normally_has_no_dependents(step: &UndoStep) -> bool {
    has_key_prefix(step, NAMESPACES_PREFIX)
        || step
            .old_object
            .as_ref()
            .is_some_and(|old_object| old_object.kind.class == RiskClass::DataOnly)
}

/// Sorts the steps into stages, and skips those that are unsafe or that Kubernetes would revert.
pub(super) fn order_and_filter_steps(steps: &mut Vec<UndoStep>, live_objects: &LiveObjects) {
    safety::apply_safety_rules(steps, live_objects);

    let restores_namespace = |step: &&UndoStep| {
        step.action == UndoAction::PutBack && has_key_prefix(step, NAMESPACES_PREFIX)
    };
    let restored_namespaces: BTreeSet<_> =
        steps.iter().filter(restores_namespace).map(|step| step.kv.key.to_vec()).collect();
    let positions = compute_owner_tree_positions(steps);
    for (step, position) in steps.iter_mut().zip(&positions) {
        step.stage = position.depth.max(1);
        let Some(old_object) = step.old_object.as_ref().filter(|_| step.action.is_put()) else {
            continue;
        };

        // If the namespace still exists, controllers will have created replacement pods.
        let is_namespace_restored =
            old_object.namespace.as_ref().is_some_and(|key| restored_namespaces.contains(key));
        let is_recreated_by_controller = has_key_prefix(step, "/registry/endpointslices/")
            || (has_key_prefix(step, "/registry/pods/") && !is_namespace_restored);
        if old_object.is_terminating {
            step.action = UndoAction::SkipDeleted;
        } else if old_object.has_controller && is_recreated_by_controller {
            step.action = UndoAction::SkipControlled;
        } else if restored_namespaces.contains(&*step.kv.key) {
            step.stage = OWNER_DEPTH_MAX + 2;
        } else if has_key_prefix(step, CRD_PREFIX) || has_key_prefix(step, NAMESPACES_PREFIX) {
            // A CRD must be served, and a namespace's deletion canceled, before other writes.
            step.stage = 0;
        } else if old_object.resource.starts_with("persistentvolume")
            && old_object.owners.is_empty()
        {
            // Restore volumes and their claims first. Otherwise a StatefulSet would replace a
            // missing claim with an empty one.
            step.stage = 0;
        } else if old_object.is_unreadable {
            // An unreadable object has unknown owners, so write it after all possible owners.
            step.stage = OWNER_DEPTH_MAX + 1;
        }
    }

    // Write dependents right after their owner, newest first, before a controller notices that
    // they are missing.
    let mut sorted_steps: Vec<_> = std::mem::take(steps).into_iter().zip(positions).collect();
    sorted_steps.sort_by_key(|(step, position)| {
        (step.stage, position.root_index, position.depth, Reverse(step.kv.mod_revision))
    });
    steps.extend(sorted_steps.into_iter().map(|(step, _)| step));

    safety::skip_orphans(steps, live_objects);
}

/// Where an object is in the tree formed by owner references.
#[derive(Clone, Copy)]
struct OwnerTreePosition {
    /// The step index of the topmost owner in the plan, or of the object itself if there is none.
    root_index: usize,
    /// The length of the ownership chain above the object. An owner outside the plan counts as 1.
    depth: u32,
}

/// Returns one position per step. An object with several owners is placed below the deepest one.
fn compute_owner_tree_positions(steps: &[UndoStep]) -> Vec<OwnerTreePosition> {
    let index_by_uid: BTreeMap<&str, usize> = steps
        .iter()
        .enumerate()
        .filter_map(|(index, step)| Some((&*step.old_object.as_ref()?.uid, index)))
        .collect();
    let owners_of =
        |index: usize| steps[index].old_object.iter().flat_map(|old_object| &old_object.owners);
    let mut positions: Vec<_> = (0..steps.len())
        .map(|index| OwnerTreePosition {
            root_index: index,
            depth: owners_of(index).count().min(1) as u32,
        })
        .collect();

    // Each iteration propagates the positions one level further down the ownership tree.
    for _ in 1..OWNER_DEPTH_MAX {
        let place_below_owners = |index: usize| {
            let deepest_owner = owners_of(index)
                .filter_map(|owner| Some(positions[*index_by_uid.get(&*owner.uid)?]))
                .max_by_key(|position| (position.depth, position.root_index));
            match deepest_owner {
                Some(owner) => OwnerTreePosition { depth: owner.depth + 1, ..owner },
                None => positions[index],
            }
        };
        positions = (0..steps.len()).map(place_below_owners).collect();
    }
    positions
}

/// Rejects a plan with objects that Kubernetes would delete again or could not read.
pub(super) async fn check_plan(
    cluster: &LiveCluster<'_>,
    archived_keyspace: &HistoricalKeyspace,
    steps: &[UndoStep],
    is_forced: bool,
) -> Result<(), EtcdctlError> {
    check_namespaces_and_crds_exist(cluster, archived_keyspace, steps).await?;
    check_custom_resources_with_new_crd(steps)?;

    // `--force` turns the remaining checks into warnings.
    let encryption_result = check_encryption(cluster, steps).await;
    for result in [check_controller_conflicts(steps), check_owners_known(steps), encryption_result]
    {
        match result {
            Err(error) if is_forced => {
                print_error(&format!("ignored with --force: {}", error.message))
            }
            result => result?,
        }
    }
    Ok(())
}

/// Rejects objects whose namespace or CRD is deleted and is not restored by the plan.
async fn check_namespaces_and_crds_exist(
    cluster: &LiveCluster<'_>,
    archived_keyspace: &HistoricalKeyspace,
    steps: &[UndoStep],
) -> Result<(), EtcdctlError> {
    let was_terminating = |step: &&UndoStep| {
        step.old_object.as_ref().is_some_and(|old_object| old_object.is_terminating)
    };
    let is_namespace_or_crd = |step: &&UndoStep| {
        has_key_prefix(step, NAMESPACES_PREFIX) || has_key_prefix(step, CRD_PREFIX)
    };
    if let Some(step) = steps.iter().filter(is_namespace_or_crd).find(was_terminating) {
        let key = format_key(&step.kv.key);
        let message = format!(
            "{key} was already being deleted at that time: choose an earlier point in time"
        );
        return Err(EtcdctlError::general(message));
    }

    let put_steps = steps.iter().filter(|step| step.action.is_put());
    let old_objects = put_steps.clone().filter_map(|step| step.old_object.as_ref());
    let mut namespace_and_crd_keys: BTreeSet<&[u8]> =
        old_objects.flat_map(ObjectMetadata::namespace_and_crd_keys).collect();
    for step in put_steps {
        namespace_and_crd_keys.remove(&*step.kv.key);
    }

    for key in namespace_and_crd_keys {
        let is_missing = match cluster.get(key).await? {
            Some(live_kv) => ObjectMetadata::decode(key, &live_kv.value)
                .is_some_and(|object| object.is_terminating),
            None => !archived_keyspace
                .read(&KeySelector::from_key(key, false))
                .map_err(super::to_etcdctl_error)?
                .is_empty(),
        };
        if is_missing {
            let pattern = shell_quote(OsStr::from_bytes(key));
            let key = format_key(key);
            return Err(EtcdctlError::general(format!(
                "{key} is still being deleted or is gone, but objects in the plan depend \
                 on it: {RETAIN_VOLUMES_HINT}. When it is gone, create it or add --match {pattern}"
            )));
        }
    }
    Ok(())
}

/// Rejects a plan that controllers would work against. Controllers complete any deletion in
/// progress, and keep the dependents of an object that is overwritten by one with a different UID.
fn check_controller_conflicts(steps: &[UndoStep]) -> Result<(), EtcdctlError> {
    for step in steps {
        let (Some(old_object), Some(live_object)) = (&step.old_object, &step.live_object) else {
            continue;
        };
        let key = format_key(&step.kv.key);
        if live_object.is_terminating && !old_object.is_terminating && !old_object.has_controller {
            return Err(EtcdctlError::general(format!(
                "{key} is still being deleted: {RETAIN_VOLUMES_HINT}. Then wait until it is gone. \
                 To cancel the deletion instead, stop kube-controller-manager on all hosts and any \
                 operator of these objects, and pass --changed --force"
            )));
        }

        if step.action == UndoAction::Overwrite
            && !live_object.is_unreadable
            && live_object.uid != old_object.uid
            && !normally_has_no_dependents(step)
        {
            return Err(EtcdctlError::general(format!(
                "{key} was recreated: omit --changed to keep the newer object. To replace it, \
                 save it and remove it with kubectl delete --cascade=orphan"
            )));
        }
    }
    Ok(())
}

/// Returns the objects that are missing from the cluster and will be restored.
fn missing_objects(steps: &[UndoStep]) -> impl Iterator<Item = (&UndoStep, &ObjectMetadata)> {
    let put_back_steps = steps.iter().filter(|step| step.action == UndoAction::PutBack);
    put_back_steps.filter_map(|step| Some((step, step.old_object.as_ref()?)))
}

/// Rejects a plan that restores a CRD together with a custom resource that has both an owner and a
/// dependent. The garbage collector discovers a new kind up to 30 seconds after its CRD is created,
/// so it might see the dependent first. It would then delete the resource and run its finalizers.
fn check_custom_resources_with_new_crd(steps: &[UndoStep]) -> Result<(), EtcdctlError> {
    let references = missing_objects(steps).flat_map(|(_, old_object)| &old_object.owners);
    let owner_uids: BTreeSet<_> = references.map(|owner| &owner.uid).collect();
    let crd_step = missing_objects(steps).find(|(step, _)| has_key_prefix(step, CRD_PREFIX));
    let endangered_object = missing_objects(steps).find(|(_, old_object)| {
        old_object.crd_key.is_some()
            && !old_object.owners.is_empty()
            && owner_uids.contains(&old_object.uid)
    });

    let Some((crd_step, _)) = crd_step else { return Ok(()) };
    let Some((step, _)) = endangered_object else {
        return Ok(());
    };
    Err(EtcdctlError::general(format!(
        "the garbage collector could delete {} again, because its kind is new: first undo only \
         the definitions, such as {}, then restart kube-controller-manager and repeat this command",
        format_key(&step.kv.key),
        format_key(&crd_step.kv.key)
    )))
}

/// Rejects objects that cannot be ordered because their owners are unknown.
fn check_owners_known(steps: &[UndoStep]) -> Result<(), EtcdctlError> {
    let unreadable_object = missing_objects(steps)
        .find(|(step, old_object)| old_object.is_unreadable && !normally_has_no_dependents(step));
    let Some((step, _)) = unreadable_object else { return Ok(()) };
    Err(EtcdctlError::general(format!(
        "the garbage collector could delete {} again, because it is encrypted: stop \
         kube-controller-manager on all hosts, run this command with --force, and start it again",
        format_key(&step.kv.key)
    )))
}

/// Returns up to `count` leading segments of `bytes`, each including its trailing separator.
fn leading_segments(bytes: &[u8], separator: u8, count: usize) -> &[u8] {
    let segments = bytes.split_inclusive(|byte| *byte == separator).take(count);
    let prefix_len =
        segments.filter(|segment| segment.ends_with(&[separator])).map(<[u8]>::len).sum();
    &bytes[..prefix_len]
}

/// Rejects values that kube-apiserver has encrypted with a key that no live value of their
/// resource uses. One such Secret makes every list of Secrets fail.
async fn check_encryption(
    cluster: &LiveCluster<'_>,
    steps: &[UndoStep],
) -> Result<(), EtcdctlError> {
    let put_steps = steps.iter().filter(|step| step.action.is_put());
    let encrypted_steps = put_steps.filter(|step| step.kv.value.starts_with(b"k8s:enc:"));
    // Collect pairs of a resource prefix and an encryption header, such as `/registry/secrets/`
    // and `k8s:enc:aescbc:v1:key1:`.
    let required_encryption_keys: BTreeSet<_> = encrypted_steps
        .map(|step| {
            (leading_segments(&step.kv.key, b'/', 3), leading_segments(&step.kv.value, b':', 5))
        })
        .collect();

    for (resource, key_header) in required_encryption_keys {
        let mut is_encryption_key_in_use = false;
        cluster
            .scan(&KeySelector::from_key(resource, true), |kv| {
                is_encryption_key_in_use = kv.value.starts_with(key_header);
                !is_encryption_key_in_use
            })
            .await?;
        if !is_encryption_key_in_use {
            let resource = format_key(resource);
            let key_header = format_key(key_header);
            return Err(EtcdctlError::general(format!(
                "values under {resource} are encrypted as {key_header}, which no live value uses: \
                 check that kube-apiserver still has that key, then pass --force"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_proto::mvccpb::KeyValue;
    use serde_json::json;

    use super::*;

    /// Returns the step for a missing object, whose UID is its path below `/registry/`.
    fn put_back_step(path: &str, owner: Option<&str>) -> UndoStep {
        let owners = Vec::from_iter(owner.map(|uid| json!({"uid": uid, "controller": true})));
        let value = json!({"metadata": {"uid": path, "ownerReferences": owners}}).to_string();
        let value =
            if path.starts_with("secrets/") { "k8s:enc:a:v1:1:x".to_owned() } else { value };
        let kv = KeyValue {
            key: format!("/registry/{path}").into(),
            value: value.into(),
            ..KeyValue::default()
        };
        UndoStep::new(UndoAction::PutBack, kv, None)
    }

    fn shop_namespace_steps() -> Vec<UndoStep> {
        vec![
            put_back_step("namespaces/shop", None),
            put_back_step("secrets/shop/db", None),
            put_back_step("pods/shop/p", Some("replicasets/shop/r")),
            put_back_step("deployments/shop/d", None),
            put_back_step("configmaps/shop/c", None),
            put_back_step("replicasets/shop/r", Some("deployments/shop/d")),
        ]
    }

    fn format_ordered_plan(mut steps: Vec<UndoStep>) -> Vec<String> {
        order_and_filter_steps(&mut steps, &LiveObjects::default());
        let format_step = |step: &UndoStep| {
            format!("{} {:?} {}", step.stage, step.action, format_key(&step.kv.key[10..]))
        };
        steps.iter().map(format_step).collect()
    }

    #[test]
    fn undo_restores_owners_first_and_namespace_last() {
        let expected_plan = [
            "1 PutBack deployments/shop/d",
            "1 PutBack replicasets/shop/r",
            "1 PutBack configmaps/shop/c",
            "2 PutBack pods/shop/p",
            "17 PutBack secrets/shop/db",
            "18 PutBack namespaces/shop",
        ];
        assert_eq!(format_ordered_plan(shop_namespace_steps()), expected_plan);
    }

    #[test]
    fn undo_skips_controller_owned_pod_in_existing_namespace() {
        let steps_without_namespace = shop_namespace_steps().split_off(1);
        assert_eq!(format_ordered_plan(steps_without_namespace)[3], "2 SkipControlled pods/shop/p");
    }

    #[test]
    fn undo_skips_dependents_of_recreated_owner() {
        let mut steps = shop_namespace_steps();
        steps[3].action = UndoAction::SkipChanged;
        steps[3].live_object = put_back_step("other/a", None).old_object;

        assert_eq!(
            format_ordered_plan(steps).iter().filter(|line| line.contains("SkipOrphan")).count(),
            2
        );
    }

    #[test]
    fn undo_planning_terminates_despite_owner_reference_cycle() {
        let steps =
            vec![put_back_step("a/n/a", Some("a/n/b")), put_back_step("a/n/b", Some("a/n/a"))];
        assert_eq!(format_ordered_plan(steps).len(), 2);
    }

    #[test]
    fn undo_rejects_plans_that_conflict_with_kubernetes_controllers() {
        let mut steps = shop_namespace_steps();
        assert!(check_controller_conflicts(&steps).and(check_owners_known(&steps)).is_ok());

        // A recreated namespace may be overwritten, but a recreated Deployment may not.
        steps[0].action = UndoAction::Overwrite;
        steps[0].live_object = put_back_step("other/a", None).old_object;
        assert!(check_controller_conflicts(&steps).is_ok());
        steps[3].action = UndoAction::Overwrite;
        steps[3].live_object = put_back_step("other/a", None).old_object;
        assert!(
            check_controller_conflicts(&steps).unwrap_err().message.contains("d was recreated")
        );

        // A namespace that is still terminating is rejected.
        steps[0].live_object =
            Some(ObjectMetadata { is_terminating: true, ..ObjectMetadata::from_key(b"") });
        assert!(
            check_controller_conflicts(&steps).unwrap_err().message.contains("still being deleted")
        );

        // A custom resource with an owner and a dependent is rejected if its CRD is restored too.
        steps.push(put_back_step("a.io/parts/shop/m", Some("deployments/shop/d")));
        steps.push(put_back_step("jobs/shop/j", Some("a.io/parts/shop/m")));
        assert!(check_custom_resources_with_new_crd(&steps).is_ok());
        steps
            .push(put_back_step("apiextensions.k8s.io/customresourcedefinitions/parts.a.io", None));
        assert!(
            check_custom_resources_with_new_crd(&steps)
                .unwrap_err()
                .message
                .contains("a.io/parts/shop/m")
        );
    }
}
