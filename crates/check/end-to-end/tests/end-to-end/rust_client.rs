//! Runs the unmodified Rust client `etcd-client` against Mainstay, and against upstream etcd to
//! validate the tests.

use crate::third_party;
use std::process::Command;

use mainstay_end_to_end::{EtcdKind, require_tool};

fn run_rust_client_tests(kind: EtcdKind) {
    // The client's build script needs protoc.
    require_tool("protoc");

    let source_dir = third_party::source_dir("rust-client");
    let mut fetch_command = Command::new(env!("CARGO"));
    fetch_command.args(["fetch", "--locked", "--manifest-path"]).arg(source_dir.join("Cargo.toml"));
    third_party::install(
        &third_party::install_dir("rust"),
        &source_dir.join("Cargo.lock"),
        &mut [fetch_command],
    );

    let mut test_command = Command::new(env!("CARGO"));
    test_command
        .args(["test", "--quiet", "--locked", "--tests", "--", "--test-threads=4"])
        .current_dir(source_dir)
        .env("CARGO_TARGET_DIR", third_party::install_dir("rust"));
    third_party::check_client(kind, "rust-client", test_command, "9 passed");
}

#[test]
#[ignore = "soak: builds the client and its dependencies"]
fn soak_rust_client_tests_pass_against_mainstay() {
    run_rust_client_tests(EtcdKind::Mainstay);
}

#[test]
#[ignore = "soak: only validates the client tests against upstream etcd"]
fn soak_rust_client_tests_pass_against_upstream() {
    run_rust_client_tests(EtcdKind::Upstream);
}
