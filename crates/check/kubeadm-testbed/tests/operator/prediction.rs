//! Checks a restore's summary against what the controllers and the kubelet then do.

use std::collections::BTreeSet;

use mainstay_kubeadm_testbed::eventually;
use serde_json::{Value, json};

use crate::fixture::{OperatorFixture, print_progress};
use crate::single_host::{BACKUP_COMMAND, restore_as_in_guide};

const IMAGE: &str = "localhost/realkube/pause:3.10.1";
/// The Jobs, each of which is named after what is special about it.
const JOBS: [&str; 5] = ["deleted", "finished", "pod-deleted", "running", "suspended"];
/// The command of the Deployment's pods, and that of the pod in the new namespace.
const WEB_COMMAND: &str = "sleep 100010";
const SHOP_COMMAND: &str = "sleep 100011";

pub(crate) fn restore_after_changes(fixture: &mut OperatorFixture) {
    fixture.stop_workload();
    start_workloads(fixture);
    let host = &fixture.testbed.hosts[0];
    host.run(&format!("{BACKUP_COMMAND} /root/etcd.db"));
    change_workloads(fixture);

    let report = host.run("etcdctl --kubeadm diff /root/etcd.db -w json || test $? = 1");
    let report: Value = serde_json::from_str(&report).expect("the report is JSON");
    let pods_before = list_running_pods(fixture);
    let output = restore_as_in_guide(host);
    print_progress(&output);
    assert!(output.contains("Namespaces that disappear (1): shop\n"), "{output}");
    assert!(output.contains("Deployment default/web (replicas 3 → 1)\n"), "{output}");

    wait_for_process_count(fixture, SHOP_COMMAND, 0);
    wait_for_process_count(fixture, WEB_COMMAND, 1);
    let pods_after = list_running_pods(fixture);
    let killed_pods: BTreeSet<_> = pods_before.difference(&pods_after).cloned().collect();
    assert_eq!(killed_pods.len(), 3);
    assert_eq!(list_predicted_objects(&report, "running pod is killed"), killed_pods);

    finish_jobs(fixture);
    let repeated_jobs = JOBS.iter().filter(|job| count_runs(fixture, job) > 1);
    let repeated_jobs: BTreeSet<_> = repeated_jobs.map(|job| format!("default/{job}")).collect();
    assert!(repeated_jobs.contains("default/suspended"), "{repeated_jobs:?}");
    assert_eq!(list_predicted_objects(&report, "job runs again"), repeated_jobs);
    fixture.start_workload();
}

fn start_workloads(fixture: &OperatorFixture) {
    let testbed = &fixture.testbed;
    testbed.run_as_admin("kubectl patch node node-1 -p '{\"spec\": {\"taints\": null}}'");
    testbed.hosts[0].run("mkdir /var/runs && touch /var/runs/finished.end");
    for name in JOBS {
        testbed.run_as_admin(&format!("echo '{}' | kubectl create -f -", describe_job(name)));
    }
    testbed
        .run_as_admin(&format!("kubectl create deployment web --image={IMAGE} -- {WEB_COMMAND}"));

    testbed.run_as_admin("kubectl wait --for=condition=Available deployment/web");
    testbed.run_as_admin("kubectl wait --for=condition=Complete job/finished");
    testbed.run_as_admin(
        "kubectl wait --for=jsonpath={.status.ready}=1 job/deleted job/pod-deleted job/running",
    );
}

/// Returns a Job that adds a line to a file of the host, and ends once a second file exists.
fn describe_job(name: &str) -> Value {
    let script = format!("echo >>/runs/{name}; until test -e /runs/{name}.end; do sleep 1; done");
    let container = json!({
        "name": "job",
        "image": IMAGE,
        "command": ["sh", "-c", script],
        "volumeMounts": [{ "name": "runs", "mountPath": "/runs" }],
    });
    let pod = json!({
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{ "name": "runs", "hostPath": { "path": "/var/runs" } }],
    });
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": name },
        "spec": { "suspend": name == "suspended", "template": { "spec": pod } },
    })
}

fn change_workloads(fixture: &OperatorFixture) {
    let testbed = &fixture.testbed;
    testbed.run_as_admin("kubectl create namespace shop");
    testbed.run_as_admin(&format!(
        "kubectl -n shop run till --image={IMAGE} --command -- {SHOP_COMMAND}"
    ));
    testbed.run_as_admin("kubectl scale deployment web --replicas=3");
    finish_jobs(fixture);
    testbed.run_as_admin("kubectl delete job deleted --cascade=foreground");
    testbed.run_as_admin("kubectl delete pod -l job-name=pod-deleted");

    testbed.run_as_admin("kubectl -n shop wait --for=condition=Ready pod/till");
    testbed.run_as_admin("kubectl wait --for=jsonpath={.status.readyReplicas}=3 deployment/web");
    assert_eq!(JOBS.map(|job| count_runs(fixture, job)), [1; JOBS.len()]);
}

fn finish_jobs(fixture: &OperatorFixture) {
    let testbed = &fixture.testbed;
    testbed.run_as_admin("kubectl patch job suspended -p '{\"spec\": {\"suspend\": false}}'");
    for name in JOBS {
        testbed.hosts[0].run(&format!("touch /var/runs/{name}.end"));
        testbed.run_as_admin(&format!("kubectl wait --for=condition=Complete job/{name}"));
    }
}

fn count_runs(fixture: &OperatorFixture, job: &str) -> usize {
    fixture.testbed.hosts[0].read(&format!("/var/runs/{job}")).lines().count()
}

fn wait_for_process_count(fixture: &OperatorFixture, command: &str, count: usize) {
    let find_pids = || fixture.testbed.hosts[0].pids(command);
    eventually(command, find_pids, |pids| pids.split_whitespace().count() == count);
}

/// Returns the running pods as `NAMESPACE/NAME`.
fn list_running_pods(fixture: &OperatorFixture) -> BTreeSet<String> {
    let pods = fixture.get("/api/v1/pods?fieldSelector=status.phase=Running");
    let format_name = |pod: &Value| {
        let read_text = |field: &str| pod["metadata"][field].as_str().expect("it is a string");
        format!("{}/{}", read_text("namespace"), read_text("name"))
    };
    pods["items"].as_array().expect("a list has items").iter().map(format_name).collect()
}

fn list_predicted_objects(report: &Value, consequence: &str) -> BTreeSet<String> {
    let items = report["consequences"].as_array().expect("the report has consequences");
    let items = items.iter().filter(|item| item["consequence"] == consequence);
    items.map(|item| item["object"].as_str().expect("it is a string").to_owned()).collect()
}
