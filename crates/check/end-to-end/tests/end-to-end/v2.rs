//! Tests the v2 API with Debian's etcdctl 3.4, and startup on data directories that etcd 3.5 wrote
//! with `--enable-v2`.

use std::path::Path;
use std::process::Command;

use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamBinary, UpstreamVersion,
    require_upstream_binary,
};

/// Runs etcdctl with the v2 API, and returns its exit code and all of its output.
fn run_v2_etcdctl(etcdctl: &Path, member: &StandaloneMember, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(etcdctl);
    command.env("ETCDCTL_API", "2").args(["--timeout=60s", "--total-timeout=60s"]);
    command.arg(format!("--endpoints=http://{}", member.endpoint())).args(line.split(' '));
    let output = command.output().expect("etcdctl runs");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

/// Command lines, each with its expected exit code and a substring of its expected output.
const COMMANDS: &[(&str, i32, &str)] = &[
    ("set /dir/a one", 0, "one\n"),
    ("mk /dir/a two", 4, "105: Key already exists (/dir/a)"),
    ("set --swap-with-value=none /dir/a two", 4, "101: Compare failed ([none != one])"),
    ("set --swap-with-value=one /dir/a two", 0, "two\n"),
    ("update --ttl=600 /dir/a three", 0, "three\n"),
    ("get --quorum /dir/a", 0, "three\n"),
    ("watch --recursive --after-index=1 /dir", 0, "[set] /dir/a\none\n"),
    ("mkdir /dir/sub", 0, ""),
    ("ls --recursive --sort -p", 0, "/dir/\n/dir/a\n/dir/sub/\n"),
    ("rmdir /dir", 4, "108: Directory not empty (/dir)"),
    ("rm /dir/a", 0, "PrevNode.Value: three\n"),
    ("rm --recursive /dir", 0, ""),
    ("get /dir", 4, "100: Key not found (/dir)"),
    ("member list", 0, "isLeader=true\n"),
    ("cluster-health", 0, "cluster is healthy\n"),
];

#[test]
#[ignore = "needs upstream etcd"]
fn v2_etcdctl_commands_give_same_results_as_upstream() {
    let etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl34);
    for kind in [EtcdKind::Mainstay, EtcdKind::Upstream] {
        let directory = TestDirectory::new("v2-etcdctl");
        let spec = LaunchSpec::new(kind, &directory.path().join("m.etcd"))
            .with_upstream(UpstreamVersion::V3516)
            .flag("--enable-v2");
        let member = spec.run();

        for (line, expected_code, expected_output) in COMMANDS {
            let (exit_code, output) = run_v2_etcdctl(&etcdctl, &member, line);
            assert!(
                exit_code == Some(*expected_code) && output.contains(expected_output),
                "{kind:?} {line}: {exit_code:?} {output}"
            );
        }
    }
}

/// With `--enable-v2`, etcd 3.5 writes a v2 read into its log for each request to `/health`.
#[test]
#[ignore = "needs upstream etcd"]
fn startup_accepts_upstream_wal_with_v2_health_checks() {
    let directory = TestDirectory::new("v2-health");
    let spec = LaunchSpec::new(EtcdKind::Upstream, &directory.path().join("m.etcd"))
        .with_upstream(UpstreamVersion::V3516)
        .flag("--enable-v2");
    // `run` polls `/health` until the member is healthy.
    let upstream = spec.run();
    upstream.stop();
    spec.with_kind(EtcdKind::Mainstay).run().stop();
}

/// Follows the steps of docs/reference/v2.md.
#[test]
#[ignore = "needs upstream etcd"]
fn startup_warns_about_v2_keys_in_upstream_snapshot() {
    let etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl34);
    let directory = TestDirectory::new("v2-keys");
    let spec = LaunchSpec::new(EtcdKind::Upstream, &directory.path().join("m.etcd"))
        .with_upstream(UpstreamVersion::V3516);
    let upstream = spec.clone().flag("--enable-v2").run();
    let (exit_code, _) = run_v2_etcdctl(&etcdctl, &upstream, "set /old value");
    assert_eq!(exit_code, Some(0));
    upstream.stop();

    spec.clone().flag("--snapshot-count=1").run().stop();
    let mainstay = spec.with_kind(EtcdKind::Mainstay).run();
    mainstay.wait_for_log("holds keys of etcd's v2 API");
}
