//! A leader that is stopped or removed passes over a follower that has just frozen.

use mainstay_interop::EtcdKind;
use mainstay_interop::cluster::{ClusterSpec, ProcessCluster};

/// Freezes a follower of an idle cluster, calls `retire` with the leader, and checks that the
/// leader chose the other follower.
fn check_frozen_follower_is_passed_over(
    name: &'static str,
    retire: impl FnOnce(&mut ProcessCluster, usize),
) {
    let mut cluster = ClusterSpec::unmixed(name, EtcdKind::Mainstay, 3)
        // This check would reject a removal during the first five seconds.
        .flag("--strict-reconfig-check=false")
        .start();
    cluster.wait_for_cluster_version();
    cluster.wait_all_healthy();
    let leader = cluster.wait_for_leader();

    // If the logs were equal, the leader would choose the higher ID.
    let mut followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.sort_by_key(|follower| cluster.nodes[*follower].id);
    let [healthy_follower, frozen_follower] = followers;
    cluster.nodes[frozen_follower].pause();

    retire(&mut cluster, leader);

    let log = cluster.nodes[leader].log();
    let expected_field =
        format!(r#""transferee-member-id":"{:x}""#, cluster.nodes[healthy_follower].id);
    assert!(log.contains(&expected_field), "{expected_field} is missing:\n{log}");
}

#[test]
fn stopped_leader_passes_over_frozen_follower() {
    check_frozen_follower_is_passed_over("frozen-stop", |cluster, leader| {
        cluster.stop(leader);
    });
}

#[test]
fn removed_leader_passes_over_frozen_follower() {
    check_frozen_follower_is_passed_over("frozen-removal", |cluster, leader| {
        cluster.remove_member(leader, leader).expect("the removal succeeds");
        assert!(cluster.wait_for_exit(leader).success());
    });
}
