//! Commands from scripts and runbooks written for etcd 3.5 must keep working.

use std::path::Path;
use std::process::Command;

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, free_ports, mainstay_binary};

use crate::ctl::{EtcdctlSession, step};

/// Old scripts set `ETCDCTL_API` and often read stderr, so the variable must not cause a warning.
#[test]
fn etcdctl_defrag_accepts_data_dir_of_stopped_member() {
    let directory = TestDirectory::new("runbook");
    let data_dir = directory.path().join("m.etcd");
    LaunchSpec::new(EtcdKind::Mainstay, &data_dir).run().stop();

    let mut command = Command::new(mainstay_binary("etcdctl"));
    command.args(["defrag", "--data-dir"]).arg(&data_dir).env("ETCDCTL_API", "3");
    let output = command.output().expect("etcdctl runs");

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(stderr.contains("finished defragmenting directory"), "{stderr}");
    assert!(!stderr.contains("ETCDCTL_API"), "{stderr}");
}

#[test]
fn endpoint_status_prints_empty_error_list_for_healthy_member() {
    let mut session =
        EtcdctlSession::new(&mainstay_binary("etcdctl"), EtcdKind::Mainstay, free_ports());
    let output = session.run_step(&step("endpoint status -w fields"));
    assert!(output.stdout.contains("\"Errors\" : []\n"), "{}", output.stdout);
}

/// Docker treats the quotes in an `--env-file` as part of the value.
#[test]
fn etcdctl_accepts_quoted_endpoints() {
    let mut session =
        EtcdctlSession::new(&mainstay_binary("etcdctl"), EtcdKind::Mainstay, free_ports());
    let quoted_flag = format!("--endpoints=\"http://127.0.0.1:{}\"", session.port());
    let output = session.run_step(&step(&format!("get a {quoted_flag}")));
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
}

#[test]
fn compatibility_doc_references_only_existing_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let page = std::fs::read_to_string(root.join("docs/reference/compatibility.md"))
        .expect("the file is readable");
    let rows = page.lines().filter_map(|line| line.strip_suffix("` |")?.rsplit_once("` | `"));

    let mut row_count = 0;
    for (row, test) in rows {
        let file = row.rsplit_once('`').expect("the row names a file before the test").1;
        let path = match file.strip_prefix("end-to-end/") {
            Some(relative_path) => {
                root.join("crates/check/end-to-end/tests/end-to-end").join(relative_path)
            }
            None => root.join(file),
        };
        let source =
            std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"));
        assert!(source.contains(&format!("fn {test}(")), "{file} has no test {test}");
        row_count += 1;
    }
    assert!(row_count > 20, "{row_count} rows");
}
