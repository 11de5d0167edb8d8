//! Command lines that the Mainstay and upstream tools reject with the same error and exit code.

use std::fs;
use std::path::Path;

use mainstay_end_to_end::{EtcdKind, UpstreamBinary, mainstay_binary, require_upstream_binary};

use crate::restore::support::{CommandOutput, run, save_snapshot};

/// Runs a command line, with `$D` replaced by `directory`.
fn run_command_line(program: &Path, directory: &Path, line: &str) -> CommandOutput {
    let args: Vec<String> =
        line.split(' ').map(|arg| arg.replace("$D", &directory.display().to_string())).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    run(program, &args)
}

/// Invalid arguments to `snapshot`. `$D` is a directory that contains `s.db` (valid), `flipped.db`
/// (corrupt), `copy.db` (no hash), `full.etcd` (member data) and `log` (a WAL). Unrelated files in
/// the last two would not make Mainstay's tools fail.
const INVALID_COMMANDS: &[&str] = &[
    "restore --data-dir=$D/new.etcd",
    "restore $D/s.db $D/s.db --data-dir=$D/new.etcd",
    "restore $D/s.db --data-dir=$D/full.etcd",
    "restore $D/s.db --data-dir=$D/new.etcd --wal-dir=$D/log",
    "restore $D/flipped.db --data-dir=$D/new.etcd",
    "restore $D/copy.db --data-dir=$D/new.etcd",
    "restore $D/nowhere.db --data-dir=$D/new.etcd",
    "restore $D/s.db --data-dir=$D/new.etcd --name=other",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-cluster=default=http://127.0.0.1:1",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-advertise-peer-urls=http://127.0.0.1:1",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-cluster=default=http://localhost:2380,b=http://localhost:2380",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-cluster=default=localhost:2380",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-cluster=default=http://localhost",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-cluster=default=http://localhost:2380/x",
    "restore $D/s.db --data-dir=$D/new.etcd --initial-cluster=",
    "restore $D/s.db --data-dir=$D/new.etcd --bump-revision=5",
    "restore $D/s.db --data-dir=$D/new.etcd --mark-compacted",
    "restore $D/s.db --data-dir=$D/new.etcd --bump-revision=-5 --mark-compacted",
    "restore $D/s.db --data-dir=$D/new.etcd --unknown",
    "status",
    "status $D/s.db $D/s.db",
    "status $D/nowhere.db",
    "status $D/s.db -w protobuf",
    "status $D/s.db -w other",
];

#[test]
#[ignore = "needs upstream etcd"]
fn invalid_snapshot_commands_fail_with_same_error_as_upstream() {
    let upstream_etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);
    // Later versions of etcdctl lack these commands.
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl35);
    let snapshot = save_snapshot(EtcdKind::Upstream, "refusals");

    // Both tools use the same directory, because error messages contain its path.
    let directory = snapshot.directory.path().join("dir");
    let reset_directory = || {
        let _ = fs::remove_dir_all(&directory);
        write_fixture_files(&directory, &snapshot.file);
    };

    for (upstream_tool, mainstay_tool) in [
        (&upstream_etcdutl, mainstay_binary("etcdutl")),
        (&upstream_etcdctl, mainstay_binary("etcdctl")),
    ] {
        for line in INVALID_COMMANDS {
            let command_line = format!("snapshot {line}");
            reset_directory();
            let upstream = run_command_line(upstream_tool, &directory, &command_line);

            reset_directory();
            let files_before = list_recursively(&directory);
            let mainstay = run_command_line(&mainstay_tool, &directory, &command_line);

            assert_eq!(upstream.code, mainstay.code, "{line}: {upstream:?} and {mainstay:?}");
            assert_eq!(
                upstream.error_line(),
                mainstay.error_line(),
                "{line}: {upstream:?} and {mainstay:?}"
            );
            assert!(!mainstay.error_line().is_empty(), "{line}: {mainstay:?}");
            assert_eq!(files_before, list_recursively(&directory), "{line}: the files changed");
        }
    }
}

fn write_fixture_files(directory: &Path, snapshot_file: &Path) {
    fs::create_dir_all(directory.join("full.etcd/member")).expect("the directory is created");
    fs::create_dir_all(directory.join("log")).expect("the directory is created");
    let write = |name: &str, bytes: &[u8]| {
        fs::write(directory.join(name), bytes).unwrap_or_else(|error| panic!("{name}: {error}"));
    };

    let bytes = fs::read(snapshot_file).expect("the file is readable");
    write("full.etcd/member/x", b"x");
    write("log/0000000000000000-0000000000000000.wal", b"x");
    write("s.db", &bytes);
    write("copy.db", &bytes[..bytes.len() - 32]);

    let mut corrupt_bytes = bytes.clone();
    corrupt_bytes[bytes.len() / 2] ^= 4;
    write("flipped.db", &corrupt_bytes);
}

/// Returns the sorted paths of all files and directories under `directory`.
fn list_recursively(directory: &Path) -> Vec<String> {
    let output = std::process::Command::new("find").arg(directory).output().expect("find runs");
    let mut paths: Vec<String> =
        String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    paths.sort();
    paths
}
