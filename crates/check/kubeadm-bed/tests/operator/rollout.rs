//! Installation, redeployment and removal.

use mainstay_kubeadm_bed::{Away, eventually};

use crate::kit::{BACK_UP, KINDS, Scenario};

/// Checks that a container has restarted once on each host.
fn assert_once_on_each_host(restarts: &[Away], container: &str) {
    let chosen = restarts.iter().filter(|away| away.container == container);
    let mut hosts: Vec<&str> = chosen.map(|away| &*away.host).collect();
    hosts.sort_unstable();
    assert_eq!(hosts, ["node-1", "node-2", "node-3"], "{container}");
}

pub(crate) fn install(test: &mut Scenario) {
    let restarts = test.restarts_in(|| {
        test.install(&[]);
        assert_eq!(KINDS.map(|(kind, _)| test.until_latest(kind)), [1; 4]);
    });
    assert_eq!(restarts, []);
    let told = test.bed.hosts[0].run(&format!("{BACK_UP} /home/core/assets/backup"));
    for (_, name) in KINDS {
        let found =
            format!("found latest {name}-pod: /etc/kubernetes/static-pod-resources/{name}-pod-1\n");
        assert!(told.contains(&found), "{told}");
    }
}

/// Checks that the API refuses flags with which a member would found an empty cluster.
fn assert_new_cluster_is_refused(test: &Scenario) {
    let path = "/apis/mainstay.internal/v1/etcds/cluster?dryRun=All";
    for (flag, wanted) in [("data-dir", 422), ("force-new-cluster", 422), ("log-level", 200)] {
        let patch = format!(r#"{{"spec": {{"arguments": {{"{flag}": "1"}}}}}}"#);
        let ask = || test.bed.api().request("PATCH", path, "application/merge-patch+json", &patch);
        let status = || ask().map_or(0, |answer| answer.status);
        assert_eq!(
            eventually(flag, status, |status| matches!(status, 200 | 422)),
            wanted,
            "{flag}"
        );
    }
}

pub(crate) fn redeploy_etcd(test: &mut Scenario) {
    assert_new_cluster_is_refused(test);
    let restarts = test.restarts_in(|| {
        test.redeploy("etcd");
        assert_eq!(test.until_latest("etcd"), 2);
    });
    assert_once_on_each_host(&restarts, "etcd");
    // The log has each value of the condition, of which polling could miss one.
    let logs = test.logs();
    assert!(logs.contains("Etcd: 2 nodes are at revision 1; 1 nodes are at revision 2"), "{logs}");
}

pub(crate) fn redeploy_all(test: &mut Scenario) {
    let next = KINDS.map(|(kind, _)| test.until_latest(kind) + 1);
    let restarts = test.restarts_in(|| {
        KINDS.iter().for_each(|(kind, _)| test.redeploy(kind));
        assert_eq!(KINDS.map(|(kind, _)| test.until_latest(kind)), next);
    });
    KINDS.iter().for_each(|(_, container)| assert_once_on_each_host(&restarts, container));
}

/// A wrong flag of etcd also takes the host's API server away.
pub(crate) fn take_back(test: &mut Scenario) {
    let manifests = || -> Vec<String> {
        test.bed.hosts.iter().map(|host| host.read("/etc/kubernetes/manifests/etcd.yaml")).collect()
    };
    let (before, good) = (manifests(), test.until_latest("etcd"));
    test.install(&["--restart-timeout=20s"]);
    let restarts = test.restarts_in(|| {
        test.patch("etcd", r#"{"arguments": {"no-such-flag": "1"}}"#);
        test.until_message("etcd", "NodeInstallerDegraded", "was not healthy within");
        eventually("the former manifests", manifests, |now| *now == before);
    });
    assert_eq!(test.condition("etcd", "NodeInstallerDegraded").0, "InstallerPodFailed");
    let [tried] = &restarts[..] else { panic!("only one host tries: {restarts:#?}") };
    let host = test.bed.hosts.iter().find(|host| host.name() == tried.host).expect("a host");
    let told = host.run(&format!("{BACK_UP} /home/core/after-failure"));
    assert!(told.contains(&format!("/etcd-pod-{good}\n")), "{told}");

    test.install(&[]);
    let restarts = test.restarts_in(|| {
        test.patch(
            "etcd",
            r#"{"arguments": {"no-such-flag": null, "quota-backend-bytes": "8589934592"}}"#,
        );
        assert_eq!(test.until_latest("etcd"), good + 2);
    });
    assert_once_on_each_host(&restarts, "etcd");
    assert!(manifests().iter().all(|text| text.contains("--quota-backend-bytes=8589934592")));
}

/// The section "Leave" of `docs/operator.md`.
pub(crate) fn leave(test: &mut Scenario) {
    test.uninstall();
    let restarts = test.restarts_in(|| {
        test.bed
            .type_in("kubectl get crd -o name | grep mainstay.internal | xargs -r kubectl delete");
        test.bed.type_in("kubectl delete namespace openshift-etcd --wait=false");
    });
    assert_eq!(restarts, []);
}
