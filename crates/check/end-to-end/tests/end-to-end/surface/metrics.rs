//! Compares the names, types and label names of all metrics after the same requests.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, free_ports, long_timeouts, mainstay_binary};
use mainstay_testing::http::TestHttpClient;
use mainstay_testing::{EtcdProcess, TIMEOUT, until};

use super::{Surface, assert_only_listed_omissions};

/// Fetches and parses a page in the Prometheus text format.
fn add_metrics(surface: &mut Surface, situation: &str, endpoint: &str, path: &str) {
    let response = TestHttpClient::tcp(endpoint, TIMEOUT).request_once("GET", path, &[], b"");
    let page = response.expect("the metrics are served").text();

    for family in page.split("# TYPE ").skip(1) {
        let (declaration, samples) = family.split_once('\n').expect("a complete line");
        let (name, metric_type) = declaration.split_once(' ').expect("a name and a type");
        for sample in samples.lines().filter(|line| !line.starts_with('#')) {
            let labels = parse_label_names(sample);
            surface.add(situation, name, &[("type", metric_type), ("labels", &labels)]);
        }
    }
}

/// Returns the label names of a sample, sorted and separated by commas.
fn parse_label_names(sample: &str) -> String {
    let labels = sample.split_once('{').map_or("", |(_, labels)| labels);
    let pairs = labels.split("\",").filter_map(|label| label.split_once("=\""));
    let names: BTreeSet<&str> = pairs.map(|(name, _)| name).collect();
    Vec::from_iter(names).join(",")
}

/// Sends a variety of requests, because a metric with labels appears only after its first event.
fn send_requests(endpoint: &str, directory: &Path) {
    for line in [
        "put k v",
        "get k",
        "get k --consistency=s",
        "del k",
        "lock l true",
        "lease grant 60",
        "lease list",
        "compact 3 --physical",
        "endpoint hashkv",
        "endpoint status",
        "member list",
        "alarm list",
        "snapshot save saved.db",
        "defrag",
    ] {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.current_dir(directory).args(["--endpoints", endpoint]).args(line.split(' '));
        // On a busy machine, an election can fail a request, which may still take effect.
        until(line, || {
            let output = command.output().expect("etcdctl runs");
            let stderr = String::from_utf8_lossy(&output.stderr);
            if !output.status.success() {
                eprint!("{line}: {stderr}");
            }
            output.status.success() || stderr.contains("has been compacted")
        });
    }
}

fn observe_cluster(kind: EtcdKind) -> Surface {
    let mut cluster = ClusterSpec::unmixed("surface", kind, 3).flag("--metrics=extensive").start();
    let leader = cluster.wait_for_leader();
    let endpoint = cluster.nodes[leader].endpoint();
    send_requests(&endpoint, cluster.directory());
    for path in ["/health", "/livez", "/readyz"] {
        cluster.http_get(leader, path).expect("the probe is served");
    }

    wait_for_metric(&mut cluster, "etcd_network_peer_round_trip_time_seconds");

    // The loss of a peer creates the metrics that count failures.
    cluster.stop((leader + 1) % 3);
    wait_for_metric(&mut cluster, "etcd_network_disconnected_peers_total");
    wait_for_metric(&mut cluster, "etcd_network_peer_sent_failures_total");

    let mut surface = Surface::default();
    for member in cluster.running_members() {
        add_metrics(&mut surface, "cluster", &cluster.nodes[member].endpoint(), "/metrics");
    }
    surface
}

/// Waits until any running member has a sample of the metric `name`.
fn wait_for_metric(cluster: &mut ProcessCluster, name: &str) {
    let sample_start = format!("\n{name}");
    cluster.eventually(name, |cluster| {
        let mut members = cluster.running_members().into_iter();
        members.find_map(|member| cluster.http_get(member, "/metrics").ok()?.find(&sample_start))
    });
}

fn observe_proxy(kind: EtcdKind) -> Surface {
    let cluster = ClusterSpec::unmixed("surface", kind, 1).start();
    let endpoint = format!("127.0.0.1:{}", free_ports().client);
    let mut command = Command::new(cluster.nodes[0].command(&[]).get_program());
    command
        .args(["grpc-proxy", "start", "--endpoints", &cluster.initial_endpoints()])
        .args(["--listen-addr", &endpoint, "--advertise-client-url", &endpoint])
        .envs(mainstay_testing::go_env_vars());
    let proxy = EtcdProcess::spawn(command);
    proxy.wait_for_log("started gRPC proxy");
    send_requests(&endpoint, cluster.directory());

    let mut surface = Surface::default();
    add_metrics(&mut surface, "proxy", &endpoint, "/proxy/metrics");
    surface
}

#[test]
#[ignore = "needs upstream etcd"]
fn member_metrics_match_upstream() {
    assert_only_listed_omissions("Metrics of a member", "mainstay_", observe_cluster);
}

#[test]
#[ignore = "needs upstream etcd"]
fn grpc_proxy_metrics_match_upstream() {
    assert_only_listed_omissions("Metrics of the gRPC proxy", "mainstay_", observe_proxy);
}
