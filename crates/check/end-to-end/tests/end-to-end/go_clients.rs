//! Runs the unmodified Go client against Mainstay, and against upstream etcd to validate the tests.

use std::process::Command;

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, require_tool};
use mainstay_testing::gate_or_soak;

/// Go tests that need only etcd's client module.
const CLIENT_TESTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go");
/// Go tests for the lock and election services, whose stubs are in etcd's server module.
const LOCK_TESTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go-member/v37/contests");

/// Number of objects in the Kubernetes scenario, unless `TEST_KUBE_OBJECTS` is set.
const KUBE_OBJECT_COUNT: usize = 20_000;

fn run_go_tests(kind: EtcdKind, tests_dir: &str, object_count: usize) {
    let go = require_tool("go");
    let directory = TestDirectory::new("go-clients");
    let member = LaunchSpec::new(kind, &directory.path().join("m.etcd")).run();

    let mut command = Command::new(go);
    if std::env::var_os("TEST_KUBE_OBJECTS").is_none() {
        command.env("TEST_KUBE_OBJECTS", object_count.to_string());
    }
    let output = command
        .args(["test", "-count=1", "-timeout=1h", "./..."])
        .current_dir(tests_dir)
        .env("TEST_ENDPOINT", member.endpoint())
        .output()
        .expect("go starts");

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(stdout.contains("ok"), "go must have run tests: {stdout}");
    eprintln!("{stdout}");
    member.stop();
}

#[test]
#[ignore = "needs Go"]
fn go_client_tests_pass_on_mainstay() {
    run_go_tests(EtcdKind::Mainstay, CLIENT_TESTS_DIR, gate_or_soak(2_000, KUBE_OBJECT_COUNT));
}

#[test]
#[ignore = "soak: builds etcd's server module"]
fn soak_go_lock_and_election_tests_pass_on_mainstay() {
    run_go_tests(EtcdKind::Mainstay, LOCK_TESTS_DIR, KUBE_OBJECT_COUNT);
}

#[test]
#[ignore = "soak: only validates the tests against upstream etcd"]
fn soak_go_client_and_lock_tests_pass_on_upstream() {
    run_go_tests(EtcdKind::Upstream, CLIENT_TESTS_DIR, KUBE_OBJECT_COUNT);
    run_go_tests(EtcdKind::Upstream, LOCK_TESTS_DIR, KUBE_OBJECT_COUNT);
}

#[test]
#[ignore = "soak: takes minutes"]
fn soak_go_client_tests_pass_with_100_000_objects() {
    run_go_tests(EtcdKind::Mainstay, CLIENT_TESTS_DIR, 100_000);
}
