//! Tests leadership transfers: to a member that is temporarily unreachable, and before a removal.

use std::time::Duration;

use mainstay_member_runtime::{MemberHandle, RequestField};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_types::LeaseId;

use crate::cluster::harness::{ThreadedCluster, put};
use crate::support::block_on;

const LEASE_ID: i64 = 77;

/// Grants the lease and returns its actual TTL, which may be longer than requested.
async fn grant_lease(handle: &MemberHandle, ttl: i64) -> i64 {
    let request = pb::LeaseGrantRequest { id: LEASE_ID, ttl };
    let reply = handle.propose(RequestField::LeaseGrant, &request).await.expect("grant succeeds");
    let mainstay_apply::ApplyReply::LeaseGrant(reply) = reply else { panic!("{reply:?}") };
    reply.ttl
}

/// The old leader must not forward its revocation to the new leader, which restarts the
/// countdown (regression test for commit 7a738b2).
#[test]
fn lease_expiring_during_leadership_transfer_survives_on_new_leader() {
    let mut cluster = ThreadedCluster::start_new("handover", 3);
    let old_leader_id = cluster.wait_for_leader();
    let old_leader = cluster.handle(cluster.member_index(old_leader_id));
    let new_leader_id = cluster
        .members
        .iter()
        .map(|member| member.id)
        .find(|id| *id != old_leader_id)
        .expect("cluster has another member");
    let new_leader = cluster.handle(cluster.member_index(new_leader_id));

    let ttl = block_on(grant_lease(&old_leader, 1));
    let lease_id = LeaseId(LEASE_ID);
    assert!(ttl >= 2, "the minimum TTL is 1.5 election timeouts");

    cluster.disconnect(new_leader_id);
    // Make the transferee lag, so that the transfer has to wait for it.
    block_on(put(&old_leader, "ahead", "of it")).expect("put succeeds");

    let expired_count = |handle: &MemberHandle| handle.stats().leases_expired.get();
    let initial_expired_count = expired_count(&old_leader);
    let expire_lease = async {
        // This query is queued after the transfer, so the transfer has started when it returns.
        old_leader.replication_progress().await.expect("member is running");
        cluster.clock.advance_and_resume(Duration::from_secs(ttl.unsigned_abs()));
        until("the old leader tries to revoke the lease", || {
            expired_count(&old_leader) > initial_expired_count
        });
        cluster.reconnect(new_leader_id);
    };
    let (transfer_result, ()) = block_on(async {
        tokio::join!(biased; old_leader.move_leader(new_leader_id), expire_lease)
    });
    transfer_result.expect("leadership transfer succeeds");
    until("the transferee is the leader", || new_leader.is_leader());

    // Anything that the old leader forwarded precedes these puts in the log.
    block_on(put(&old_leader, "behind", "it")).expect("put succeeds");
    block_on(put(&new_leader, "and here", "too")).expect("put succeeds");
    let lease_times = new_leader.lease_times(lease_id).expect("lease still exists");
    assert!(lease_times.remaining >= ttl - 1, "expected the full TTL: {lease_times:?}");
    cluster.wait_ready();
}

/// The cluster's election timeout is too long to explain the new leader.
#[test]
fn removed_leader_hands_over_whichever_member_gets_the_request() {
    for (member_count, offset_from_leader) in [(2, 0), (2, 1), (3, 0), (3, 1)] {
        let name = format!("remove-leader-{member_count}-{offset_from_leader}");
        let cluster = ThreadedCluster::start_new(&name, member_count);
        let leader_id = cluster.wait_for_leader();
        let leader_index = cluster.member_index(leader_id);
        let requester = cluster.handle((leader_index + offset_from_leader) % member_count);
        let follower = cluster.handle((leader_index + 1) % member_count);

        let members = block_on(requester.remove_member(leader_id)).expect("removal succeeds");

        assert_eq!(members.len(), member_count - 1);
        assert_ne!(requester.raft_status().leader, leader_id);
        block_on(put(&follower, "after", "removal")).expect("put succeeds");
        assert!(follower.is_removed(leader_id));
    }
}

#[test]
fn own_removal_succeeds_when_only_a_peer_reports_it() {
    let cluster = ThreadedCluster::start_new("removal-reported", 3);
    let follower_index = (cluster.member_index(cluster.wait_for_leader()) + 1) % 3;
    let follower_id = cluster.members[follower_index].id;
    let follower = cluster.handle(follower_index);
    cluster.disconnect(follower_id);

    let report_removal = async { follower.stop_after_removal() };
    let (result, ()) = block_on(async {
        tokio::join!(biased; follower.remove_member(follower_id), report_removal)
    });

    assert_eq!(result.expect("removal succeeds").len(), 2);
}
