//! A cluster under load changes its implementation or its version, one member at a time.

use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_interop::cluster::{Implementation, Load, Plan, scenarios};
use mainstay_interop::{Directory, our_program, patient};
use mainstay_testing::{gate_or_soak, until};

/// The commit or tag from which a rolling upgrade must work. Each release names its predecessor.
const EARLIER: &str = "acc641c9";

#[test]
fn go_members_become_ours_one_at_a_time_and_go_again() {
    let writes = gate_or_soak(100, 150);
    let Some(report) = scenarios::roll(1, 3, writes) else { return };
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}

/// The promise of docs/stability.md. Both versions write to one archive in turn.
#[test]
#[ignore = "soak: builds an earlier commit"]
fn an_earlier_mainstay_is_upgraded_and_downgraded_one_member_at_a_time() {
    let earlier = build_earlier();
    let directory = Directory::new("earlier");
    let url = format!("file://{}/archive", directory.path().display());
    let plan = Plan::new("earlier", &[Implementation::Ours; 3]).short_logs();
    let plan = Plan { binary: Some(earlier.clone()), ..plan.flag(&format!("--archive-url={url}")) };
    let mut cluster = plan.start().expect("both binaries exist");
    let load = Load::start(1, &mut cluster, true);
    for binary in [our_program("etcd"), earlier] {
        for n in 0..3 {
            load.wait_for(&mut cluster, 150);
            load.allow_failures(n);
            cluster.stop(n);
            // The member falls behind the log, so that it receives a snapshot.
            load.wait_for(&mut cluster, 250);
            cluster.nodes[n].binary = Some(binary.clone());
            cluster.restart(n);
            load.forbid_failures(n);
            cluster.move_leader(n);
            load.wait_for_member(&mut cluster, n, 150);
        }
    }
    eprintln!("{}", load.finish(&mut cluster).expect("a correct history").line());
    let revision = cluster.check_equal_hashes().to_string();
    until("the archive restores the last revision", || {
        let mut export = patient::etcdctl(our_program("etcdctl"));
        export.args(["archive", "export", &url, "--to-revision", &revision]);
        export.arg(directory.path().join("last.db")).output().expect("it runs").status.success()
    });
}

/// Builds `etcd` from the history of this repository, in a directory that later runs reuse.
fn build_earlier() -> PathBuf {
    let sources = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("mainstay-{EARLIER}"));
    let script = r#"mkdir -p "$1"; git archive "$0" | tar -xC "$1"; cd "$1"
                    cargo build --locked --quiet --package mainstay-etcd --target-dir target"#;
    let mut build = Command::new("bash");
    build.args(["-eo", "pipefail", "-c", script, EARLIER]).arg(&sources);
    let built = build.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")).status();
    assert!(built.expect("bash runs").success(), "{EARLIER} does not build");
    sources.join("target/debug/etcd")
}
