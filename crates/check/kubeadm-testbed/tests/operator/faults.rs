//! Scenarios in which a fault must make the operator wait or refuse to act.

use std::thread;
use std::time::{Duration, Instant};

use mainstay_kubeadm_testbed::eventually;

use crate::fixture::OperatorFixture;

/// How long a test watches the files to confirm that the operator leaves them unchanged.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(15);
/// Kills a member, after stopping the kubelet so that the member stays down.
const KILL_MEMBER: &str = "systemctl stop kubelet && pkill -9 -x etcd";
/// Creates the CRD by which an OpenShift cluster is detected.
const CREATE_OPENSHIFT_CRD: &str = "kubectl create -f - <<'END'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterversions.config.openshift.io
spec:
  group: config.openshift.io
  names: {kind: ClusterVersion, plural: clusterversions, singular: clusterversion}
  scope: Cluster
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
END";

/// Asserts that `/etc/kubernetes` is unchanged by `inject_fault` and for `duration` afterwards.
fn assert_files_unchanged(
    fixture: &OperatorFixture,
    duration: Duration,
    inject_fault: impl FnOnce(),
) {
    let read_files = || -> Vec<_> {
        fixture.testbed.hosts.iter().map(|host| host.read_files_under("/etc/kubernetes")).collect()
    };
    let original_files = read_files();
    inject_fault();

    let start = Instant::now();
    while start.elapsed() < duration {
        thread::sleep(Duration::from_secs(1));
        assert!(read_files() == original_files, "files changed after {:?}", start.elapsed());
    }
}

pub(crate) fn check_rollout_waits_for_nodes(fixture: &mut OperatorFixture) {
    let assert_rollout_waits_for = |message| {
        assert_files_unchanged(fixture, OBSERVATION_PERIOD, || {
            fixture.redeploy("etcd");
            fixture.wait_for_message("etcd", "RolloutWaiting", message);
        });
    };

    let restarts = fixture.restarts_during(|| {
        // Kill the agent too. Otherwise it could install the new revision for the stopped member.
        fixture.testbed.hosts[2]
            .run(&format!("{KILL_MEMBER} && pkill -9 -f '^(sh -c .*)?mainstay-operator'"));
        assert_rollout_waits_for("node-3");
        fixture.wait_for_message("etcd", "RolloutWaiting", "node-3 is not ready");
        fixture.wait_for_message("etcd", "EtcdMembersDegraded", "2 of 3 members");
        fixture.testbed.hosts[2].run("systemctl start kubelet");
        fixture.wait_for_latest_revision("etcd");

        fixture.testbed.run_as_admin("kubectl cordon node-2");
        assert_rollout_waits_for("node-2 is cordoned");
        fixture.testbed.run_as_admin("kubectl uncordon node-2");
        fixture.wait_for_latest_revision("etcd");
    });

    // There is one restart fewer if the revision arrives while the killed member is still down.
    assert!(matches!(restarts.len(), 5 | 6), "{restarts:#?}");
}

pub(crate) fn check_outages_change_no_files(fixture: &mut OperatorFixture) {
    let testbed = &fixture.testbed;
    assert_files_unchanged(fixture, Duration::from_secs(300), || {
        for host in &testbed.hosts[1..] {
            host.run(KILL_MEMBER);
        }
    });

    assert_files_unchanged(fixture, Duration::from_secs(60), || {
        for host in &testbed.hosts[1..] {
            host.run("systemctl start kubelet");
        }
        for host_index in 0..3 {
            testbed.wait_for_api(host_index);
        }
        testbed.set_network_connected(0, false);
        fixture.redeploy("etcd");
    });

    testbed.set_network_connected(0, true);
    fixture.wait_for_latest_revision("etcd");
}

pub(crate) fn check_unsupported_clusters(fixture: &mut OperatorFixture) {
    let assert_operator_refuses = |message: &str| {
        fixture.install_operator_on(2, &[]);
        assert_files_unchanged(fixture, OBSERVATION_PERIOD, || {
            eventually(message, || fixture.operator_logs(), |logs| logs.contains(message));
        });
        assert!(!fixture.testbed.hosts[2].path("/etc/kubernetes/static-pod-resources").exists());
        let objects = fixture.testbed.run_as_admin("kubectl get crd,namespace -o name");
        assert!(!objects.contains("mainstay") && !objects.contains("openshift-etcd"), "{objects}");
        fixture.uninstall();
    };

    fixture.testbed.run_as_admin(CREATE_OPENSHIFT_CRD);
    assert_operator_refuses("this is OpenShift");
    fixture
        .testbed
        .run_as_admin("kubectl delete crd --ignore-not-found clusterversions.config.openshift.io");

    let point_api_server_at_etcd = |address: &str| {
        let initial_restart_count = fixture.testbed.restarts().len();
        fixture.restarts_during(|| {
            let script = format!("s#etcd-servers=.*#etcd-servers=https://{address}:2379#");
            fixture.testbed.hosts[2].edit_manifest("kube-apiserver", &script);
            eventually(
                "the restart",
                || fixture.testbed.restarts().len(),
                |count| *count > initial_restart_count,
            );
        });
    };
    point_api_server_at_etcd(fixture.testbed.hosts[0].address());
    assert_operator_refuses("etcd is external");
    point_api_server_at_etcd("127.0.0.1");
}
