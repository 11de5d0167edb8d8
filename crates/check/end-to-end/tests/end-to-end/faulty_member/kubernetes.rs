//! A real kube-apiserver and its controller managers outlast the fault of one etcd member.

use std::time::{Duration, Instant};

use mainstay_end_to_end::cluster::ProcessCluster;
use mainstay_end_to_end::{EtcdKind, TestDirectory};
use mainstay_testing::{KubeApiserver, is_soak, until};
use serde_json::json;

use super::{FAULTY, LEADER, hang_faulty_disk, put, start_cluster_on_volumes};

const FAULT_DURATION: Duration = Duration::from_secs(60);
const CREATE_INTERVAL: Duration = Duration::from_millis(200);
/// The creates that reach the member before it notices its fault may fail. That takes about a
/// second, in which five are sent.
const FAILED_CREATES_MAX: usize = 5;

/// Creates objects for [`FAULT_DURATION`] after `inject_fault`, whose result is kept meanwhile.
fn check_control_plane_survives<T>(name: &'static str, inject_fault: fn(&ProcessCluster) -> T) {
    let cluster = start_cluster_on_volumes(name, EtcdKind::Mainstay);
    let directory = TestDirectory::new(name);
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    let server = KubeApiserver::start(directory.path(), &endpoints, &[]);
    server.wait_ready();

    // Each holds a lease of its own, so that all three can exit.
    let managers = ["first", "second", "third"].map(|name| server.start_controller_manager(name));

    let _fault = inject_fault(&cluster);
    let start = Instant::now();
    let results: Vec<bool> = std::thread::scope(|scope| {
        let mut creates = Vec::new();
        while start.elapsed() < FAULT_DURATION {
            let object = json!({"metadata": {"name": format!("object{}", creates.len())}});
            let server = &server;
            creates.push(scope.spawn(move || {
                server.request("POST", "/api/v1/namespaces/default/configmaps", &object).is_some()
            }));
            std::thread::sleep(CREATE_INTERVAL);
        }
        creates.into_iter().map(|create| create.join().expect("the request returns")).collect()
    });

    let failure_count = results.iter().filter(|has_succeeded| !**has_succeeded).count();
    let exit_count = managers.iter().filter_map(|manager| manager.exit_status()).count();
    eprintln!(
        "{failure_count} of {} creates failed, and {exit_count} managers exited",
        results.len()
    );
    assert!(failure_count <= FAILED_CREATES_MAX && exit_count == 0);
}

#[test]
#[ignore = "soak: needs root, and kube-apiserver from .ci/kubernetes"]
fn soak_controller_managers_survive_broken_link() {
    check_control_plane_survives("kube-link", |cluster| cluster.partition(&[FAULTY], &[LEADER]));
}

#[test]
#[ignore = "soak: needs root, and kube-apiserver from .ci/kubernetes"]
fn soak_controller_managers_survive_hung_disk() {
    check_control_plane_survives("kube-disk", hang_faulty_disk);
}

/// Each member hangs in turn, because the cache's stream may be on any of them.
#[test]
#[ignore = "soak: needs root, and kube-apiserver from .ci/kubernetes"]
fn soak_watch_cache_follows_writes_while_one_disk_hangs() {
    let mut cluster = start_cluster_on_volumes("kube-cache", EtcdKind::Mainstay);
    let directory = TestDirectory::new("kube-cache");
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    let server = KubeApiserver::start(directory.path(), &endpoints, &[]);
    server.wait_ready();

    for member in 0..3 {
        let healthy_member = (member + 1) % 3;
        cluster.move_leader(healthy_member);
        let name = format!("object{member}");
        let path = "/api/v1/namespaces/default/configmaps";
        let cached_path = format!("{path}/{name}?resourceVersion=0");

        let hang = cluster.nodes[member].volume().hang_until_dropped();
        let start = Instant::now();
        put(&cluster, healthy_member, "key");
        let silence = std::thread::scope(|scope| {
            // The create may wait for the faulty member, after the others have executed it.
            scope.spawn(|| server.request("POST", path, &json!({"metadata": {"name": name}})));
            until("the cache has the object", || server.get(&cached_path).is_some());
            start.elapsed()
        });

        eprintln!("the watch cache was silent for {silence:.1?}");
        assert!(!is_soak() || silence < Duration::from_secs(3));
        drop(hang);
        cluster.wait_healthy(member);
    }
}
