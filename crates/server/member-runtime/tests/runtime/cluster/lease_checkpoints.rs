//! Tests that lease checkpoints are created, used by the next leader, and cleared whenever some
//! member may not support them. A lease checkpoint records a lease's remaining TTL in the log, so
//! that a new leader does not restart the countdown.

use std::time::Duration;

use mainstay_member_runtime::{Bootstrap, MemberHandle, RequestField};
use mainstay_membership::{Member, MembershipChange};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_testing::until_some;
use mainstay_types::{LeaseId, MemberId};

use crate::cluster::harness::{ThreadedCluster, test_member};
use crate::support::block_on;

const LEASE_ID: LeaseId = LeaseId(7);
const TTL: i64 = 10 * CLOCK_STEP_SECS;
/// The unit in which tests advance the clock. Half a step exceeds both the duration of a test
/// and the election timeouts that new leaders add to a lease.
const CLOCK_STEP_SECS: i64 = 3_600;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

fn grant_lease(handle: &MemberHandle) {
    let request = pb::LeaseGrantRequest { id: LEASE_ID.0, ttl: TTL };
    block_on(handle.propose(RequestField::LeaseGrant, &request)).expect("grant succeeds");
}

/// Returns the remaining TTL in the member's checkpoint of the lease, or 0 if there is none.
fn checkpointed_ttl(handle: &MemberHandle) -> i64 {
    until_some("the member has the lease", || {
        handle.lease_table().lease(LEASE_ID).map(|lease| lease.remaining_ttl)
    })
}

/// Returns the remaining TTL according to the leader's timer, once that is running.
fn remaining_ttl_on_leader(handle: &MemberHandle) -> i64 {
    until_some("the leader's lease timer is running", || handle.lease_times(LEASE_ID)).remaining
}

fn all_handles(cluster: &ThreadedCluster) -> Vec<MemberHandle> {
    cluster.runtimes.values().map(mainstay_member_runtime::MemberRuntime::handle).collect()
}

/// Waits until the checkpointed TTL satisfies `predicate` on every member.
fn wait_for_checkpointed_ttl(
    cluster: &ThreadedCluster,
    description: &str,
    predicate: impl Fn(i64) -> bool,
) {
    let handles = all_handles(cluster);
    until(description, || handles.iter().all(|handle| predicate(checkpointed_ttl(handle))));
}

/// Advances the clock until every member's checkpointed TTL has dropped by [`CLOCK_STEP_SECS`].
fn advance_until_lease_is_checkpointed(cluster: &ThreadedCluster) {
    // Wait for the leader to start the countdown.
    remaining_ttl_on_leader(&leader_handle(cluster));

    let handles = all_handles(cluster);
    let clock_jump = Duration::from_secs(2 * CLOCK_STEP_SECS.unsigned_abs());
    cluster.clock.advance_and_resume(clock_jump);

    until("all members have a checkpoint", || {
        // A leader elected before the checkpoint restarts from the full TTL, so advance again.
        let has_restarted_countdown = |handle: &MemberHandle| {
            handle
                .lease_times(LEASE_ID)
                .is_some_and(|times| times.remaining > TTL - CLOCK_STEP_SECS)
        };
        if handles.iter().any(has_restarted_countdown) {
            cluster.clock.advance_and_resume(clock_jump);
        }
        handles.iter().all(|handle| (1..=TTL - CLOCK_STEP_SECS).contains(&checkpointed_ttl(handle)))
    });
}

fn start_with_lease_checkpoints(name: &str) -> ThreadedCluster {
    ThreadedCluster::start_new_with(name, 3, |cluster| {
        cluster.lease_checkpoint_interval = Some(CHECKPOINT_INTERVAL)
    })
}

fn leader_handle(cluster: &ThreadedCluster) -> MemberHandle {
    cluster.handle(cluster.member_index(cluster.wait_for_leader()))
}

fn any_member_except(cluster: &ThreadedCluster, excluded_id: MemberId) -> MemberId {
    let ids = cluster.members.iter().map(|member| member.id);
    ids.into_iter().find(|id| *id != excluded_id).expect("cluster has another member")
}

fn set_runs_upstream_etcd(cluster: &ThreadedCluster, id: MemberId, is_upstream: bool) {
    let mut upstream_members =
        cluster.network.upstream_members.lock().expect("lock is not poisoned");
    if is_upstream {
        upstream_members.insert(id);
    } else {
        upstream_members.remove(&id);
    }
    drop(upstream_members);

    // Reconnect, as if the member had restarted with a different binary.
    cluster.reconnect(id);
}

/// Stops all members. The leader goes first, because it would otherwise clear the checkpoints
/// when a follower disconnects.
fn stop_all_leader_first(cluster: &mut ThreadedCluster) {
    let leader_id = cluster.wait_for_leader();
    let mut ids: Vec<_> = cluster.members.iter().map(|member| member.id).collect();
    ids.sort_by_key(|id| *id != leader_id);
    for id in ids {
        cluster.stop(id);
    }
}

#[test]
fn new_leader_resumes_lease_from_checkpoint() {
    let mut cluster = start_with_lease_checkpoints("checkpoints");
    let first_leader_id = cluster.wait_for_leader();
    grant_lease(&leader_handle(&cluster));
    advance_until_lease_is_checkpointed(&cluster);

    block_on(leader_handle(&cluster).move_leader(any_member_except(&cluster, first_leader_id)))
        .expect("leadership transfer succeeds");
    let new_leader = leader_handle(&cluster);
    assert!(
        remaining_ttl_on_leader(&new_leader) < TTL - CLOCK_STEP_SECS / 2,
        "{} of {TTL}",
        remaining_ttl_on_leader(&new_leader)
    );

    // A renewal restores the full TTL, including for the next leader.
    assert_eq!(block_on(new_leader.lease_renew(LEASE_ID)), Ok(TTL));
    assert!(
        remaining_ttl_on_leader(&new_leader) > TTL - CLOCK_STEP_SECS / 2,
        "{} of {TTL}",
        remaining_ttl_on_leader(&new_leader)
    );
    block_on(new_leader.move_leader(first_leader_id)).expect("leadership transfer succeeds");
    assert!(
        remaining_ttl_on_leader(&leader_handle(&cluster)) > TTL - CLOCK_STEP_SECS / 2,
        "{} of {TTL}",
        remaining_ttl_on_leader(&leader_handle(&cluster))
    );
    drop(new_leader);

    // The checkpoint also survives a restart of all members.
    advance_until_lease_is_checkpointed(&cluster);
    stop_all_leader_first(&mut cluster);
    cluster.restart_all();
    let restarted_leader = leader_handle(&cluster);
    assert!(
        remaining_ttl_on_leader(&restarted_leader) < TTL - CLOCK_STEP_SECS / 2,
        "{} of {TTL}",
        remaining_ttl_on_leader(&restarted_leader)
    );
}

#[test]
fn lease_checkpoints_are_disabled_while_peer_is_upstream_or_disconnected() {
    let cluster = start_with_lease_checkpoints("beside");
    let leader_id = cluster.wait_for_leader();
    let follower_id = any_member_except(&cluster, leader_id);
    set_runs_upstream_etcd(&cluster, follower_id, true);
    let leader = leader_handle(&cluster);
    grant_lease(&leader);

    let handles = all_handles(&cluster);
    until("four seconds of the TTL have passed", || {
        assert!(
            handles.iter().all(|handle| checkpointed_ttl(handle) == 0),
            "checkpoint created despite an upstream member"
        );
        remaining_ttl_on_leader(&leader) <= TTL - 4
    });

    // The upstream member is replaced by a Mainstay member, and comes back as an upstream member.
    set_runs_upstream_etcd(&cluster, follower_id, false);
    wait_for_checkpointed_ttl(&cluster, "all members have a checkpoint", |ttl| ttl > 0);
    set_runs_upstream_etcd(&cluster, follower_id, true);
    wait_for_checkpointed_ttl(&cluster, "the checkpoints are cleared", |ttl| ttl == 0);

    // Checkpoints are also cleared if a member disconnects, because it might return as upstream.
    set_runs_upstream_etcd(&cluster, follower_id, false);
    wait_for_checkpointed_ttl(&cluster, "all members have a checkpoint", |ttl| ttl > 0);
    cluster.disconnect(follower_id);
    let connected_handles: Vec<MemberHandle> = all_handles(&cluster)
        .into_iter()
        .filter(|handle| handle.identity().member != follower_id)
        .collect();
    until("the checkpoints are cleared", || {
        connected_handles.iter().all(|handle| checkpointed_ttl(handle) == 0)
    });
    assert!(remaining_ttl_on_leader(&leader) < TTL - 4, "clearing must not reset the timer");
}

#[test]
fn leftover_lease_checkpoints_are_cleared_when_feature_gate_is_off() {
    let mut cluster = start_with_lease_checkpoints("leftover");
    grant_lease(&leader_handle(&cluster));
    advance_until_lease_is_checkpointed(&cluster);

    stop_all_leader_first(&mut cluster);
    cluster.lease_checkpoint_interval = None;
    cluster.restart_all();
    let restarted_leader = leader_handle(&cluster);
    assert!(
        remaining_ttl_on_leader(&restarted_leader) < TTL - CLOCK_STEP_SECS / 2,
        "{} of {TTL}",
        remaining_ttl_on_leader(&restarted_leader)
    );

    wait_for_checkpointed_ttl(&cluster, "the checkpoints are cleared", |ttl| ttl == 0);
    assert_eq!(block_on(restarted_leader.lease_renew(LEASE_ID)), Ok(TTL));
    assert!(
        remaining_ttl_on_leader(&restarted_leader) > TTL - CLOCK_STEP_SECS / 2,
        "renewal restores the full TTL"
    );
}

#[test]
fn lease_checkpoints_are_disabled_until_added_member_confirms_support() {
    let mut cluster = start_with_lease_checkpoints("added");
    let leader = leader_handle(&cluster);
    grant_lease(&leader);
    wait_for_checkpointed_ttl(&cluster, "all members have a checkpoint", |ttl| ttl > 0);

    let new_member = test_member(3);
    let learner = Member { name: String::new(), is_learner: true, ..new_member.clone() };
    let members = block_on(leader.change_membership(&MembershipChange::Add(learner)))
        .expect("add request succeeds");
    wait_for_checkpointed_ttl(&cluster, "the checkpoints are cleared", |ttl| ttl == 0);

    let bootstrap = Bootstrap::Join { cluster: cluster.id(), local_id: new_member.id, members };
    cluster.start_member(&new_member, bootstrap, false);
    cluster.wait_ready();
    wait_for_checkpointed_ttl(&cluster, "the learner has a checkpoint too", |ttl| ttl > 0);
}
