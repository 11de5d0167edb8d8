//! The unmodified Go client against Mainstay, and against the real etcd to validate the tests.

use std::process::Command;

use mainstay_interop::{Directory, Kind, Start, tool};
use mainstay_testing::gate_or_soak;

/// Directories with Go tests. The tests of the lock and election services need etcd's server
/// module.
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go");
const LOCK_TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go-member/v37/contests");

/// Objects of the Kubernetes scenario, unless `INTEROP_KUBE_OBJECTS` is set.
const OBJECTS: usize = 20_000;

fn go_tests_pass_on(kind: Kind, tests_in: &str, objects: usize) {
    let Some(go) = tool("go") else { return };
    let directory = Directory::new("go-clients");
    let Some(member) = Start::new(kind, &directory.path().join("m.etcd")).run() else { return };
    let mut tests = Command::new(go);
    if std::env::var_os("INTEROP_KUBE_OBJECTS").is_none() {
        tests.env("INTEROP_KUBE_OBJECTS", objects.to_string());
    }
    let told = tests
        .args(["test", "-count=1", "-timeout=1h", "./..."])
        .current_dir(tests_in)
        .env("INTEROP_ENDPOINT", member.endpoint())
        .output()
        .expect("go starts");
    let text = String::from_utf8_lossy(&told.stdout);
    assert!(told.status.success(), "{text}\n{}", String::from_utf8_lossy(&told.stderr));
    assert!(text.contains("ok"), "go must have run tests: {text}");
    eprintln!("{text}");
    member.stop();
}

#[test]
fn the_go_client_works_with_ours() {
    go_tests_pass_on(Kind::Ours, CLIENTS, gate_or_soak(2_000, OBJECTS));
}

#[test]
#[ignore = "soak: builds etcd's server module"]
fn etcds_stubs_of_locks_and_elections_work_with_ours() {
    go_tests_pass_on(Kind::Ours, LOCK_TESTS, OBJECTS);
}

#[test]
#[ignore = "soak: validates a test against the real etcd, and runs no member of ours"]
fn the_tests_themselves_hold_on_the_real_etcd() {
    go_tests_pass_on(Kind::Real, CLIENTS, OBJECTS);
    go_tests_pass_on(Kind::Real, LOCK_TESTS, OBJECTS);
}

#[test]
#[ignore = "soak: takes minutes"]
fn the_go_client_works_with_100_000_objects() {
    go_tests_pass_on(Kind::Ours, CLIENTS, 100_000);
}
