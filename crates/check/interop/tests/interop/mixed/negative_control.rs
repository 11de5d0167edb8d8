//! Negative control: the history checker of the mixed-cluster tests must detect data loss.

use mainstay_interop::cluster::{ClusterLoad, ClusterSpec, Implementation};

#[test]
fn history_checker_detects_lost_acknowledged_writes() {
    let Some(mut cluster) = ClusterSpec::new("control", &[Implementation::Upstream; 3]).start()
    else {
        return;
    };
    let load = ClusterLoad::start(15, &mut cluster, false);
    load.wait_for_writes(&mut cluster, 200);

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
    load.wait_for_writes(&mut cluster, 200);

    // Restart those two members from their outdated backups.
    for member in 0..3 {
        cluster.nodes[member].kill();
    }
    load.remove_member(2);
    for member in [0, 1] {
        let dir = cluster.nodes[member].data_dir().to_owned();
        std::fs::remove_dir_all(&dir).expect("the directory exists");
        std::fs::rename(dir.with_extension("old"), &dir).expect("the rename succeeds");
        cluster.spawn(member, &[]);
    }
    cluster.wait_all_healthy();

    // The load generator stops as soon as it receives a stale response.
    let error = load.finish(&mut cluster).expect_err("acknowledged writes were lost");
    eprintln!("{error}");
    assert!(
        ["stale revision", "lost", "follows", "watched", "watcher stalled"]
            .iter()
            .any(|phrase| error.to_string().contains(phrase)),
        "{error}"
    );
}
