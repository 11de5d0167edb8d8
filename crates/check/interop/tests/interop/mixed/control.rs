//! Test of the checker itself: it must detect lost data.

use mainstay_interop::cluster::{Implementation, Load, Plan};

#[test]
fn a_cluster_that_forgets_is_caught() {
    let Some(mut cluster) = Plan::new("control", &[Implementation::Go; 3]).start() else { return };
    let load = Load::start(15, &mut cluster, false);
    load.wait_for(&mut cluster, 200);
    // Reset two of three members to an earlier state.
    (0..3).for_each(|n| load.allow_failures(n));
    for n in [0, 1] {
        cluster.stop(n);
        let dir = cluster.nodes[n].dir().to_owned();
        crate::mixed::removal::copy(&dir, &dir.with_extension("old"));
        cluster.restart(n);
    }
    load.wait_for(&mut cluster, 200);
    (0..3).for_each(|n| cluster.nodes[n].kill());
    load.remove_member(2);
    for n in [0, 1] {
        let dir = cluster.nodes[n].dir().to_owned();
        std::fs::remove_dir_all(&dir).expect("a directory");
        std::fs::rename(dir.with_extension("old"), &dir).expect("a copy");
        cluster.spawn(n, &[]);
    }
    cluster.wait_all_healthy();
    // The load ends by itself when it receives an outdated reply.
    let judged = load.finish(&mut cluster);
    let why = judged.expect_err("acknowledged writes are gone");
    eprintln!("{why}");
    assert!(
        ["acknowledged before", "lost", "comes after", "watched"]
            .iter()
            .any(|w| why.to_string().contains(w)),
        "{why}"
    );
}
