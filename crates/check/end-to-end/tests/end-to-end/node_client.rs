//! Runs the unmodified Node client `etcd3` against Mainstay, and against upstream etcd to validate
//! the tests.

use crate::third_party;
use std::fs;
use std::process::Command;

use mainstay_end_to_end::{EtcdKind, require_tool};
use mainstay_testing::lock_across_tests;

fn run_node_client_tests(kind: EtcdKind) {
    let node = require_tool("node");
    let npm = require_tool("npm");
    let source_dir = third_party::source_dir("node");
    let directory = third_party::install_dir("node");
    let pins_file = source_dir.join("package.json");
    // Another test must not overwrite the copies below while Node reads them.
    let _lock = lock_across_tests("node-client");
    fs::create_dir_all(&directory).expect("the directory is created");

    // Node looks for modules next to the script. Copy the script, so that nothing has to be
    // installed in the source tree.
    for file in ["package.json", "etcd3.test.js"] {
        fs::copy(source_dir.join(file), directory.join(file)).expect("the file is copied");
    }

    let mut install_command = Command::new(npm);
    install_command.args([
        "install",
        "--no-audit",
        "--no-fund",
        "--ignore-scripts",
        "--no-package-lock",
    ]);
    third_party::install(&directory, &pins_file, &mut [install_command]);

    let mut test_command = Command::new(node);
    test_command.args(["--test", "etcd3.test.js"]).current_dir(&directory);
    third_party::check_client(kind, "node-client", test_command, " pass 14");
}

#[test]
#[ignore = "needs Node.js and npm"]
fn node_client_tests_pass_against_mainstay() {
    run_node_client_tests(EtcdKind::Mainstay);
}

#[test]
#[ignore = "soak: only validates the client tests against upstream etcd"]
fn soak_node_client_tests_pass_against_upstream() {
    run_node_client_tests(EtcdKind::Upstream);
}
