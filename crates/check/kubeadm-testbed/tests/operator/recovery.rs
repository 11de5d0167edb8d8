//! Backups, the restore, and replacement of a lost host.

use std::fs;

use mainstay_kubeadm_testbed::{Host, eventually};

use crate::kit::{BACK_UP, KINDS, Scenario, say};

/// Directory of the backup on the recovery host, as in the runbook.
const BACKUP: &str = "/home/core/backup";
const SCHEDULED: &str = "/var/lib/etcd-backups";

/// Returns the ids of the members that vote.
fn voters(test: &Scenario) -> Vec<String> {
    let list = test.etcdctl("member list");
    let voters = list.lines().filter(|line| line.ends_with(" false") && line.contains(" started"));
    voters.filter_map(|line| line.split(',').next().map(str::to_owned)).collect()
}

/// Copies a directory from one host to another.
fn copy(test: &Scenario, from: (usize, &str), to: (usize, &str)) {
    let [from, to] = [from, to].map(|(n, path)| test.bed.hosts[n].path(path));
    test.bed.type_in(&format!("cp -aT '{}' '{}'", from.display(), to.display()));
}

/// Makes the backup for [`restore`] by hand.
pub(crate) fn back_up(test: &Scenario) {
    test.create_secret("before");
    assert!(test.has_secret(0, "before"));
    test.bed.hosts[0].run(&format!("{BACK_UP} {BACKUP}"));
}

/// Lets each host make backups until it removes one. [`restore`] gets a backup of another host.
pub(crate) fn scheduled_backups(test: &mut Scenario) {
    let list = |host: &Host| -> Vec<String> {
        let entries = fs::read_dir(host.path(SCHEDULED)).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| !name.starts_with('.')).collect()
    };
    test.create_secret("before");
    test.patch("etcd", r#"{"backup": {"every": "1s", "keep": 2}}"#);
    for host in &test.bed.hosts {
        let made = || host.log("etcd-operator").matches("verified").count();
        eventually(
            "retention",
            || (made(), list(host).len()),
            |(made, kept)| *made > 2 && *kept == 2,
        );
    }
    test.patch("etcd", r#"{"backup": {"every": "24h", "keep": 15}}"#);
    let newest = list(&test.bed.hosts[1]).into_iter().max().expect("two backups");
    copy(test, (1, &format!("{SCHEDULED}/{newest}")), (0, BACKUP));
}

/// Steps 4 to 13 of the runbook, with the patches of the first `kinds` components.
pub(crate) fn restore(test: &mut Scenario, kinds: usize) {
    test.create_secret("after");
    test.end_load();
    let hosts = &test.bed.hosts;
    // Step 4. The files have kubeadm's names.
    for host in &hosts[1..] {
        host.run("cd /etc/kubernetes/manifests && mv etcd.yaml kube-apiserver.yaml /tmp");
    }
    for (host, name) in
        hosts[1..].iter().flat_map(|host| [(host, "etcd"), (host, "kube-apiserver")])
    {
        eventually(name, || host.pids(name), String::is_empty);
    }
    // On the third host the human forgets this command.
    hosts[1].run("mv /var/lib/etcd/ /tmp");
    // Steps 7 to 9.
    say(&hosts[0].run(&format!("/usr/local/bin/cluster-restore.sh {BACKUP}")));
    // Step 8 is not needed, so the third host goes without it.
    hosts[..2].iter().for_each(|host| drop(host.run("systemctl restart kubelet.service")));
    let pods = || test.bed.type_in("kubectl get pods -n openshift-etcd | grep etcd");
    let first = "etcd-node-1 ";
    eventually("one pod", pods, |pods| pods.lines().count() == 1 && pods.starts_with(first));
    let member = hosts[0].pids("etcd");
    assert_eq!(voters(test).len(), 1);
    // The backup may contain the short schedule that made it.
    test.patch("etcd", r#"{"backup": null}"#);
    // Steps 10 to 12.
    for (at, (kind, name)) in KINDS.iter().enumerate().take(kinds) {
        let has =
            |host: &Host| host.path(&format!("/etc/kubernetes/manifests/{name}.yaml")).exists();
        assert!(at >= 2 || !hosts[1..].iter().any(has), "{name} is back before its patch");
        // A patch counts only for a manifest that the agent has missed before.
        for host in hosts.iter().filter(|host| !has(host)) {
            let note = format!("/etc/kubernetes/static-pod-resources/{name}-missing");
            let is_past = |at: i64| at < jiff::Timestamp::now().as_second();
            eventually(&note, || host.read(&note), |at| at.parse().is_ok_and(is_past));
        }
        test.redeploy(kind);
        test.until_latest(kind);
        assert_eq!(hosts[0].pids("etcd"), member, "the member under the only API server runs on");
    }
    // Step 13.
    eventually("three pods", pods, |pods| pods.matches("Running").count() == 3);
    assert_eq!(voters(test).len(), 3);
    hosts[2].run("test -f /var/lib/etcd/replaced-*/member/snap/db");
    for (n, host) in hosts.iter().enumerate() {
        assert!(test.has_secret(n, "before") && !test.has_secret(n, "after"));
        // The other API servers must be able to read what this one writes.
        let name = format!("through-{n}");
        let server = host.address();
        test.create_secret(&format!("{name} --server=https://{server}:6443"));
        assert!((0..3).all(|reader| test.has_secret(reader, &name)));
    }
    test.new_load();
}

pub(crate) fn replace_host(test: &mut Scenario) {
    let before = voters(test);
    test.bed.lose(2);
    test.bed.type_in("kubectl delete node --ignore-not-found node-3");
    test.until_message("etcd", "EtcdMembersAvailable", "2 of 2 members");
    assert_eq!(voters(test).len(), 2);

    // The host gets the keys together with `pki`.
    test.bed.power_on(2);
    test.bed.join(2);
    test.install_on(2, &[]);
    for (kind, _) in KINDS {
        test.until_latest(kind);
    }
    let now = voters(test);
    assert!(now.len() == 3 && now != before, "{now:?} after {before:?}");
    assert!(test.has_secret(2, "before"));
}
