//! Installation, redeployment and removal.

use mainstay_kubeadm_testbed::{Away, Host, eventually};

use crate::kit::{BACK_UP, KINDS, Scenario};

/// Checks that a container has restarted once on each host.
fn assert_once_on_each_host(test: &Scenario, restarts: &[Away], container: &str) {
    let chosen = restarts.iter().filter(|away| away.container == container);
    let mut hosts: Vec<&str> = chosen.map(|away| &*away.host).collect();
    hosts.sort_unstable();
    assert_eq!(hosts, test.bed.hosts.iter().map(Host::name).collect::<Vec<_>>(), "{container}");
}

pub(crate) fn install(test: &mut Scenario) {
    let refused = test.bed.hosts[0].run(&format!("! {BACK_UP} /root/too-early 2>&1"));
    assert!(refused.contains("use kubeadm-backup.sh"), "{refused}");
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

/// Returns the ids that the kubelets have given to the pods of etcd.
fn pod_ids(test: &Scenario) -> Vec<String> {
    let list = |host: &Host| host.run("ls /var/log/pods | grep ^kube-system_etcd-");
    test.bed.hosts.iter().map(list).collect()
}

pub(crate) fn redeploy_etcd(test: &mut Scenario) {
    assert_new_cluster_is_refused(test);
    let pods = pod_ids(test);
    let restarts = test.restarts_in(|| {
        test.redeploy("etcd");
        assert_eq!(test.until_latest("etcd"), 2);
    });
    assert_once_on_each_host(test, &restarts, "etcd");
    assert_eq!(pod_ids(test), pods, "a new pod would keep its member away for most of a minute");
    // The log has each value of the condition, of which polling could miss one.
    let logs = test.logs();
    let half_done = "2 nodes are at revision 1; 1 nodes are at revision 2";
    assert!(test.bed.hosts.len() != 3 || logs.contains(half_done), "{logs}");
}

/// The runbook's defragmentation. `oc rsh` is `kubectl exec` with a terminal.
pub(crate) fn defragment(test: &mut Scenario) {
    let list = || test.bed.type_in("kubectl get pods -n openshift-etcd -o wide | grep etcd");
    let is_whole = |list: &String| list.lines().filter(|pod| pod.contains(" 1/1 ")).count() == 3;
    let list = eventually("three pods", list, |list| is_whole(list) && !list.contains("operator"));
    for pod in list.lines().filter_map(|line| line.split(' ').next()) {
        let rsh =
            |line| test.bed.type_in(&format!("kubectl exec -n openshift-etcd {pod} -- {line}"));
        assert_eq!(rsh("etcdctl endpoint status --cluster -w table").matches(":2379").count(), 3);
        let told = rsh("/bin/sh -ec 'unset ETCDCTL_ENDPOINTS; \
             etcdctl --command-timeout=30s --endpoints=https://localhost:2379 defrag; \
             etcdctl endpoint status -w table --cluster; etcdctl alarm list; etcdctl alarm disarm'");
        assert!(
            told.contains("Finished defragmenting etcd member[https://localhost:2379]"),
            "{told}"
        );
    }
}

/// No member is stopped for a flag that it would refuse.
pub(crate) fn refuse_flag(test: &mut Scenario) {
    let members = || test.bed.hosts.iter().map(|host| host.pids("etcd")).collect::<Vec<_>>();
    let before = members();
    test.patch("etcd", r#"{"arguments": {"no-such-flag": "1"}}"#);
    let error = "flag provided but not defined: -no-such-flag";
    test.until_message("etcd", "NodeInstallerDegraded", error);
    assert_eq!(members(), before);
    test.patch("etcd", r#"{"arguments": null}"#);
    test.until_condition("etcd", "NodeInstallerDegraded", ("AsExpected", ""));
    test.until_latest("etcd");
}

pub(crate) fn redeploy_all(test: &mut Scenario) {
    let next = KINDS.map(|(kind, _)| test.until_latest(kind) + 1);
    let restarts = test.restarts_in(|| {
        KINDS.iter().for_each(|(kind, _)| test.redeploy(kind));
        assert_eq!(KINDS.map(|(kind, _)| test.until_latest(kind)), next);
    });
    KINDS.iter().for_each(|(_, container)| assert_once_on_each_host(test, &restarts, container));
}

/// A member that cannot start also takes the host's API server away.
pub(crate) fn take_back(test: &mut Scenario) {
    let manifests = || -> Vec<String> {
        test.bed.hosts.iter().map(|host| host.read("/etc/kubernetes/manifests/etcd.yaml")).collect()
    };
    let before = manifests();
    let good = test.until_latest("etcd");
    test.install(&["--restart-timeout=90s"]);
    let restarts = test.restarts_in(|| {
        test.patch("etcd", r#"{"arguments": {"peer-cert-file": "/nowhere.crt"}}"#);
        test.until_message("etcd", "NodeInstallerDegraded", "was not healthy within");
        let (_, message) = test.condition("etcd", "NodeInstallerDegraded");
        assert!(message.contains("/nowhere.crt"), "the member's own error: {message}");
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
            r#"{"arguments": {"peer-cert-file": null, "quota-backend-bytes": "8589934592"}}"#,
        );
        assert_eq!(test.until_latest("etcd"), good + 2);
    });
    assert_once_on_each_host(test, &restarts, "etcd");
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
