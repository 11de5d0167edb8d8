//! Compares our raft with the published `raft` crate (`crates/consensus/raft/oracle`, a separate
//! package): mixed clusters, and a shadow of the published core for each of ours.

use std::path::Path;
use std::process::Command;

use mainstay_testing::tool;

use crate::third_party;

#[test]
#[ignore = "soak: builds the published crate"]
fn the_published_crate_agrees() {
    // The published crate's build script needs protoc.
    if tool("protoc").is_none() {
        return;
    }
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../consensus/raft/oracle");
    let mut fetch = Command::new(env!("CARGO"));
    fetch.args(["fetch", "--locked", "--manifest-path"]).arg(sources.join("Cargo.toml"));
    let installed = third_party::installed("raft-oracle");
    if !third_party::install(&installed, &sources.join("Cargo.lock"), &mut [fetch]) {
        return;
    }
    let mut tests = Command::new(env!("CARGO"));
    tests.args(["test", "--quiet", "--locked", "--tests"]).current_dir(sources);
    let told = tests.env("CARGO_TARGET_DIR", installed).output();
    let told = told.unwrap_or_else(|e| panic!("{tests:?}: {e}"));
    let out = String::from_utf8_lossy(&told.stdout);
    let err = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.success(), "{tests:?}: {}\n{out}\n{err}", told.status);
    assert!(out.contains("2 passed"), "tests must have run: {out}\n{err}");
}
