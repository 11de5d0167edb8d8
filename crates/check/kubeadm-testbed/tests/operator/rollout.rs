//! Scenarios for installing the operator, redeploying components, and removing the operator.

use mainstay_kubeadm_testbed::{ComponentOutage, KubeadmHost, eventually};

use crate::fixture::{BACKUP_COMMAND, KINDS, NOT_DEGRADED, OperatorFixture};

/// Checks that a container has restarted once on each host.
fn assert_restarted_once_per_host(
    fixture: &OperatorFixture,
    restarts: &[ComponentOutage],
    container: &str,
) {
    let container_restarts = restarts.iter().filter(|outage| outage.container == container);
    let mut hosts: Vec<&str> = container_restarts.map(|outage| &*outage.host).collect();
    hosts.sort_unstable();
    assert_eq!(
        hosts,
        fixture.testbed.hosts.iter().map(KubeadmHost::name).collect::<Vec<_>>(),
        "{container}"
    );
}

pub(crate) fn install_operator(fixture: &mut OperatorFixture) {
    let error_output =
        fixture.testbed.hosts[0].run(&format!("! {BACKUP_COMMAND} /root/too-early 2>&1"));
    assert!(error_output.contains("use kubeadm-backup.sh"), "{error_output}");

    let restarts = fixture.restarts_during(|| {
        fixture.install_operator(&[]);
        assert_eq!(KINDS.map(|(kind, _)| fixture.wait_for_latest_revision(kind)), [1; 4]);
    });
    assert_eq!(restarts, []);
    fixture.testbed.run_as_admin("kubectl get priorityclass openshift-user-critical");

    let output =
        fixture.testbed.hosts[0].run(&format!("{BACKUP_COMMAND} /home/core/assets/backup"));
    for (_, name) in KINDS {
        let expected_line =
            format!("found latest {name}-pod: /etc/kubernetes/static-pod-resources/{name}-pod-1\n");
        assert!(output.contains(&expected_line), "{output}");
    }
}

/// Asserts that the API rejects flags that would make a member bootstrap a new cluster.
fn assert_bootstrap_flags_are_rejected(fixture: &OperatorFixture) {
    let path = "/apis/mainstay.internal/v1/etcds/cluster?dryRun=All";
    for (flag, expected) in [("data-dir", 422), ("force-new-cluster", 422), ("log-level", 200)] {
        let patch = format!(r#"{{"spec": {{"arguments": {{"{flag}": "1"}}}}}}"#);
        let send_patch = || {
            fixture.testbed.connect_to_balancer().request(
                "PATCH",
                path,
                "application/merge-patch+json",
                &patch,
            )
        };
        let fetch_status = || send_patch().map_or(0, |response| response.status);
        let status = eventually(flag, fetch_status, |status| matches!(status, 200 | 422));
        assert_eq!(status, expected, "{flag}");
    }
}

/// Returns the IDs that the kubelets have assigned to the etcd pods.
fn etcd_pod_ids(fixture: &OperatorFixture) -> Vec<String> {
    let list_pod_dirs = |host: &KubeadmHost| host.run("ls /var/log/pods | grep ^kube-system_etcd-");
    fixture.testbed.hosts.iter().map(list_pod_dirs).collect()
}

pub(crate) fn redeploy_etcd(fixture: &mut OperatorFixture) {
    assert_bootstrap_flags_are_rejected(fixture);

    let original_pod_ids = etcd_pod_ids(fixture);
    let restarts = fixture.restarts_during(|| {
        fixture.redeploy("etcd");
        assert_eq!(fixture.wait_for_latest_revision("etcd"), 2);
    });

    assert_restarted_once_per_host(fixture, &restarts, "etcd");
    assert_eq!(
        etcd_pod_ids(fixture),
        original_pod_ids,
        "recreating a pod takes its member down for almost a minute"
    );

    // Look for the intermediate progress message in the log, because polling could miss it.
    let logs = fixture.operator_logs();
    let progress_message = "2 nodes are at revision 1; 1 nodes are at revision 2";
    assert!(fixture.testbed.hosts.len() != 3 || logs.contains(progress_message), "{logs}");
}

/// Follows the defragmentation runbook, with `kubectl exec` in place of `oc rsh`.
pub(crate) fn defragment(fixture: &mut OperatorFixture) {
    let list_pods =
        || fixture.testbed.run_as_admin("kubectl get pods -n openshift-etcd -o wide | grep etcd");
    let are_all_ready =
        |pods: &String| pods.lines().filter(|pod| pod.contains(" 1/1 ")).count() == 3;
    let pods = eventually("three pods", list_pods, |pods| {
        are_all_ready(pods) && !pods.contains("operator")
    });

    for pod in pods.lines().filter_map(|line| line.split(' ').next()) {
        let exec_in_pod = |command| {
            fixture
                .testbed
                .run_as_admin(&format!("kubectl exec -n openshift-etcd {pod} -- {command}"))
        };
        assert_eq!(
            exec_in_pod("etcdctl endpoint status --cluster -w table").matches(":2379").count(),
            3
        );
        let output = exec_in_pod(
            "/bin/sh -ec 'unset ETCDCTL_ENDPOINTS; \
             etcdctl --command-timeout=30s --endpoints=https://localhost:2379 defrag; \
             etcdctl endpoint status -w table --cluster; etcdctl alarm list; etcdctl alarm disarm'",
        );
        assert!(
            output.contains("Finished defragmenting etcd member[https://localhost:2379]"),
            "{output}"
        );
    }
}

/// The operator must not stop any member to apply a flag that etcd would reject.
pub(crate) fn reject_unknown_flag(fixture: &mut OperatorFixture) {
    let list_member_pids =
        || fixture.testbed.hosts.iter().map(|host| host.pids("etcd")).collect::<Vec<_>>();
    let original_pids = list_member_pids();

    fixture.patch_spec("etcd", r#"{"arguments": {"no-such-flag": "1"}}"#);
    let expected_error = "flag provided but not defined: -no-such-flag";
    fixture.wait_for_message("etcd", "NodeInstallerDegraded", expected_error);
    assert_eq!(list_member_pids(), original_pids);

    fixture.patch_spec("etcd", r#"{"arguments": null}"#);
    fixture.wait_for_condition("etcd", "NodeInstallerDegraded", NOT_DEGRADED);
    fixture.wait_for_latest_revision("etcd");
}

pub(crate) fn redeploy_all(fixture: &mut OperatorFixture) {
    let next_revisions = KINDS.map(|(kind, _)| fixture.wait_for_latest_revision(kind) + 1);
    let restarts = fixture.restarts_during(|| {
        for (kind, _) in KINDS {
            fixture.redeploy(kind);
        }
        assert_eq!(KINDS.map(|(kind, _)| fixture.wait_for_latest_revision(kind)), next_revisions);
    });

    for (_, container) in KINDS {
        assert_restarted_once_per_host(fixture, &restarts, container);
    }
}

/// A static pod revision that cannot start must be reverted, even though its failure also takes
/// down the host's API server.
pub(crate) fn revert_failed_revision(fixture: &mut OperatorFixture) {
    let read_manifests = || -> Vec<String> {
        fixture
            .testbed
            .hosts
            .iter()
            .map(|host| host.read("/etc/kubernetes/manifests/etcd.yaml"))
            .collect()
    };
    let original_manifests = read_manifests();
    let good_revision = fixture.wait_for_latest_revision("etcd");

    fixture.install_operator(&["--restart-timeout=90s"]);
    let restarts = fixture.restarts_during(|| {
        fixture.patch_spec("etcd", r#"{"arguments": {"peer-cert-file": "/nowhere.crt"}}"#);
        fixture.wait_for_message("etcd", "NodeInstallerDegraded", "was not healthy within");
        let message = fixture.condition("etcd", "NodeInstallerDegraded").message;
        assert!(message.contains("/nowhere.crt"), "the member's own error: {message}");
        eventually("the former manifests", read_manifests, |manifests| {
            *manifests == original_manifests
        });
    });

    assert_eq!(fixture.condition("etcd", "NodeInstallerDegraded").reason, "InstallerPodFailed");
    let [failed_restart] = &restarts[..] else { panic!("only one host tries: {restarts:#?}") };
    let host = fixture
        .testbed
        .hosts
        .iter()
        .find(|host| host.name() == failed_restart.host)
        .expect("the host exists");
    let output = host.run(&format!("{BACKUP_COMMAND} /home/core/after-failure"));
    assert!(output.contains(&format!("/etcd-pod-{good_revision}\n")), "{output}");

    // A corrected revision then rolls out to every host.
    fixture.install_operator(&[]);
    let restarts = fixture.restarts_during(|| {
        fixture.patch_spec(
            "etcd",
            r#"{"arguments": {"peer-cert-file": null, "quota-backend-bytes": "8589934592"}}"#,
        );
        assert_eq!(fixture.wait_for_latest_revision("etcd"), good_revision + 2);
    });
    assert_restarted_once_per_host(fixture, &restarts, "etcd");
    assert!(read_manifests().iter().all(|text| text.contains("--quota-backend-bytes=8589934592")));
}

/// Removes the operator as described in `docs/kubernetes/operator.md`. Nothing may restart.
pub(crate) fn remove_operator(fixture: &mut OperatorFixture) {
    fixture.uninstall();
    let restarts = fixture.restarts_during(|| {
        fixture.testbed.run_as_admin(
            "kubectl get crd -o name | grep mainstay.internal | xargs -r kubectl delete",
        );
        fixture.testbed.run_as_admin("kubectl delete namespace openshift-etcd --wait=false");
    });
    assert_eq!(restarts, []);
}
