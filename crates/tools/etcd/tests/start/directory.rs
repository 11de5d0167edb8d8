//! The data directory: its permissions and contents, and flags that an existing member ignores.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::http::get;
use super::program::{Directory, Program, any_ports, line_with, member_flags, ours, outcome};
use mainstay_testing::{RealProgram, real_program};

fn create_member(directory: &Directory) {
    let mut command = ours();
    command.args(member_flags(directory));
    let member = Program::start(command);
    member.client_url();
    member.stop();
}

#[test]
fn a_directory_has_one_member_at_a_time() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start(command);
    member.client_url();
    let mut command = ours();
    command.args(member_flags(&directory));
    let (code, _, stderr) = outcome(command);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("is locked: another process, perhaps another etcd, is using it"));
    member.stop();
    create_member(&directory);
}

/// Paths are bytes: two names that differ in one byte that is not UTF-8 are two directories.
#[test]
fn a_directory_may_have_any_name() {
    let directory = Directory::new();
    for name in [&b"d\xe9"[..], b"d\xe8"] {
        let path = directory.path().join(OsStr::from_bytes(name));
        let mut command = ours();
        command.args(any_ports()).arg("--data-dir").arg(&path).env("X", OsStr::from_bytes(b"\xff"));
        let member = Program::start(command);
        member.client_url();
        member.stop();
        assert!(path.join("member").is_dir(), "{path:?}");
    }
}

#[test]
fn directories_are_private_and_what_does_not_belong_there_is_named() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start(command);
    let new = member.wait_line("Initialize and start etcd server");
    assert_eq!(new["dir-type"], "empty");
    member.client_url();
    member.stop();
    for dir in ["data", "data/member", "data/member/snap", "data/member/wal"] {
        let mode = std::fs::metadata(directory.at(dir)).expect("it is there").permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{dir}");
    }
    std::fs::write(directory.at("data/notes.txt"), "mine").expect("written");
    std::fs::set_permissions(directory.at("data"), std::fs::Permissions::from_mode(0o755))
        .expect("our own directory");
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start(command);
    member.client_url();
    let known = member.wait_line("server has already been initialized");
    assert_eq!(known["dir-type"], "member");
    let odd = member.wait_line("found invalid file under data directory");
    assert_eq!((&odd["filename"], &odd["level"]), (&"notes.txt".into(), &"warn".into()));
    let mode = member.wait_line("different file permission than the recommended");
    assert_eq!(mode["level"], "warn");
    member.stop();
    assert!(Path::new(&directory.at("data/notes.txt")).exists());

    std::fs::create_dir(directory.at("data/proxy")).expect("made");
    let mut command = ours();
    command.args(member_flags(&directory));
    let (code, _, stderr) = outcome(command);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("both member and proxy directories exist"), "{stderr}");
}

/// Lists the mode of a directory and of everything below it.
fn modes(path: &Path, found: &mut Vec<(String, bool, u32)>) {
    let data = std::fs::symlink_metadata(path).expect("it is there");
    let shown = path.display().to_string();
    found.push((shown, data.is_dir(), data.permissions().mode() & 0o777));
    if data.is_dir() {
        for entry in std::fs::read_dir(path).expect("our own") {
            modes(&entry.expect("our own").path(), found);
        }
    }
}

/// Directories get mode 0700 and files 0600, whatever the process's umask allows.
#[test]
fn only_the_owner_may_read_stored_files() {
    let directory = Directory::new();
    let start = || {
        let mut command = Command::new("sh");
        command.env_clear().args(["-c", "umask 0 && exec \"$0\" \"$@\""]);
        command.arg(ours().get_program()).args(member_flags(&directory)).args([
            "--snapshot-count=1",
            "--auto-tls",
            "--peer-auto-tls",
            "--listen-peer-urls=https://127.0.0.1:0",
            &format!("--wal-dir={}", directory.at("log")),
        ]);
        Program::start(command)
    };
    for _ in 0..2 {
        let member = start();
        member.client_url();
        member.stop();
    }
    let mut found = Vec::new();
    modes(Path::new(&directory.at("data")), &mut found);
    modes(Path::new(&directory.at("log")), &mut found);
    for name in ["data/member/snap/db", "data/fixtures/peer/key.pem", "data/member/mainstay"] {
        let at = directory.at(name);
        assert!(found.iter().any(|(path, ..)| *path == at), "no {name} among {found:#?}");
    }
    for (path, is_dir, mode) in &found {
        assert_eq!(*mode, if *is_dir { 0o700 } else { 0o600 }, "{path}: {mode:o}");
    }
    // The log names a file that others may read, and the member starts all the same.
    for name in ["data/member/snap/db", "log"] {
        let path = directory.at(name);
        let before = std::fs::metadata(&path).expect("it is there").permissions();
        let open = std::fs::Permissions::from_mode(before.mode() | 0o044);
        std::fs::set_permissions(&path, open).expect("our own");
        let member = start();
        let line = member.wait_line("stored data is readable by other users");
        assert_eq!((&line["path"], &line["count"]), (&path.clone().into(), &1.into()), "{line}");
        member.client_url();
        member.stop();
        std::fs::set_permissions(&path, before).expect("our own");
    }
    let member = start();
    member.client_url();
    let lines = member.stop();
    assert!(line_with(&lines, "stored data is readable by other users").is_none(), "{lines:#?}");
}

#[test]
fn a_data_directory_may_be_a_symbolic_link() {
    let directory = Directory::new();
    std::fs::create_dir(directory.at("disk")).expect("made");
    std::os::unix::fs::symlink(directory.at("disk"), directory.at("data")).expect("made");
    for _ in 0..2 {
        create_member(&directory);
    }
    assert!(Path::new(&directory.at("disk/member/snap/db")).is_file());
    // A symbolic link without a target is refused, and no member is created.
    std::fs::rename(directory.at("disk"), directory.at("elsewhere")).expect("renamed");
    let mut command = ours();
    command.args(member_flags(&directory));
    let (code, _, stderr) = outcome(command);
    assert_eq!(code, 1, "{stderr}");
    assert!(!Path::new(&directory.at("disk")).exists(), "nothing was made behind the link");
}

/// An existing log decides the member's identity and cluster. Flags for the first start are ignored
/// with a warning, as in etcd; so is a discovery service.
#[test]
fn flags_of_a_new_member_mean_nothing_to_one_that_has_data() {
    let directory = Directory::new();
    let mut command = ours();
    command.args(member_flags(&directory));
    let member = Program::start(command);
    member.client_url();
    let identity = |member: &Program| {
        let line = member.wait_line("published local member to cluster through raft");
        (line["local-member-id"].clone(), line["cluster-id"].clone())
    };
    let born = identity(&member);
    member.stop();
    for (flags, warned) in [
        (vec!["--initial-cluster-state=existing"], false),
        (vec!["--initial-cluster=m1=http://localhost:2380,m2=http://127.0.0.1:1"], false),
        (vec!["--discovery-srv=example.invalid", "--initial-cluster="], false),
        (vec!["--discovery=http://127.0.0.1:1/t", "--initial-cluster="], true),
        (
            vec!["--discovery-endpoints=127.0.0.1:1", "--discovery-token=t", "--initial-cluster="],
            true,
        ),
        (vec!["--initial-cluster=other=http://127.0.0.1:7"], false),
        (vec!["--initial-cluster-token=other"], false),
        (vec!["--initial-advertise-peer-urls=http://127.0.0.1:7"], false),
        (vec!["--initial-cluster-version=3.5"], false),
    ] {
        let mut command = ours();
        command.args(member_flags(&directory)).args(&flags);
        let member = Program::start(command);
        member.client_url();
        assert_eq!(identity(&member), born, "{flags:?}");
        let lines = member.stop();
        let line = line_with(&lines, "is ignored since cluster already initialized");
        assert_eq!(line.is_some(), warned, "{flags:?}: {lines:#?}");
    }
}

#[test]
fn startup_warns_if_recorded_peer_url_differs_from_the_flag() {
    let directory = Directory::new();
    let warning_with = |url: &str| {
        let mut command = ours();
        command.args(member_flags(&directory)).arg(format!("--initial-advertise-peer-urls={url}"));
        let member = Program::start(command);
        member.client_url();
        line_with(&member.stop(), "recorded peer URLs")
    };

    // The first startup, a restart, and a restart with the flag's default.
    for url in ["http://192.0.2.1:2380", "http://192.0.2.1:2380", "http://localhost:2380"] {
        assert_eq!(warning_with(url), None, "{url}");
    }

    let warning = warning_with("http://192.0.2.2:2380").expect("a warning");
    assert_eq!(warning["recorded-peer-urls"][0], "http://192.0.2.1:2380");
    let command = warning["command"].as_str().expect("a command");
    assert!(command.ends_with(" --peer-urls=http://192.0.2.2:2380"), "{command}");
}

#[test]
fn a_log_that_is_gone_is_not_made_anew() {
    let directory = Directory::new();
    create_member(&directory);
    std::fs::remove_dir_all(directory.at("data/member/wal")).expect("removed");
    let mut command = ours();
    command.args(member_flags(&directory));
    let (code, _, stderr) = outcome(command);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("has no log: the log was removed or --wal-dir points elsewhere"));
}

/// Runs the real etcdctl: its exit code and all that it prints.
fn run_etcdctl(etcdctl: &Path, endpoint: &str, words: &str) -> (i32, String) {
    let mut command = Command::new(etcdctl);
    // A login must fit into the dial timeout, also on a busy machine.
    command.args(["--dial-timeout=120s", "--command-timeout=120s"]);
    command.env_clear().arg(format!("--endpoints={endpoint}")).args(words.split(' '));
    let (code, stdout, stderr) = outcome(command);
    (code, format!("{stdout}{stderr}"))
}

/// Users, roles and passwords survive a move of the directory from a real etcd to ours, and back.
#[test]
fn a_directory_with_authentication_moves_both_ways() {
    let (Some(etcd), Some(etcdctl)) =
        (real_program(RealProgram::Etcd), real_program(RealProgram::Etcdctl))
    else {
        return;
    };
    let changes = [
        "user add root:secret",
        "user grant-role root root",
        "user add alice:old",
        "role add r",
        "role grant-permission r readwrite k",
        "user grant-role alice r",
        "auth enable",
    ];
    for signal in [rustix::process::Signal::TERM, rustix::process::Signal::KILL] {
        let directory = Directory::new();
        change_with_real_etcd(&etcd, &etcdctl, &directory, &changes, signal);
        let mut command = ours();
        command.args(member_flags(&directory));
        let member = Program::start(command);
        let client = member.client_url();
        let expect = |endpoint: &str, words: &str, code: i32, part: &str| {
            let (found, text) = run_etcdctl(&etcdctl, endpoint, words);
            assert!(found == code && text.contains(part), "{words}: {found} {text}");
        };
        expect(&client, "get k", 1, "user name is empty");
        expect(&client, "--user=alice:new get k", 2, "authentication failed");
        expect(&client, "--user=alice:old get other", 1, "permission denied");
        expect(&client, "--user=alice:old put k v", 0, "OK");
        expect(&client, "--user=alice:old auth disable", 1, "permission denied");
        let (status, body) = get(&client, "/health");
        assert_eq!((status, body.contains("true")), (200, true), "{body}");
        expect(&client, "--user=root:secret user add bob:b", 0, "created");
        expect(&client, "--user=root:secret user grant-role bob r", 0, "granted");
        expect(&client, "--user=root:secret role grant-permission r read m z", 0, "updated");
        member.stop();
        // The real etcd accepts the changes that ours made.
        let mut command = Command::new(&etcd);
        command.env_clear().args(member_flags(&directory));
        let member = Program::start(command);
        member.wait_line("ready to serve client requests");
        let line = member.wait_line("serving client traffic insecurely");
        let endpoint = line["address"].as_str().expect("an address").to_owned();
        expect(&endpoint, "get k", 1, "user name is empty");
        expect(&endpoint, "--user=bob:b get k", 0, "v");
        expect(&endpoint, "--user=bob:b get n", 0, "");
        expect(&endpoint, "--user=bob:b put n v", 1, "permission denied");
        expect(&endpoint, "--user=root:secret auth status", 0, "AuthRevision: 10");
        member.signal(signal);
        member.end();
    }
}

/// Runs a real member, changes its cluster, and ends it by `signal`.
fn change_with_real_etcd(
    etcd: &Path,
    etcdctl: &Path,
    directory: &Directory,
    changes: &[&str],
    signal: rustix::process::Signal,
) {
    let mut command = Command::new(etcd);
    command.env_clear().args(member_flags(directory));
    let member = Program::start(command);
    member.wait_line("ready to serve client requests");
    let line = member.wait_line("serving client traffic insecurely");
    let endpoint = line["address"].as_str().expect("an address").to_owned();
    for change in changes {
        let (code, text) = run_etcdctl(etcdctl, &endpoint, change);
        assert_eq!(code, 0, "{change}: {text}");
    }
    member.signal(signal);
    member.end();
}

/// The default directory is named after the member, below the working directory.
#[test]
fn the_default_directory_is_named_after_the_member() {
    let directory = Directory::new();
    let mut command = ours();
    command.current_dir(directory.path()).arg("--name=node-7").args(any_ports());
    command.arg(format!("--wal-dir={}", directory.at("log")));
    let member = Program::start(command);
    member.client_url();
    let lines = member.stop();
    assert!(line_with(&lines, "'data-dir' was empty; using default node-7.etcd").is_some());
    assert!(Path::new(&directory.at("node-7.etcd/member/snap/db")).is_file());
    assert!(!Path::new(&directory.at("node-7.etcd/member/wal")).exists());
    let segments = std::fs::read_dir(directory.at("log")).expect("the log").count();
    assert!(segments >= 1, "the log is elsewhere");
}
