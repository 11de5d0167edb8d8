//! The entries in memory are bounded in bytes, also after a start.

use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{ByteLimits, Options};

use super::cluster::Cluster;

#[test]
fn a_start_reads_no_more_than_the_bytes_between_two_snapshots() {
    const LIMIT: u64 = 200_000;
    const PUT_BYTES: usize = 20_000;
    let limits = ByteLimits { snapshot: LIMIT, ..ByteLimits::default() };
    let (mut cluster, _) = Cluster::serving(1, &Options { limits, ..Options::default() });
    // No run of the member writes as much as the limit.
    for _ in 0..8 {
        (0..7).for_each(|_| drop(cluster.put(0, PUT_BYTES).expect("put")));
        cluster.crash(0);
        cluster.start(0);
        let memory = cluster.member(0).core().memory();
        assert!(memory.applied + memory.unapplied < 2 * LIMIT, "{memory:?}");
    }
}

#[test]
fn a_log_without_snapshots_is_not_held_in_memory_and_a_follower_still_catches_up() {
    const LIMIT: u64 = 100_000;
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let late = (leader + 1) % 3;
    cluster.crash(late);
    (0..50).for_each(|_| drop(cluster.put(leader, 20_000).expect("put")));
    cluster.run_for(Duration::from_secs(1));
    let written = cluster.handle(leader).view().hash_kv(0).expect("reads").hash;
    for n in (0..3).filter(|n| *n != late) {
        cluster.crash(n);
        cluster.nodes[n].options.limits.snapshot = LIMIT;
        cluster.start(n);
        assert!(cluster.member(n).core().memory().applied < LIMIT);
    }
    cluster.start(late);
    let handle = cluster.handle(late);
    cluster.block_on(handle.linearizable()).expect("it catches up");
    assert_eq!(handle.view().hash_kv(0).expect("reads").hash, written);
}

#[test]
fn a_follower_gets_entries_that_have_left_the_memory_from_the_log_files() {
    let limits = ByteLimits { catchup: 50_000, snapshot: 100_000, ..ByteLimits::default() };
    let (mut cluster, leader) = Cluster::serving(3, &Options { limits, ..Options::default() });
    let late = (leader + 1) % 3;
    cluster.crash(late);
    // Many more segments than `--max-wals` keeps.
    (0..150).for_each(|_| drop(cluster.put(leader, 20_000).expect("put")));
    assert!(cluster.member(leader).core().memory().applied <= limits.catchup);
    cluster.nodes[leader].stalled = vec![PartName::Committer];
    cluster.start(late);
    let handle = cluster.handle(late);
    cluster.block_on(handle.linearizable()).expect("it catches up");
    assert_eq!(handle.view().hash_kv(0).ok(), cluster.handle(leader).view().hash_kv(0).ok());
    assert_eq!(cluster.nodes[late].snapshots, 0);
}

#[test]
fn the_limits_of_a_small_container_leave_most_of_it_free() {
    let limits = ByteLimits::for_memory(512 << 20);
    let usual = limits.catchup + limits.proposals + limits.backlog + 2 * limits.overlay;
    let worst = limits.catchup + limits.overlay_on_full_disk() + limits.snapshot;
    assert!(usual <= 64 << 20 && worst <= 256 << 20, "{limits:?}");
}
