//! Tests that the memory used by log entries is bounded, including after a restart.

use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{ByteLimits, RuntimeOptions};

use super::cluster::SteppedCluster;

#[test]
fn entries_loaded_at_startup_are_bounded_by_snapshot_byte_limit() {
    const LIMIT_BYTES: u64 = 200_000;
    const PUT_BYTES: usize = 20_000;
    let limits = ByteLimits { snapshot: LIMIT_BYTES, ..ByteLimits::default() };
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(
        1,
        &RuntimeOptions { limits, ..RuntimeOptions::default() },
    );

    // The member writes less than the limit between restarts, but more in total.
    for _ in 0..8 {
        for _ in 0..7 {
            cluster.put(0, PUT_BYTES).expect("put succeeds");
        }
        cluster.crash(0);
        cluster.start(0);
        let log_memory = cluster.member(0).raft_node().memory_usage();
        assert!(log_memory.applied + log_memory.unapplied < 2 * LIMIT_BYTES, "{log_memory:?}");
    }
}

#[test]
fn follower_catches_up_after_peers_drop_old_entries_at_startup() {
    const LIMIT_BYTES: u64 = 100_000;
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let lagging_follower = (leader + 1) % 3;
    cluster.crash(lagging_follower);
    for _ in 0..50 {
        cluster.put(leader, 20_000).expect("put succeeds");
    }
    cluster.run_for(Duration::from_secs(1));
    let expected_hash = cluster.handle(leader).view().hash_kv(0).expect("read succeeds").hash;

    for index in (0..3).filter(|index| *index != lagging_follower) {
        cluster.crash(index);
        cluster.nodes[index].options.limits.snapshot = LIMIT_BYTES;
        cluster.start(index);
        assert!(cluster.member(index).raft_node().memory_usage().applied < LIMIT_BYTES);
    }

    cluster.start(lagging_follower);
    let handle = cluster.handle(lagging_follower);
    cluster.block_on(handle.read_barrier()).expect("follower catches up");
    assert_eq!(handle.view().hash_kv(0).expect("read succeeds").hash, expected_hash);
}

#[test]
fn follower_catches_up_from_wal_after_entries_are_evicted_from_memory() {
    let limits = ByteLimits { catchup: 50_000, snapshot: 100_000, ..ByteLimits::default() };
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(
        3,
        &RuntimeOptions { limits, ..RuntimeOptions::default() },
    );
    let lagging_follower = (leader + 1) % 3;
    cluster.crash(lagging_follower);

    // Write many more segments than `--max-wals` retains.
    for _ in 0..150 {
        cluster.put(leader, 20_000).expect("put succeeds");
    }
    assert!(cluster.member(leader).raft_node().memory_usage().applied <= limits.catchup);

    cluster.nodes[leader].stalled_parts = vec![PartName::Committer];
    cluster.start(lagging_follower);
    let handle = cluster.handle(lagging_follower);
    cluster.block_on(handle.read_barrier()).expect("follower catches up");
    assert_eq!(handle.view().hash_kv(0).ok(), cluster.handle(leader).view().hash_kv(0).ok());
    assert_eq!(cluster.nodes[lagging_follower].snapshots_sent, 0);
}

#[test]
fn byte_limits_use_at_most_half_of_small_container_memory() {
    let limits = ByteLimits::for_memory(512 << 20);
    let typical_bytes = limits.catchup + limits.proposals + limits.backlog + 2 * limits.overlay;
    let worst_case_bytes =
        limits.catchup + limits.buffered_rows_limit_on_full_disk() + limits.snapshot;
    assert!(typical_bytes <= 64 << 20 && worst_case_bytes <= 256 << 20, "{limits:?}");
}
