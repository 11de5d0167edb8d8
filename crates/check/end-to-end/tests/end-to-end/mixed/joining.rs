//! A member of the other implementation joins as a learner, receives a snapshot, is promoted, and
//! becomes the leader.

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{
    EtcdKind, UpstreamBinary, UpstreamVersion, long_timeouts, mainstay_binary,
    require_upstream_binary,
};
use mainstay_testing::gate_or_soak;

/// Adds `new_member` as a learner with the etcdctl of the cluster's implementation, and records its
/// ID.
fn add_learner_with_etcdctl(cluster: &mut ProcessCluster, new_member: usize) {
    let etcdctl = match cluster.nodes[0].kind {
        EtcdKind::Mainstay => mainstay_binary("etcdctl"),
        EtcdKind::Upstream => require_upstream_binary(UpstreamBinary::Etcdctl),
    };

    // Both implementations reject new members for a few seconds after the peers have connected.
    let stdout = cluster.eventually("the learner is added", |cluster| {
        let output = long_timeouts::etcdctl(&etcdctl)
            .arg(format!("--endpoints={}", cluster.nodes[0].endpoint()))
            .args(["member", "add", &cluster.nodes[new_member].name, "--learner"])
            .arg(format!("--peer-urls={}", cluster.nodes[new_member].peer_url()))
            .output()
            .expect("etcdctl runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || stderr.contains("unhealthy cluster"), "{stderr}");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    });

    let id = stdout.split_ascii_whitespace().nth(1).expect("the output starts with the member ID");
    cluster.nodes[new_member].id = u64::from_str_radix(id, 16).expect("the output contains an ID");
}

fn check_other_implementation_joins(name: &'static str, kind: EtcdKind, version: UpstreamVersion) {
    let spec = ClusterSpec::new(name, &[kind; 3]).flag(long_timeouts::LONG_ELECTION_TIMEOUT_FLAG);
    let mut cluster = spec.with_upstream(version).with_short_logs().start();

    let load = cluster.start_load(7, true);
    // Write many more entries than the log retains, so that the new member needs a snapshot.
    cluster.wait_for_writes(&load, 300);

    let new_member = cluster.new_node(kind.other());
    add_learner_with_etcdctl(&mut cluster, new_member);
    cluster.join(new_member, &[0, 1, 2]);
    cluster.promote(0, new_member);
    cluster.wait_healthy(new_member);
    cluster.nodes[new_member].wait_for_log("applied snapshot");
    load.add_member(new_member, &cluster.nodes[new_member].endpoint());
    cluster.wait_for_writes_via(&load, new_member, 50);

    cluster.move_leader(new_member);
    for member_index in 0..4 {
        cluster.wait_for_writes_via(&load, member_index, 50);
        let cluster_version = cluster.cluster_version(member_index);
        assert_eq!(cluster_version, Some(version.reported_cluster_version()));
        let members = cluster.eventually("the members are listed", |cluster| {
            cluster.list_members(member_index).ok()
        });
        assert_eq!(members.len(), 4);
        assert!(members.iter().all(|member| !member.is_learner && !member.name.is_empty()));
    }

    // The data from the snapshot must survive a restart.
    load.allow_failures(new_member);
    cluster.stop(new_member);
    cluster.restart(new_member);
    load.forbid_failures(new_member);
    cluster.wait_for_writes_via(&load, new_member, 50);

    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn mainstay_joins_upstream_cluster_via_snapshot_and_becomes_leader() {
    check_other_implementation_joins(
        "join-upstream",
        EtcdKind::Upstream,
        UpstreamVersion::from_env(),
    );
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_joins_mainstay_cluster_via_snapshot_and_becomes_leader() {
    check_other_implementation_joins(
        "join-mainstay",
        EtcdKind::Mainstay,
        UpstreamVersion::from_env(),
    );
}

#[test]
#[ignore = "needs upstream etcd"]
fn mainstay_joins_etcd_3_5_cluster_via_snapshot_and_becomes_leader() {
    check_other_implementation_joins("join-3.5", EtcdKind::Upstream, UpstreamVersion::V3516);
}

/// etcd 3.5 takes the learner flag from the update entry itself, so a peer URL update proposed by
/// Mainstay must preserve that flag.
#[test]
#[ignore = "needs upstream etcd"]
fn member_update_preserves_learner_flag_in_mixed_cluster() {
    let kinds = [EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay];
    let spec = ClusterSpec::new("update", &kinds).flag(long_timeouts::LONG_ELECTION_TIMEOUT_FLAG);
    let mut cluster = spec.with_upstream(UpstreamVersion::V3516).start();
    let new_member = cluster.new_node(EtcdKind::Mainstay);
    add_learner_with_etcdctl(&mut cluster, new_member);

    let id = format!("{:x}", cluster.nodes[new_member].id);
    let url = "http://127.0.0.1:9".to_owned();
    let output = long_timeouts::etcdctl(mainstay_binary("etcdctl"))
        .arg(format!("--endpoints={}", cluster.nodes[0].endpoint()))
        .args(["member", "update", &id, &format!("--peer-urls={url}")])
        .output()
        .expect("etcdctl runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    for member_index in 0..3 {
        let member = cluster.eventually("the URL has changed", |cluster| {
            let members = cluster.list_members(member_index).ok()?;
            members.into_iter().find(|member| member.peer_ur_ls == [url.clone()])
        });
        assert!(member.is_learner, "member {} lists the learner as a voter", member_index + 1);
    }
}

/// A member restarts after the others have compacted the log entries that it needs.
#[test]
#[ignore = "needs upstream etcd"]
fn lagging_member_catches_up_via_snapshot_in_mixed_cluster() {
    let kinds = [EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay, EtcdKind::Upstream];
    let mut cluster = ClusterSpec::new("away", &kinds).with_short_logs().start();
    let load = cluster.start_load(8, true);
    cluster.wait_for_writes(&load, 100);

    // For half a minute after sending a snapshot, etcd does not compact its log, so no other member
    // would need one. Consecutive cases therefore use different leaders.
    for (leader, lagging_member) in [(0, 1), (1, 0), (0, 2)].into_iter().take(gate_or_soak(2, 3)) {
        // Retry, because a leader that has just sent a snapshot to a slow member still has its log.
        cluster.eventually(&format!("member {} gets a snapshot", lagging_member + 1), |cluster| {
            cluster.move_leader(leader);
            load.allow_failures(lagging_member);
            cluster.nodes[lagging_member].kill();
            cluster.wait_for_writes_via(&load, leader, 200);
            cluster.restart(lagging_member);
            load.forbid_failures(lagging_member);
            cluster.wait_for_writes_via(&load, lagging_member, 20);
            cluster.nodes[lagging_member].log().contains("applied snapshot").then_some(())
        });
    }

    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}
