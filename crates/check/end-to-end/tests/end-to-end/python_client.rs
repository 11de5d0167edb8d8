//! Runs the unmodified Python clients `etcd3` and `python-etcd` against Mainstay, and against
//! upstream etcd to validate the tests.

use crate::third_party;
use std::process::Command;

use mainstay_end_to_end::{EtcdKind, require_tool};

/// Installs the clients, and returns a command for the Python interpreter that has them.
pub(crate) fn python_with_clients() -> Command {
    let python = require_tool("python3");
    let source_dir = third_party::source_dir("python");
    let directory = third_party::install_dir("python");
    let pins_file = source_dir.join("requirements.txt");

    let mut venv_command = Command::new(python);
    venv_command.args(["-m", "venv", "venv"]);
    let mut install_command = Command::new(directory.join("venv/bin/pip"));
    install_command
        .args(["install", "--quiet", "--disable-pip-version-check", "-r"])
        .arg(&pins_file);
    third_party::install(&directory, &pins_file, &mut [venv_command, install_command]);

    let mut command = Command::new(directory.join("venv/bin/python"));
    command
        .current_dir(source_dir)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        // The client's generated messages are for protobuf 3.19 or older, and newer versions only
        // accept them with the pure-Python parser.
        .env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python");
    command
}

fn run_python_client_tests(kind: EtcdKind, flags: &[&str], module: &str, expected_summary: &str) {
    let mut test_command = python_with_clients();
    test_command.args(["-m", "unittest", module]);
    third_party::check_client_with_flags(kind, flags, module, test_command, expected_summary);
}

#[test]
#[ignore = "needs Python"]
fn python_v3_client_tests_pass_against_mainstay() {
    run_python_client_tests(EtcdKind::Mainstay, &[], "test_etcd3", "Ran 15 tests");
}

#[test]
#[ignore = "soak: only validates the client tests against upstream etcd"]
fn soak_python_v3_client_tests_pass_against_upstream() {
    run_python_client_tests(EtcdKind::Upstream, &[], "test_etcd3", "Ran 15 tests");
}

#[test]
#[ignore = "needs upstream etcd and Python"]
fn python_v2_client_tests_pass_against_mainstay_and_upstream() {
    for kind in [EtcdKind::Mainstay, EtcdKind::Upstream] {
        run_python_client_tests(kind, &["--enable-v2"], "test_etcd2", "Ran 6 tests");
    }
}
