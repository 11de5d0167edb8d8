//! Tests the diagnostic ("insight") commands of etcdctl, such as `du`, `top`, `slow` and `doctor`,
//! on members that have an injected fault and unrelated load. See docs/guides/insight.md.

mod client_certificates;
mod console;
mod incidents;
mod monitoring;
mod permissions;
mod settings;
mod split;

use std::process::{Command, Output};

use bytes::Bytes;
use mainstay_client::{Client, ClientCredentials, ClientOptions};
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, mainstay_binary};
use mainstay_proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::long_timeouts;

/// A cluster with the users `root`, `app` and `other`, whose passwords are their names.
struct InsightFixture {
    cluster: ProcessCluster,
    runtime: Runtime,
    /// Client of the user `app`, whose requests cause the incidents.
    app_client: Client,
}

fn config_map(name: &str, data: &Value) -> Vec<u8> {
    let managed_fields = json!([
        { "manager": "kubectl", "time": "2026-01-01T00:00:00Z" },
        { "manager": "flux", "time": "2026-02-01T00:00:00Z" },
    ]);
    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name, "managedFields": managed_fields },
        "data": data,
    });
    object.to_string().into()
}

async fn put(client: &Client, key: impl Into<Bytes>, value: impl Into<Bytes>) {
    client
        .kv()
        .put(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
        .await
        .expect("the put succeeds");
}

fn list_request(prefix: &str) -> pb::RangeRequest {
    // `0` is the byte after `/`, so this range end covers exactly the prefix.
    let range_end = format!("{}0", prefix.trim_end_matches('/'));
    pb::RangeRequest {
        key: prefix.to_owned().into(),
        range_end: range_end.into(),
        ..Default::default()
    }
}

impl InsightFixture {
    fn start_mainstay() -> InsightFixture {
        InsightFixture::start_single(EtcdKind::Mainstay)
    }

    /// Starts a cluster of one member.
    fn start_single(kind: EtcdKind) -> InsightFixture {
        InsightFixture::start(ClusterSpec::new("insight", &[kind]))
    }

    /// Starts the cluster. As unrelated load, the user `other` writes and lists fifty pods.
    fn start(cluster_spec: ClusterSpec) -> InsightFixture {
        let mut cluster = cluster_spec.flag("--bcrypt-cost=4").start();

        for user in ["root", "app", "other"] {
            for line in [format!("user add {user}:{user}"), format!("user grant-role {user} root")]
            {
                assert!(
                    etcdctl(&cluster, &line).output().expect("the command runs").status.success(),
                    "{line}"
                );
            }
        }
        assert!(
            etcdctl(&cluster, "auth enable").output().expect("the command runs").status.success()
        );
        cluster.login =
            Some(ClientCredentials::Password { user: "root".into(), password: "root".into() });

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("build the runtime");
        let [app, other_client] = ["app", "other"]
            .map(|user| runtime.block_on(connect(&cluster.nodes[0].endpoint(), user)));

        runtime.block_on(async {
            for n in 0..50 {
                put(
                    &other_client,
                    format!("/registry/pods/default/web-{n}"),
                    config_map("web", &json!({ "n": n.to_string() })),
                )
                .await;
            }
            other_client
                .kv()
                .range(list_request("/registry/pods/"))
                .await
                .expect("the range succeeds");
        });

        InsightFixture { cluster, runtime, app_client: app }
    }

    fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.runtime.block_on(put(&self.app_client, key, value));
    }

    fn command(&self, line: &str) -> Command {
        etcdctl(&self.cluster, &format!("--user=root:root {line}"))
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("etcdctl runs")
    }

    /// Returns etcdctl's stdout, and asserts that it printed no error. The exit code is ignored,
    /// because `doctor` uses it to report findings.
    #[track_caller]
    fn etcdctl_stdout(&self, line: &str) -> String {
        let Output { stdout, stderr, .. } = self.run(line);
        assert!(
            !String::from_utf8_lossy(&stderr).contains("Error"),
            "{line}: {}",
            String::from_utf8_lossy(&stderr)
        );
        String::from_utf8(stdout).expect("valid UTF-8")
    }

    #[track_caller]
    fn etcdctl_json(&self, line: &str) -> Value {
        serde_json::from_str(&self.etcdctl_stdout(&format!("-w json {line}"))).expect("valid JSON")
    }

    /// Runs `doctor`, and returns its finding for `rule` as JSON text. Other findings are ignored,
    /// because a busy machine may cause some.
    #[track_caller]
    fn doctor_finding(&self, rule: &str, flags: &str) -> String {
        let report = self.etcdctl_json(&format!("doctor {flags}"));
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let finding = findings.find(|finding| finding["rule"] == rule);
        finding.unwrap_or_else(|| panic!("no finding for {rule}: {report:#}")).to_string()
    }

    /// Saves a snapshot, and returns the flags that select the live cluster and that snapshot.
    fn live_and_snapshot_flags(&self) -> [String; 2] {
        let snapshot_path = self.cluster.directory().join("snapshot.db");
        self.etcdctl_stdout(&format!("snapshot save {}", snapshot_path.display()));
        [String::new(), format!("--snapshot {}", snapshot_path.display())]
    }
}

fn etcdctl(cluster: &ProcessCluster, line: &str) -> Command {
    let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    command
        .arg(format!("--endpoints={}", cluster.nodes[0].endpoint()))
        .args(line.split_whitespace());
    command
}

async fn connect(endpoint: &str, user: &str) -> Client {
    let login = Some(ClientCredentials::Password { user: user.into(), password: user.into() });
    Client::connect(endpoint, &ClientOptions { credentials: login, ..long_timeouts::options() })
        .await
        .expect("the client connects")
}

/// Asserts that the first row of `report` contains every field of `expected`.
#[track_caller]
fn assert_first_row(report: &Value, expected: &Value) {
    let is_match = expected
        .as_object()
        .expect("an object")
        .iter()
        .all(|(name, value)| report["rows"][0][name] == *value);
    assert!(is_match, "the first row does not match {expected}: {report:#}");
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "no {expected:?} in:\n{text}");
}
