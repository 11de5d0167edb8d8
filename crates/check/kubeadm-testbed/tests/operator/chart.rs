//! Scenarios for the Helm chart, run with unmodified `helm`, CoreDNS and kube-proxy.
//!
//! The client is upstream `etcdctl` on the host. It writes while the cluster is being changed, and
//! every acknowledged write must still exist after each scenario.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mainstay_kubeadm_testbed::{InitialEtcd, Testbed, eventually};
use mainstay_testing::{UpstreamBinary, find_upstream_binary, report_missing};

/// Helm values for the first release, which keeps its archive in a host directory.
const INITIAL_HELM_VALUES: &str = "
archive: {url: 'file:///archive/etcd'}
extraVolumes: [{name: archive, hostPath: {path: /var/archive}}]
extraVolumeMounts: [{name: archive, mountPath: /archive}]
";
const HELM_UPGRADE: &str = "helm upgrade etcd chart --reuse-values";
const WAIT_FOR_POD_DELETION: &str =
    "kubectl wait --for=delete --timeout=10m pod -l app.kubernetes.io/component=etcd";
const HEADLESS_SERVICE_DOMAIN: &str = "etcd-headless.default.svc.cluster.local";

/// A host with `helm` and the chart.
pub(crate) struct HelmHost {
    testbed: Testbed,
    /// Keys whose writes were acknowledged.
    acknowledged_keys: Mutex<Vec<String>>,
    /// Additional etcdctl flags, such as credentials.
    client_flags: Mutex<&'static str>,
}

impl HelmHost {
    pub(crate) fn start() -> Option<HelmHost> {
        let etcd = find_upstream_binary(UpstreamBinary::Etcd)?;
        let etcdctl = find_upstream_binary(UpstreamBinary::Etcdctl)?;
        let Some(helm) = std::env::var_os("MAINSTAY_HELM") else {
            report_missing("helm", "eval \"$(.ci/peers DIR)\"");
            return None;
        };

        let testbed = Testbed::start(1, &InitialEtcd::Upstream(etcd))?;
        testbed.start_services();

        let host = &testbed.hosts[0];
        fs::copy(helm, host.path("/local/bin/helm")).expect("the file can be copied");
        fs::copy(etcdctl, host.path("/local/bin/client")).expect("the file can be copied");
        fs::write(host.path("/root/values.yaml"), INITIAL_HELM_VALUES)
            .expect("the file is writable");
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/chart");
        testbed.run_as_admin(&format!("cp -r '{chart}' '{}'", host.path("/root").display()));
        host.run("install -d -o 1001 /var/archive");
        Some(HelmHost {
            testbed,
            acknowledged_keys: Mutex::default(),
            client_flags: Mutex::new(""),
        })
    }

    #[expect(clippy::print_stdout, reason = "a long test shows its progress")]
    pub(crate) fn run_scenario(&self, name: &str, scenario: fn(&HelmHost)) {
        let start = Instant::now();
        scenario(self);
        let write_count = self.assert_no_writes_lost();
        println!(
            "PASSED {name}: {} s, {write_count} acknowledged writes",
            start.elapsed().as_secs()
        );
    }

    fn shell(&self, command: &str) -> String {
        self.testbed.hosts[0].run(command)
    }

    /// Retries a command until it succeeds with output that satisfies `predicate`.
    fn retry_until(&self, command: &str, predicate: impl Fn(&str) -> bool) -> String {
        let run_command =
            || self.testbed.hosts[0].shell(command).output().expect("realkube can be spawned");
        let stdout_text =
            |output: &std::process::Output| String::from_utf8_lossy(&output.stdout).into_owned();
        stdout_text(&eventually(command, run_command, |output| {
            output.status.success() && predicate(&stdout_text(output))
        }))
    }

    /// Builds an etcdctl command line with the first three members as endpoints.
    fn client_command(&self, arguments: &str) -> String {
        let endpoints = [0, 1, 2]
            .map(|ordinal| format!("etcd-{ordinal}.{HEADLESS_SERVICE_DOMAIN}:2379"))
            .join(",");
        let client_flags = self.client_flags.lock().expect("the lock is not poisoned");
        format!("client --endpoints {endpoints} --dial-timeout 5s {client_flags} {arguments}")
    }

    /// Waits until there are `size` pods, all ready, and as many voters. Returns the member list.
    fn wait_for_cluster_size(&self, size: usize) -> String {
        let get_pods_command = "kubectl get pods --no-headers -l app.kubernetes.io/component=etcd";
        let is_ready = |line: &str| line.contains("1/1") && line.contains("Running");
        self.retry_until(get_pods_command, |pods| {
            pods.lines().count() == size && pods.lines().all(is_ready)
        });

        let is_voter = |line: &str| line.contains(", started,") && line.ends_with("false");
        let has_expected_voters =
            |list: &str| list.lines().count() == size && list.lines().all(is_voter);
        self.retry_until(&self.client_command("member list"), has_expected_voters)
    }

    /// Writes while `work` runs, and returns the errors of the writes that failed.
    fn write_during(&self, work: impl FnOnce()) -> Vec<String> {
        /// Stops the writer even if `work` panics.
        struct StopOnDrop<'a>(&'a AtomicBool);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }

        let is_done = AtomicBool::new(false);
        let run_writer = || {
            let mut errors = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                let key = format!("written/{}", jiff::Timestamp::now().as_nanosecond());
                let command = self.client_command(&format!("put {key} x"));
                let output = self.testbed.hosts[0]
                    .shell(&command)
                    .output()
                    .expect("realkube can be spawned");
                if output.status.success() {
                    self.acknowledged_keys.lock().expect("the lock is not poisoned").push(key);
                } else {
                    errors.push(String::from_utf8_lossy(&output.stderr).into_owned());
                }
            }
            errors
        };

        std::thread::scope(|scope| {
            let writer = scope.spawn(run_writer);
            let stop_guard = StopOnDrop(&is_done);
            work();
            drop(stop_guard);
            writer.join().expect("the writer does not panic")
        })
    }

    /// Asserts that every acknowledged key exists, and returns the number of such keys.
    fn assert_no_writes_lost(&self) -> usize {
        let keys =
            self.retry_until(&self.client_command("get written/ --prefix --keys-only"), |_| true);
        let acknowledged_keys = self.acknowledged_keys.lock().expect("the lock is not poisoned");
        let lost_keys: Vec<_> =
            acknowledged_keys.iter().filter(|key| !keys.contains(*key)).collect();
        assert!(lost_keys.is_empty(), "acknowledged and lost: {lost_keys:?}");
        acknowledged_keys.len()
    }

    /// Deletes the volumes of `pods`, following the chart's README.
    fn delete_volumes(&self, pods: &str) {
        self.shell(&format!("kubectl delete pvc --wait=false data-etcd-{pods}"));
        self.shell(&format!("kubectl delete pod etcd-{pods}"));
    }

    fn kill_all_supervisors(&self) {
        self.shell("pkill -KILL -f '^mainstay-operator supervise'");
    }

    fn uninstall(&self) {
        self.shell("helm uninstall etcd --wait && kubectl delete pod,pvc,secret --all");
    }
}

pub(crate) fn install_chart(host: &HelmHost) {
    host.shell("helm install etcd chart -f values.yaml --wait --timeout 10m");
    host.wait_for_cluster_size(3);
    host.write_during(|| drop(host.shell("helm test etcd")));
    host.shell("client --endpoints etcd.default.svc.cluster.local:2379 endpoint health");

    let enforce_policy_command =
        "kubectl label --dry-run=server ns default pod-security.kubernetes.io/enforce=restricted";
    // The only violation of the policy must be the archive volume that this test adds.
    let warnings = host.shell(&format!("{enforce_policy_command} 2>&1 | grep etcd-0"));
    assert!(warnings.trim_end().ends_with(": restricted volume types"), "{warnings}");
}

pub(crate) fn replace_deleted_volume(host: &HelmHost) {
    let members_before = host.wait_for_cluster_size(3);
    host.write_during(|| {
        host.delete_volumes("0");
        let members_after = host.wait_for_cluster_size(3);
        let removed_members: Vec<&str> =
            members_before.lines().filter(|line| !members_after.contains(line)).collect();
        assert!(
            matches!(removed_members[..], [line] if line.contains(", etcd-0,")),
            "{members_before}{members_after}"
        );
    });
}

pub(crate) fn resize_cluster(host: &HelmHost) {
    host.write_during(|| {
        host.shell(&format!("{HELM_UPGRADE} --set replicas=5"));
        host.retry_until(&host.client_command("member list"), |list| list.lines().count() > 3);
        host.kill_all_supervisors();
        host.wait_for_cluster_size(5);
        host.shell(&format!("{HELM_UPGRADE} --set replicas=3"));
        host.kill_all_supervisors();
        host.wait_for_cluster_size(3);
        // Growing back to three members reuses the volumes of the removed members.
        for size in [1, 3] {
            host.shell(&format!("{HELM_UPGRADE} --set replicas={size}"));
            host.wait_for_cluster_size(size);
        }
    });
    host.shell("kubectl exec etcd-2 -- sh -c 'ls /var/lib/etcd/data/replaced-*/member/snap/db'");
}

pub(crate) fn scale_to_zero_and_back(host: &HelmHost) {
    let members_before = host.wait_for_cluster_size(3);
    host.shell(&format!("{HELM_UPGRADE} --set replicas=0"));
    host.shell(WAIT_FOR_POD_DELETION);
    host.shell(&format!("{HELM_UPGRADE} --set replicas=3"));
    assert_eq!(host.wait_for_cluster_size(3), members_before);
}

pub(crate) fn upgrade_release(host: &HelmHost) {
    host.retry_until(&host.client_command("endpoint health"), |_| true);
    let members_before = host.wait_for_cluster_size(3);
    let errors = host.write_during(|| {
        host.shell(&format!("{HELM_UPGRADE} --set compaction.retention=2h"));
        host.shell("kubectl rollout status statefulset/etcd");
    });
    let members_after = host.wait_for_cluster_size(3);
    assert_eq!(errors, Vec::<String>::new());
    assert_eq!(members_after, members_before);
}

pub(crate) fn recover_lost_quorum(host: &HelmHost) {
    // Wait until all members have every write, so that recovering from any one loses nothing.
    host.retry_until(&host.client_command("endpoint health"), |_| true);
    host.delete_volumes("{0,1}");
    host.retry_until("kubectl logs etcd-0", |log| log.contains("data is on etcd-2"));

    let advice = "may lack the latest writes, run: ";
    let log = host.retry_until("kubectl logs etcd-2", |log| log.contains(advice));
    host.shell(
        log.lines()
            .find_map(|line| Some(line.split_once(advice)?.1))
            .expect("the log suggests a command"),
    );
    host.write_during(|| drop(host.wait_for_cluster_size(3)));
}

pub(crate) fn restore_archive(host: &HelmHost) {
    let start_time = jiff::Timestamp::now();
    // An entry gets its timestamp when it is archived, not when it is written. Wait until all
    // earlier writes are archived, so that `restore_time` is later than their timestamps.
    let archive_get_command = "etcdctl archive get file:///var/archive/etcd";
    host.retry_until(&format!("{archive_get_command} --to-time {start_time} written/"), |_| true);

    let restore_time = jiff::Timestamp::now();
    host.retry_until(&host.client_command("del written/ --prefix"), |_| true);
    host.retry_until(&format!("{archive_get_command} --latest written/ --prefix"), str::is_empty);

    host.uninstall();
    let restore_values =
        format!("restore.archive=file:///archive/etcd,restore.time={restore_time}");
    host.shell(&format!("helm install etcd chart -f values.yaml --set {restore_values}"));
    host.wait_for_cluster_size(3);
}

pub(crate) fn restore_snapshot(host: &HelmHost) {
    host.retry_until(
        &format!("client --endpoints etcd-0.{HEADLESS_SERVICE_DOMAIN}:2379 snapshot save saved.db"),
        |_| true,
    );
    host.uninstall();
    host.shell(
        "helm install etcd chart --set restore.snapshot=/var/lib/etcd/snapshot.db \
         --set auth.rootPassword=secret,tls.client.enabled=true,tls.client.requireCertificate=true \
         --set 'extraFlags={--bcrypt-cost=4}'",
    );
    host.retry_until("kubectl cp saved.db etcd-0:/var/lib/etcd/snapshot.db", |_| true);
    host.shell("for f in ca.crt tls.crt tls.key; do kubectl exec etcd-0 -- cat /etc/etcd/client/$f >$f; done");

    *host.client_flags.lock().expect("the lock is not poisoned") =
        "--user root:secret --cacert ca.crt --cert tls.crt --key tls.key";
    host.wait_for_cluster_size(3);
    host.shell("helm test etcd");
    host.retry_until(&host.client_command("auth status"), |status| status.contains("true"));
}

/// Migrates from Bitnami's chart and rolls back again, following `docs/migration/from-bitnami.md`.
pub(crate) fn migrate_from_bitnami(host: &HelmHost) {
    host.uninstall();
    host.acknowledged_keys.lock().expect("the lock is not poisoned").clear();

    host.shell("mkdir -p former/templates; echo '{apiVersion: v2, name: etcd, version: 12.0.0}' >former/Chart.yaml");
    let template = host.testbed.hosts[0].path("/root/former/templates/all.yaml");
    fs::write(template, include_str!("bitnami-layout.yaml")).expect("the file is writable");
    let image = host.testbed.initial_image();
    host.shell(&format!("helm install etcd former --server-side=false --set image={image}"));
    *host.client_flags.lock().expect("the lock is not poisoned") = "--user root:former";
    let members_before = host.wait_for_cluster_size(3);

    // Wait until the new cluster has set its cluster version, which Mainstay must then preserve.
    let get_version_command = format!("curl -s etcd-0.{HEADLESS_SERVICE_DOMAIN}:2379/version");
    host.retry_until(&get_version_command, |version| version.contains(r#""etcdcluster":"3.5.0""#));
    host.shell(&format!(
        "{} && {}",
        host.client_command("user add root:former"),
        host.client_command("auth enable")
    ));

    host.write_during(|| drop(host.retry_until(&host.client_command("endpoint health"), |_| true)));

    // The chart rejects unsafe upgrades and explains what to change.
    let upgrade_command = "helm upgrade etcd chart --reset-values";
    let migrate_command =
        format!("{upgrade_command} --set auth.enabled=true,tls.peer.enabled=false");
    for (command, advice) in [
        (format!("{upgrade_command} --set auth.enabled=true"), "set tls.peer.enabled=false"),
        (format!("{upgrade_command} --set tls.peer.enabled=false"), "set auth.enabled=true"),
        (migrate_command.clone(), "--replicas=0"),
    ] {
        let error_output = host.shell(&format!("! {command} 2>&1"));
        assert!(error_output.contains(advice), "{error_output}");
    }

    // Migrate to Mainstay and roll back. The membership must survive both steps.
    for (command, version) in
        [(migrate_command.as_str(), ", 3.7."), ("helm rollback etcd 1", ", 3.5.")]
    {
        host.shell("kubectl scale statefulset etcd --replicas=0");
        host.shell(WAIT_FOR_POD_DELETION);
        host.shell(command);
        assert_eq!(host.wait_for_cluster_size(3), members_before);
        let all_members_run_version = |status: &str| status.matches(version).count() == 3;
        host.write_during(|| {
            drop(host.retry_until(&host.client_command("endpoint status"), all_members_run_version))
        });
    }
}
