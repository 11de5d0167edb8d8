//! Restores all members of a cluster from one file.

use std::path::Path;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{
    EtcdKind, UpstreamBinary, free_ports, mainstay_binary, require_upstream_binary,
};

use crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG;
use crate::restore::files::assert_data_dirs_match;
use crate::restore::support::{run_ok, save_snapshot};

/// Creates two stopped clusters on the same ports, so that a restore gives them the same IDs.
fn create_twin_clusters(kinds: [EtcdKind; 2]) -> [ProcessCluster; 2] {
    let ports = [free_ports(), free_ports(), free_ports()];
    kinds.map(|kind| {
        // A stall of the test machine must not trigger an election, which would fail a put.
        let spec = ClusterSpec::unmixed("restore", kind, 3).flag(LONG_ELECTION_TIMEOUT_FLAG);
        spec.on_ports(&ports).create()
    })
}

/// Restores all members with `etcdutl`, and returns what it wrote to stderr.
fn restore_members(
    cluster: &ProcessCluster,
    etcdutl: &Path,
    file: &Path,
    extra_flags: &[&str],
) -> String {
    let mut log = String::new();
    for node in &cluster.nodes {
        let args = [
            "snapshot",
            "restore",
            &file.display().to_string(),
            &format!("--data-dir={}", node.data_dir().display()),
            &format!("--name={}", node.name),
            &cluster.initial_cluster(),
            "--initial-cluster-token=another",
            &format!("--initial-advertise-peer-urls={}", node.peer_url()),
        ];
        log += &run_ok(etcdutl, &[&args, extra_flags].concat()).stderr;
    }
    log
}

/// Starts the members, which must form a cluster, have every key, and accept writes. `tool_label`
/// names the tool that restored them.
fn start_and_verify(mut cluster: ProcessCluster, tool_label: &str, revision: i64) {
    cluster.start_members();
    let endpoints_flag = format!("--endpoints={}", cluster.initial_endpoints());
    let etcdctl = mainstay_binary("etcdctl");
    run_ok(&etcdctl, &["endpoint", "health", &endpoints_flag]);

    let output = run_ok(&etcdctl, &["put", "whole", tool_label, "-w", "json", &endpoints_flag]);
    let response: serde_json::Value = serde_json::from_str(&output.stdout).expect("valid JSON");
    assert_eq!(response["header"]["revision"], revision + 1, "{tool_label}");
    for node in &cluster.nodes {
        let endpoint_flag = format!("--endpoints={}", node.endpoint());
        let output = run_ok(&etcdctl, &["get", "whole", "--print-value-only", &endpoint_flag]);
        assert_eq!(output.stdout, format!("{tool_label}\n"));
    }

    let output = run_ok(&etcdctl, &["endpoint", "hashkv", "-w", "json", &endpoints_flag]);
    let response: serde_json::Value = serde_json::from_str(&output.stdout).expect("valid JSON");
    let entries = response.as_array().expect("a JSON array");
    let hashes: Vec<&serde_json::Value> =
        entries.iter().map(|entry| &entry["HashKV"]["hash"]).collect();
    assert!(hashes.len() == 3 && hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn three_members_restored_from_one_snapshot_form_cluster() {
    let upstream_etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);

    for kind in [EtcdKind::Upstream, EtcdKind::Mainstay] {
        let snapshot = save_snapshot(kind, "trio");

        // Start each kind of member on the other tool's directories, and Mainstay on its own.
        let [restored_by_mainstay, restored_by_upstream] =
            create_twin_clusters([kind, EtcdKind::Mainstay]);
        restore_members(&restored_by_mainstay, &mainstay_binary("etcdutl"), &snapshot.file, &[]);
        restore_members(&restored_by_upstream, &upstream_etcdutl, &snapshot.file, &[]);
        for member in 0..3 {
            let context = format!("{kind:?}'s file, member {member}");
            assert_data_dirs_match(
                restored_by_mainstay.nodes[member].data_dir(),
                restored_by_upstream.nodes[member].data_dir(),
                &context,
            );
        }

        start_and_verify(restored_by_upstream, "upstream", snapshot.state.revision);
        start_and_verify(restored_by_mainstay, "mainstay", snapshot.state.revision);
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn restore_with_bump_revision_writes_same_files_as_upstream() {
    let upstream_etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);
    let snapshot = save_snapshot(EtcdKind::Upstream, "raised");

    let [restored_by_mainstay, restored_by_upstream] =
        create_twin_clusters([EtcdKind::Mainstay; 2]);
    let extra_flags = ["--bump-revision=1000000000", "--mark-compacted"];
    restore_members(
        &restored_by_mainstay,
        &mainstay_binary("etcdutl"),
        &snapshot.file,
        &extra_flags,
    );
    restore_members(&restored_by_upstream, &upstream_etcdutl, &snapshot.file, &extra_flags);
    for member in 0..3 {
        assert_data_dirs_match(
            restored_by_mainstay.nodes[member].data_dir(),
            restored_by_upstream.nodes[member].data_dir(),
            &format!("member {member}"),
        );
    }
}

#[test]
fn restore_warns_if_old_members_could_rejoin() {
    let snapshot = save_snapshot(EtcdKind::Mainstay, "rejoin");
    let etcdutl = mainstay_binary("etcdutl");
    let [old_cluster, new_cluster] = create_twin_clusters([EtcdKind::Mainstay; 2]);
    let has_warning = |log: String| log.contains("--initial-cluster-token");
    assert!(!has_warning(restore_members(&old_cluster, &etcdutl, &snapshot.file, &[])));

    let old_db = old_cluster.nodes[0].data_dir().join("member/snap/db");
    assert!(has_warning(restore_members(&new_cluster, &etcdutl, &old_db, &["--skip-hash-check"])));
}
