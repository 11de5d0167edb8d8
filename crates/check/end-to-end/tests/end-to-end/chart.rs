//! Tests of the manifests that `helm` renders from the chart. The `helm_chart` scenarios in
//! `crates/check/kubeadm-testbed` deploy them on a real kubelet.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::process::Command;

use mainstay_config::{ConfigOutcome, ConfigSources};
use mainstay_end_to_end::{TestDirectory, mainstay_binary};
use mainstay_testing::require_env_path;
use serde_json::{Value, json};

/// Values that turn on every part of the chart.
const ALL_FEATURES_VALUES: &str = "replicaCount=5,auth.rbac.create=true,\
    auth.client.secureTransport=true,auth.client.enableAuthentication=true,\
    auth.peer.issuerRef.name=ca,archive.url=s3://b/p,archive.envSecret=s3,archive.keysSecret=keys,\
    restore.accept={corrupt-alarm},\
    restore.archive=s3://b/old,restore.time=2026-12-22T10:14:59Z,networkPolicy.enabled=true,\
    metrics.enabled=true,metrics.podMonitor.enabled=true,metrics.prometheusRule.enabled=true,\
    autoCompactionMode=revision,autoCompactionRetention=10000000,persistence.storageClass=fast,\
    image.pullSecrets={pull},logLevel=warn,extraFlags={--log-level=error}";
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/chart");

/// Runs `helm` on the chart, and returns its output or its error.
fn run_helm(command: &[&str], values: &str) -> Result<String, String> {
    run_helm_on(Path::new(CHART), command, values)
}

fn run_helm_on(chart: &Path, command: &[&str], values: &str) -> Result<String, String> {
    let helm = require_env_path("MAINSTAY_HELM", ".ci/peers");
    let output = Command::new(helm)
        .args(command)
        .arg(chart)
        .args(["--set", values])
        .output()
        .expect("helm runs");

    let stdout = String::from_utf8(output.stdout).expect("the output is UTF-8");
    let stderr = String::from_utf8(output.stderr).expect("the output is UTF-8");
    if output.status.success() { Ok(stdout) } else { Err(stdout + &stderr) }
}

fn find_object(manifests: &str, kind: &str, name: &str) -> Value {
    let objects: Vec<Value> = serde_saphyr::from_multiple(manifests).expect("YAML");
    objects
        .into_iter()
        .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
        .expect("the chart renders the object")
}

/// Converts a container's argument list to strings, and expands the pod name as a kubelet would.
fn expand_args(list: &Value) -> Vec<String> {
    let expand_arg =
        |arg: &Value| arg.as_str().expect("a JSON string").replace("$(MY_POD_NAME)", "etcd-1");
    list.as_array().expect("a JSON array").iter().map(expand_arg).collect()
}

#[test]
#[ignore = "needs Helm"]
fn etcd_and_supervisor_accept_flags_rendered_by_helm_chart() {
    for (values, object_count) in [("replicaCount=3", 12), (ALL_FEATURES_VALUES, 17)] {
        let lint_result = run_helm(&["lint", "--strict"], values);
        lint_result.expect("the chart is valid");

        let manifests = run_helm(&["template", "etcd"], values).expect("the chart renders");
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
                variable["value"].as_str()?.replace("$(MY_POD_NAME)", "etcd-1"),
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
        assert_matches!(load_result, ConfigOutcome::Run { .. });

        // Outside a pod, the supervisor accepts its flags, and then fails to read a Secret or
        // the service account.
        let mut supervisor = Command::new(mainstay_binary("mainstay-operator"));
        supervisor.args(&expand_args(&container["command"])[1..]).args(args).env_clear().envs(env);
        let error = String::from_utf8(supervisor.output().expect("the process runs").stderr)
            .expect("the output is UTF-8");
        assert!(
            error.contains("/etc/etcd/password/") || error.contains("service account"),
            "{error}"
        );
    }
}

#[test]
#[ignore = "needs Helm"]
fn helm_chart_rejects_invalid_values_with_specific_error() {
    for (values, expected_error) in [
        ("replicaCount=2", "must be one of 0, 1, 3, 5, 7"),
        ("auth.rbac.craete=true", "auth.rbac.craete is not a value"),
        ("persistence.size=8", "/persistence/size"),
        ("image.repository=bitnami/etcd", "is not a Mainstay image"),
        ("persistence.enabled=false,replicaCount=0", "would delete all data"),
        ("service.port=4001", "set service.ports.client=4001"),
        ("auth.rbac.enabled=true,auth.rbac.create=false", "needs auth.rbac.create=true"),
        ("extraEnvVars[0].name=ETCD_ROOT_PASSWORD", "must not contain ETCD_ROOT_PASSWORD"),
        ("resources.limits.memory=512m", "/resources/limits/memory"),
        ("image.repository=registry:5000/etcd:1.0", "set image.tag"),
        ("autoCompactionMode=revision", "a number of revisions"),
        ("archive.keysSecret=keys", "needs archive.url"),
        ("archive.url=bucket/path", "/archive/url"),
        ("restore.time=2026-12-22T10:14:59Z", "restore.time needs restore.archive"),
        ("restore.archive=s3://b/p,restore.snapshot=/s.db", "only one of restore.archive"),
        ("auth.client.existingSecret=mine", "need auth.client.secureTransport=true"),
        ("extraFlags={--force-new-cluster}", "must not contain --force-new-cluster"),
    ] {
        let result = run_helm(&["template", "etcd"], values);
        let error = result.expect_err(values);
        assert!(error.contains(expected_error), "{values}: {error}");
    }
}

#[test]
#[ignore = "needs Helm"]
fn new_helm_release_has_root_password_and_peer_tls_unless_disabled() {
    let disabled = "auth.rbac.create=false,auth.peer.secureTransport=false";
    for (values, is_secure) in [("replicaCount=3", true), (disabled, false)] {
        let manifests = run_helm(&["template", "etcd"], values).expect("the chart renders");
        for flag in ["--root-password-file", "--peer-client-cert-auth"] {
            assert_eq!(manifests.contains(flag), is_secure, "{values}: {flag}");
        }
    }
}

#[test]
#[ignore = "needs Helm"]
fn helm_template_renders_same_manifests_every_time() {
    let render = || run_helm(&["template", "etcd"], ALL_FEATURES_VALUES);
    let result = render();
    assert_eq!(render(), Ok(result.expect("the chart renders")));
}

#[test]
#[ignore = "needs Helm"]
fn helm_subchart_has_bitnami_defaults_and_obeys_parent_values() {
    let directory = TestDirectory::new("parent-chart");
    let parent = directory.path();
    for name in ["charts", "templates"] {
        fs::create_dir(parent.join(name)).expect("the directory is writable");
    }
    std::os::unix::fs::symlink(CHART, parent.join("charts/etcd")).expect("the link is created");
    let values = json!({
        "global": {"imageRegistry": "registry.example"},
        "etcd": {
            "prefix": "/a-value-of-the-parent",
            "image": {"repository": "team/etcd", "tag": "one"},
            "commonLabels": {"owner": "{{ .Release.Name }}"},
            "service": {"type": "NodePort", "nodePorts": {"client": 32379}},
        },
    });
    let template = r#"
kind: ConfigMap
metadata: {name: {{ include "common.names.fullname" .Subcharts.etcd }}}
data: {size: "{{ .Values.etcd.replicaCount }}", auth: "{{ .Values.etcd.auth.rbac.create }}"}"#;
    for (name, content) in [
        ("Chart.yaml", "{apiVersion: v2, name: parent, version: 1.0.0}"),
        ("values.yaml", &values.to_string()),
        ("templates/settings.yaml", template),
    ] {
        fs::write(parent.join(name), content).expect("the file is writable");
    }

    let render = |values| run_helm_on(parent, &["template", "shop"], values);
    let result = render("etcd.disasterRecovery.enabled=false");
    let manifests = result.expect("the parent renders");
    let find = |kind| find_object(&manifests, kind, "shop-etcd");
    assert_eq!(find("ConfigMap")["data"], json!({"size": "1", "auth": "true"}));
    assert_eq!(find("Service")["spec"]["ports"][0]["nodePort"], 32379);
    let pod = &find("StatefulSet")["spec"]["template"];
    assert_eq!(pod["metadata"]["labels"]["owner"], "shop");
    assert_eq!(pod["spec"]["containers"][0]["image"], "registry.example/team/etcd:one");
    assert!(manifests.contains("--peer-client-cert-auth") && !manifests.contains("COMPACTION"));

    let result = render("etcd.disasterRecovery.enabled=true");
    assert!(result.is_err_and(|error| error.contains("is not supported: use archive.url")));
}

#[test]
#[ignore = "needs Helm and promtool"]
fn helm_chart_alerts_fire_for_missing_member_and_missing_leader() {
    let promtool = require_env_path("MAINSTAY_PROMTOOL", ".ci/peers");
    let values = "metrics.enabled=true,metrics.prometheusRule.enabled=true";
    let result = run_helm(&["template", "--namespace=shop", "etcd"], values);
    let rules = find_object(&result.expect("the chart renders"), "PrometheusRule", "etcd");

    // The pods disappear after 20, 40 and 60 minutes.
    let series = [(0, "1x20"), (1, "1x40"), (2, "1x40 0x19")].map(|(ordinal, values)| {
        let name = format!("etcd_server_has_leader{{namespace='shop', pod='etcd-{ordinal}'}}");
        json!({"series": name, "values": values})
    });
    let checks = [
        ("19m", "EtcdMemberMissing", 0),
        ("39m", "EtcdMemberMissing", 1),
        ("39m", "EtcdNoLeader", 0),
        ("59m", "EtcdNoLeader", 1),
        ("79m", "EtcdNoLeader", 1),
    ]
    .map(|(time, alert, count)| {
        let query =
            format!("count(ALERTS{{alertname='{alert}', alertstate='firing'}}) or vector(0)");
        json!({"expr": query, "eval_time": time, "exp_samples": [{"labels": "{}", "value": count}]})
    });
    let test = json!({
        "rule_files": ["rules.json"],
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": checks}],
    });

    let directory = TestDirectory::new("chart-alerts");
    for (name, content) in [("rules.json", &rules["spec"]), ("test.json", &test)] {
        fs::write(directory.path().join(name), content.to_string()).expect("the file is writable");
    }
    let output = Command::new(promtool)
        .args(["test", "rules"])
        .arg(directory.path().join("test.json"))
        .output()
        .expect("promtool runs");
    assert!(output.status.success(), "{output:?}");
}
