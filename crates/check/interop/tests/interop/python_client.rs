//! The unmodified Python clients `etcd3` and `python-etcd` against Mainstay, and against the real
//! etcd to validate the tests.

use crate::third_party;
use std::process::Command;

use mainstay_interop::{Kind, tool};

fn python_tests_pass_on(kind: Kind, flags: &[&str], module: &str, ran: &str) {
    let Some(python) = tool("python3") else { return };
    let sources = third_party::sources("python");
    let directory = third_party::installed("python");
    let pins = sources.join("requirements.txt");
    let mut venv = Command::new(python);
    venv.args(["-m", "venv", "venv"]);
    let mut install = Command::new(directory.join("venv/bin/pip"));
    install.args(["install", "--quiet", "--disable-pip-version-check", "-r"]).arg(&pins);
    if !third_party::install(&directory, &pins, &mut [venv, install]) {
        return;
    }
    let mut client = Command::new(directory.join("venv/bin/python"));
    client
        .args(["-m", "unittest", module])
        .current_dir(sources)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        // The client's generated messages are for protobuf 3.19 or older, and newer versions only
        // accept them with the parser in Python.
        .env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python");
    third_party::check_client_with_flags(kind, flags, module, client, ran);
}

#[test]
fn the_python_client_works_with_ours() {
    python_tests_pass_on(Kind::Ours, &[], "test_etcd3", "Ran 15 tests");
}

#[test]
#[ignore = "soak: validates a test against the real etcd, and runs no member of ours"]
fn the_tests_themselves_hold_on_the_real_etcd() {
    python_tests_pass_on(Kind::Real, &[], "test_etcd3", "Ran 15 tests");
}

#[test]
fn the_v2_client_works_with_ours_and_with_etcd() {
    for kind in [Kind::Ours, Kind::Real] {
        python_tests_pass_on(kind, &["--enable-v2"], "test_etcd2", "Ran 6 tests");
    }
}
