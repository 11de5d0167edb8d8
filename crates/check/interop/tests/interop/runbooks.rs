//! Commands of scripts and runbooks that were written for etcd 3.5.

use std::path::Path;
use std::process::Command;

use mainstay_interop::{Directory, Kind, Start, free_ports, our_program};

use crate::ctl::{Session, step};

/// Such scripts set `ETCDCTL_API`, and often read standard error too.
#[test]
fn etcdctl_defragments_the_directory_of_a_stopped_member() {
    let directory = Directory::new("runbook");
    let data = directory.path().join("m.etcd");
    Start::new(Kind::Ours, &data).run().expect("ours is never missing").stop();
    let mut command = Command::new(our_program("etcdctl"));
    command.args(["defrag", "--data-dir"]).arg(&data).env("ETCDCTL_API", "3");
    let told = command.output().expect("ours is never missing");
    let said = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.success(), "{said}");
    assert!(said.contains("finished defragmenting directory"), "{said}");
    assert!(!said.contains("ETCDCTL_API"), "{said}");
}

#[test]
fn a_member_without_errors_has_an_empty_list_of_them() {
    let session = Session::new(&our_program("etcdctl"), Kind::Ours, free_ports());
    let mut session = session.expect("ours is never missing");
    let said = session.step(&step("endpoint status -w fields"));
    assert!(said.out.contains("\"Errors\" : []\n"), "{}", said.out);
}

/// Docker takes the quotes of an `--env-file` for a part of the value.
#[test]
fn endpoints_may_stand_in_quotes() {
    let session = Session::new(&our_program("etcdctl"), Kind::Ours, free_ports());
    let mut session = session.expect("ours is never missing");
    let quoted = format!("--endpoints=\"http://127.0.0.1:{}\"", session.port());
    let said = session.step(&step(&format!("get a {quoted}")));
    assert_eq!((said.code, said.err.as_str()), (Some(0), ""));
}

#[test]
fn every_row_of_the_compatibility_page_names_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let page = std::fs::read_to_string(root.join("docs/compatibility.md")).expect("the page");
    let rows = page.lines().filter_map(|line| line.strip_suffix("` |")?.rsplit_once("` | `"));
    let mut count = 0;
    for (row, test) in rows {
        let file = row.rsplit_once('`').expect("a file before the test").1;
        let path = match file.strip_prefix("interop/") {
            Some(rest) => root.join("crates/check/interop/tests/interop").join(rest),
            None => root.join(file),
        };
        let code = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{file}: {e}"));
        assert!(code.contains(&format!("fn {test}(")), "{file} has no test {test}");
        count += 1;
    }
    assert!(count > 20, "{count} rows");
}
