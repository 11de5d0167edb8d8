//! The rate at which a leader revokes expired leases, in the time of the members.

use std::time::Duration;

use mainstay_driver::{Options, RequestField};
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
