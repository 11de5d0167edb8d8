//! The v2 API: Debian's etcdctl 3.4, and data directories of an etcd 3.5 with `--enable-v2`.

use std::path::Path;
use std::process::Command;

use mainstay_interop::{Directory, Kind, Member, RealProgram, Start, real_program};

/// Runs etcdctl with the v2 API, and returns its exit code and all of its output.
fn etcdctl(program: &Path, member: &Member, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(program);
    command.env("ETCDCTL_API", "2").args(["--timeout=60s", "--total-timeout=60s"]);
    command.arg(format!("--endpoints=http://{}", member.endpoint())).args(line.split(' '));
    let output = command.output().expect("etcdctl runs");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

/// Command lines, each with its exit code and a part of its output.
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
fn etcdctl_3_4_gets_the_answers_of_etcd() {
    let Some(program) = real_program(RealProgram::Etcdctl34) else { return };
    for kind in [Kind::Ours, Kind::Real] {
        let directory = Directory::new("v2-etcdctl");
        let start = Start::new(kind, &directory.path().join("m.etcd")).flag("--enable-v2");
        let Some(member) = start.run() else { return };
        for (line, code, part) in COMMANDS {
            let (ended, text) = etcdctl(&program, &member, line);
            assert!(
                ended == Some(*code) && text.contains(part),
                "{kind:?} {line}: {ended:?} {text}"
            );
        }
    }
}

/// With `--enable-v2`, etcd 3.5 writes a v2 read into its log for each request to `/health`.
#[test]
fn a_directory_with_v2_health_checks_starts() {
    let directory = Directory::new("v2-health");
    let start = Start::new(Kind::Real, &directory.path().join("m.etcd")).flag("--enable-v2");
    // `run` asks `/health` until the member is healthy.
    let Some(real) = start.run() else { return };
    real.stop();
    start.with_kind(Kind::Ours).run().expect("ours is never missing").stop();
}

/// Follows the steps of docs/v2.md.
#[test]
fn a_directory_with_v2_keys_starts_after_a_snapshot_and_warns() {
    let Some(program) = real_program(RealProgram::Etcdctl34) else { return };
    let directory = Directory::new("v2-keys");
    let start = Start::new(Kind::Real, &directory.path().join("m.etcd"));
    let Some(real) = start.clone().flag("--enable-v2").run() else { return };
    assert_eq!(etcdctl(&program, &real, "set /old value").0, Some(0));
    real.stop();
    start.clone().flag("--snapshot-count=1").run().expect("etcd has run before").stop();
    let ours = start.with_kind(Kind::Ours).run().expect("ours is never missing");
    assert!(ours.log().contains("holds keys of etcd's v2 API"), "{}", ours.log());
}
