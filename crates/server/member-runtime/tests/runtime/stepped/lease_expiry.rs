//! Tests of when and how fast the leader revokes expired leases, in simulated time.

use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{RequestField, RuntimeOptions};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::SteppedCluster;

const LEASE_COUNT: usize = 4_000;

/// Grants leases that expire together, and returns how many are revoked within one second.
fn count_revocations_in_first_second(cluster: &mut SteppedCluster, leader: usize) -> usize {
    let handle = cluster.handle(leader);
    let propose_grant = |id| {
        let request = pb::LeaseGrantRequest { id: id as i64, ttl: 3 };
        Box::pin(handle.propose(RequestField::LeaseGrant, &request))
    };
    let mut grants: Vec<_> = (1..=LEASE_COUNT).map(propose_grant).collect();
    grants.retain_mut(|grant| cluster.poll(grant.as_mut()).is_none());
    cluster.run_until("all leases are granted", |_| handle.lease_table().len() == LEASE_COUNT);

    cluster.run_until("the first lease is revoked", |_| handle.lease_table().len() < LEASE_COUNT);
    cluster.run_for(Duration::from_millis(900));
    LEASE_COUNT - handle.lease_table().len()
}

#[test]
fn lease_revocation_batches_run_back_to_back() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    assert_eq!(count_revocations_in_first_second(&mut cluster, leader), LEASE_COUNT);
}

#[test]
fn lease_revocation_is_rate_limited_if_peers_may_run_upstream_etcd() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    cluster.fail_peer_queries();
    assert_eq!(count_revocations_in_first_second(&mut cluster, leader), 1_000);
}

#[test]
fn stopping_member_does_not_revoke_expired_leases() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    let handle = cluster.handle(leader);
    let request = pb::LeaseGrantRequest { id: 1, ttl: 3 };
    let mut grant = Box::pin(handle.propose(RequestField::LeaseGrant, &request));
    drop(cluster.poll(grant.as_mut()));
    cluster.run_until("the lease is granted", |_| handle.lease_table().len() == 1);

    handle.stop_lease_expiry();
    cluster.run_for(Duration::from_secs(7));
    assert_eq!(handle.lease_table().len(), 1);
}

#[test]
fn lease_countdown_starts_only_when_leader_accepts_clients() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    let request = pb::LeaseGrantRequest { id: 1, ttl: 3 };
    cluster.block_on(cluster.handle(leader).propose(RequestField::LeaseGrant, &request)).unwrap();

    // Stalling the background thread keeps the restarted member from becoming ready.
    cluster.crash(leader);
    cluster.start(leader);
    cluster.nodes[leader].stalled_parts.push(PartName::Background);
    cluster.run_for(Duration::from_secs(10));

    cluster.nodes[leader].stalled_parts.clear();
    cluster.run_for(Duration::from_secs(2));
    let handle = cluster.handle(leader);
    assert_eq!(handle.lease_table().len(), 1);
    cluster.run_until("the lease expires", |_| handle.lease_table().is_empty());
}

#[test]
fn lease_grant_completes_before_later_slow_entry_is_applied() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let handle = cluster.handle(leader);
    let grant_request = pb::LeaseGrantRequest { id: 1, ttl: 3 };

    cluster.nodes[leader].stalled_parts = vec![PartName::Log, PartName::Apply];
    let mut pending_grant = Box::pin(handle.propose(RequestField::LeaseGrant, &grant_request));
    let delete_request = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    let mut pending_delete = Box::pin(handle.propose(RequestField::DeleteRange, &delete_request));
    cluster.run_for(Duration::from_millis(300));

    cluster.nodes[leader].stalled_parts = vec![PartName::Apply];
    cluster.run_for(Duration::from_millis(300));
    assert!(
        cluster.poll(pending_grant.as_mut()).is_none(),
        "both entries wait for the apply thread"
    );

    cluster.part(leader, PartName::Apply).turn();
    assert!(cluster.poll(pending_grant.as_mut()).is_some());
    assert!(cluster.poll(pending_delete.as_mut()).is_none());
}
