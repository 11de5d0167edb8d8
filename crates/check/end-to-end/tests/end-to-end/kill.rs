//! Kills a member repeatedly under load. Afterwards, every acknowledged operation must be present,
//! every unacknowledged one must be applied completely or not at all, and no other data may exist.

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, run_crash_loop};
use mainstay_testing::gate_or_soak;

#[test]
fn acknowledged_writes_survive_kills() {
    let directory = TestDirectory::new("kill");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=200");

    // For a longer run, use `.ci/bin kill`.
    let kill_count = gate_or_soak(8, 20);
    let acknowledged = run_crash_loop(1, &spec, (0..kill_count).map(|index| 1 + index * 37));
    assert!(acknowledged > kill_count, "too few writes were acknowledged");
}

#[test]
#[ignore = "soak: only validates the test against upstream etcd"]
fn soak_crash_loop_checks_pass_on_upstream() {
    let directory = TestDirectory::new("kill-real");
    let spec = LaunchSpec::new(EtcdKind::Upstream, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=200");

    run_crash_loop(2, &spec, [300; 3]);
}
