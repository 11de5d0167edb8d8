//! Kills a member repeatedly under load. Afterwards, every acknowledged operation must be present,
//! every unacknowledged one must be applied completely or not at all, and no other data may exist.

use mainstay_interop::{CrashLoop, EtcdKind, LaunchSpec, TestDirectory};
use mainstay_testing::gate_or_soak;

#[test]
fn acknowledged_writes_survive_kills() {
    let directory = TestDirectory::new("kill");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=200");
    let mut crash_loop = CrashLoop::new(1, spec);

    // For a longer run, use `cargo run -p mainstay-interop --bin kill`.
    let kill_count = gate_or_soak(8, 20);
    for kill_index in 0..kill_count {
        crash_loop
            .run_and_kill(1 + kill_index * 37)
            .unwrap_or_else(|error| panic!("kill {kill_index}: {error}"));
    }

    crash_loop.check_and_stop().unwrap_or_else(|error| panic!("final check: {error}"));
    eprintln!("{:?}", crash_loop.stats());
    assert!(crash_loop.stats().acknowledged > kill_count, "too few writes were acknowledged");
}

#[test]
#[ignore = "soak: only validates the test against upstream etcd"]
fn crash_loop_checks_pass_on_upstream() {
    let directory = TestDirectory::new("kill-real");
    let spec = LaunchSpec::new(EtcdKind::Upstream, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=200");
    if spec.command().is_none() {
        return;
    }

    let mut crash_loop = CrashLoop::new(2, spec);
    for kill_index in 0..3 {
        crash_loop.run_and_kill(300).unwrap_or_else(|error| panic!("kill {kill_index}: {error}"));
    }

    crash_loop.check_and_stop().unwrap_or_else(|error| panic!("final check: {error}"));
    eprintln!("{:?}", crash_loop.stats());
}
