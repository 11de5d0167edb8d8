//! Tests of elections in which every voter's disk is slow to sync.

use std::collections::BTreeMap;

use mainstay_raft::Entry;
use mainstay_types::{Index, MemberId};

use crate::cluster::Cluster;

const ELECTION_TICKS: u32 = 10;
/// Maximum number of syncs before the first commit. An election without a split vote needs three.
const SYNCS_MAX: u32 = 40;

/// Creates a cluster in which the first `lagging_voters` voters have a shorter log than the others.
fn leaderless_cluster(voter_count: u64, lagging_voters: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::new(voter_count, voter_count, |config| {
        config.election_tick = ELECTION_TICKS;
        config.retry_elections_early = true;
        config.seed = seed * 10 + config.id.0;
    });

    for node in cluster.nodes.values_mut().skip(lagging_voters) {
        let term = node.disk.snapshot.term;
        let index = Index(2);
        node.disk.entries.push(Entry { term, index, ..Default::default() });
        node.crash(0);
    }
    cluster
}

/// Returns whether an entry is committed within [`SYNCS_MAX`] syncs. Each sync takes `sync_ticks`
/// and covers all writes that are issued before it completes.
fn commits_within_sync_limit(mut cluster: Cluster, sync_ticks: u32) -> bool {
    let mut sync_deadlines: BTreeMap<MemberId, u32> = BTreeMap::new();
    for now in 1..2 * ELECTION_TICKS + SYNCS_MAX * sync_ticks {
        for (id, node) in &mut cluster.nodes {
            node.raft.tick();
            if sync_deadlines.get(id) == Some(&now) {
                sync_deadlines.remove(id);
                while node.persist_next_write(&mut cluster.network) {}
            }
        }

        // The network has no latency, so exchange messages until none are left.
        loop {
            for (id, node) in &mut cluster.nodes {
                node.process_output(&mut cluster.network);
                // A pending write that contains only messages needs no sync, so complete it now.
                while node
                    .pending_writes
                    .front()
                    .is_some_and(|write| write.hard_state.is_none() && write.entries.is_empty())
                {
                    node.persist_next_write(&mut cluster.network);
                }
                if !node.pending_writes.is_empty() {
                    sync_deadlines.entry(*id).or_insert(now + sync_ticks);
                }
            }

            if cluster.network.is_empty() {
                break;
            }
            for message in std::mem::take(&mut cluster.network) {
                cluster.node(message.to).raft.step(message).expect("the message is valid");
            }
        }

        if cluster.nodes.values().any(|node| node.raft.status().commit > Index(1)) {
            return true;
        }
    }
    false
}

#[test]
fn election_succeeds_when_all_disks_are_slow() {
    for (voter_count, lagging_voters) in [(2, 0), (3, 0), (3, 1), (4, 0), (4, 1), (5, 0), (5, 2)] {
        for sync_ticks in
            [ELECTION_TICKS / 2, ELECTION_TICKS * 3 / 2, ELECTION_TICKS * 5 / 2, ELECTION_TICKS * 5]
        {
            for seed in 0..50 {
                let cluster = leaderless_cluster(voter_count, lagging_voters, seed);
                assert!(
                    commits_within_sync_limit(cluster, sync_ticks),
                    "{voter_count} voters, {lagging_voters} lagging, \
                    syncs of {sync_ticks} ticks, seed {seed}"
                );
            }
        }
    }
}
