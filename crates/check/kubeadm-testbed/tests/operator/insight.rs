//! Runs the commands from `docs/guides/insight.md` against objects written by Kubernetes.

use mainstay_kubeadm_testbed::eventually;
use serde_json::Value;

use crate::fixture::{OperatorFixture, print_progress};

/// Key prefixes of objects that cannot be fetched for comparison, because the API server keeps
/// them internal or does not serve the version in which they are stored.
const UNSERVED_PREFIXES: [&str; 4] = [
    "/registry/apiextensions.k8s.io/",
    "/registry/masterleases/",
    "/registry/ranges/",
    "/registry/peerserverleases/",
];
/// Creates objects of kinds that a fresh kubeadm cluster lacks.
const CREATE_EXTRA_KINDS: &str = "kubectl create deployment web --image=web --port=80 && kubectl expose deployment web --type=NodePort && \
    kubectl autoscale deployment web --max=3 && kubectl create cronjob tick --image=tick --schedule='@daily' && \
    kubectl create job once --from=cronjob/tick && kubectl create ingress web --rule='a.example/*=web:80' && \
    kubectl create quota small --hard=cpu=1500m,memory=1Gi && kubectl create pdb web --selector=app=web --max-unavailable=50% && \
    kubectl create secret generic db --from-literal=password=1";

fn run_etcdctl_json(fixture: &OperatorFixture, args: &str) -> Value {
    let output = fixture.testbed.hosts[0]
        .shell(&format!("etcdctl --kubeadm --command-timeout=2m --dial-timeout=1m -w json {args}"))
        .output();
    serde_json::from_slice(&output.expect("realkube can be spawned").stdout).unwrap_or_default()
}

/// Fetches `object` from the API server, in the API version in which it is stored.
fn fetch_from_api_server(fixture: &OperatorFixture, object: &Value) -> Option<Value> {
    let version = object["apiVersion"].as_str()?;
    let metadata = &object["metadata"];
    let group_path =
        if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
    let resources = fixture.get(&group_path);
    let resource = resources["resources"]
        .as_array()?
        .iter()
        .find(|resource| resource["kind"] == object["kind"])?;

    let namespace_path = metadata["namespace"]
        .as_str()
        .map(|name| format!("/namespaces/{name}"))
        .unwrap_or_default();
    let path = format!(
        "{group_path}{namespace_path}/{}/{}",
        resource["name"].as_str()?,
        metadata["name"].as_str()?
    );
    Some(fixture.testbed.connect_to_balancer().get(&path).ok()?.json())
}

/// Removes nulls, zeros and empty values. Go's JSON includes them, but protobuf cannot distinguish
/// them from absent fields.
fn strip_zero_values(value: &Value) -> Value {
    let is_zero = |field: &Value| {
        ["null", "0", "false", "\"\"", "[]", "{}"].contains(&field.to_string().as_str())
    };
    match value {
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| (name, strip_zero_values(field)))
            .filter(|(_, field)| !is_zero(field))
            .collect(),
        Value::Array(items) => items.iter().map(strip_zero_values).collect(),
        other => other.clone(),
    }
}

pub(crate) fn compare_decoded_objects(fixture: &mut OperatorFixture) {
    fixture.testbed.run_as_admin(CREATE_EXTRA_KINDS);

    let mut kinds = std::collections::BTreeSet::new();
    let mut exact_matches = 0;
    let stored_values = fixture.read_stored_values("/registry/");
    for (key, _) in stored_values
        .iter()
        .filter(|(key, _)| !UNSERVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix)))
    {
        let read_both_objects = || {
            let args = format!("show --reveal --show-managed-fields '{key}'");
            let decoded_object = run_etcdctl_json(fixture, &args)["value"].take();
            let api_object = fetch_from_api_server(fixture, &decoded_object).unwrap_or_default();
            (api_object, decoded_object)
        };
        // Retry if the object was modified between the two reads.
        let (api_object, decoded_object) =
            eventually(key, read_both_objects, |(api_object, decoded_object)| {
                api_object["metadata"]["resourceVersion"]
                    == decoded_object["metadata"]["resourceVersion"]
            });

        assert_eq!(strip_zero_values(&decoded_object), strip_zero_values(&api_object), "{key}");
        kinds.insert(decoded_object["kind"].to_string());
        exact_matches += usize::from(decoded_object == api_object);
    }

    print_progress(&format!(
        "{} objects of {} kinds, {exact_matches} of them identical including zero values",
        stored_values.len(),
        kinds.len()
    ));
    assert!(kinds.len() >= 25, "{kinds:?}");
    assert_eq!(run_etcdctl_json(fixture, "doctor --values")["findings"], Value::Array(Vec::new()));
}
