//! Counts of leases by their TTL and the group of their keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_lease::LeaseTable;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::INSIGHT_ROWS_MAX;

use crate::tally::{group_of, row_name};

/// The response to a [`pb::LeaseGroupsRequest`], while leases are added.
#[derive(Default)]
pub struct LeaseTally {
    /// Leases and keys by TTL and group. Leases without keys have no group.
    groups: BTreeMap<(i64, Option<Bytes>), (u64, u64)>,
    leases: u64,
}

impl LeaseTally {
    /// Counts a lease.
    pub fn add<'k>(&mut self, ttl: i64, mut keys: impl Iterator<Item = &'k Bytes>) {
        let group = keys.next().map(|key| row_name(group_of(key)));
        let keys = keys.count() as u64 + u64::from(group.is_some());
        self.leases += 1;
        let mut name = (ttl, group);
        if self.groups.len() >= INSIGHT_ROWS_MAX && !self.groups.contains_key(&name) {
            // One row takes the further leases with keys, and one those without.
            name = (0, name.1.map(|_| Bytes::new()));
        }
        let sums = self.groups.entry(name).or_default();
        *sums = (sums.0 + 1, sums.1 + keys);
    }

    /// Returns the largest groups first.
    pub fn finish(self) -> pb::LeaseGroupsResponse {
        let group = |((ttl, prefix), (leases, keys)): ((i64, Option<Bytes>), _)| pb::LeaseGroup {
            ttl,
            prefix: prefix.unwrap_or_default(),
            leases,
            keys,
        };
        let mut groups: Vec<_> = self.groups.into_iter().map(group).collect();
        groups.sort_by_key(|group| Reverse(group.leases));
        pb::LeaseGroupsResponse { groups, leases: self.leases }
    }
}

/// Counts all leases of a member or a snapshot.
pub fn lease_groups(table: &LeaseTable) -> pb::LeaseGroupsResponse {
    let mut tally = LeaseTally::default();
    table.leases().for_each(|lease| tally.add(lease.ttl, table.keys(lease.id)));
    tally.finish()
}
