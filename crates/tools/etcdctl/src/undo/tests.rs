//! Plans for objects whose controllers act outside etcd, with `--changed` and `--created`.

use mainstay_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::metadata::fields;
use super::plan::Action::{self, *};
use super::plan::Step;
use super::safety::{LiveObjects, restrict_after_failure};
use super::{kubernetes, result};

const CLAIM: &str = "persistentvolumeclaims/shop/data";
const VOLUME: &str = "persistentvolumes/disk";
const CONTENT: &str = "snapshot.storage.k8s.io/volumesnapshotcontents/daily";
const SET: &str = "statefulsets/shop/db";
const MAP: &str = "configmaps/shop/settings";
const SECRET: &str = "secrets/shop/password";
const DEPLOYMENT: &str = "deployments/shop/web";
const NAMESPACE: &str = "namespaces/shop";
const EXTERNAL: [&str; 9] = [
    CLAIM,
    VOLUME,
    CONTENT,
    "snapshot.storage.k8s.io/volumesnapshots/shop/daily",
    "apiextensions.k8s.io/customresourcedefinitions/databases.example.org",
    "example.org/databases/shop/orders",
    "jobs/shop/migration",
    "pods/shop/db-0",
    "minions/node",
];

fn stored(path: &str, value: String) -> KeyValue {
    KeyValue { key: format!("/registry/{path}").into(), value: value.into(), ..KeyValue::default() }
}

/// Returns an object whose UID defaults to its path.
fn object(path: &str, mut fields: Value) -> KeyValue {
    if fields["metadata"]["uid"].is_null() {
        fields["metadata"]["uid"] = path.into();
    }
    stored(path, fields.to_string())
}

fn plain(path: &str) -> KeyValue {
    object(path, json!({"spec": {}}))
}

fn edited(path: &str) -> KeyValue {
    object(path, json!({"spec": {"replicas": 5}}))
}

fn terminating(path: &str) -> KeyValue {
    object(path, json!({"spec": {}, "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}))
}

fn owned(path: &str, owner: &str) -> KeyValue {
    let reference = json!({"uid": owner, "name": owner.rsplit('/').next()});
    object(path, json!({"spec": {}, "metadata": {"ownerReferences": [reference]}}))
}

fn encrypted(path: &str, content: &str) -> KeyValue {
    stored(path, format!("k8s:enc:aescbc:v1:key:{content}"))
}

fn put_back(old: KeyValue) -> Step {
    Step::new(PutBack, old, None)
}

fn overwrite(old: KeyValue, live: &KeyValue) -> Step {
    Step::new(Overwrite, old, Some(live))
}

fn delete(live: &KeyValue) -> Step {
    Step { old: None, ..Step::new(Delete, live.clone(), Some(live)) }
}

/// Arranges the steps for a cluster that also contains `unselected`.
fn plan(mut steps: Vec<Step>, unselected: &[KeyValue]) -> (Vec<Step>, LiveObjects) {
    let mut live = LiveObjects::default();
    for step in &steps {
        live.insert(&KeyValue { value: step.live_value.clone(), ..step.kv.clone() });
    }
    for kv in unselected {
        live.insert(kv);
    }
    kubernetes::arrange(&mut steps, &live);
    (steps, live)
}

fn action(step: Step, unselected: &[KeyValue]) -> Action {
    plan(vec![step], unselected).0[0].action
}

#[test]
fn live_external_objects_are_never_overwritten_or_deleted() {
    let mut objects = EXTERNAL.map(|path| (path, edited(path))).to_vec();
    let service = "services/specs/shop/web";
    objects.push((service, object(service, json!({"spec": {"type": "LoadBalancer"}}))));
    objects.push((MAP, object(MAP, json!({"metadata": {"finalizers": ["example.org/cleanup"]}}))));

    for (path, live) in objects {
        assert_eq!(action(overwrite(plain(path), &live), &[]), SkipExternal, "{path}");
        assert_eq!(action(delete(&live), &[]), SkipExternal, "{path}");
        assert_eq!(action(Step::new(SkipChanged, plain(path), Some(&live)), &[]), SkipExternal);
    }
    for path in [SET, NAMESPACE] {
        assert_eq!(action(delete(&plain(path)), &[]), SkipExternal);
        assert_eq!(action(overwrite(plain(path), &edited(path)), &[]), Overwrite);
    }
    assert_eq!(action(put_back(plain("volumeattachments/a")), &[]), SkipControlled);
}

#[test]
fn written_objects_get_safeguards() {
    let retention = |policy: &str| json!({"whenDeleted": policy, "whenScaled": policy});
    for (path, field, old, expected) in [
        (VOLUME, "persistentVolumeReclaimPolicy", json!("Recycle"), json!("Retain")),
        (CONTENT, "deletionPolicy", json!("Delete"), json!("Retain")),
        (SET, "persistentVolumeClaimRetentionPolicy", retention("Delete"), retention("Retain")),
        ("cronjobs/shop/cleanup", "suspend", json!(false), json!(true)),
    ] {
        let (steps, _) = plan(vec![put_back(object(path, json!({"spec": {field: old}})))], &[]);
        assert_eq!(fields(&steps[0].kv.key, &steps[0].kv.value)["spec"][field], expected);
        assert!(steps[0].effect().is_some(), "{path}");
    }
}

#[test]
fn owner_of_unselected_object_keeps_its_identity() {
    let pod = owned("pods/shop/p", MAP);
    let dependents = [owned(CLAIM, "pods/shop/p"), pod.clone()];
    let predecessor = object(MAP, json!({"metadata": {"uid": "older"}}));
    for step in [
        delete(&plain(MAP)),
        overwrite(predecessor, &plain(MAP)),
        overwrite(owned(MAP, SECRET), &plain(MAP)),
        overwrite(encrypted(MAP, "old"), &encrypted(MAP, "new")),
    ] {
        assert_eq!(action(step, &dependents), SkipDependents);
    }

    assert_eq!(action(overwrite(edited(MAP), &plain(MAP)), &dependents), Overwrite);
    assert_eq!(action(delete(&plain(MAP)), &[owned(SECRET, MAP)]), SkipDependents);
    assert_eq!(action(delete(&plain(MAP)), &[pod]), Delete);
}

#[test]
fn object_is_not_written_without_live_owner() {
    assert_eq!(action(put_back(owned(CLAIM, SET)), &[plain(SET)]), PutBack);
    for other in [plain(MAP), terminating(SET), encrypted(SET, "new")] {
        assert_eq!(action(put_back(owned(CLAIM, SET)), &[other]), SkipOwnerMissing);
    }
    assert_eq!(action(overwrite(owned(SECRET, SET), &plain(SECRET)), &[]), SkipOwnerMissing);
    assert_eq!(action(put_back(terminating(CLAIM)), &[]), SkipDeleted);
}

#[test]
fn failed_write_skips_steps_that_rely_on_it() {
    for steps in [
        vec![put_back(plain(SET)), put_back(owned(CLAIM, SET))],
        vec![overwrite(plain(NAMESPACE), &terminating(NAMESPACE)), put_back(plain(CLAIM))],
        vec![overwrite(plain(CLAIM), &terminating(CLAIM)), delete(&plain(DEPLOYMENT))],
    ] {
        let (mut steps, live) = plan(steps, &[]);
        assert!(steps.iter().all(|step| step.action.writes()));

        steps[0].action = Conflict;
        restrict_after_failure(&mut steps, &live);
        assert!(!steps[1].action.writes());
    }
}

#[test]
fn unfinished_work_is_not_restarted() {
    let job = |status, ttl: Option<u32>| {
        let status = json!({"conditions": [{"type": "Complete", "status": status}]});
        let spec = json!({"ttlSecondsAfterFinished": ttl});
        put_back(object("jobs/shop/j", json!({"spec": spec, "status": status})))
    };
    assert_eq!(action(job("True", None), &[]), PutBack);
    assert_eq!(action(job("True", Some(60)), &[]), SkipExpiring);
    assert_eq!(action(job("False", None), &[]), SkipUnfinished);

    let pod = object("pods/shop/p", json!({"spec": {"restartPolicy": "Never"}}));
    assert_eq!(action(put_back(pod), &[]), SkipUnfinished);
}

#[test]
fn pods_are_not_stopped_if_that_deletes_claims() {
    let rollback = || overwrite(plain(DEPLOYMENT), &edited(DEPLOYMENT));
    assert_eq!(action(rollback(), &[plain(CLAIM)]), Overwrite);
    assert_eq!(action(rollback(), &[terminating(CLAIM)]), SkipClaims);

    let spec = json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}});
    let autoscaler = put_back(plain("horizontalpodautoscalers/shop/db"));
    assert_eq!(action(autoscaler, &[object(SET, json!({"spec": spec}))]), SkipClaims);
}

#[test]
fn unreadable_objects_are_skipped_and_fail_the_command() {
    for path in EXTERNAL.into_iter().chain([SET, "cronjobs/shop/cleanup"]) {
        for step in [
            put_back(encrypted(path, "old")),
            put_back(stored(path, "k8s\0damaged".into())),
            overwrite(plain(path), &encrypted(path, "new")),
            delete(&encrypted(path, "new")),
        ] {
            let (steps, _) = plan(vec![step], &[]);
            assert_eq!(steps[0].action, SkipUnknown, "{path}");
            assert!(result(&steps).is_err());
        }
    }

    assert_eq!(action(delete(&plain(MAP)), &[encrypted(CLAIM, "new")]), SkipUnknown);
    assert_eq!(action(put_back(encrypted(NAMESPACE, "old")), &[plain(CLAIM)]), SkipUnknown);
    let secret = overwrite(encrypted(SECRET, "old"), &encrypted(SECRET, "new"));
    assert_eq!(action(secret, &[plain(CLAIM), encrypted(MAP, "new")]), Overwrite);
}

#[test]
fn other_etcd_prefix_does_not_bypass_the_rules() {
    let volume = object(
        VOLUME,
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}}),
    );
    for prefix in ["/kubernetes.io", "/registry/tenant", "/registry/a/b", "/registry/example.org"] {
        let moved = KeyValue { key: format!("{prefix}/{VOLUME}").into(), ..volume.clone() };
        assert_eq!(action(put_back(moved), &[]), SkipUnknown, "{prefix}");
    }
}

#[test]
fn encrypted_secret_is_not_mistaken_for_an_owner_of_another_kind() {
    for (kind, expected) in [("Certificate", Overwrite), ("Secret", SkipDependents)] {
        let reference = json!({"uid": "owner", "name": "password", "kind": kind});
        let dependent = object(CLAIM, json!({"metadata": {"ownerReferences": [reference]}}));
        let step = overwrite(encrypted(SECRET, "old"), &encrypted(SECRET, "new"));
        assert_eq!(action(step, &[dependent]), expected, "{kind}");
    }
}
