//! The commands of docs/insight.md on a real Kubernetes.

use mainstay_kubeadm_testbed::eventually;
use serde_json::Value;

use crate::kit::{Scenario, say};

/// Kinds that the API server keeps to itself, or stores in a version that it does not serve.
const UNSERVED: [&str; 4] = [
    "/registry/apiextensions.k8s.io/",
    "/registry/masterleases/",
    "/registry/ranges/",
    "/registry/peerserverleases/",
];
/// Gives the cluster kinds that kubeadm does not create.
const MORE_KINDS: &str = "kubectl create deployment web --image=web --port=80 && kubectl expose deployment web --type=NodePort && \
    kubectl autoscale deployment web --max=3 && kubectl create cronjob tick --image=tick --schedule='@daily' && \
    kubectl create job once --from=cronjob/tick && kubectl create ingress web --rule='a.example/*=web:80' && \
    kubectl create quota small --hard=cpu=1500m,memory=1Gi && kubectl create pdb web --selector=app=web --max-unavailable=50% && \
    kubectl create secret generic db --from-literal=password=1";

fn etcdctl(test: &Scenario, line: &str) -> Value {
    let told = test.bed.hosts[0]
        .shell(&format!("etcdctl --kubeadm --command-timeout=2m --dial-timeout=1m -w json {line}"))
        .output();
    serde_json::from_slice(&told.expect("the script runs").stdout).unwrap_or_default()
}

/// Returns the object as the API server has it in the stored version.
fn served(test: &Scenario, object: &Value) -> Option<Value> {
    let version = object["apiVersion"].as_str()?;
    let metadata = &object["metadata"];
    let group = if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
    let resources = test.get(&group);
    let resource =
        resources["resources"].as_array()?.iter().find(|it| it["kind"] == object["kind"])?;
    let namespace =
        metadata["namespace"].as_str().map(|it| format!("/namespaces/{it}")).unwrap_or_default();
    let path =
        format!("{group}{namespace}/{}/{}", resource["name"].as_str()?, metadata["name"].as_str()?);
    Some(test.bed.api().get(&path).ok()?.json())
}

/// Removes what JSON of Go has and protobuf cannot tell from nothing: null, zeros and empty values.
fn without_zeros(value: &Value) -> Value {
    let is_zero =
        |it: &Value| ["null", "0", "false", "\"\"", "[]", "{}"].contains(&it.to_string().as_str());
    match value {
        Value::Object(fields) => fields
            .iter()
            .map(|(name, it)| (name, without_zeros(it)))
            .filter(|it| !is_zero(&it.1))
            .collect(),
        Value::Array(items) => items.iter().map(without_zeros).collect(),
        other => other.clone(),
    }
}

pub(crate) fn every_object_is_what_the_api_server_returns(test: &mut Scenario) {
    test.bed.type_in(MORE_KINDS);
    let mut kinds = std::collections::BTreeSet::new();
    let mut exact = 0;
    let keys = test.stored("/registry/");
    for (key, _) in keys.iter().filter(|(key, _)| !UNSERVED.iter().any(|it| key.starts_with(it))) {
        let both = || {
            let shown =
                etcdctl(test, &format!("show --reveal --show-managed-fields '{key}'"))["value"]
                    .take();
            (served(test, &shown).unwrap_or_default(), shown)
        };
        let (served, shown) = eventually(key, both, |(served, shown)| {
            served["metadata"]["resourceVersion"] == shown["metadata"]["resourceVersion"]
        });
        assert_eq!(without_zeros(&shown), without_zeros(&served), "{key}");
        kinds.insert(shown["kind"].to_string());
        exact += usize::from(shown == served);
    }
    say(&format!(
        "{} objects of {} kinds, {exact} of them equal even in their zeros",
        keys.len(),
        kinds.len()
    ));
    assert!(kinds.len() >= 25, "{kinds:?}");
    assert_eq!(etcdctl(test, "doctor --values")["findings"], Value::Array(Vec::new()));
}
