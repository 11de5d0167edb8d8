//! A defragmentation that follows a compaction at once, as in the usual script for NOSPACE.

use std::pin::pin;
use std::time::Duration;

use mainstay_driver::simulation::PartName;
use mainstay_driver::{Options, RequestField};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::Cluster;

/// Returns a cluster whose dbs hold 4 MB of old revisions, with its leader and a follower.
fn bloated() -> (Cluster, usize, usize) {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    (0..40).for_each(|_| drop(cluster.put(leader, 100_000).expect("put")));
    cluster.run_for(Duration::from_secs(1));
    (cluster, leader, (leader + 1) % 3)
}

fn compact(cluster: &mut Cluster, via: usize) {
    let handle = cluster.handle(via);
    let request = pb::CompactionRequest { revision: handle.view().revision(), physical: false };
    cluster.block_on(handle.propose(RequestField::Compaction, &request)).expect("compacted");
}

#[test]
fn success_means_that_the_space_of_the_compaction_is_free_whichever_part_lags() {
    use PartName::{Apply, Committer, CompactHash, Consensus, Log};
    for lagging in [Apply, Committer, CompactHash, Consensus, Log] {
        let (mut cluster, leader, follower) = bloated();
        cluster.nodes[follower].stalled.push(lagging);
        compact(&mut cluster, leader);
        let handle = cluster.handle(follower);
        let mut defrag = pin!(handle.defragment());
        for _ in 0..10 {
            assert_eq!(cluster.poll(defrag.as_mut()), None, "{lagging:?}");
            cluster.run_for(Duration::from_millis(200));
        }
        cluster.nodes[follower].stalled.clear();
        cluster.block_on(defrag).expect("defragmented");
        assert!(handle.backend().size() < 1 << 20, "{lagging:?}: {}", handle.backend().size());
    }
}

#[test]
fn a_defragmentation_that_began_before_the_compaction_does_not_answer_a_later_request() {
    let (mut cluster, leader, _) = bloated();
    let handle = cluster.handle(leader);
    let mut first = pin!(handle.defragment());
    cluster.run_until("the first one runs", |cluster| {
        assert_eq!(cluster.poll(first.as_mut()), None);
        handle.stats().defrag_inflight.get() == 1
    });
    cluster.nodes[leader].stalled = vec![PartName::Committer, PartName::CompactHash];
    compact(&mut cluster, leader);
    let mut second = pin!(handle.defragment());
    for round in 0..100 {
        assert_eq!(cluster.poll(second.as_mut()), None);
        cluster.run_for(Duration::from_millis(100));
        cluster.nodes[leader].stalled.retain(|part| round < 5 || *part == PartName::CompactHash);
    }
    assert_eq!(cluster.poll(first), Some(Ok(())));
    cluster.nodes[leader].stalled.clear();
    cluster.block_on(second).expect("defragmented");
    assert!(handle.backend().size() < 1 << 20);
}

#[test]
fn a_member_without_a_quorum_defragments() {
    let (mut cluster, leader, follower) = bloated();
    (0..3).filter(|n| *n != follower).for_each(|n| cluster.crash(n));
    let (handle, lost) = (cluster.handle(follower), cluster.nodes[leader].id);
    cluster.run_until("the leader is missed", |_| handle.raft_status().leader != lost);
    cluster.block_on(handle.defragment()).expect("defragmented");
}
