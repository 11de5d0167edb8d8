//! Rows whose commit is late, because they are few or the committer stalls.

use std::time::Duration;

use mainstay_member_runtime::Options;
use mainstay_member_runtime::simulation::PartName;

use super::cluster::Cluster;

#[test]
fn a_forced_new_cluster_has_the_last_of_steady_writes() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let is_postponed = (150..200).any(|puts| {
        for _ in 0..puts {
            cluster.put(leader, 10).expect("put");
        }
        cluster.run_for(Duration::from_millis(400));
        cluster.handle(leader).backend().pending_ops() > 0
    });
    assert!(is_postponed, "the commit is postponed");
    let revision = cluster.handle(leader).view().revision();
    (0..3).for_each(|n| cluster.crash(n));
    for n in 0..3 {
        cluster.nodes[n].options.force_new_cluster = true;
        cluster.start(n);
        cluster.leader();
        cluster.put(n, 10).expect("put");
        assert_eq!(cluster.handle(n).view().revision(), revision + 1, "member {n}");
        cluster.crash(n);
    }
}

#[test]
fn a_forced_new_cluster_has_the_last_write_before_a_stall_of_the_committer() {
    for size in [1, 3] {
        let (mut cluster, leader) = Cluster::serving(size, &Options::default());
        cluster.nodes[leader].stalled = vec![PartName::Committer];
        cluster.put(leader, 10).expect("put");
        cluster.run_for(Duration::from_millis(400));
        let revision = cluster.handle(leader).view().revision();
        (0..size).for_each(|n| cluster.crash(n));
        cluster.nodes[leader].stalled.clear();
        cluster.nodes[leader].options.force_new_cluster = true;
        cluster.start(leader);
        cluster.leader();
        cluster.put(leader, 10).expect("put");
        assert_eq!(cluster.handle(leader).view().revision(), revision + 1, "{size} members");
    }
}

/// On a slow disk, a second sync would delay the next write by as much as its own.
#[test]
fn an_occasional_write_is_not_followed_by_a_sync_of_its_commit() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    let handle = cluster.handle(0);
    let syncs = || handle.stats().wal_fsync.counts().iter().sum::<u64>();
    for pause in 0..10 {
        // Each write meets another phase of the ticks.
        cluster.run_for(Duration::from_millis(3_010 + 10 * pause));
        let before = syncs();
        cluster.put(0, 10).expect("put");
        cluster.nodes[0].stalled = vec![PartName::Committer];
        cluster.run_for(Duration::from_millis(20));
        cluster.nodes[0].stalled.clear();
        cluster.run_for(Duration::from_millis(500));
        assert_eq!(syncs(), before + 1, "write {pause}");
    }
}
