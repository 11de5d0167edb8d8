//! Tests of defragmentation after a compaction, both on request and in the background.

use std::pin::pin;
use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{RequestField, RuntimeOptions};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::SteppedCluster;

/// Starts a cluster whose databases hold 4 MB of old revisions. Also returns the leader's index.
fn start_bloated_cluster() -> (SteppedCluster, usize) {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    for _ in 0..40 {
        cluster.put(leader, 100_000).expect("put succeeds");
    }
    cluster.run_for(Duration::from_secs(1));
    (cluster, leader)
}

fn compact(cluster: &mut SteppedCluster, member_index: usize) {
    let handle = cluster.handle(member_index);
    let request = pb::CompactionRequest { revision: handle.revision(), physical: false };
    cluster
        .block_on(handle.propose(RequestField::Compaction, &request))
        .expect("compaction succeeds");
}

#[test]
fn defragment_on_lagging_follower_waits_for_preceding_compaction() {
    use PartName::{Apply, Committer, CompactHash, Consensus, Log};
    for lagging_part in [Apply, Committer, CompactHash, Consensus, Log] {
        let (mut cluster, leader) = start_bloated_cluster();
        let follower = (leader + 1) % 3;
        cluster.nodes[follower].stalled_parts.push(lagging_part);
        compact(&mut cluster, leader);

        let handle = cluster.handle(follower);
        let mut defrag = pin!(handle.defragment());
        for _ in 0..10 {
            assert_eq!(cluster.poll(defrag.as_mut()), None, "{lagging_part:?}");
            cluster.run_for(Duration::from_millis(200));
        }

        cluster.nodes[follower].stalled_parts.clear();
        cluster.block_on(defrag).expect("defragmentation succeeds");
        assert!(handle.backend().size() < 1 << 20, "{lagging_part:?}: {}", handle.backend().size());
    }
}

#[test]
fn defragment_after_compaction_is_not_merged_with_running_defragment() {
    let (mut cluster, leader) = start_bloated_cluster();
    let handle = cluster.handle(leader);
    let mut first_defrag = pin!(handle.defragment());
    cluster.run_until("the first defragmentation starts", |cluster| {
        assert_eq!(cluster.poll(first_defrag.as_mut()), None);
        handle.stats().defrag_inflight.get() == 1
    });

    cluster.nodes[leader].stalled_parts = vec![PartName::Committer, PartName::CompactHash];
    compact(&mut cluster, leader);
    let mut second_defrag = pin!(handle.defragment());
    for iteration in 0..100 {
        assert_eq!(cluster.poll(second_defrag.as_mut()), None);
        cluster.run_for(Duration::from_millis(100));
        // Release the committer after a few iterations, but keep the compaction stalled.
        cluster.nodes[leader]
            .stalled_parts
            .retain(|part| iteration < 5 || *part == PartName::CompactHash);
    }
    assert_eq!(cluster.poll(first_defrag), Some(Ok(())));

    cluster.nodes[leader].stalled_parts.clear();
    cluster.block_on(second_defrag).expect("defragmentation succeeds");
    assert!(handle.backend().size() < 1 << 20);
}

#[test]
fn defragment_continues_in_place_when_disk_space_becomes_short() {
    let (mut cluster, leader) = start_bloated_cluster();
    compact(&mut cluster, leader);
    let handle = cluster.handle(leader);
    let lineage = handle.backend().lineage();
    let mut defrag = pin!(handle.defragment());
    cluster.run_until("the rewrite starts", |cluster| {
        assert_eq!(cluster.poll(defrag.as_mut()), None);
        handle.stats().defrag_inflight.get() == 1
    });

    let disk = cluster.nodes[leader].disk.clone();
    disk.set_capacity(Some(disk.used_bytes() + (200 << 20)));
    cluster.block_on(defrag).expect("defragmentation succeeds");
    assert!(handle.backend().size() < 1 << 20);
    assert_eq!(handle.backend().lineage(), lineage, "the file was replaced");

    disk.set_capacity(None);
    cluster.block_on(handle.defragment()).expect("defragmentation succeeds");
    assert_ne!(handle.backend().lineage(), lineage, "the file was not rewritten");
}

#[test]
fn defragment_succeeds_without_quorum() {
    let (mut cluster, leader) = start_bloated_cluster();
    let follower = (leader + 1) % 3;
    for n in (0..3).filter(|n| *n != follower) {
        cluster.crash(n);
    }

    let handle = cluster.handle(follower);
    let old_leader_id = cluster.nodes[leader].id;
    cluster.run_until("the follower loses its leader", |_| {
        handle.raft_status().leader != old_leader_id
    });
    cluster.block_on(handle.defragment()).expect("defragmentation succeeds");
}

/// A number of consecutive keys whose values have the same length.
struct KeyGroup {
    key_count: usize,
    value_len: usize,
}

/// Writes all groups, deletes the first group's keys that `should_delete` selects, and compacts.
fn fragment_db(
    cluster: &mut SteppedCluster,
    groups: &[KeyGroup],
    should_delete: fn(usize) -> bool,
) {
    let handle = cluster.handle(0);
    let first_group_len = groups[0].key_count;
    let value_lens =
        groups.iter().flat_map(|group| std::iter::repeat_n(group.value_len, group.key_count));
    for (n, value_len) in value_lens.enumerate() {
        let prefix = if n < first_group_len && should_delete(n) { "a" } else { "b" };
        let key = format!("{prefix}/{n}");
        let put_request = pb::PutRequest {
            key: key.into(),
            value: vec![1; value_len].into(),
            ..Default::default()
        };
        cluster.block_on(handle.propose(RequestField::Put, &put_request)).expect("put succeeds");
    }

    let delete_request =
        pb::DeleteRangeRequest { key: "a/".into(), range_end: "a0".into(), ..Default::default() };
    cluster
        .block_on(handle.propose(RequestField::DeleteRange, &delete_request))
        .expect("delete succeeds");
    compact(cluster, 0);
}

/// The large values do not fit into the small gaps, so the file has to be copied.
#[test]
fn defragment_needs_free_disk_space_to_reclaim_small_gaps() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    let small_values = KeyGroup { key_count: 600, value_len: 7_000 };
    let large_values = KeyGroup { key_count: 40, value_len: 100_000 };
    fragment_db(&mut cluster, &[small_values, large_values], |n| n % 4 < 2);
    let handle = cluster.handle(0);
    let disk = cluster.nodes[0].disk.clone();

    // Leave too little space for a copy, even after the file's unused tail is truncated.
    let file_len =
        disk.contents(cluster.nodes[0].options.db_path()).expect("database file exists").len()
            as u64;
    let unused_bytes = file_len - handle.backend().size_in_use();
    disk.set_capacity(Some(disk.used_bytes() - unused_bytes + (4 << 20)));
    let error = cluster.block_on(handle.defragment()).expect_err("no space for a copy");
    assert!(error.to_string().contains("free disk space"), "{error}");

    disk.set_capacity(None);
    cluster.block_on(handle.defragment()).expect("defragmentation succeeds");
    assert!(handle.backend().size() < 6_100_000 * 23 / 20, "{}", handle.backend().size());
}

#[test]
fn defragment_repacks_leaf_pages_that_are_just_over_half_full() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    fragment_db(&mut cluster, &[KeyGroup { key_count: 5_000, value_len: 300 }], |n| n % 5 < 2);
    let handle = cluster.handle(0);
    cluster.block_on(handle.defragment()).expect("defragmentation succeeds");
    assert!(handle.backend().size() < 3_000 * 360 * 5 / 4, "{}", handle.backend().size());
}

#[test]
fn db_file_does_not_shrink_while_member_is_idle() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    let deleted_keys = KeyGroup { key_count: 40, value_len: 500_000 };
    let remaining_keys = KeyGroup { key_count: 10, value_len: 500_000 };
    fragment_db(&mut cluster, &[deleted_keys, remaining_keys], |_| true);
    cluster.run_for(Duration::from_millis(1_500));

    let handle = cluster.handle(0);
    let initial_size = cluster.handle(0).backend().size();
    let read_db = |cluster: &SteppedCluster| {
        cluster.nodes[0].disk.contents(cluster.nodes[0].options.db_path())
    };
    let initial_contents = read_db(&cluster);
    cluster.run_for(Duration::from_mins(11));
    assert!(initial_size > 20_000_000);
    assert!(read_db(&cluster) == initial_contents);

    cluster.run_until("the file shrinks once writes resume", |cluster| {
        cluster.put(0, 100).expect("put succeeds");
        handle.backend().size() < initial_size / 2
    });
}

/// Writes 30 MB of history in five minutes, and then compacts it, as kube-apiserver does. Returns
/// the size of the file before each put.
fn run_compaction_interval(cluster: &mut SteppedCluster) -> Vec<u64> {
    let mut sizes = Vec::new();
    for _ in 0..60 {
        sizes.push(cluster.handle(0).backend().size());
        cluster.put(0, 500_000).expect("put succeeds");
        cluster.run_for(Duration::from_secs(5));
    }
    compact(cluster, 0);
    sizes
}

#[test]
fn db_file_keeps_space_that_is_reused_between_compactions() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    let mut sizes = Vec::new();
    for _ in 0..4 {
        sizes.extend(run_compaction_interval(&mut cluster));
    }

    assert!(sizes.is_sorted(), "the file has shrunk: {sizes:?}");
    assert!(sizes.iter().all(|size| *size < 40_000_000), "the space is not reused: {sizes:?}");
}

#[test]
fn db_file_near_quota_shrinks_right_after_compaction() {
    let options = RuntimeOptions { quota_bytes: 36_000_000, ..RuntimeOptions::default() };
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &options);
    run_compaction_interval(&mut cluster);
    let handle = cluster.handle(0);
    assert!(handle.backend().size() > 29_000_000, "{}", handle.backend().size());

    cluster.run_for(Duration::from_secs(10));
    assert!(handle.backend().size() < 5_000_000, "{}", handle.backend().size());
}
