//! Compares Mainstay's Raft with the published `raft` crate, by running the tests of the separate
//! package `crates/consensus/raft/oracle`. They mix both implementations in one cluster, and shadow
//! each Mainstay node with a node of the published crate.

use std::path::Path;
use std::process::Command;

use mainstay_testing::require_tool;

use crate::third_party;

#[test]
#[ignore = "soak: builds the published crate"]
fn soak_mainstay_raft_matches_published_raft_crate() {
    // The published crate's build script needs protoc.
    require_tool("protoc");

    let source_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../consensus/raft/oracle");
    let mut fetch_command = Command::new(env!("CARGO"));
    fetch_command.args(["fetch", "--locked", "--manifest-path"]).arg(source_dir.join("Cargo.toml"));
    let install_dir = third_party::install_dir("raft-oracle");
    third_party::install(&install_dir, &source_dir.join("Cargo.lock"), &mut [fetch_command]);

    let mut cargo_test = Command::new(env!("CARGO"));
    cargo_test.args(["test", "--quiet", "--locked", "--tests"]).current_dir(source_dir);
    let result = cargo_test.env("CARGO_TARGET_DIR", install_dir).output();
    let output = result.unwrap_or_else(|error| panic!("{cargo_test:?}: {error}"));

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{cargo_test:?}: {}\n{stdout}\n{stderr}", output.status);
    assert!(stdout.contains("2 passed"), "tests must have run: {stdout}\n{stderr}");
}
