//! Elections while the syncs of all voters are slow.

use std::collections::BTreeMap;

use mainstay_raft::Entry;
use mainstay_types::{Index, MemberId};

use crate::cluster::Cluster;

/// Ticks of the election timeout.
const ELECTION: u32 = 10;
/// Most syncs until the first commit. An election without a split vote needs three.
const SYNCS_MAX: u32 = 40;

/// Returns a cluster without a leader. The first `behind` voters have a shorter log than the others.
fn cluster(voters: u64, behind: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::new(voters, voters, |config| {
        (config.election_tick, config.retry_elections_early) = (ELECTION, true);
        config.seed = seed * 10 + config.id.0;
    });
    for node in cluster.nodes.values_mut().skip(behind) {
        let term = node.disk.snapshot.term;
        let index = Index(2);
        node.disk.entries.push(Entry { term, index, ..Default::default() });
        node.crash(0);
    }
    cluster
}

/// Returns whether an entry is committed within [`SYNCS_MAX`] syncs. A sync takes `sync` ticks, and
/// covers all writes up to its end.
fn commits_in_time(mut cluster: Cluster, sync: u32) -> bool {
    let mut sync_ends: BTreeMap<MemberId, u32> = BTreeMap::new();
    (1..2 * ELECTION + SYNCS_MAX * sync).any(|now| {
        for (id, node) in &mut cluster.nodes {
            node.raft.tick();
            if sync_ends.get(id) == Some(&now) {
                sync_ends.remove(id);
                while node.persist_one(&mut cluster.wire) {}
            }
        }
        loop {
            for (id, node) in &mut cluster.nodes {
                node.turn(&mut cluster.wire);
                // Messages without a write wait only for earlier writes.
                while node
                    .writes
                    .front()
                    .is_some_and(|it| it.hard_state.is_none() && it.entries.is_empty())
                {
                    node.persist_one(&mut cluster.wire);
                }
                if !node.writes.is_empty() {
                    sync_ends.entry(*id).or_insert(now + sync);
                }
            }
            if cluster.wire.is_empty() {
                return cluster.nodes.values().any(|node| node.raft.status().commit > Index(1));
            }
            for message in std::mem::take(&mut cluster.wire) {
                cluster.node(message.to).raft.step(message).expect("a message of a member");
            }
        }
    })
}

#[test]
fn voters_whose_disks_are_all_slow_elect_a_leader() {
    for (voters, behind) in [(2, 0), (3, 0), (3, 1), (4, 0), (4, 1), (5, 0), (5, 2)] {
        for sync in [ELECTION / 2, ELECTION * 3 / 2, ELECTION * 5 / 2, ELECTION * 5] {
            for seed in 0..50 {
                assert!(
                    commits_in_time(cluster(voters, behind, seed), sync),
                    "{voters} voters, {behind} of them behind, syncs of {sync} ticks, seed {seed}"
                );
            }
        }
    }
}
