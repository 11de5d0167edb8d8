//! The commands of docs/insight.md, on members with other load beside a planted fault.

mod console;
mod incidents;
mod monitoring;
mod permissions;
mod settings;

use std::process::{Command, Output};

use bytes::Bytes;
use mainstay_client::{Client, Login, Options};
use mainstay_interop::cluster::{Cluster, Implementation, Plan};
use mainstay_interop::our_program;
use mainstay_proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::patient;

/// A cluster with the users `root`, `app` and `other`, whose passwords are their names.
struct Scene {
    cluster: Cluster,
    runtime: Runtime,
    /// The user that plants faults.
    app: Client,
}

fn config_map(name: &str, data: &Value) -> Vec<u8> {
    let managers = json!([{ "manager": "kubectl", "time": "2026-01-01T00:00:00Z" }, { "manager": "flux", "time": "2026-02-01T00:00:00Z" }]);
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name, "managedFields": managers }, "data": data }).to_string().into()
}

async fn put(client: &Client, key: impl Into<Bytes>, value: impl Into<Bytes>) {
    client
        .kv()
        .put(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
        .await
        .expect("a put");
}

fn list(prefix: &str) -> pb::RangeRequest {
    let end = format!("{}0", prefix.trim_end_matches('/'));
    pb::RangeRequest { key: prefix.to_owned().into(), range_end: end.into(), ..Default::default() }
}

impl Scene {
    fn ours() -> Scene {
        Scene::start(Plan::new("insight", &[Implementation::Ours])).expect("ours is there")
    }

    /// Runs a test on Mainstay, and on upstream etcd.
    fn on_both(test: impl Fn(&Scene, Implementation)) {
        for implementation in [Implementation::Ours, Implementation::Go] {
            Scene::start(Plan::new("insight", &[implementation]))
                .inspect(|scene| test(scene, implementation));
        }
    }

    /// Starts the cluster, and has `other` write and read fifty pods.
    fn start(plan: Plan) -> Option<Scene> {
        let mut cluster = plan.flag("--bcrypt-cost=4").start()?;
        for user in ["root", "app", "other"] {
            for line in [format!("user add {user}:{user}"), format!("user grant-role {user} root")]
            {
                assert!(
                    etcdctl(&cluster, &line).output().expect("it runs").status.success(),
                    "{line}"
                );
            }
        }
        assert!(etcdctl(&cluster, "auth enable").output().expect("it runs").status.success());
        cluster.login = Some(Login::Password { user: "root".into(), password: "root".into() });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("an event loop");
        let [app, other] = ["app", "other"]
            .map(|user| runtime.block_on(connect(&cluster.nodes[0].endpoint(), user)));
        runtime.block_on(async {
            for n in 0..50 {
                put(
                    &other,
                    format!("/registry/pods/default/web-{n}"),
                    config_map("web", &json!({ "n": n.to_string() })),
                )
                .await;
            }
            other.kv().range(list("/registry/pods/")).await.expect("a list");
        });
        Some(Scene { cluster, runtime, app })
    }

    fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.runtime.block_on(put(&self.app, key, value));
    }

    fn command(&self, line: &str) -> Command {
        etcdctl(&self.cluster, &format!("--user=root:root {line}"))
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("etcdctl runs")
    }

    /// Returns the output of a command that has no error, whatever its exit code.
    #[track_caller]
    fn text(&self, line: &str) -> String {
        let Output { stdout, stderr, .. } = self.run(line);
        assert!(
            !String::from_utf8_lossy(&stderr).contains("Error"),
            "{line}: {}",
            String::from_utf8_lossy(&stderr)
        );
        String::from_utf8(stdout).expect("UTF-8")
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("-w json {line}"))).expect("JSON")
    }

    /// Returns the finding of a rule as one text. A busy machine may add other findings.
    #[track_caller]
    fn finding(&self, rule: &str, flags: &str) -> String {
        let all = self.json(&format!("doctor {flags}"));
        let found =
            all["findings"].as_array().and_then(|it| it.iter().find(|it| it["rule"] == rule));
        found.unwrap_or_else(|| panic!("no finding of {rule}: {all:#}")).to_string()
    }

    /// Returns the flags for the cluster itself, and for a snapshot of it.
    fn sources(&self) -> [String; 2] {
        let file = self.cluster.directory().join("snapshot.db");
        self.text(&format!("snapshot save {}", file.display()));
        [String::new(), format!("--snapshot {}", file.display())]
    }
}

fn etcdctl(cluster: &Cluster, line: &str) -> Command {
    let mut command = patient::etcdctl(our_program("etcdctl"));
    command
        .arg(format!("--endpoints={}", cluster.nodes[0].endpoint()))
        .args(line.split_whitespace());
    command
}

async fn connect(endpoint: &str, user: &str) -> Client {
    let login = Some(Login::Password { user: user.into(), password: user.into() });
    Client::connect(endpoint, &Options { login, ..patient::options() })
        .await
        .expect("the member serves")
}

/// Checks the named cells of a report's first row.
#[track_caller]
fn assert_first(report: &Value, cells: &Value) {
    let fits = cells
        .as_object()
        .expect("names")
        .iter()
        .all(|(name, value)| report["rows"][0][name] == *value);
    assert!(fits, "not {cells}: {report:#}");
}

#[track_caller]
fn assert_has(text: &str, words: &str) {
    assert!(text.contains(words), "no {words:?} in:\n{text}");
}
