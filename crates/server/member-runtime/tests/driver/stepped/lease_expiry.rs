//! The rate at which a leader revokes expired leases, in the time of the members.

use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{Options, RequestField};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::Cluster;

const LEASES: usize = 4_000;

/// Returns how many leases are revoked in the first second after they have expired together.
fn revoked_in_a_second(cluster: &mut Cluster, leader: usize) -> usize {
    let handle = cluster.handle(leader);
    let grant = |id| {
        let request = pb::LeaseGrantRequest { id: id as i64, ttl: 3 };
        Box::pin(handle.propose(RequestField::LeaseGrant, &request))
    };
    let mut grants: Vec<_> = (1..=LEASES).map(grant).collect();
    grants.retain_mut(|grant| cluster.poll(grant.as_mut()).is_none());
    cluster.run_until("all are granted", |_| handle.lease_table().len() == LEASES);
    cluster.run_until("one has expired", |_| handle.lease_table().len() < LEASES);
    cluster.run_for(Duration::from_millis(900));
    LEASES - handle.lease_table().len()
}

#[test]
fn batches_follow_each_other_without_a_pause() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    assert_eq!(revoked_in_a_second(&mut cluster, leader), LEASES);
}

#[test]
fn members_that_may_be_those_of_etcd_get_its_rate() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    cluster.drop_queries();
    assert_eq!(revoked_in_a_second(&mut cluster, leader), 1_000);
}

#[test]
fn a_member_that_is_about_to_stop_revokes_no_lease() {
    let (mut cluster, leader) = Cluster::serving(1, &Options::default());
    let handle = cluster.handle(leader);
    let request = pb::LeaseGrantRequest { id: 1, ttl: 3 };
    let mut grant = Box::pin(handle.propose(RequestField::LeaseGrant, &request));
    drop(cluster.poll(grant.as_mut()));
    cluster.run_until("it is granted", |_| handle.lease_table().len() == 1);
    handle.stop_lease_expiry();
    cluster.run_for(Duration::from_secs(7));
    assert_eq!(handle.lease_table().len(), 1);
}

#[test]
fn leases_count_down_only_once_their_leader_accepts_clients() {
    let (mut cluster, leader) = Cluster::serving(1, &Options::default());
    let request = pb::LeaseGrantRequest { id: 1, ttl: 3 };
    cluster.block_on(cluster.handle(leader).propose(RequestField::LeaseGrant, &request)).unwrap();
    cluster.crash(leader);
    cluster.start(leader);
    cluster.nodes[leader].stalled.push(PartName::Background);
    cluster.run_for(Duration::from_secs(10));
    cluster.nodes[leader].stalled.clear();
    cluster.run_for(Duration::from_secs(2));
    let handle = cluster.handle(leader);
    assert_eq!(handle.lease_table().len(), 1);
    cluster.run_until("it expires", |_| handle.lease_table().is_empty());
}

#[test]
fn a_grant_is_answered_before_a_slow_entry_behind_it_is_applied() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let handle = cluster.handle(leader);
    let request = pb::LeaseGrantRequest { id: 1, ttl: 3 };
    cluster.nodes[leader].stalled = vec![PartName::Log, PartName::Apply];
    let mut grant = Box::pin(handle.propose(RequestField::LeaseGrant, &request));
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    let mut delete = Box::pin(handle.propose(RequestField::DeleteRange, &delete));
    cluster.run_for(Duration::from_millis(300));
    cluster.nodes[leader].stalled = vec![PartName::Apply];
    cluster.run_for(Duration::from_millis(300));
    assert!(cluster.poll(grant.as_mut()).is_none(), "both entries wait for the apply thread");
    cluster.part(leader, PartName::Apply).turn();
    assert!(cluster.poll(grant.as_mut()).is_some() && cluster.poll(delete.as_mut()).is_none());
}
