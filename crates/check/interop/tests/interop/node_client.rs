//! The unmodified Node client `etcd3` against Mainstay, and against the real etcd to validate the
//! tests.

use crate::third_party;
use std::fs;
use std::process::Command;

use mainstay_interop::{Kind, tool};

fn node_tests_pass_on(kind: Kind) {
    let Some(node) = tool("node") else { return };
    let Some(npm) = tool("npm") else { return };
    let sources = third_party::sources("node");
    let directory = third_party::installed("node");
    let pins = sources.join("package.json");
    fs::create_dir_all(&directory).expect("a directory beside the build");
    // Node searches for modules beside the script. The source tree must stay unchanged, so copy the
    // script.
    for file in ["package.json", "etcd3.test.js"] {
        fs::copy(sources.join(file), directory.join(file)).expect("a copy of our own file");
    }
    let mut install = Command::new(npm);
    install.args(["install", "--no-audit", "--no-fund", "--ignore-scripts", "--no-package-lock"]);
    if !third_party::install(&directory, &pins, &mut [install]) {
        return;
    }
    let mut client = Command::new(node);
    client.args(["--test", "etcd3.test.js"]).current_dir(&directory);
    third_party::check_client(kind, "node-client", client, " pass 14");
}

#[test]
fn the_node_client_works_with_ours() {
    node_tests_pass_on(Kind::Ours);
}

#[test]
#[ignore = "soak: validates a test against the real etcd, and runs no member of ours"]
fn the_tests_themselves_hold_on_the_real_etcd() {
    node_tests_pass_on(Kind::Real);
}
