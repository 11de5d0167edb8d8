//! Faults in the cluster, for which the operator waits or refuses.

use std::thread;
use std::time::{Duration, Instant};

use mainstay_kubeadm_testbed::eventually;

use crate::kit::Scenario;

/// Time in which a waiting operator must change nothing.
const WATCHED: Duration = Duration::from_secs(15);
/// Ends a member so that it stays down.
const KILL_MEMBER: &str = "systemctl stop kubelet && pkill -9 -x etcd";
/// Creates the kind by which programs know OpenShift.
const OPENSHIFT: &str = "kubectl create -f - <<'END'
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

/// Checks that no file below `/etc/kubernetes` changes during `fault` and for `time` after it.
fn assert_files_stay(test: &Scenario, time: Duration, fault: impl FnOnce()) {
    let files =
        || -> Vec<_> { test.bed.hosts.iter().map(|host| host.files("/etc/kubernetes")).collect() };
    let before = files();
    fault();
    let begun = Instant::now();
    while begun.elapsed() < time {
        thread::sleep(Duration::from_secs(1));
        assert!(files() == before, "files changed after {:?}", begun.elapsed());
    }
}

pub(crate) fn rollout_waits(test: &mut Scenario) {
    let waits_for = |words| {
        assert_files_stay(test, WATCHED, || {
            test.redeploy("etcd");
            test.until_message("etcd", "RolloutWaiting", words);
        });
    };
    let restarts = test.restarts_in(|| {
        // The agent ends too, because it may redeploy its own member while that is down.
        test.bed.hosts[2]
            .run(&format!("{KILL_MEMBER} && pkill -9 -f '^(sh -c .*)?mainstay-operator'"));
        waits_for("node-3");
        test.until_message("etcd", "RolloutWaiting", "node-3 is not ready");
        test.until_message("etcd", "EtcdMembersDegraded", "2 of 3 members");
        test.bed.hosts[2].run("systemctl start kubelet");
        test.until_latest("etcd");

        test.bed.type_in("kubectl cordon node-2");
        waits_for("node-2 is cordoned");
        test.bed.type_in("kubectl uncordon node-2");
        test.until_latest("etcd");
    });
    // The kubelet stops no process if the revision arrives while the killed member is down.
    assert!(matches!(restarts.len(), 5 | 6), "{restarts:#?}");
}

pub(crate) fn files_stay(test: &mut Scenario) {
    let bed = &test.bed;
    assert_files_stay(test, Duration::from_secs(300), || {
        bed.hosts[1..].iter().for_each(|host| drop(host.run(KILL_MEMBER)));
    });
    assert_files_stay(test, Duration::from_secs(60), || {
        bed.hosts[1..].iter().for_each(|host| drop(host.run("systemctl start kubelet")));
        (0..3).for_each(|n| bed.wait_for_api(n));
        bed.set_plugged(0, false);
        test.redeploy("etcd");
    });
    bed.set_plugged(0, true);
    test.until_latest("etcd");
}

pub(crate) fn refusals(test: &mut Scenario) {
    let refuses = |words: &str| {
        test.install_on(2, &[]);
        assert_files_stay(test, WATCHED, || {
            eventually(words, || test.logs(), |logs| logs.contains(words));
        });
        assert!(!test.bed.hosts[2].path("/etc/kubernetes/static-pod-resources").exists());
        let objects = test.bed.type_in("kubectl get crd,namespace -o name");
        assert!(!objects.contains("mainstay") && !objects.contains("openshift-etcd"), "{objects}");
        test.uninstall();
    };
    test.bed.type_in(OPENSHIFT);
    refuses("this is OpenShift");
    test.bed.type_in("kubectl delete crd --ignore-not-found clusterversions.config.openshift.io");

    let use_etcd_at = |address: &str| {
        let before = test.bed.restarts().len();
        test.restarts_in(|| {
            let script = format!("s#etcd-servers=.*#etcd-servers=https://{address}:2379#");
            test.bed.hosts[2].edit_manifest("kube-apiserver", &script);
            eventually("the restart", || test.bed.restarts().len(), |now| *now > before);
        });
    };
    use_etcd_at(test.bed.hosts[0].address());
    refuses("etcd is external");
    use_etcd_at("127.0.0.1");
}
