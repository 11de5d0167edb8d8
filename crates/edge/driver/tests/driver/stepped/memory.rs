//! The entries in memory are bounded in bytes, also after a start.

use mainstay_driver::{ByteLimits, Options};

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
fn the_limits_of_a_small_container_leave_most_of_it_free() {
    let limits = ByteLimits::for_memory(512 << 20);
    let usual = limits.catchup + limits.proposals + limits.backlog + 2 * limits.overlay;
    let worst = 4 * limits.catchup + limits.overlay_on_full_disk() + limits.snapshot;
    assert!(usual <= 64 << 20 && worst <= 256 << 20, "{limits:?}");
}
