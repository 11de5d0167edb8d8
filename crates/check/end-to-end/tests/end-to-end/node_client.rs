//! Runs the unmodified Node client `etcd3` against Mainstay, and against upstream etcd to validate
//! the tests.

use std::process::Command;

use mainstay_end_to_end::{EtcdKind, require_tool};

use crate::third_party;

/// Installs the client, and returns a command for Node that finds it.
pub(crate) fn node_with_client() -> Command {
    let source_dir = third_party::source_dir("node");
    let directory = third_party::install_dir("node");
    let pins_file = source_dir.join("package.json");

    let mut copy_pins = Command::new("cp");
    copy_pins.arg(&pins_file).arg(".");
    let mut npm = Command::new(require_tool("npm"));
    npm.args(["install", "--no-audit", "--no-fund", "--ignore-scripts", "--no-package-lock"]);
    third_party::install(&directory, &pins_file, &mut [copy_pins, npm]);

    let mut node = Command::new(require_tool("node"));
    node.current_dir(source_dir).env("NODE_PATH", directory.join("node_modules"));
    node
}

fn run_node_client_tests(kind: EtcdKind) {
    let mut test_command = node_with_client();
    test_command.args(["--test", "etcd3.test.js"]);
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
