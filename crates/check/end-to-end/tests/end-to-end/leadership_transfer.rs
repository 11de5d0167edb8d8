//! The choice of a successor for a leader that is stopped or removed.

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};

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

    let expected_field =
        format!(r#""transferee-member-id":"{:x}""#, cluster.nodes[healthy_follower].id);
    cluster.nodes[leader].wait_for_log(&expected_field);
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

/// Starts four members, and restarts the one with the highest ID with `election_timeout_ms`.
/// Returns the cluster and that member, which a leader would choose among equal followers.
fn start_with_slow_member(name: &'static str, election_timeout_ms: u64) -> (ProcessCluster, usize) {
    let spec = ClusterSpec::unmixed(name, EtcdKind::Mainstay, 4);
    let mut cluster = spec.flag("--strict-reconfig-check=false").start();
    cluster.wait_for_cluster_version();

    let slow_member = (0..4).max_by_key(|member| cluster.nodes[*member].id).expect("a member");
    cluster.stop(slow_member);
    cluster.spawn(slow_member, &[format!("--election-timeout={election_timeout_ms}")]);
    cluster.wait_all_healthy();
    (cluster, slow_member)
}

#[test]
fn removing_leader_never_elects_member_with_long_election_timeout() {
    for is_asked in [true, false] {
        let (mut cluster, slow_member) = start_with_slow_member("weak-successor", 50_000);
        let leader = cluster.wait_for_leader();

        let via_member = if is_asked { slow_member } else { leader };
        cluster.remove_member(via_member, leader).expect("the removal succeeds");
        assert!(cluster.wait_for_exit(leader).success());

        assert_ne!(cluster.wait_for_leader(), slow_member);
        cluster.nodes[via_member].wait_for_log("removed member");
        let log = cluster.nodes[via_member].log();
        assert_eq!(log.contains("leadership transfer starting"), !is_asked, "{log}");
    }
}

#[test]
fn removing_dead_leader_does_not_depose_its_successor() {
    // This member is a suitable successor, but slow enough to lose the election.
    let (mut cluster, slow_member) = start_with_slow_member("dead-leader", 1_900);
    cluster.move_leader((slow_member + 1) % 4);
    let leader = cluster.wait_for_leader();

    cluster.nodes[leader].pause();
    cluster.remove_member(slow_member, leader).expect("the removal succeeds");

    cluster.nodes[slow_member].wait_for_log("removed member");
    let log = cluster.nodes[slow_member].log();
    assert!(!log.contains("leadership transfer starting"), "{log}");
}
