//! Runs a real kube-apiserver against etcd members, without the rest of Kubernetes.

use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, mainstay_binary};
use mainstay_testing::{KubeApiserver, until};
use serde_json::json;

use crate::long_timeouts;

fn list_registry_keys(member: &StandaloneMember) -> String {
    let mut etcdctl = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    let output = etcdctl
        .args(["--endpoints", &member.endpoint(), "get", "--prefix", "--keys-only", "/registry/"])
        .output();
    String::from_utf8_lossy(&output.expect("etcdctl runs").stdout).into_owned()
}

/// Checks the `--etcd-servers-overrides` configuration that docs/reference/scale.md recommends.
#[test]
#[ignore = "soak: needs kube-apiserver from .ci/kubernetes"]
fn soak_kube_apiserver_can_store_events_and_leases_in_second_cluster() {
    let directory = TestDirectory::new("overrides");
    let start_member =
        |name| LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join(name)).run();
    let main_member = start_member("first.etcd");
    let events_member = start_member("second.etcd");
    let url = format!("http://{}", events_member.endpoint());
    let overrides =
        format!("--etcd-servers-overrides=/events#{url},coordination.k8s.io/leases#{url}");
    let server = KubeApiserver::start(directory.path(), &[main_member.endpoint()], &[&overrides]);

    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    until("the API server accepts an event", || {
        server.request("POST", "/api/v1/namespaces/default/events", &event).is_some()
    });
    until("the API server has its own lease", || {
        list_registry_keys(&events_member).contains("/registry/leases/")
    });

    let main_keys = list_registry_keys(&main_member);
    let events_keys = list_registry_keys(&events_member);
    assert!(
        events_keys.contains("/registry/events/default/e")
            && !events_keys.contains("/registry/namespaces/"),
        "{events_keys}"
    );
    assert!(main_keys.contains("/registry/namespaces/default"), "{main_keys}");
    assert!(
        !main_keys.contains("/registry/events/") && !main_keys.contains("/registry/leases/"),
        "{main_keys}"
    );
}
