//! Command lines that both tools refuse with equal errors and exit codes.

use std::fs;
use std::path::Path;

use mainstay_interop::{Kind, RealProgram, our_program, real_program};

use crate::restore::support::{CommandOutput, run, save};

/// Runs a command line, in which `$D` is the directory.
fn run_line(program: &Path, directory: &Path, line: &str) -> CommandOutput {
    let args: Vec<String> =
        line.split(' ').map(|arg| arg.replace("$D", &directory.display().to_string())).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    run(program, &args)
}

/// Command lines behind `snapshot`. `$D` is a directory with `s.db` (valid), `flipped.db`,
/// `copy.db`, `full.etcd` with a member's data, and `log` with a log. (Other files in the last two
/// would not make our tool refuse.)
const REFUSED: &[&str] = &[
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
fn both_refuse_the_same_in_the_same_words() {
    let (Some(utl), Some(ctl)) =
        (real_program(RealProgram::Etcdutl), real_program(RealProgram::Etcdctl))
    else {
        return;
    };
    let Some(saved) = save(Kind::Real, "refusals", &[]) else { return };
    for (theirs, ours) in [(&utl, our_program("etcdutl")), (&ctl, our_program("etcdctl"))] {
        for line in REFUSED {
            let one = |program: &Path, name: &str| {
                let directory = saved.directory.path().join(name);
                let _ = fs::remove_dir_all(&directory);
                prepare(&directory, &saved.file);
                let before = listed(&directory);
                let said = run_line(program, &directory, &format!("snapshot {line}"));
                let directory_name = directory.display().to_string();
                (said, before, listed(&directory), directory_name)
            };
            let (a, ..) = one(theirs, "dir");
            let (b, before, after, _) = one(&ours, "dir");
            assert_eq!(a.code, b.code, "{line}: {a:?} and {b:?}");
            assert_eq!(a.error(), b.error(), "{line}: {a:?} and {b:?}");
            assert!(!b.error().is_empty(), "{line}: {b:?}");
            assert_eq!(before, after, "{line}: nothing is left behind");
        }
    }
}

fn prepare(directory: &Path, file: &Path) {
    fs::create_dir_all(directory.join("full.etcd/member")).expect("a new directory");
    fs::create_dir_all(directory.join("log")).expect("a new directory");
    let write = |name: &str, bytes: &[u8]| {
        fs::write(directory.join(name), bytes).unwrap_or_else(|e| panic!("{name}: {e}"));
    };
    let bytes = fs::read(file).expect("a snapshot");
    write("full.etcd/member/x", b"x");
    write("log/0000000000000000-0000000000000000.wal", b"x");
    write("s.db", &bytes);
    write("copy.db", &bytes[..bytes.len() - 32]);
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 4;
    write("flipped.db", &flipped);
}

/// Lists everything in a directory.
fn listed(directory: &Path) -> Vec<String> {
    let told = std::process::Command::new("find").arg(directory).output().expect("find runs");
    let mut all: Vec<String> =
        String::from_utf8_lossy(&told.stdout).lines().map(str::to_owned).collect();
    all.sort();
    all
}
