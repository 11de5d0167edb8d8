//! Counts leases by TTL and by the key group of their first key.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_lease::LeaseTable;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{INSIGHT_KEY_BYTES_MAX, INSIGHT_ROWS_MAX};

use crate::tally::key_group;

/// Builds the response to a [`pb::LeaseGroupsRequest`], one lease at a time.
#[derive(Default)]
pub struct LeaseTally {
    /// Counts by TTL and key group. Leases without keys have no group.
    groups: BTreeMap<(i64, Option<Bytes>), LeaseGroupCounts>,
    lease_count: u64,
}

#[derive(Default)]
struct LeaseGroupCounts {
    leases: u64,
    keys: u64,
}

impl LeaseTally {
    /// Counts a lease with its TTL in seconds and its attached keys.
    pub fn add(&mut self, ttl: i64, mut keys: impl Iterator<Item: AsRef<[u8]>>) {
        let group = keys.next().map(|key| {
            let group = key_group(key.as_ref());
            Bytes::copy_from_slice(&group[..group.len().min(INSIGHT_KEY_BYTES_MAX)])
        });
        let has_keys = group.is_some();
        let key_count = keys.count() as u64 + u64::from(has_keys);
        self.lease_count += 1;

        let mut row_key = (ttl, group);
        if self.groups.len() >= INSIGHT_ROWS_MAX && !self.groups.contains_key(&row_key) {
            // The table is full. Use one overflow row for leases with keys and one for the rest.
            row_key = (0, has_keys.then(Bytes::new));
        }

        let counts = self.groups.entry(row_key).or_default();
        counts.leases += 1;
        counts.keys += key_count;
    }

    /// Returns the groups, sorted by descending number of leases.
    pub fn finish(self) -> pb::LeaseGroupsResponse {
        let mut groups: Vec<_> = self
            .groups
            .into_iter()
            .map(|((ttl, prefix), counts)| pb::LeaseGroup {
                ttl,
                prefix: prefix.unwrap_or_default(),
                leases: counts.leases,
                keys: counts.keys,
            })
            .collect();
        groups.sort_by_key(|group| Reverse(group.leases));
        pb::LeaseGroupsResponse { groups, leases: self.lease_count }
    }
}

/// Counts all leases of a member or a snapshot.
pub fn report_lease_groups(table: &LeaseTable) -> pb::LeaseGroupsResponse {
    let mut tally = LeaseTally::default();
    for lease in table.leases() {
        tally.add(lease.ttl, table.keys(lease.id));
    }
    tally.finish()
}
