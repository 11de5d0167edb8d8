//! The order and the refusals that make an undo safe under a running Kubernetes.
//!
//! The garbage collector remembers the UIDs of deleted owners. It examines an object if it sees a
//! dependent of that object first, and deletes the object if it remembers its owner. So an object
//! that has an owner returns a stage before its own dependents.
//!
//! A namespace returns last. Until then the API server refuses new objects in it, so that no
//! controller replaces an object that is about to return.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mainstay_etcdutl::archive::{Past, Selector, show_key};

use super::cluster::Cluster;
use super::kinds::Class;
use super::metadata::{DEFINITIONS, Metadata, NAMESPACES};
use super::plan::{Action, Step};
use super::safety::{self, LiveObjects};
use crate::error::Failure;
use crate::output::print_error;

/// What to do before waiting for a deletion, which may erase volumes.
const RETAIN_FIRST: &str = "first set the reclaim policy of all affected volumes and the deletion \
    policy of their snapshots to Retain, or they may be erased";
/// Owners above an object that are followed. References may form a circle.
const DEPTH_MAX: u32 = 16;

fn is_below(step: &Step, prefix: &str) -> bool {
    step.kv.key.starts_with(prefix.as_bytes())
}

/// Returns whether objects of this kind normally own no others.
fn is_leaf(step: &Step) -> bool {
    is_below(step, NAMESPACES)
        || step.old.as_ref().is_some_and(|old| old.kind.class == Class::Passive)
}

/// Sorts the steps into stages, and skips those that are unsafe or that Kubernetes would revert.
pub(super) fn arrange(steps: &mut Vec<Step>, live: &LiveObjects) {
    safety::restrict(steps, live);

    let is_returning = |it: &&Step| it.action == Action::PutBack && is_below(it, NAMESPACES);
    let returning: BTreeSet<_> =
        steps.iter().filter(is_returning).map(|it| it.kv.key.to_vec()).collect();
    let places = places(steps);
    for (step, (_, depth)) in steps.iter_mut().zip(&places) {
        step.stage = (*depth).max(1);
        let Some(old) = step.old.as_ref().filter(|_| step.action.puts()) else { continue };
        // In a living namespace the controller has created other pods by then.
        let is_replaced = is_below(step, "/registry/endpointslices/")
            || is_below(step, "/registry/pods/")
                && old.namespace.as_ref().is_none_or(|key| !returning.contains(key));
        if old.is_deleted {
            step.action = Action::SkipDeleted;
        } else if old.has_controller && is_replaced {
            step.action = Action::SkipControlled;
        } else if returning.contains(&*step.kv.key) {
            step.stage = DEPTH_MAX + 2;
        } else if is_below(step, DEFINITIONS) || is_below(step, NAMESPACES) {
            // Kinds have to be served, and the deletion of a namespace has to end.
            step.stage = 0;
        } else if old.resource.starts_with("persistentvolume") && old.owners.is_empty() {
            // A StatefulSet would replace a missing claim with an empty one.
            step.stage = 0;
        } else if old.is_opaque {
            // Its owners are unknown.
            step.stage = DEPTH_MAX + 1;
        }
    }
    // The newest dependent follows its owner at once, before a controller misses it.
    let mut sorted: Vec<_> = std::mem::take(steps).into_iter().zip(places).collect();
    sorted.sort_by_key(|(step, (root, depth))| {
        (step.stage, *root, *depth, Reverse(step.kv.mod_revision))
    });
    steps.extend(sorted.into_iter().map(|(step, _)| step));
    safety::skip_orphans(steps, live);
}

/// Returns for each step the position of its topmost owner, and the number of owners up to there.
fn places(steps: &[Step]) -> Vec<(usize, u32)> {
    let by_uid: BTreeMap<&str, usize> = steps
        .iter()
        .enumerate()
        .filter_map(|(at, it)| Some((&*it.old.as_ref()?.uid, at)))
        .collect();
    let owners = |at: usize| steps[at].old.iter().flat_map(|old| &old.owners);
    let mut places: Vec<_> =
        (0..steps.len()).map(|at| (at, owners(at).count().min(1) as u32)).collect();
    for _ in 1..DEPTH_MAX {
        let below = |at: usize| {
            let above = owners(at).filter_map(|owner| Some(places[*by_uid.get(&*owner.uid)?]));
            let deepest = above.max_by_key(|(root, depth)| (*depth, *root));
            deepest.map_or(places[at], |(root, depth)| (root, depth + 1))
        };
        places = (0..steps.len()).map(below).collect();
    }
    places
}

/// Refuses a plan whose objects Kubernetes would delete again, or could not read.
pub(super) async fn check(
    cluster: &Cluster<'_>,
    past: &Past,
    steps: &[Step],
    is_forced: bool,
) -> Result<(), Failure> {
    check_holders(cluster, past, steps).await?;
    check_new_kinds(steps)?;
    let encryption = check_encryption(cluster, steps).await;
    for checked in [check_controllers(steps), check_order(steps), encryption] {
        match checked {
            Err(why) if is_forced => print_error(&format!("ignored with --force: {}", why.message)),
            checked => checked?,
        }
    }
    Ok(())
}

/// Refuses objects whose namespace or definition is gone, and does not return.
async fn check_holders(cluster: &Cluster<'_>, past: &Past, steps: &[Step]) -> Result<(), Failure> {
    let was_going = |step: &&Step| step.old.as_ref().is_some_and(|old| old.is_deleted);
    let is_holder = |step: &&Step| is_below(step, NAMESPACES) || is_below(step, DEFINITIONS);
    if let Some(step) = steps.iter().filter(is_holder).find(was_going) {
        let key = show_key(&step.kv.key);
        let why = format!(
            "{key} was already being deleted at that time: choose an earlier point in time"
        );
        return Err(Failure::error(why));
    }
    let put = steps.iter().filter(|step| step.action.puts());
    let olds = put.clone().filter_map(|step| step.old.as_ref());
    let mut holders: BTreeSet<&[u8]> = olds.flat_map(Metadata::holders).collect();
    put.for_each(|step| _ = holders.remove(&*step.kv.key));
    for key in holders {
        let is_missing = match cluster.get(key).await? {
            Some(live) => Metadata::of(key, &live.value).is_some_and(|it| it.is_deleted),
            None => !past.read(&Selector::of_key(key, false)).map_err(super::failure)?.is_empty(),
        };
        if is_missing {
            let key = show_key(key);
            return Err(Failure::error(format!(
                "{key} is still being deleted or is gone, but objects in the plan depend \
                 on it: {RETAIN_FIRST}. When it is gone, create it or add --match {key}"
            )));
        }
    }
    Ok(())
}

/// Refuses a plan that controllers would work against. They finish a deletion that they have begun,
/// and keep the dependents of an object that is overwritten with one of another UID.
fn check_controllers(steps: &[Step]) -> Result<(), Failure> {
    for step in steps {
        let (Some(old), Some(live)) = (&step.old, &step.live) else { continue };
        let key = show_key(&step.kv.key);
        if live.is_deleted && !old.is_deleted && !old.has_controller {
            return Err(Failure::error(format!(
                "{key} is still being deleted: {RETAIN_FIRST}. Then wait until it is gone. To \
                 cancel the deletion instead, stop kube-controller-manager on all hosts and any \
                 operator of these objects, and pass --changed --force"
            )));
        }
        if step.action == Action::Overwrite
            && !live.is_opaque
            && live.uid != old.uid
            && !is_leaf(step)
        {
            return Err(Failure::error(format!(
                "{key} was recreated: omit --changed to keep the newer object. To replace it, \
                 save it and remove it with kubectl delete --cascade=orphan"
            )));
        }
    }
    Ok(())
}

/// Returns the objects that are put back.
fn missing_objects(steps: &[Step]) -> impl Iterator<Item = (&Step, &Metadata)> {
    let missing = steps.iter().filter(|step| step.action == Action::PutBack);
    missing.filter_map(|step| Some((step, step.old.as_ref()?)))
}

/// Refuses a custom resource of which the garbage collector may see a dependent first, because it
/// learns of a kind up to 30 seconds after its definition. The deletion would run finalizers.
fn check_new_kinds(steps: &[Step]) -> Result<(), Failure> {
    let references = missing_objects(steps).flat_map(|(_, old)| &old.owners);
    let owners: BTreeSet<_> = references.map(|owner| &owner.uid).collect();
    let definition = missing_objects(steps).find(|(step, _)| is_below(step, DEFINITIONS));
    let endangered = missing_objects(steps).find(|(_, old)| {
        old.definition.is_some() && !old.owners.is_empty() && owners.contains(&old.uid)
    });

    let (Some((definition, _)), Some((step, _))) = (definition, endangered) else { return Ok(()) };
    Err(Failure::error(format!(
        "the garbage collector could delete {} again, because its kind is new: first undo only \
         the definitions, such as {}, then restart kube-controller-manager and repeat this command",
        show_key(&step.kv.key),
        show_key(&definition.kv.key)
    )))
}

/// Refuses objects that cannot be ordered, because their owners are unknown.
fn check_order(steps: &[Step]) -> Result<(), Failure> {
    let unordered = missing_objects(steps).find(|(step, old)| old.is_opaque && !is_leaf(step));
    let Some((step, _)) = unordered else { return Ok(()) };
    Err(Failure::error(format!(
        "the garbage collector could delete {} again, because it is encrypted: stop \
         kube-controller-manager on all hosts, run this command with --force, and start it again",
        show_key(&step.kv.key)
    )))
}

/// Returns the first `count` parts of a text, each with the separator behind it.
fn head(bytes: &[u8], separator: u8, count: usize) -> &[u8] {
    let parts = bytes.split_inclusive(|byte| *byte == separator).take(count);
    &bytes[..parts.filter(|part| part.ends_with(&[separator])).map(<[u8]>::len).sum()]
}

/// Refuses values that kube-apiserver has encrypted with a key that no live value of their
/// resource uses. One such Secret makes every list of Secrets fail.
async fn check_encryption(cluster: &Cluster<'_>, steps: &[Step]) -> Result<(), Failure> {
    let put = steps.iter().filter(|step| step.action.puts());
    let encrypted = put.filter(|step| step.kv.value.starts_with(b"k8s:enc:"));
    // Such as `/registry/secrets/` and `k8s:enc:aescbc:v1:key1:`.
    let needed: BTreeSet<_> =
        encrypted.map(|it| (head(&it.kv.key, b'/', 3), head(&it.kv.value, b':', 5))).collect();
    for (resource, key) in needed {
        let mut is_used = false;
        cluster
            .scan(&Selector::of_key(resource, true), |kv| {
                is_used = kv.value.starts_with(key);
                !is_used
            })
            .await?;
        if !is_used {
            let resource = show_key(resource);
            let key = show_key(key);
            return Err(Failure::error(format!(
                "values under {resource} are encrypted as {key}, which no live value uses: \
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
    fn missing(path: &str, owner: Option<&str>) -> Step {
        let owners = Vec::from_iter(owner.map(|uid| json!({"uid": uid, "controller": true})));
        let value = json!({"metadata": {"uid": path, "ownerReferences": owners}}).to_string();
        let value =
            if path.starts_with("secrets/") { "k8s:enc:a:v1:1:x".to_owned() } else { value };
        let kv = KeyValue {
            key: format!("/registry/{path}").into(),
            value: value.into(),
            ..KeyValue::default()
        };
        Step::new(Action::PutBack, kv, None)
    }

    fn shop() -> Vec<Step> {
        vec![
            missing("namespaces/shop", None),
            missing("secrets/shop/db", None),
            missing("pods/shop/p", Some("replicasets/shop/r")),
            missing("deployments/shop/d", None),
            missing("configmaps/shop/c", None),
            missing("replicasets/shop/r", Some("deployments/shop/d")),
        ]
    }

    fn arranged(mut steps: Vec<Step>) -> Vec<String> {
        arrange(&mut steps, &LiveObjects::default());
        let line =
            |it: &Step| format!("{} {:?} {}", it.stage, it.action, show_key(&it.kv.key[10..]));
        steps.iter().map(line).collect()
    }

    #[test]
    fn owners_return_a_stage_before_the_dependents_of_their_dependents_and_the_namespace_last() {
        let wanted = [
            "1 PutBack deployments/shop/d",
            "1 PutBack replicasets/shop/r",
            "1 PutBack configmaps/shop/c",
            "2 PutBack pods/shop/p",
            "17 PutBack secrets/shop/db",
            "18 PutBack namespaces/shop",
        ];
        assert_eq!(arranged(shop()), wanted);
        assert_eq!(arranged(shop().split_off(1))[3], "2 SkipControlled pods/shop/p");
    }

    #[test]
    fn dependents_of_an_owner_that_was_created_anew_are_skipped() {
        let mut steps = shop();
        (steps[3].action, steps[3].live) = (Action::SkipChanged, missing("other/a", None).old);
        assert_eq!(arranged(steps).iter().filter(|line| line.contains("SkipOrphan")).count(), 2);
    }

    #[test]
    fn a_circle_of_owners_ends() {
        let steps = vec![missing("a/n/a", Some("a/n/b")), missing("a/n/b", Some("a/n/a"))];
        assert_eq!(arranged(steps).len(), 2);
    }

    #[test]
    fn deletions_under_way_and_orders_that_cannot_be_safe_are_refused() {
        let mut steps = shop();
        assert!(check_controllers(&steps).and(check_order(&steps)).is_ok());
        (steps[0].action, steps[0].live) = (Action::Overwrite, missing("other/a", None).old);
        assert!(check_controllers(&steps).is_ok());
        (steps[3].action, steps[3].live) = (Action::Overwrite, missing("other/a", None).old);
        assert!(check_controllers(&steps).unwrap_err().message.contains("d was recreated"));
        steps[0].live = Some(Metadata { is_deleted: true, ..Metadata::of_key(b"") });
        assert!(check_controllers(&steps).unwrap_err().message.contains("still being deleted"));
        steps.push(missing("a.io/parts/shop/m", Some("deployments/shop/d")));
        steps.push(missing("jobs/shop/j", Some("a.io/parts/shop/m")));
        assert!(check_new_kinds(&steps).is_ok());
        steps.push(missing("apiextensions.k8s.io/customresourcedefinitions/parts.a.io", None));
        assert!(check_new_kinds(&steps).unwrap_err().message.contains("a.io/parts/shop/m"));
    }
}
