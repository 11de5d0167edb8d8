//! The procedures of `docs/archive.md`: one patch, an undo, and a restore by one command.

use std::collections::BTreeSet;
use std::time::Instant;

use mainstay_kubeadm_testbed::eventually;

use crate::kit::{Scenario, say};

/// Each host has an archive of its own there.
const URL: &str = "file:///var/lib/etcd-archive";
/// The commands for this host's archive, with timeouts for a busy machine.
const ARCHIVE: &str =
    "etcdctl --dial-timeout=5m --command-timeout=5m --keepalive-timeout=5m --kubeadm archive";
/// ConfigMaps in the namespace that is deleted.
const CONFIG_MAPS: usize = 1000;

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
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: none}], nodeSelector: {nowhere: none}}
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
/// A StatefulSet whose owner is a Cart, so that its pod has two owners above it.
const OWNED: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  namespace: shop
  ownerReferences: [{apiVersion: example.org/v1, kind: Cart, name: one, uid: UID, controller: true}]
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: c, image: none}], nodeSelector: {nowhere: none}}
"#;
/// The lists that have the objects of the namespace.
const LISTS: [&str; 10] = [
    "/api/v1/namespaces/shop/secrets",
    "/api/v1/namespaces/shop/configmaps",
    "/api/v1/namespaces/shop/serviceaccounts",
    "/api/v1/namespaces/shop/services",
    "/api/v1/namespaces/shop/pods",
    "/apis/apps/v1/namespaces/shop/deployments",
    "/apis/apps/v1/namespaces/shop/replicasets",
    "/apis/apps/v1/namespaces/shop/statefulsets",
    "/apis/apps/v1/namespaces/shop/controllerrevisions",
    "/apis/example.org/v1/namespaces/shop/carts",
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

/// Types the commands of `docs/kubeadm.md`, twice as an administrator may.
pub(crate) fn turn_on_by_hand(test: &mut Scenario) {
    let page = include_str!("../../../../../docs/kubeadm.md");
    let section = page.split("\n## Continuous backup\n").nth(1).expect("the section");
    let commands = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh\n"));
    (0..2).for_each(|_| _ = test.bed.hosts[0].run(commands.expect("a block of commands")));
    until_restorable(test);
}

pub(crate) fn upgrade_with_patch(test: &mut Scenario) {
    crate::single::upgrade(test, "--patches /etc/kubernetes/patches");
    until_restorable(test);
}

/// kubeadm writes the manifest anew, and knows the operator's flags but not its volume.
pub(crate) fn lose_volume(test: &mut Scenario) {
    let host = &test.bed.hosts[0];
    let timelines =
        || host.run(&format!("{ARCHIVE} status -w json")).matches("\"timeline\"").count();
    let before = timelines();
    host.run(
        "kubectl -n kube-system get configmap kubeadm-config -o jsonpath='{.data.ClusterConfiguration}' \
         >kept.yaml && kubeadm init phase etcd local --config kept.yaml",
    );
    eventually(
        "a member without the volume",
        || host.log("etcd"),
        |log| log.contains("has disappeared"),
    );
    test.until_message("etcd", "ArchiveDegraded", "without the archive's volume");
    test.redeploy("etcd");
    test.until_latest("etcd");
    until_restorable(test);
    assert_eq!(timelines(), before);
}

/// Waits until the first host's member calls everything up to now restorable.
fn until_restorable(test: &Scenario) {
    let now = jiff::Timestamp::now().as_second() as f64;
    let line = "curl -s 127.0.0.1:2381/metrics | sed -n 's/^mainstay_archive_restorable_timestamp_seconds //p'";
    eventually(
        "a restorable time",
        || test.bed.hosts[0].run(line),
        |it| it.trim().parse().is_ok_and(|time: f64| time > now),
    );
}

pub(crate) fn turn_off(test: &mut Scenario) {
    test.patch("etcd", r#"{"archive": null}"#);
    let look = || test.get("/api/v1/namespaces/kube-system/configmaps/kubeadm-config").to_string();
    eventually("a configuration for upstream etcd", look, |text| !text.contains("archive-url"));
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
    let status = || test.bed.hosts[0].run(&format!("{ARCHIVE} status -w json"));
    eventually(time, status, |all| all.rsplit_once(r#""to":""#).is_some_and(|(_, to)| to > time));
}

/// Returns the UIDs in each of [`LISTS`].
fn uids(test: &Scenario) -> [BTreeSet<String>; 10] {
    LISTS.map(|path| {
        let items = test.get(path)["items"].take();
        items.as_array().into_iter().flatten().map(|it| it["metadata"]["uid"].to_string()).collect()
    })
}

pub(crate) fn undo(test: &mut Scenario) {
    let create =
        |objects: &str| test.bed.type_in(&format!("kubectl apply -f - <<'END'\n{objects}\nEND"));
    create(SHOP);
    create(CART);
    let cart = test.get("/apis/example.org/v1/namespaces/shop/carts/one")["metadata"]["uid"].take();
    create(&OWNED.replace("UID", &cart.to_string()));
    let host = &test.bed.hosts[0];
    let map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: c&}}";
    host.run(&format!(
        "seq {CONFIG_MAPS} | sed 's/.*/---\\n{map}/' | kubectl -n shop create -f - >/dev/null"
    ));
    let counts = [1, CONFIG_MAPS + 1, 1, 1, 3, 1, 1, 1, 1, 1];
    let before =
        eventually("all objects", || uids(test), |all| all.each_ref().map(BTreeSet::len) == counts);
    let time = moment(test);
    test.bed.type_in("kubectl delete --ignore-not-found --timeout=10m namespace/shop");
    test.create_secret("meanwhile");
    let revision =
        test.get("/api/v1/namespaces/default/secrets/meanwhile")["metadata"]["resourceVersion"]
            .take();
    test.etcdctl(&format!("compact --physical {}", revision.as_str().expect("a revision")));
    until_archived(test, &moment(test));
    let changes = host.run(&format!("{ARCHIVE} changes --since {time} --namespace shop"));
    assert!(changes.contains("deleted  /registry/secrets/shop/db\n"), "{changes}");
    let begun = Instant::now();
    let done = host.run(&format!("{ARCHIVE} undo --namespace shop --apply"));
    say(&format!("{} in {:.0?}", done.lines().last().unwrap_or_default(), begun.elapsed()));
    assert_eq!(uids(test), before);
    // The controllers know all objects, and take the namespace for a living one.
    test.bed.type_in("kubectl -n shop create quota all --hard=count/configmaps=9999");
    let used = || test.get("/api/v1/namespaces/shop/resourcequotas/all")["status"]["used"].take();
    eventually("the count of the controllers", used, |it| it["count/configmaps"] == "1001");
    let taken =
        host.run("kubectl create service nodeport other --tcp=80 --node-port=30080 2>&1 || true");
    assert!(taken.contains("already allocated"), "{taken}");
    assert_eq!(uids(test), before);
    assert!(test.has_secret(0, "meanwhile"));
    host.run("! grep -rq plain-canary /var/lib/etcd-archive");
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
