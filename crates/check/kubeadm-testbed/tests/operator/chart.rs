//! Scenarios of the Helm chart, with the real `helm`, CoreDNS and kube-proxy.
//!
//! The client is upstream `etcdctl` on the host. It writes all the time, and every write that was
//! acknowledged must be there after each scenario.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mainstay_kubeadm_testbed::{Bed, Members, eventually};
use mainstay_testing::{RealProgram, missing, real_program};

/// Values of the first release. Its archive is in a directory of the host.
const VALUES: &str = "
archive: {url: 'file:///archive/etcd'}
extraVolumes: [{name: archive, hostPath: {path: /var/archive}}]
extraVolumeMounts: [{name: archive, mountPath: /archive}]
";
const UPGRADE: &str = "helm upgrade etcd chart --reuse-values";
const GONE: &str =
    "kubectl wait --for=delete --timeout=10m pod -l app.kubernetes.io/component=etcd";
const DOMAIN: &str = "etcd-headless.default.svc.cluster.local";

/// A host with `helm` and the chart.
pub(crate) struct HelmHost {
    bed: Bed,
    /// Keys whose writes were acknowledged.
    written: Mutex<Vec<String>>,
    /// Further flags of the client.
    flags: Mutex<&'static str>,
}

impl HelmHost {
    pub(crate) fn start() -> Option<HelmHost> {
        let etcd = real_program(RealProgram::Etcd)?;
        let etcdctl = real_program(RealProgram::Etcdctl)?;
        let Some(helm) = std::env::var_os("MAINSTAY_HELM") else {
            missing("helm", "eval \"$(.ci/peers DIR)\"");
            return None;
        };
        let bed = Bed::start(1, &Members::Go(etcd))?;
        bed.start_services();
        let host = &bed.hosts[0];
        fs::copy(helm, host.path("/local/bin/helm")).expect("a copy");
        fs::copy(etcdctl, host.path("/local/bin/client")).expect("a copy");
        fs::write(host.path("/root/values.yaml"), VALUES).expect("a file");
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/chart");
        bed.type_in(&format!("cp -r '{chart}' '{}'", host.path("/root").display()));
        host.run("install -d -o 1001 /var/archive");
        Some(HelmHost { bed, written: Mutex::default(), flags: Mutex::new("") })
    }

    #[expect(clippy::print_stdout, reason = "a long test shows its progress")]
    pub(crate) fn run(&self, name: &str, scenario: fn(&HelmHost)) {
        let begun = Instant::now();
        scenario(self);
        let keys = self.check_writes();
        println!("PASSED {name}: {} s, {keys} acknowledged writes", begun.elapsed().as_secs());
    }

    fn shell(&self, line: &str) -> String {
        self.bed.hosts[0].run(line)
    }

    /// Repeats a line until it succeeds with an output that `holds` accepts.
    fn until(&self, line: &str, holds: impl Fn(&str) -> bool) -> String {
        let look = || self.bed.hosts[0].shell(line).output().expect("it runs");
        let text = |told: &std::process::Output| String::from_utf8_lossy(&told.stdout).into_owned();
        text(&eventually(line, look, |told| told.status.success() && holds(&text(told))))
    }

    /// Returns the line of a client that knows the first three members.
    fn client(&self, arguments: &str) -> String {
        let endpoints = [0, 1, 2].map(|n| format!("etcd-{n}.{DOMAIN}:2379")).join(",");
        let flags = self.flags.lock().expect("no panic");
        format!("client --endpoints {endpoints} --dial-timeout 5s {flags} {arguments}")
    }

    /// Waits until there are `size` pods, all ready, and as many voters. Returns the member list.
    fn settle(&self, size: usize) -> String {
        let pods = "kubectl get pods --no-headers -l app.kubernetes.io/component=etcd";
        let is_ready = |line: &str| line.contains("1/1") && line.contains("Running");
        self.until(pods, |pods| pods.lines().count() == size && pods.lines().all(is_ready));
        let is_voter = |line: &str| line.contains(", started,") && line.ends_with("false");
        let are_voters = |list: &str| list.lines().count() == size && list.lines().all(is_voter);
        self.until(&self.client("member list"), are_voters)
    }

    /// Writes while `work` runs, and returns the errors of the writes that failed.
    fn write_during(&self, work: impl FnOnce()) -> Vec<String> {
        /// Also stops the writer after a panic.
        struct Stop<'a>(&'a AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_done = AtomicBool::new(false);
        let write = || {
            let mut errors = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                let key = format!("written/{}", jiff::Timestamp::now().as_nanosecond());
                let line = self.client(&format!("put {key} x"));
                let told = self.bed.hosts[0].shell(&line).output().expect("it runs");
                match told.status.success() {
                    true => self.written.lock().expect("no panic").push(key),
                    false => errors.push(String::from_utf8_lossy(&told.stderr).into_owned()),
                }
            }
            errors
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(write);
            let stop = Stop(&is_done);
            work();
            drop(stop);
            writer.join().expect("the writer does not panic")
        })
    }

    fn check_writes(&self) -> usize {
        let keys = self.until(&self.client("get written/ --prefix --keys-only"), |_| true);
        let written = self.written.lock().expect("no panic");
        let lost: Vec<_> = written.iter().filter(|key| !keys.contains(*key)).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
        written.len()
    }

    /// Deletes the volumes of pods, as the chart's README says.
    fn delete_volumes(&self, pods: &str) {
        self.shell(&format!("kubectl delete pvc --wait=false data-etcd-{pods}"));
        self.shell(&format!("kubectl delete pod etcd-{pods}"));
    }

    fn kill_all(&self) {
        self.shell("pkill -KILL -f '^mainstay-operator supervise'");
    }

    fn uninstall(&self) {
        self.shell("helm uninstall etcd --wait && kubectl delete pod,pvc,secret --all");
    }
}

pub(crate) fn install(host: &HelmHost) {
    host.shell("helm install etcd chart -f values.yaml --wait --timeout 10m");
    host.settle(3);
    host.write_during(|| drop(host.shell("helm test etcd")));
    host.shell("client --endpoints etcd.default.svc.cluster.local:2379 endpoint health");
    let strict =
        "kubectl label --dry-run=server ns default pod-security.kubernetes.io/enforce=restricted";
    // Only this test's volume for the archive is against that policy.
    let warnings = host.shell(&format!("{strict} 2>&1 | grep etcd-0"));
    assert!(warnings.trim_end().ends_with(": restricted volume types"), "{warnings}");
}

pub(crate) fn lose_volume(host: &HelmHost) {
    let before = host.settle(3);
    host.write_during(|| {
        host.delete_volumes("0");
        let after = host.settle(3);
        let gone: Vec<&str> = before.lines().filter(|line| !after.contains(line)).collect();
        assert!(matches!(gone[..], [line] if line.contains(", etcd-0,")), "{before}{after}");
    });
}

pub(crate) fn resize(host: &HelmHost) {
    host.write_during(|| {
        host.shell(&format!("{UPGRADE} --set replicas=5"));
        host.until(&host.client("member list"), |list| list.lines().count() > 3);
        host.kill_all();
        host.settle(5);
        host.shell(&format!("{UPGRADE} --set replicas=3"));
        host.kill_all();
        host.settle(3);
        // The last step finds the volumes of members that were removed.
        for size in [1, 3] {
            host.shell(&format!("{UPGRADE} --set replicas={size}"));
            host.settle(size);
        }
    });
    host.shell("kubectl exec etcd-2 -- sh -c 'ls /var/lib/etcd/data/replaced-*/member/snap/db'");
}

pub(crate) fn stop_and_start(host: &HelmHost) {
    let before = host.settle(3);
    host.shell(&format!("{UPGRADE} --set replicas=0"));
    host.shell(GONE);
    host.shell(&format!("{UPGRADE} --set replicas=3"));
    assert_eq!(host.settle(3), before);
}

pub(crate) fn upgrade(host: &HelmHost) {
    host.until(&host.client("endpoint health"), |_| true);
    let before = host.settle(3);
    let errors = host.write_during(|| {
        host.shell(&format!("{UPGRADE} --set compaction.retention=2h"));
        host.shell("kubectl rollout status statefulset/etcd");
    });
    assert_eq!((errors, host.settle(3)), (Vec::new(), before));
}

pub(crate) fn lose_quorum(host: &HelmHost) {
    // The survivor has every write, so the recovery must lose none.
    host.until(&host.client("endpoint health"), |_| true);
    host.delete_volumes("{0,1}");
    host.until("kubectl logs etcd-0", |log| log.contains("data is on etcd-2"));
    let advice = "may lack the latest writes, run: ";
    let log = host.until("kubectl logs etcd-2", |log| log.contains(advice));
    host.shell(log.lines().find_map(|line| Some(line.split_once(advice)?.1)).expect("a command"));
    host.write_during(|| drop(host.settle(3)));
}

pub(crate) fn restore_archive(host: &HelmHost) {
    let time = jiff::Timestamp::now();
    // The archive notes the time at which it copies an entry.
    let read = "etcdctl archive get file:///var/archive/etcd";
    host.until(&format!("{read} --to-time {time} written/"), |_| true);
    let time = jiff::Timestamp::now();
    host.until(&host.client("del written/ --prefix"), |_| true);
    host.until(&format!("{read} --latest written/ --prefix"), str::is_empty);
    host.uninstall();
    let restore = format!("restore.archive=file:///archive/etcd,restore.time={time}");
    host.shell(&format!("helm install etcd chart -f values.yaml --set {restore}"));
    host.settle(3);
}

pub(crate) fn restore_snapshot(host: &HelmHost) {
    host.until(&format!("client --endpoints etcd-0.{DOMAIN}:2379 snapshot save saved.db"), |_| {
        true
    });
    host.uninstall();
    host.shell(
        "helm install etcd chart --set restore.snapshot=/var/lib/etcd/snapshot.db \
         --set auth.rootPassword=secret,tls.client.enabled=true,tls.client.requireCertificate=true \
         --set 'extraFlags={--bcrypt-cost=4}'",
    );
    host.until("kubectl cp saved.db etcd-0:/var/lib/etcd/snapshot.db", |_| true);
    host.shell("for f in ca.crt tls.crt tls.key; do kubectl exec etcd-0 -- cat /etc/etcd/client/$f >$f; done");
    *host.flags.lock().expect("no panic") =
        "--user root:secret --cacert ca.crt --cert tls.crt --key tls.key";
    host.settle(3);
    host.shell("helm test etcd");
    host.until(&host.client("auth status"), |status| status.contains("true"));
}

/// Follows `docs/from-bitnami.md`.
pub(crate) fn migrate(host: &HelmHost) {
    host.uninstall();
    host.written.lock().expect("no panic").clear();
    host.shell("mkdir -p former/templates; echo '{apiVersion: v2, name: etcd, version: 12.0.0}' >former/Chart.yaml");
    let template = host.bed.hosts[0].path("/root/former/templates/all.yaml");
    fs::write(template, include_str!("bitnami-layout.yaml")).expect("a file");
    let image = host.bed.first_image();
    host.shell(&format!("helm install etcd former --server-side=false --set image={image}"));
    *host.flags.lock().expect("no panic") = "--user root:former";
    let before = host.settle(3);
    // For its first seconds a cluster has no version that Mainstay could keep.
    let version = format!("curl -s etcd-0.{DOMAIN}:2379/version");
    host.until(&version, |version| version.contains(r#""etcdcluster":"3.5.0""#));
    host.shell(&format!(
        "{} && {}",
        host.client("user add root:former"),
        host.client("auth enable")
    ));

    host.write_during(|| drop(host.until(&host.client("endpoint health"), |_| true)));

    let upgrade = "helm upgrade etcd chart --reset-values";
    let forth = format!("{upgrade} --set auth.enabled=true,tls.peer.enabled=false");
    for (line, advice) in [
        (format!("{upgrade} --set auth.enabled=true"), "set tls.peer.enabled=false"),
        (format!("{upgrade} --set tls.peer.enabled=false"), "set auth.enabled=true"),
        (forth.clone(), "--replicas=0"),
    ] {
        let refusal = host.shell(&format!("! {line} 2>&1"));
        assert!(refusal.contains(advice), "{refusal}");
    }
    for (line, version) in [(forth.as_str(), ", 3.7."), ("helm rollback etcd 1", ", 3.5.")] {
        host.shell("kubectl scale statefulset etcd --replicas=0");
        host.shell(GONE);
        host.shell(line);
        assert_eq!(host.settle(3), before);
        let runs = |status: &str| status.matches(version).count() == 3;
        host.write_during(|| drop(host.until(&host.client("endpoint status"), runs)));
    }
}
