//! A defragmentation that follows a compaction at once, as in the usual script for NOSPACE.

use std::pin::pin;
use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{Options, RequestField};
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
    let handle = cluster.handle(follower);
    let lost = cluster.nodes[leader].id;
    cluster.run_until("the leader is missed", |_| handle.raft_status().leader != lost);
    cluster.block_on(handle.defragment()).expect("defragmented");
}

/// Puts values of `bytes` under `count` keys, deletes those that `is_deleted` names, and compacts.
fn fill_and_thin_out(
    cluster: &mut Cluster,
    sizes: &[(usize, usize)],
    is_deleted: fn(usize) -> bool,
) {
    let handle = cluster.handle(0);
    let values = sizes.iter().flat_map(|(count, bytes)| std::iter::repeat_n(*bytes, *count));
    for (n, bytes) in values.enumerate() {
        let key = format!("{}/{n}", if n < sizes[0].0 && is_deleted(n) { "a" } else { "b" });
        let put =
            pb::PutRequest { key: key.into(), value: vec![1; bytes].into(), ..Default::default() };
        cluster.block_on(handle.propose(RequestField::Put, &put)).expect("put");
    }
    let delete =
        pb::DeleteRangeRequest { key: "a/".into(), range_end: "a0".into(), ..Default::default() };
    cluster.block_on(handle.propose(RequestField::DeleteRange, &delete)).expect("deleted");
    compact(cluster, 0);
}

#[test]
fn short_holes_before_large_values_are_freed_or_the_client_is_told() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    fill_and_thin_out(&mut cluster, &[(600, 7_000), (40, 100_000)], |n| n % 4 < 2);
    let handle = cluster.handle(0);
    let disk = cluster.nodes[0].disk.clone();
    // The passes cut off the unused end of the file, which makes room too.
    let file = disk.contents(cluster.nodes[0].options.db_path()).expect("a db").len() as u64;
    disk.set_capacity(Some(disk.used() - (file - handle.backend().size_in_use()) + (4 << 20)));
    let refusal = cluster.block_on(handle.defragment()).expect_err("no room for a copy");
    assert!(refusal.to_string().contains("free disk space"), "{refusal}");
    disk.set_capacity(None);
    cluster.block_on(handle.defragment()).expect("defragmented");
    assert!(handle.backend().size() < 6_100_000 * 23 / 20, "{}", handle.backend().size());
}

#[test]
fn leaves_that_are_a_little_more_than_half_full_are_filled_up() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    fill_and_thin_out(&mut cluster, &[(5_000, 300)], |n| n % 5 < 2);
    let handle = cluster.handle(0);
    cluster.block_on(handle.defragment()).expect("defragmented");
    assert!(handle.backend().size() < 3_000 * 360 * 5 / 4, "{}", handle.backend().size());
}

#[test]
fn the_file_of_an_idle_member_stays_as_it_is() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    fill_and_thin_out(&mut cluster, &[(40, 500_000), (10, 500_000)], |_| true);
    cluster.run_for(Duration::from_millis(1_500));
    let handle = cluster.handle(0);
    let size = cluster.handle(0).backend().size();
    let db = |cluster: &Cluster| cluster.nodes[0].disk.contents(cluster.nodes[0].options.db_path());
    let before = db(&cluster);
    cluster.run_for(Duration::from_secs(20));
    assert!(size > 20_000_000 && db(&cluster) == before);
    cluster.run_until("it shrinks beside writes", |cluster| {
        cluster.put(0, 100).expect("put");
        handle.backend().size() < size / 2
    });
}
