//! The unmodified Rust client `etcd-client` against Mainstay, and against the real etcd to validate
//! the tests.

use crate::third_party;
use std::process::Command;

use mainstay_interop::{Kind, tool};

fn rust_tests_pass_on(kind: Kind) {
    // The client's build script needs protoc.
    if tool("protoc").is_none() {
        return;
    }
    let sources = third_party::sources("rust-client");
    let mut fetch = Command::new(env!("CARGO"));
    fetch.args(["fetch", "--locked", "--manifest-path"]).arg(sources.join("Cargo.toml"));
    if !third_party::install(
        &third_party::installed("rust"),
        &sources.join("Cargo.lock"),
        &mut [fetch],
    ) {
        return;
    }
    let mut client = Command::new(env!("CARGO"));
    client
        .args(["test", "--quiet", "--locked", "--tests", "--", "--test-threads=4"])
        .current_dir(sources)
        .env("CARGO_TARGET_DIR", third_party::installed("rust"));
    third_party::check_client(kind, "rust-client", client, "9 passed");
}

#[test]
#[ignore = "soak: builds the client and its dependencies"]
fn the_rust_client_works_with_ours() {
    rust_tests_pass_on(Kind::Ours);
}

#[test]
#[ignore = "soak: validates a test against the real etcd, and runs no member of ours"]
fn the_tests_themselves_hold_on_the_real_etcd() {
    rust_tests_pass_on(Kind::Real);
}
