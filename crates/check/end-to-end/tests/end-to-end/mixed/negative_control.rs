//! Negative control: the history checker of the mixed-cluster tests must detect data loss.

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::ClusterSpec;
use mainstay_end_to_end::load::{Rule, Violations};

#[test]
#[ignore = "needs upstream etcd"]
fn history_checker_detects_lost_acknowledged_writes() {
    let mut cluster = ClusterSpec::new("control", &[EtcdKind::Upstream; 3]).start();
    let load = cluster.start_load(15, false);
    cluster.wait_for_writes(&load, 200);

    // Back up the data of two of the three members, then write more.
    for member in 0..3 {
        load.allow_failures(member);
    }
    for member in [0, 1] {
        cluster.stop(member);
        let dir = cluster.nodes[member].data_dir().to_owned();
        crate::mixed::removal::copy_dir_recursively(&dir, &dir.with_extension("old"));
        cluster.restart(member);
    }
    cluster.wait_for_writes(&load, 200);

    // Restart those two members from their outdated backups.
    for node in &mut cluster.nodes {
        node.kill();
    }
    load.remove_member(2);
    for member in [0, 1] {
        let dir = cluster.nodes[member].data_dir().to_owned();
        std::fs::remove_dir_all(&dir).expect("the directory exists");
        std::fs::rename(dir.with_extension("old"), &dir).expect("the rename succeeds");
        cluster.spawn(member, &[]);
    }
    cluster.wait_all_healthy();

    let error = cluster.verify_load(&load).expect_err("acknowledged writes were lost");
    eprintln!("{error}");
    let violations: Violations = error.downcast().expect("the members are readable");
    assert!(violations.examples.contains_key(&Rule::ResponsesAreFresh), "{violations}");
}
