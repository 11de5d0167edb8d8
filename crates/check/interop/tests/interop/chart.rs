//! The Helm chart, as `helm` renders it. The scenario `helm_chart` of `crates/check/kubeadm-testbed`
//! runs it on a real kubelet.

use std::path::Path;
use std::process::Command;

use mainstay_config::{Input, Loaded};
use mainstay_interop::{missing, our_program};
use serde_json::Value;

/// Values that turn on every part of the chart.
const EVERYTHING: &str = "replicas=5,auth.enabled=true,tls.client.enabled=true,\
    tls.client.requireCertificate=true,tls.peer.issuerRef.name=ca,archive.url=s3://b/p,\
    archive.envSecret=s3,archive.keysSecret=keys,restore.archive=s3://b/old,\
    restore.time=2026-12-22T10:14:59Z,networkPolicy.enabled=true,monitoring.enabled=true,\
    monitoring.labels.release=p,compaction.mode=revision,compaction.retention=10000000,\
    storage.class=fast,image.pullSecrets={pull},extraFlags={--quota-backend-bytes=4294967296}";

/// Returns the path of `helm`, or `None` after recording that it is missing.
pub(crate) fn helm_program() -> Option<std::ffi::OsString> {
    let helm = std::env::var_os("MAINSTAY_HELM");
    if helm.is_none() {
        missing("helm", "eval \"$(.ci/peers DIR)\"");
    }
    helm
}

/// Runs `helm` on the chart, and returns its output or its error.
fn helm(command: &[&str], values: &str) -> Option<Result<String, String>> {
    let helm = helm_program()?;
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/chart");
    let told = Command::new(helm).args(command).arg(chart).args(["--set", values]).output();
    let told = told.expect("helm runs");
    let [out, err] = [told.stdout, told.stderr].map(|it| String::from_utf8(it).expect("text"));
    Some(if told.status.success() { Ok(out) } else { Err(out + &err) })
}

fn texts(list: &Value) -> Vec<String> {
    let text = |it: &Value| it.as_str().expect("a text").replace("$(POD_NAME)", "etcd-1");
    list.as_array().expect("a list").iter().map(text).collect()
}

#[test]
fn the_programs_accept_the_rendered_flags() {
    for (values, count) in [("replicas=3", 9), (EVERYTHING, 15)] {
        let Some(linted) = helm(&["lint", "--strict"], values) else { return };
        linted.expect("the chart is valid");
        let text = helm(&["template", "etcd"], values).expect("helm is there").expect("it renders");
        let objects: Vec<Value> = serde_saphyr::from_multiple(&text).expect("YAML");
        assert_eq!(objects.len(), count, "{values}");
        let set = objects.iter().find(|it| it["kind"] == "StatefulSet").expect("a StatefulSet");
        let container = &set["spec"]["template"]["spec"]["containers"][0];
        let image = format!("    image: {}\n", container["image"].as_str().expect("an image"));
        assert!(
            include_str!("../../../../../deploy/kubeadm-etcd.yaml").contains(&image),
            "{image}"
        );

        let variables = container["env"].as_array().expect("a list").iter();
        let pair = |it: &Value| {
            Some((
                it["name"].as_str()?.to_owned(),
                it["value"].as_str()?.replace("$(POD_NAME)", "etcd-1"),
            ))
        };
        let (env, args): (Vec<_>, _) =
            (variables.filter_map(pair).collect(), texts(&container["args"]));
        let input = Input {
            args: &args[1..],
            env: &env,
            read_file: &|_| Ok(String::new()),
            default_host: &|| None,
        };
        let loaded = mainstay_config::load(&input);
        assert!(matches!(loaded, Loaded::Run { .. }), "{loaded:?}");

        // Outside a pod, the supervisor gets as far as a Secret or the service account.
        let mut supervisor = Command::new(our_program("mainstay-operator"));
        supervisor.args(&texts(&container["command"])[1..]).args(args).env_clear().envs(env);
        let error = String::from_utf8(supervisor.output().expect("it runs").stderr).expect("text");
        assert!(error.contains("/etc/etcd/auth/") || error.contains("service account"), "{error}");
    }
}

#[test]
fn mistakes_are_refused_by_name() {
    for (values, words) in [
        ("replicas=2", "must be one of 0, 1, 3, 5, 7"),
        ("replicaCount=3", "replicaCount"),
        ("storage.size=8", "/storage/size"),
        ("resources.limits.memory=512m", "/resources/limits/memory"),
        ("image.repository=registry:5000/etcd:1.0", "set image.tag"),
        ("compaction.mode=revision", "a number of revisions"),
        ("archive.keysSecret=keys", "needs archive.url"),
        ("archive.url=bucket/path", "/archive/url"),
        ("restore.time=2026-12-22T10:14:59Z", "restore.time needs restore.archive"),
        ("restore.archive=s3://b/p,restore.snapshot=/s.db", "only one of restore.archive"),
        ("tls.client.existingSecret=mine", "need tls.client.enabled=true"),
        ("extraFlags={--force-new-cluster}", "must not contain --force-new-cluster"),
    ] {
        let Some(rendered) = helm(&["template", "etcd"], values) else { return };
        let error = rendered.expect_err(values);
        assert!(error.contains(words), "{values}: {error}");
    }
}
