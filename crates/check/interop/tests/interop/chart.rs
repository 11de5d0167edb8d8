//! Tests of the manifests that `helm` renders from the chart. The `helm_chart` scenario in
//! `crates/check/kubeadm-testbed` deploys them on a real kubelet.

use std::path::Path;
use std::process::Command;

use mainstay_config::{ConfigOutcome, ConfigSources};
use mainstay_interop::{mainstay_binary, report_missing};
use serde_json::Value;

/// Values that turn on every part of the chart.
const ALL_FEATURES_VALUES: &str = "replicas=5,auth.enabled=true,tls.client.enabled=true,\
    tls.client.requireCertificate=true,tls.peer.issuerRef.name=ca,archive.url=s3://b/p,\
    archive.envSecret=s3,archive.keysSecret=keys,restore.archive=s3://b/old,\
    restore.time=2026-12-22T10:14:59Z,networkPolicy.enabled=true,monitoring.enabled=true,\
    monitoring.labels.release=p,compaction.mode=revision,compaction.retention=10000000,\
    storage.class=fast,image.pullSecrets={pull},extraFlags={--quota-backend-bytes=4294967296}";

/// Returns the path of `helm`, or `None` after recording that it is missing.
pub(crate) fn find_helm() -> Option<std::ffi::OsString> {
    let helm = std::env::var_os("MAINSTAY_HELM");
    if helm.is_none() {
        report_missing("helm", "eval \"$(.ci/peers DIR)\"");
    }
    helm
}

/// Runs `helm` on the chart, and returns its output or its error.
fn run_helm(command: &[&str], values: &str) -> Option<Result<String, String>> {
    let helm = find_helm()?;
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/chart");
    let output = Command::new(helm)
        .args(command)
        .arg(chart)
        .args(["--set", values])
        .output()
        .expect("helm runs");

    let stdout = String::from_utf8(output.stdout).expect("the output is UTF-8");
    let stderr = String::from_utf8(output.stderr).expect("the output is UTF-8");
    Some(if output.status.success() { Ok(stdout) } else { Err(stdout + &stderr) })
}

/// Converts a container's argument list to strings, and expands the pod name as a kubelet would.
fn expand_args(list: &Value) -> Vec<String> {
    let expand_arg =
        |arg: &Value| arg.as_str().expect("a JSON string").replace("$(POD_NAME)", "etcd-1");
    list.as_array().expect("a JSON array").iter().map(expand_arg).collect()
}

#[test]
fn etcd_and_supervisor_accept_flags_rendered_by_helm_chart() {
    for (values, object_count) in [("replicas=3", 9), (ALL_FEATURES_VALUES, 15)] {
        let Some(lint_result) = run_helm(&["lint", "--strict"], values) else { return };
        lint_result.expect("the chart is valid");

        let manifests = run_helm(&["template", "etcd"], values)
            .expect("helm is installed")
            .expect("the chart renders");
        let objects: Vec<Value> = serde_saphyr::from_multiple(&manifests).expect("YAML");
        assert_eq!(objects.len(), object_count, "{values}");

        let stateful_set =
            objects.iter().find(|object| object["kind"] == "StatefulSet").expect("a StatefulSet");
        let container = &stateful_set["spec"]["template"]["spec"]["containers"][0];
        let image_line = format!("    image: {}\n", container["image"].as_str().expect("an image"));
        assert!(
            include_str!("../../../../../deploy/kubeadm-etcd.yaml").contains(&image_line),
            "{image_line}"
        );

        let env_entries = container["env"].as_array().expect("a JSON array").iter();
        let parse_env_entry = |variable: &Value| {
            Some((
                variable["name"].as_str()?.to_owned(),
                variable["value"].as_str()?.replace("$(POD_NAME)", "etcd-1"),
            ))
        };
        let env: Vec<_> = env_entries.filter_map(parse_env_entry).collect();
        let args = expand_args(&container["args"]);
        let config_sources = ConfigSources {
            args: &args[1..],
            env: &env,
            read_file: &|_| Ok(String::new()),
            default_host: &|| None,
        };
        let load_result = mainstay_config::load(&config_sources);
        assert!(matches!(load_result, ConfigOutcome::Run { .. }), "{load_result:?}");

        // Outside a pod, the supervisor accepts its flags, and then fails to read a Secret or
        // the service account.
        let mut supervisor = Command::new(mainstay_binary("mainstay-operator"));
        supervisor.args(&expand_args(&container["command"])[1..]).args(args).env_clear().envs(env);
        let error = String::from_utf8(supervisor.output().expect("the process runs").stderr)
            .expect("the output is UTF-8");
        assert!(error.contains("/etc/etcd/auth/") || error.contains("service account"), "{error}");
    }
}

#[test]
fn helm_chart_rejects_invalid_values_with_specific_error() {
    for (values, expected_error) in [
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
        let Some(result) = run_helm(&["template", "etcd"], values) else { return };
        let error = result.expect_err(values);
        assert!(error.contains(expected_error), "{values}: {error}");
    }
}
