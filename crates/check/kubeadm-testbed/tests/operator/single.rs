//! The procedures of `docs/kubeadm.md`, on a cluster of one host.

use mainstay_kubeadm_testbed::eventually;

use crate::kit::{Scenario, say};

/// `kubeadm-backup.sh`. Our etcdctl lowers its priority, and then connects slowly on a busy machine.
const BACK_UP: &str = "ETCDCTL_DIAL_TIMEOUT=5m ETCDCTL_COMMAND_TIMEOUT=10m \
    ETCDCTL_KEEPALIVE_TIMEOUT=5m kubeadm-backup.sh";
/// The hosts have no CoreDNS, and are no supported system.
const UPGRADE: &str = "kubeadm upgrade apply v1.34.3 --yes \
    --ignore-preflight-errors=SystemVerification,CoreDNSUnsupportedPlugins,CoreDNSMigration";

/// Names an image of etcd in kubeadm's configuration.
fn configure_image(test: &Scenario, image: &str) {
    let (repository, tag) = image.split_once("/etcd:").expect("an image of etcd");
    test.bed.type_in(&format!(
        "KUBE_EDITOR=\"sed -i -E '/ local:/,/imageTag/{{s#(imageRepository:).*#\\1 {repository}#; \
         s#(imageTag:).*#\\1 {tag}#}}'\" kubectl -n kube-system edit configmap kubeadm-config"
    ));
}

/// Waits until the pod of etcd is ready with this image.
fn until_image(test: &Scenario, image: &str) {
    let look = || {
        let pod = test.get("/api/v1/namespaces/kube-system/pods/etcd-node-1");
        pod["status"]["containerStatuses"][0].clone()
    };
    eventually(image, look, |status| status["image"] == image && status["ready"] == true);
}

/// Runs `kubeadm upgrade`, which writes the manifests anew. A first attempt may come too early.
pub(crate) fn upgrade(test: &Scenario, flags: &str) {
    let run = || {
        test.bed.hosts[0].shell(&format!("{UPGRADE} {flags}")).output().expect("the script runs")
    };
    eventually("kubeadm upgrade", run, |told| told.status.success());
}

/// Starts a pod, and waits until its process runs. `seconds` tells the process from others.
fn run_pod(test: &Scenario, seconds: u32) {
    test.bed.type_in(&format!(
        "kubectl run pod-{seconds} --image=localhost/realkube/pause:3.10.1 --command -- sleep {seconds}"
    ));
    let process = || test.bed.hosts[0].pids(&format!("sleep {seconds}"));
    eventually("the process of a new pod", process, |pids| !pids.is_empty());
}

pub(crate) fn swap(test: &mut Scenario) {
    let image = test.bed.our_image();
    configure_image(test, image);
    test.restarts_in(|| {
        test.bed.hosts[0].edit_manifest("etcd", &format!("s#image: .*#image: {image}#"));
        until_image(test, image);
    });
    let told = test.bed.type_in(
        "echo copied >sent && kubectl cp sent kube-system/etcd-node-1:/tmp/file && \
         kubectl -n kube-system exec etcd-node-1 -- sh -c 'ls /tmp | grep -x file' && \
         kubectl cp kube-system/etcd-node-1:/tmp/file fetched >/dev/null && cat fetched",
    );
    assert_eq!(told, "file\ncopied\n");
}

pub(crate) fn restore(test: &mut Scenario) {
    test.end_load();
    test.bed.type_in("kubectl patch node node-1 -p '{\"spec\": {\"taints\": null}}'");
    test.create_secret("before");
    test.bed.hosts[0].run(&format!("{BACK_UP} /root/etcd.db"));
    // The kubelet sees a revision that the restored cluster would not reach by itself in a test.
    test.bed.hosts[0].run(
        "etcdctl --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/server.crt \
         --key=/etc/kubernetes/pki/etcd/server.key check perf --load=s >/dev/null || true",
    );
    test.create_secret("after");
    let [before, after] = ["before", "after"].map(|name| {
        let secret = test.get(&format!("/api/v1/namespaces/default/secrets/{name}"));
        let version = secret["metadata"]["resourceVersion"].as_str();
        version.and_then(|digits| digits.parse::<u64>().ok()).expect("a revision")
    });
    assert!(after > before + 1_000, "{before}, then {after}");
    run_pod(test, 100_001);

    say(&test.bed.hosts[0].run("kubeadm-restore.sh /root/etcd.db"));
    assert!(test.has_secret(0, "before") && !test.has_secret(0, "after"));
    run_pod(test, 100_002);
    eventually(
        "the end of a later pod",
        || test.bed.hosts[0].pids("sleep 100001"),
        String::is_empty,
    );

    test.create_secret("since");
    test.new_load();
    upgrade(test, "");
    assert_restored(test);
}

fn assert_restored(test: &Scenario) {
    assert_eq!(["before", "after", "since"].map(|it| test.has_secret(0, it)), [true, false, true]);
}

pub(crate) fn reboot(test: &mut Scenario) {
    test.bed.power_off(0);
    test.bed.power_on(0);
    assert_restored(test);
}

/// The restore of the tutorials, which the operator reports and `kubeadm-restore.sh` makes final.
pub(crate) fn short_restore(test: &mut Scenario) {
    let condition = "DataPathDegraded";
    let other = "/var/lib/etcd-from-backup";
    assert_eq!(test.condition("etcd", condition).0, "AsExpected");
    test.end_load();
    let host = &test.bed.hosts[0];
    host.run(&format!("{BACK_UP} /root/second.db"));
    let restore = format!("etcdctl snapshot restore --data-dir {other} /root/second.db");
    let shown = host.run(&format!("script -qec '{restore}' /dev/null"));
    assert!(shown.contains("`kubeadm upgrade` would silently revert to the old data"), "{shown}");
    host.edit_manifest("etcd", &format!("s# path: /var/lib/etcd$# path: {other}#"));
    test.until_message("etcd", condition, &format!("node-1 has its data in {other}"));
    let shown = || host.run("etcd-processes.sh");
    eventually("the path on the host", shown, |shown| shown.contains(&format!("\t{other}\t")));

    test.create_secret("elsewhere");
    host.run(&format!("{BACK_UP} /root/third.db && kubeadm-restore.sh /root/third.db"));
    test.until_condition("etcd", condition, ("AsExpected", ""));
    assert!(test.has_secret(0, "elsewhere") && !host.path(other).join("member").exists());
    test.new_load();
}

pub(crate) fn go_back(test: &mut Scenario) {
    configure_image(test, test.bed.first_image());
    test.bed.hosts[0].run(
        "kubectl -n kube-system get configmap kubeadm-config \
         -o jsonpath='{.data.ClusterConfiguration}' >back.yaml && \
         kubeadm init phase etcd local --config back.yaml",
    );
    until_image(test, test.bed.first_image());
    assert!(test.has_secret(0, "since"));
}

pub(crate) fn reset(test: &mut Scenario) {
    test.end_load();
    let host = &test.bed.hosts[0];
    host.run(
        "mkdir /etc/kubernetes/encryption && echo old >/etc/kubernetes/encryption/config.yaml",
    );
    let archive = host.files("/var/lib/etcd-archive");
    host.run("kubeadm reset --force");
    assert!(host.files("/var/lib/etcd-archive") == archive);
    test.bed.init(test.bed.our_image());
    test.install(&[]);
    assert_eq!(test.until_latest("etcd"), 1);
    assert_eq!(test.condition("etcd", "NodeInstallerDegraded").0, "AsExpected");
    host.run("cd /etc/kubernetes && test ! -e encryption && test -f former-cluster-*/encryption/*");
    test.new_load();
}
