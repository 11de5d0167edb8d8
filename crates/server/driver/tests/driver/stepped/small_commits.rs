//! Rows whose commit is postponed, because they are few.

use std::time::Duration;

use mainstay_driver::Options;

use super::cluster::Cluster;

#[test]
fn a_forced_new_cluster_has_the_last_of_steady_writes() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    for _ in 0..150 {
        cluster.put(leader, 10).expect("put");
    }
    cluster.run_for(Duration::from_millis(400));
    assert!(cluster.handle(leader).backend().pending_ops() > 0, "the commit is postponed");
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
