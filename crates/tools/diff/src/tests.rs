//! Tests of the classification and the summary. The end-to-end tests cover reading the states.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::consequences::RelatedObjects;

const ENCRYPTED: &[u8] = b"k8s:enc:aescbc:v1:key1:\x01\x02";

/// Completes `fields` to an object with the UID `1`, unless it has another.
fn store(fields: &Value) -> Option<Vec<u8>> {
    let mut object = fields.as_object().map(|fields| json!(fields))?;
    if object["metadata"]["uid"].is_null() {
        object["metadata"]["uid"] = "1".into();
    }
    Some(object.to_string().into_bytes())
}

/// Classifies an object below `/registry/`. Null stands for an object that is absent.
fn classify(path: &str, current: &Value, restored: &Value) -> Difference {
    let key = format!("/registry/{path}");
    Difference::new(key.as_bytes(), store(current).as_deref(), store(restored).as_deref())
}

#[track_caller]
fn assert_notes(path: &str, current: &Value, restored: &Value, expected: &[&str]) {
    let difference = classify(path, current, restored);
    let notes: Vec<_> = difference.consequences.iter().map(Consequence::to_note).collect();
    assert_eq!(notes, expected, "{current} → {restored}");
    assert!(!difference.is_unknown);
    assert!(expected.is_empty() || !difference.is_routine());
}

#[test]
fn running_pod_is_killed_unless_restored_state_has_it_on_its_node() {
    const KILLED: &[&str] = &["running pod is killed"];
    let running = json!({ "spec": { "nodeName": "a" }, "status": { "phase": "Running" } });
    let namesake = json!({ "metadata": { "uid": "0" }, "spec": { "nodeName": "a" } });
    assert_notes("pods/n/p", &running, &Value::Null, KILLED);
    assert_notes("pods/n/p", &running, &namesake, KILLED);
    assert_notes("pods/n/p", &running, &json!({ "spec": {} }), KILLED);
    assert_notes("pods/n/p", &running, &json!({ "spec": { "nodeName": "a" } }), &[]);
    assert_notes("pods/n/p", &json!({ "status": { "phase": "Succeeded" } }), &Value::Null, &[]);

    let mut static_pod = running;
    static_pod["metadata"]["ownerReferences"] = json!([{ "kind": "Node" }]);
    assert_notes("pods/n/p", &static_pod, &Value::Null, &[]);
}

#[test]
fn job_runs_again_only_if_restored_state_has_it_unfinished() {
    let with_condition =
        |name| json!({ "status": { "conditions": [{ "type": name, "status": "True" }] } });
    let running = json!({ "status": { "active": 1 } });
    for finished in ["Complete", "Failed"].map(with_condition) {
        assert_notes("jobs/n/j", &finished, &running, &["job runs again: finished since"]);
        assert_notes("jobs/n/j", &finished, &Value::Null, &[]);
        assert_notes("jobs/n/j", &Value::Null, &finished, &[]);
    }
    assert_notes("jobs/n/j", &Value::Null, &running, &["job runs again: deleted since"]);
    assert_notes("jobs/n/j", &running, &json!({}), &[]);
}

#[test]
fn job_that_had_started_its_last_pods_depends_on_them() {
    let find_related = |name: &str, succeeded: u32, failed: u32, restored_status: Value| {
        let conditions = json!([{ "type": "Complete", "status": "True" }]);
        let status = json!({ "conditions": conditions, "succeeded": succeeded, "failed": failed });
        let restored = json!({ "status": restored_status });
        let difference =
            classify(&format!("jobs/n/{name}"), &json!({ "status": status }), &restored);
        difference.consequences[0].related_objects.clone()
    };
    let pods = |prefix: &str| Some(RelatedObjects::JobPods(format!("/registry/pods/n/{prefix}")));

    assert_eq!(find_related("j", 1, 0, json!({ "ready": 1 })), pods("j-"));
    assert_eq!(find_related("j", 3, 0, json!({ "ready": 1, "succeeded": 2 })), pods("j-"));
    assert_eq!(find_related(&"j".repeat(63), 1, 0, json!({ "ready": 1 })), pods(&"j".repeat(58)));
    assert_eq!(find_related("j", 1, 0, json!({ "active": 1, "ready": 0 })), None);
    assert_eq!(find_related("j", 2, 0, json!({ "ready": 1 })), None);
    assert_eq!(find_related("j", 1, 1, json!({ "ready": 1 })), None);
}

#[test]
fn cron_job_repeats_forgotten_run_unless_it_is_suspended() {
    let last_run_at = |time| json!({ "status": { "lastScheduleTime": time } });
    let current = last_run_at("2027-01-02T00:00:00Z");
    let mut restored = last_run_at("2027-01-01T00:00:00Z");
    let note = "job runs again: its run of 2027-01-02T00:00:00Z";
    assert_notes("cronjobs/n/c", &current, &restored, &[note]);
    assert_notes("cronjobs/n/c", &restored, &current, &[]);
    restored["spec"]["suspend"] = true.into();
    assert_notes("cronjobs/n/c", &current, &restored, &[]);
}

#[test]
fn workload_names_replicas_and_images_that_go_back() {
    let workload = |replicas, image| {
        let containers =
            json!([{ "name": "a", "image": image }, { "name": "b", "image": "proxy" }]);
        json!({ "spec": { "replicas": replicas, "template": { "spec": { "containers": containers } } } })
    };
    let note = "workload goes back: replicas 5 → 0, image web:2 → web:1";
    assert_notes("statefulsets/n/w", &workload(5, "web:2"), &workload(0, "web:1"), &[note]);

    let mut owned = workload(5, "web:1");
    owned["metadata"]["ownerReferences"] = json!([{ "kind": "Deployment" }]);
    assert_notes("replicasets/n/w", &owned, &workload(0, "web:1"), &[]);
}

#[test]
fn volumes_are_named_with_their_reclaim_policy() {
    let volume = |uid, policy| json!({ "metadata": { "uid": uid }, "spec": { "persistentVolumeReclaimPolicy": policy } });
    let retained = volume("1", "Retain");
    let note = "reclaim policy goes back: Retain → Delete";
    assert_notes("persistentvolumes/v", &retained, &volume("1", "Delete"), &[note]);
    let notes =
        ["storage disappears: reclaim policy Retain", "storage returns: reclaim policy Delete"];
    assert_notes("persistentvolumes/v", &retained, &volume("0", "Delete"), &notes);
    let unbound_note = "storage returns: not bound";
    assert_notes("persistentvolumeclaims/n/c", &Value::Null, &json!({}), &[unbound_note]);
}

#[test]
fn revoked_access_returns() {
    for path in ["secrets/n/s", "serviceaccounts/n/s", "rolebindings/n/b", "clusterrolebindings/b"]
    {
        assert_notes(path, &Value::Null, &json!({}), &["access returns"]);
        assert_notes(path, &json!({ "metadata": { "uid": "2" } }), &json!({}), &["access returns"]);
        assert_notes(path, &json!({}), &Value::Null, &[]);
    }

    let admins = json!({ "subjects": [{ "name": "ann" }] });
    let former_admins = json!({ "subjects": [{ "name": "ann" }, { "name": "bob" }] });
    assert_notes("clusterrolebindings/b", &admins, &former_admins, &["access returns: for bob"]);
    assert_notes("clusterrolebindings/b", &former_admins, &admins, &[]);
}

#[test]
fn only_leases_events_and_status_are_routine() {
    let empty = json!({});
    let status = json!({ "status": 1, "metadata": { "generation": 2, "managedFields": [] } });
    assert!(classify("example.org/carts/n/c", &status, &empty).is_routine());
    assert!(classify("events/n/e", &empty, &Value::Null).is_routine());
    assert!(classify("leases/n/l", &json!({ "spec": 1 }), &empty).is_routine());

    assert!(!classify("example.org/leases/n/l", &empty, &Value::Null).is_routine());
    assert!(!classify("configmaps/n/c", &json!({ "data": {} }), &empty).is_routine());
    assert!(!classify("pods/n/p", &json!({ "metadata": { "labels": {} } }), &empty).is_routine());
}

#[test]
fn what_cannot_be_decoded_is_unknown() {
    let readable = store(&json!({}));
    for unreadable in [ENCRYPTED, b"k8s\0\xff", b"{\"a\":", b"text"] {
        for other in [readable.as_deref(), Some(ENCRYPTED)] {
            let difference = Difference::new(b"/registry/configmaps/n/c", Some(unreadable), other);
            assert!(difference.is_unknown && !difference.is_routine());
        }
        assert!(Difference::new(b"/registry/pods/n/p", Some(unreadable), None).is_unknown);
    }

    // The key is enough for these.
    let secret = Difference::new(b"/registry/secrets/n/s", None, Some(ENCRYPTED));
    assert_eq!(secret.to_text(), "returns     /registry/secrets/n/s  (access returns)");
    let volume = Difference::new(b"/registry/persistentvolumes/v", Some(ENCRYPTED), None);
    assert_eq!(volume.consequences[0].to_item(), "volume v (reclaim policy unknown)");
}

#[test]
fn objects_under_another_etcd_prefix_are_recognized_or_unknown() {
    let pod =
        json!({ "metadata": { "name": "p", "namespace": "n" }, "status": { "phase": "Running" } });
    let classify_key = |key: &str| Difference::new(key.as_bytes(), store(&pod).as_deref(), None);
    for key in ["/kubernetes.io/pods/n/p", "/tenants/a/registry/pods/n/p"] {
        let difference = classify_key(key);
        assert_eq!(difference.consequences[0].subject, "n/p");
        assert!(!difference.is_unknown);
    }
    assert!(classify_key("/tenants/a/pods/n/p").is_unknown);
    assert!(Difference::new(b"/app/pods/n/p", Some(b"{}"), None).object.is_none());
}

#[test]
fn brief_text_puts_harm_first() {
    let mut summary = Summary::default();
    let running = json!({ "status": { "phase": "Running" } });
    summary.add(classify("configmaps/shop/flags", &json!({ "data": 1 }), &json!({})));
    summary.add(classify("events/shop/e", &json!({}), &Value::Null));
    summary.add(classify("namespaces/payments", &json!({}), &Value::Null));
    for index in 0..12 {
        summary.add(classify(&format!("pods/payments/api-{index}"), &running, &Value::Null));
    }

    let expected_lines = [
        "13 objects disappear, 0 return and 1 changes.",
        "  Namespaces that disappear (1): payments",
        "  Running pods that are killed (12): payments/api-0, payments/api-1, payments/api-2, payments/api-3, …",
        "  NAMESPACE  KIND        DISAPPEAR  RETURN  CHANGE",
        "  payments   pods               12       0       0",
        "  -          namespaces          1       0       0",
        "  shop       configmaps          0       0       1",
        "  Leases, events and changes of status alone, not counted above: 1",
    ];
    assert_eq!(summary.to_brief_text(), expected_lines.join("\n"));
}

fn any_value() -> impl Strategy<Value = Option<Vec<u8>>> {
    let objects = [
        json!({ "status": { "phase": "Running" }, "spec": { "replicas": 1 } }),
        json!({ "spec": { "persistentVolumeReclaimPolicy": "\u{1b}[2J\n", "replicas": "\u{202e}" } }),
        json!({ "metadata": { "uid": "2" }, "spec": [], "status": { "conditions": 1 } }),
    ];
    let with_magic = |bytes: Vec<u8>| Some([b"k8s\0", &bytes[..]].concat());
    prop_oneof![
        2 => Just(None),
        6 => prop::sample::select(objects.map(|object| store(&object)).to_vec()),
        1 => any::<Vec<u8>>().prop_map(with_magic),
    ]
}

proptest! {
    #[test]
    fn brief_text_fits_its_lines_and_has_no_control_characters(
        differences in prop::collection::vec(
            (
                "(namespaces|minions|persistentvolumes|(pods|jobs|deployments|secrets|events)/[ab\n])/[a-c\x1b]",
                any_value(),
                any_value(),
            ),
            0..200,
        ),
    ) {
        let mut summary = Summary::default();
        for (path, current, restored) in differences.iter().filter(|(_, left, right)| left != right) {
            let key = format!("/registry/{path}");
            summary.add(Difference::new(key.as_bytes(), current.as_deref(), restored.as_deref()));
        }

        let text = summary.to_brief_text();
        prop_assert!(text.lines().count() <= BRIEF_LINES_MAX, "{text}");
        prop_assert_eq!(mainstay_kube_objects::printable_text(&text), text);
    }
}
