//! A cluster under load changes its implementation or its version, one member at a time.

use mainstay_end_to_end::cluster::{ClusterSpec, scenarios};
use mainstay_end_to_end::{
    EtcdKind, TestDirectory, UpstreamVersion, long_timeouts, mainstay_binary,
};
use mainstay_testing::{gate_or_soak, until};

use crate::previous_release::PREVIOUS_RELEASE;

fn check_rolling_replacement(version: UpstreamVersion) {
    let write_count = gate_or_soak(100, 150);
    let report = scenarios::run_rolling_swap(version, 1, 3, write_count);
    eprintln!("{report:#?}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn rolling_replacement_from_upstream_to_mainstay_and_back_keeps_data() {
    check_rolling_replacement(UpstreamVersion::from_env());
}

#[test]
#[ignore = "needs upstream etcd"]
fn rolling_replacement_from_etcd_3_5_to_mainstay_and_back_keeps_data() {
    check_rolling_replacement(UpstreamVersion::V3516);
}

/// Checks the upgrade guarantee of docs/reference/stability.md. Both versions write to the same
/// archive.
#[test]
#[ignore = "soak: builds an earlier commit"]
fn soak_rolling_upgrade_and_downgrade_between_mainstay_releases_keep_data() {
    let previous_binary = PREVIOUS_RELEASE.build_etcd();
    let directory = TestDirectory::new("earlier");
    let url = format!("file://{}/archive", directory.path().display());
    let spec = ClusterSpec::new("earlier", &[EtcdKind::Mainstay; 3]).with_short_logs();
    let spec = ClusterSpec {
        binary: Some(previous_binary.clone()),
        ..spec.flag(&format!("--archive-url={url}"))
    };
    let mut cluster = spec.start();
    let load = cluster.start_load(1, true);

    for binary in [mainstay_binary("etcd"), previous_binary] {
        for member in 0..3 {
            cluster.wait_for_writes(&load, 150);
            load.allow_failures(member);
            cluster.stop(member);
            // Write until the log is compacted past this member, so that it needs a snapshot.
            cluster.wait_for_writes(&load, 250);
            cluster.nodes[member].binary = Some(binary.clone());
            cluster.restart(member);
            load.forbid_failures(member);
            cluster.move_leader(member);
            cluster.wait_for_writes_via(&load, member, 150);
        }
    }

    let report = cluster.verify_load(&load).expect("the history is consistent");
    eprintln!("{report:#?}");
    let revision = cluster.check_equal_hashes().to_string();
    until("the archive restores the last revision", || {
        let mut export_command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        export_command.args(["archive", "export", &url, "--to-revision", &revision]);
        export_command
            .arg(directory.path().join("last.db"))
            .output()
            .expect("the command runs")
            .status
            .success()
    });
    eprintln!(
        "{} writes survived the upgrade from {} and back",
        report.acknowledged, PREVIOUS_RELEASE.version
    );
}
