//! The data directory: its permissions and contents, and flags that an existing member ignores.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::http::get;
use super::process::{
    Process, ProcessOutput, TestDir, ephemeral_port_flags, etcd_command, find_log_line,
    member_command, member_flags, run_to_exit,
};
use mainstay_testing::{UpstreamBinary, require_upstream_binary};

fn create_member(directory: &TestDir) {
    let member = Process::start(member_command(directory));
    member.wait_until_ready();
    member.stop();
}

#[test]
fn startup_fails_while_another_member_locks_data_dir() {
    let directory = TestDir::new();
    let member = Process::start(member_command(&directory));
    member.wait_until_ready();

    let ProcessOutput { code, stderr, .. } = run_to_exit(member_command(&directory));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("is locked: another process, perhaps another etcd, is using it"));

    member.stop();
    create_member(&directory);
}

/// Paths are byte strings, so names that differ only in an invalid UTF-8 byte must not collide.
#[test]
fn data_dir_accepts_non_utf8_name() {
    let directory = TestDir::new();
    for name in [&b"d\xe9"[..], b"d\xe8"] {
        let path = directory.path().join(OsStr::from_bytes(name));
        let mut command = etcd_command();
        command
            .args(ephemeral_port_flags())
            .arg("--data-dir")
            .arg(&path)
            .env("X", OsStr::from_bytes(b"\xff"));
        let member = Process::start(command);
        member.wait_until_ready();
        member.stop();
        assert!(path.join("member").is_dir(), "{path:?}");
    }
}

#[test]
fn startup_creates_private_data_dir_and_reports_unexpected_entries() {
    let directory = TestDir::new();
    let member = Process::start(member_command(&directory));
    let first_startup_line = member.wait_for_log("Initialize and start etcd server");
    assert_eq!(first_startup_line["dir-type"], "empty");
    member.wait_until_ready();
    member.stop();
    for dir in ["data", "data/member", "data/member/snap", "data/member/wal"] {
        let mode = std::fs::metadata(directory.file_path(dir))
            .expect("the file exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700, "{dir}");
    }

    // An unknown file and loose permissions cause only warnings.
    std::fs::write(directory.file_path("data/notes.txt"), "mine").expect("the file is written");
    std::fs::set_permissions(directory.file_path("data"), std::fs::Permissions::from_mode(0o755))
        .expect("the permissions are set");
    let member = Process::start(member_command(&directory));
    member.wait_until_ready();
    let restart_line = member.wait_for_log("server has already been initialized");
    assert_eq!(restart_line["dir-type"], "member");
    let file_warning = member.wait_for_log("found invalid file under data directory");
    assert_eq!(
        (&file_warning["filename"], &file_warning["level"]),
        (&"notes.txt".into(), &"warn".into())
    );
    let permission_warning = member.wait_for_log("different file permission than the recommended");
    assert_eq!(permission_warning["level"], "warn");
    member.stop();
    assert!(Path::new(&directory.file_path("data/notes.txt")).exists());

    // A v2 proxy's directory prevents startup.
    std::fs::create_dir(directory.file_path("data/proxy")).expect("the path is created");
    let ProcessOutput { code, stderr, .. } = run_to_exit(member_command(&directory));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("both member and proxy directories exist"), "{stderr}");
}

#[derive(Debug)]
struct PathMode {
    path: String,
    is_dir: bool,
    mode: u32,
}

/// Appends the permissions of `path` and of everything under it to `modes`.
fn collect_modes(path: &Path, modes: &mut Vec<PathMode>) {
    let metadata = std::fs::symlink_metadata(path).expect("the path exists");
    modes.push(PathMode {
        path: path.display().to_string(),
        is_dir: metadata.is_dir(),
        mode: metadata.permissions().mode() & 0o777,
    });

    if metadata.is_dir() {
        for entry in std::fs::read_dir(path).expect("the directory is readable") {
            collect_modes(&entry.expect("the entry is readable").path(), modes);
        }
    }
}

/// Directories get mode 0700 and files get 0600, regardless of the umask. If the permissions are
/// loosened later, the member logs a warning.
#[test]
fn data_files_are_accessible_only_to_owner() {
    let directory = TestDir::new();
    let start_member = || {
        let mut command = Command::new("sh");
        command.env_clear().args(["-c", "umask 0 && exec \"$0\" \"$@\""]);
        command.arg(etcd_command().get_program()).args(member_flags(&directory)).args([
            "--snapshot-count=1",
            "--auto-tls",
            "--peer-auto-tls",
            "--listen-peer-urls=https://127.0.0.1:0",
            &format!("--wal-dir={}", directory.file_path("log")),
        ]);
        Process::start(command)
    };
    for _ in 0..2 {
        let member = start_member();
        member.wait_until_ready();
        member.stop();
    }

    let mut modes = Vec::new();
    collect_modes(Path::new(&directory.file_path("data")), &mut modes);
    collect_modes(Path::new(&directory.file_path("log")), &mut modes);
    for name in ["data/member/snap/db", "data/fixtures/peer/key.pem", "data/member/mainstay"] {
        let path = directory.file_path(name);
        assert!(modes.iter().any(|entry| entry.path == path), "no {name} among {modes:#?}");
    }
    for PathMode { path, is_dir, mode } in &modes {
        assert_eq!(*mode, if *is_dir { 0o700 } else { 0o600 }, "{path}: {mode:o}");
    }

    // A file that other users can read is logged, but the member still starts.
    for name in ["data/member/snap/db", "log"] {
        let path = directory.file_path(name);
        let original_permissions = std::fs::metadata(&path).expect("the file exists").permissions();
        let loose_permissions =
            std::fs::Permissions::from_mode(original_permissions.mode() | 0o044);
        std::fs::set_permissions(&path, loose_permissions).expect("the permissions are set");

        let member = start_member();
        let line = member.wait_for_log("stored data is readable by other users");
        assert_eq!((&line["path"], &line["count"]), (&path.clone().into(), &1.into()), "{line}");
        member.wait_until_ready();
        member.stop();
        std::fs::set_permissions(&path, original_permissions).expect("the permissions are set");
    }

    let member = start_member();
    member.wait_until_ready();
    let lines = member.stop();
    assert!(
        find_log_line(&lines, "stored data is readable by other users").is_none(),
        "{lines:#?}"
    );
}

#[test]
fn data_dir_can_be_symlink_to_existing_directory() {
    let directory = TestDir::new();
    std::fs::create_dir(directory.file_path("disk")).expect("the path is created");
    std::os::unix::fs::symlink(directory.file_path("disk"), directory.file_path("data"))
        .expect("the path is created");
    for _ in 0..2 {
        create_member(&directory);
    }
    assert!(Path::new(&directory.file_path("disk/member/snap/db")).is_file());

    // A dangling symlink is rejected, and no member is created.
    std::fs::rename(directory.file_path("disk"), directory.file_path("elsewhere"))
        .expect("the rename succeeds");
    let ProcessOutput { code, stderr, .. } = run_to_exit(member_command(&directory));
    assert_eq!(code, 1, "{stderr}");
    assert!(
        !Path::new(&directory.file_path("disk")).exists(),
        "the symlink target must not be created"
    );
}

/// An existing WAL determines the member's identity and cluster. As in upstream etcd, bootstrap
/// flags are then ignored, and a discovery token causes a warning.
#[test]
fn restart_ignores_bootstrap_flags() {
    let directory = TestDir::new();
    let member = Process::start(member_command(&directory));
    member.wait_until_ready();
    let read_identity = |member: &Process| {
        let line = member.wait_for_log("published local member to cluster through raft");
        (line["local-member-id"].clone(), line["cluster-id"].clone())
    };
    let original_identity = read_identity(&member);
    member.stop();

    for (flags, expects_warning) in [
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
        let mut command = member_command(&directory);
        command.args(&flags);
        let member = Process::start(command);
        member.wait_until_ready();

        assert_eq!(read_identity(&member), original_identity, "{flags:?}");
        let lines = member.stop();
        let line = find_log_line(&lines, "is ignored since cluster already initialized");
        assert_eq!(line.is_some(), expects_warning, "{flags:?}: {lines:#?}");
    }
}

#[test]
fn startup_warns_if_recorded_peer_url_differs_from_flag() {
    let directory = TestDir::new();
    let start_and_find_warning = |url: &str| {
        let mut command = member_command(&directory);
        command.arg(format!("--initial-advertise-peer-urls={url}"));
        let member = Process::start(command);
        member.wait_until_ready();
        find_log_line(&member.stop(), "recorded peer URLs")
    };

    // No warning is logged at the first startup, at a restart with the same URL, or at a restart
    // with the flag's default value.
    for url in ["http://192.0.2.1:2380", "http://192.0.2.1:2380", "http://localhost:2380"] {
        assert_eq!(start_and_find_warning(url), None, "{url}");
    }

    let warning = start_and_find_warning("http://192.0.2.2:2380").expect("a warning is logged");
    assert_eq!(warning["recorded-peer-urls"][0], "http://192.0.2.1:2380");
    let command = warning["command"].as_str().expect("the command is present");
    assert!(command.ends_with(" --peer-urls=http://192.0.2.2:2380"), "{command}");
}

#[test]
fn startup_fails_if_wal_was_removed() {
    let directory = TestDir::new();
    create_member(&directory);
    std::fs::remove_dir_all(directory.file_path("data/member/wal")).expect("the removal succeeds");

    let ProcessOutput { code, stderr, .. } = run_to_exit(member_command(&directory));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("has no log: the log was removed or --wal-dir points elsewhere"));
}

/// Runs upstream etcdctl, and returns its exit code and combined output.
fn run_etcdctl(etcdctl: &Path, endpoint: &str, args: &str) -> (i32, String) {
    let mut command = Command::new(etcdctl);
    // Authentication must finish within the dial timeout, even on a busy machine.
    command.args(["--dial-timeout=120s", "--command-timeout=120s"]);
    command.env_clear().arg(format!("--endpoints={endpoint}")).args(args.split(' '));
    let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
    (code, format!("{stdout}{stderr}"))
}

/// Users, roles and passwords survive moving the data directory from upstream to Mainstay and back.
#[test]
#[ignore = "needs upstream etcd"]
fn auth_data_survives_migration_from_upstream_and_back() {
    let etcd = require_upstream_binary(UpstreamBinary::Etcd35);
    let etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl35);
    let setup_commands = [
        "user add root:secret",
        "user grant-role root root",
        "user add alice:old",
        "role add r",
        "role grant-permission r readwrite k",
        "user grant-role alice r",
        "auth enable",
    ];

    for signal in [rustix::process::Signal::TERM, rustix::process::Signal::KILL] {
        let directory = TestDir::new();
        populate_with_upstream(&etcd, &etcdctl, &directory, &setup_commands, signal);

        let member = Process::start(member_command(&directory));
        let client_url = member.wait_for_client_url();
        let assert_etcdctl =
            |endpoint: &str, args: &str, expected_code: i32, expected_output: &str| {
                let (code, output) = run_etcdctl(&etcdctl, endpoint, args);
                assert!(
                    code == expected_code && output.contains(expected_output),
                    "{args}: {code} {output}"
                );
            };

        assert_etcdctl(&client_url, "get k", 1, "user name is empty");
        assert_etcdctl(&client_url, "--user=alice:new get k", 2, "authentication failed");
        assert_etcdctl(&client_url, "--user=alice:old get other", 1, "permission denied");
        assert_etcdctl(&client_url, "--user=alice:old put k v", 0, "OK");
        assert_etcdctl(&client_url, "--user=alice:old auth disable", 1, "permission denied");
        let (status, body) = get(&client_url, "/health");
        assert_eq!((status, body.contains("true")), (200, true), "{body}");

        assert_etcdctl(&client_url, "--user=root:secret user add bob:b", 0, "created");
        assert_etcdctl(&client_url, "--user=root:secret user grant-role bob r", 0, "granted");
        assert_etcdctl(
            &client_url,
            "--user=root:secret role grant-permission r read m z",
            0,
            "updated",
        );
        member.stop();

        // Upstream accepts the changes that Mainstay made.
        let mut command = Command::new(&etcd);
        command.env_clear().args(member_flags(&directory));
        let member = Process::start(command);
        member.wait_for_log("ready to serve client requests");
        let line = member.wait_for_log("serving client traffic insecurely");
        let endpoint = line["address"].as_str().expect("the log line has an address").to_owned();
        assert_etcdctl(&endpoint, "get k", 1, "user name is empty");
        assert_etcdctl(&endpoint, "--user=bob:b get k", 0, "v");
        assert_etcdctl(&endpoint, "--user=bob:b get n", 0, "");
        assert_etcdctl(&endpoint, "--user=bob:b put n v", 1, "permission denied");
        assert_etcdctl(&endpoint, "--user=root:secret auth status", 0, "AuthRevision: 10");
        member.signal(signal);
        member.wait_for_exit();
    }
}

/// Starts an upstream member, runs etcdctl commands against it, and stops it with `signal`.
fn populate_with_upstream(
    etcd: &Path,
    etcdctl: &Path,
    directory: &TestDir,
    setup_commands: &[&str],
    signal: rustix::process::Signal,
) {
    let mut command = Command::new(etcd);
    command.env_clear().args(member_flags(directory));
    let member = Process::start(command);
    member.wait_for_log("ready to serve client requests");
    let line = member.wait_for_log("serving client traffic insecurely");
    let endpoint = line["address"].as_str().expect("the log line has an address").to_owned();
    for args in setup_commands {
        let (code, output) = run_etcdctl(etcdctl, &endpoint, args);
        assert_eq!(code, 0, "{args}: {output}");
    }

    member.signal(signal);
    member.wait_for_exit();
}

/// The default data directory is `NAME.etcd` in the working directory.
#[test]
fn default_data_dir_is_named_after_member() {
    let directory = TestDir::new();
    let mut command = etcd_command();
    command.current_dir(directory.path()).arg("--name=node-7").args(ephemeral_port_flags());
    command.arg(format!("--wal-dir={}", directory.file_path("log")));
    let member = Process::start(command);
    member.wait_until_ready();
    let lines = member.stop();

    assert!(find_log_line(&lines, "'data-dir' was empty; using default node-7.etcd").is_some());
    assert!(Path::new(&directory.file_path("node-7.etcd/member/snap/db")).is_file());
    assert!(!Path::new(&directory.file_path("node-7.etcd/member/wal")).exists());
    let segment_count =
        std::fs::read_dir(directory.file_path("log")).expect("the WAL directory exists").count();
    assert!(segment_count >= 1, "the WAL must be in --wal-dir");
}
