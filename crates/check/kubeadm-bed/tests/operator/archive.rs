//! The procedures of `docs/archive.md`: one patch, an undo, and a restore by one command.

use mainstay_kubeadm_bed::eventually;

use crate::kit::{Scenario, say};

/// Each host has an archive of its own there.
const URL: &str = "file:///var/lib/etcd/archive";
/// The environment in which the tools reach this host's member and its archive.
const TOOLS: &str = "cd /etc/kubernetes/pki/etcd && export ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=server.crt \
    ETCDCTL_KEY=server.key ETCD_ARCHIVE_KEYS=archive-keys.yaml ETCDCTL_DIAL_TIMEOUT=5m \
    ETCDCTL_COMMAND_TIMEOUT=5m ETCDCTL_KEEPALIVE_TIMEOUT=5m";

const SHOP: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Secret
metadata: {name: db, namespace: shop}
stringData: {password: plain-canary}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: carts.example.org}
spec:
  group: example.org
  names: {kind: Cart, plural: carts}
  scope: Namespaced
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
"#;
const CART: &str =
    "{apiVersion: example.org/v1, kind: Cart, metadata: {name: one, namespace: shop}}";
const OBJECTS: [&str; 4] = [
    "/api/v1/namespaces/shop",
    "/api/v1/namespaces/shop/secrets/db",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/carts.example.org",
    "/apis/example.org/v1/namespaces/shop/carts/one",
];

pub(crate) fn turn_on(test: &mut Scenario) {
    test.patch("etcd", &format!(r#"{{"archive": {{"url": "{URL}"}}}}"#));
    eventually(
        "the request",
        || test.status("etcd")["observedRequest"].to_string(),
        |it| it.contains(URL),
    );
    test.until_latest("etcd");
    for host in &test.bed.hosts {
        eventually(
            "a verification",
            || host.log("etcd-operator"),
            |log| log.contains("archive is verified"),
        );
    }
    test.until_condition("etcd", "ArchiveDegraded", ("AsExpected", ""));
    // What kubeadm would write at an upgrade.
    let line = "kubectl -n kube-system get configmap kubeadm-config -o jsonpath='{.data.ClusterConfiguration}' \
         >kept.yaml && kubeadm init phase etcd local --config kept.yaml --dry-run >/dev/null && \
         cat /etc/kubernetes/tmp/kubeadm-init-dryrun*/etcd.yaml";
    eventually(
        "the flag of kubeadm",
        || test.bed.hosts[0].run(line),
        |text| text.contains(&format!("--archive-url={URL}")),
    );
}

pub(crate) fn turn_off(test: &mut Scenario) {
    test.patch("etcd", r#"{"archive": null}"#);
    let look = || test.get("/api/v1/namespaces/kube-system/configmaps/kubeadm-config").to_string();
    eventually("a configuration for Go's etcd", look, |text| !text.contains("archive-url"));
    eventually(
        "the request",
        || test.status("etcd")["observedRequest"].to_string(),
        |it| !it.contains(URL),
    );
    test.until_latest("etcd");
    assert!(!test.bed.hosts[0].read("/etc/kubernetes/manifests/etcd.yaml").contains("--archive"));
}

/// Returns a time at which the first host has applied everything that was acknowledged.
fn moment(test: &Scenario) -> String {
    test.etcdctl("get health");
    let time = jiff::Timestamp::now();
    eventually("a later time", jiff::Timestamp::now, |now| {
        now.as_millisecond() > time.as_millisecond() + 1
    });
    format!("{time:.3}")
}

/// Waits until the first host's archive goes beyond a time.
fn until_archived(test: &Scenario, time: &str) {
    let status =
        || test.bed.hosts[0].run(&format!("{TOOLS} && etcdutl archive status {URL} -w json"));
    eventually(time, status, |all| all.rsplit_once(r#""to":""#).is_some_and(|(_, to)| to > time));
}

pub(crate) fn undo(test: &mut Scenario) {
    for objects in [SHOP, CART] {
        test.bed.type_in(&format!("kubectl apply -f - <<'END'\n{objects}\nEND"));
    }
    let uids = || OBJECTS.map(|path| test.get(path)["metadata"]["uid"].take());
    let (before, time) = (uids(), moment(test));
    test.bed.type_in(
        "kubectl delete --ignore-not-found --timeout=10m namespace/shop crd/carts.example.org",
    );
    test.create_secret("meanwhile");
    let revision =
        test.get("/api/v1/namespaces/default/secrets/meanwhile")["metadata"]["resourceVersion"]
            .take();
    test.etcdctl(&format!("compact --physical {}", revision.as_str().expect("a revision")));
    until_archived(test, &moment(test));
    let (host, keys) = (
        &test.bed.hosts[0],
        "--match '/registry/*/shop/*' --match /registry/namespaces/shop --match '*/carts.example.org'",
    );
    let changes =
        host.run(&format!("{TOOLS} && etcdutl archive changes {URL} --since {time} {keys}"));
    assert!(changes.contains("deleted  /registry/secrets/shop/db\n"), "{changes}");
    say(&host
        .run(&format!("{TOOLS} && etcdctl archive undo {URL} --to-time {time} {keys} --apply")));
    assert_eq!(uids(), before);
    // The controllers take the namespace for a living one.
    test.bed.type_in("kubectl -n shop delete --ignore-not-found serviceaccount default");
    test.get("/api/v1/namespaces/shop/serviceaccounts/default");
    assert_eq!(uids(), before);
    assert!(test.has_secret(0, "meanwhile"));
    host.run("! grep -rq plain-canary /var/lib/etcd/archive");
}

/// Restores the state from before `mistake`.
pub(crate) fn restore(test: &mut Scenario, mistake: impl FnOnce(&mut Scenario)) {
    test.create_secret("archived");
    let time = moment(test);
    test.create_secret("too-late");
    mistake(test);
    test.end_load();
    until_archived(test, &time);
    let hosts = &test.bed.hosts;
    say(&hosts[0].run(&format!("cluster-restore.sh --archive --to-time {time}")));
    assert_eq!(test.etcdctl("member list").matches(" false").count(), hosts.len());
    for (n, host) in hosts.iter().enumerate() {
        assert!(test.has_secret(n, "archived") && !test.has_secret(n, "too-late"));
        let name = format!("restored-{n}");
        test.create_secret(&format!("{name} --server=https://{}:6443", host.address()));
        assert!((0..hosts.len()).all(|reader| test.has_secret(reader, &name)));
    }
    until_archived(test, &moment(test));
    test.new_load();
}
