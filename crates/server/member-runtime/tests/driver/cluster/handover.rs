//! A leadership transfer to a member that does not answer yet.

use std::time::Duration;

use mainstay_member_runtime::{Handle, RequestField};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_types::LeaseId;

use crate::cluster::harness::{Cluster, put};
use crate::support::block_on;

const LEASE: i64 = 77;

async fn grant(handle: &Handle, ttl: i64) -> i64 {
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl };
    let reply = handle.propose(RequestField::LeaseGrant, &grant).await.expect("granted");
    let mainstay_apply::Reply::LeaseGrant(reply) = reply else { panic!("{reply:?}") };
    reply.ttl
}

/// A lease that expires during a transfer is not revoked through the next leader, which restarts
/// the countdown (7a738b2).
#[test]
fn a_lease_that_expires_during_a_hand_over_lives_with_the_next_leader() {
    let mut cluster = Cluster::start_new("handover", 3);
    let first = cluster.leader();
    let from = cluster.handle(cluster.index_of(first));
    let second = cluster.members.iter().map(|member| member.id).find(|id| *id != first);
    let second = second.expect("three");
    let to = cluster.handle(cluster.index_of(second));
    let ttl = block_on(grant(&from, 1));
    let id = LeaseId(LEASE);
    assert!(ttl >= 2, "one and a half election timeouts");
    cluster.disconnect(second);
    // The second member lags behind, and the transfer waits for it.
    block_on(put(&from, "ahead", "of it")).expect("put");
    let expired = |handle: &Handle| handle.stats().leases_expired.get();
    let before = expired(&from);
    let expire = async {
        // The query follows the transfer through raft's queue.
        from.progress().await.expect("it runs");
        cluster.clock.skip(Duration::from_secs(ttl.unsigned_abs()));
        until("the leader wants it revoked", || expired(&from) > before);
        cluster.reconnect(second);
    };
    let (moved, ()) = block_on(async { tokio::join!(biased; from.move_leader(second), expire) });
    moved.expect("moved");
    until("the second member leads", || to.leads());
    // Everything that the first leader has forwarded is in the log before these puts.
    block_on(put(&from, "behind", "it")).expect("put");
    block_on(put(&to, "and here", "too")).expect("put");
    let times = to.lease_times(id).expect("it lives");
    assert!(times.remaining >= ttl - 1, "for its whole time: {times:?}");
    cluster.wait_ready();
}
