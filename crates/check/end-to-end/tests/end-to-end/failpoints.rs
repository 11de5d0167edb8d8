//! Tests the failpoints of the debug build: a running member hits and counts every failpoint, and
//! its HTTP API behaves like gofail's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use mainstay_end_to_end::secrets::CapturedOutputs;
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, TestDirectory, free_ports, long_timeouts, mainstay_binary,
};
use mainstay_testing::http::TestHttpClient;
use mainstay_testing::{EtcdProcess, MemberPorts};

/// Failpoints that a single member never hits, but a follower that receives a snapshot does.
const FOLLOWER_FAILPOINTS: [&str; 11] = [
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "mainstayDropRaftMessages",
    "raftAfterApplySnap",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeSaveSnap",
    "snapDBDirSyncError",
    "snapDBRenameBeforeDirSync",
];

/// A member built with failpoints. It is killed on drop.
struct FailpointsMember {
    process: EtcdProcess,
    failpoints_port: u16,
    client_port: u16,
    peer_port: u16,
}

impl FailpointsMember {
    /// Starts a member with `GOFAIL_FAILPOINTS` set to `failpoints`, and waits until it is healthy.
    fn start(directory: &Path, name: &str, failpoints: &str, flags: &[String]) -> FailpointsMember {
        let failpoints_port = free_ports().client;
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.join(format!("{name}.etcd")))
            .with_development_binary();
        let MemberPorts { client: client_port, peer: peer_port } = spec.ports;

        let mut command = spec.command();
        command
            .args(flags)
            .env("GOFAIL_HTTP", format!("127.0.0.1:{failpoints_port}"))
            .env("GOFAIL_FAILPOINTS", failpoints);

        let process = EtcdProcess::spawn_with_log_file(command, &spec.log_path());
        process.wait_healthy(&format!("127.0.0.1:{client_port}"));
        FailpointsMember { process, failpoints_port, client_port, peer_port }
    }

    /// Sends a request to the failpoint HTTP API, and returns the status and body.
    fn failpoints_request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        http_request(self.failpoints_port, method, path, body).expect("the failpoint API responds")
    }

    fn hit_counts(&self) -> BTreeMap<String, u64> {
        let (status, listing) = self.failpoints_request("GET", "/", "");
        assert_eq!(status, 200);

        let names = listing.lines().map(|line| line.split_once('=').expect("name=terms").0);
        let read_count = |name: &str| {
            let (_, body) = self.failpoints_request("GET", &format!("/{name}/count"), "");
            body.parse().unwrap_or(0)
        };
        names.map(|name| (name.to_owned(), read_count(name))).collect()
    }

    fn run_etcdctl(&self, args: &[&str]) -> Output {
        let endpoint = format!("127.0.0.1:{}", self.client_port);
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.arg("--endpoints").arg(endpoint).args(args).stdin(Stdio::null());
        command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"))
    }

    fn run_etcdctl_ok(&self, args: &[&str]) -> String {
        let output = self.run_etcdctl(args);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{args:?}: {stderr}\n{}", self.process.log());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

/// Sends a request on a new connection, and returns status and body.
fn http_request(port: u16, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    let client = TestHttpClient::tcp(&format!("127.0.0.1:{port}"), Duration::from_secs(60));
    let response = client.request_once(method, path, &[], body.as_bytes()).ok()?;
    Some((response.status, response.text()))
}

/// Sends requests that hit every failpoint that a single-member cluster can reach.
fn trigger_failpoints(member: &FailpointsMember) {
    // The in-memory Raft log is only compacted after a hundred entries.
    for value in 0..12 {
        for key in 0..10 {
            member.run_etcdctl_ok(&["put", &format!("k{key}"), &value.to_string()]);
        }
    }

    let grant_output = member.run_etcdctl_ok(&["lease", "grant", "600"]);
    let lease_id = grant_output.split(' ').nth(1).expect("the output has a lease ID").to_owned();
    member.run_etcdctl_ok(&["lease", "keep-alive", "--once", &lease_id]);

    let endpoint = format!("127.0.0.1:{}", member.client_port);
    let mut watcher = Command::new(mainstay_binary("etcdctl"))
        .args(["--endpoints", &endpoint, "watch", "k1"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("a watcher starts");
    member.process.wait_until("a watch response is sent", || {
        member.run_etcdctl_ok(&["put", "k1", "watched"]);
        member.hit_counts()["beforeSendWatchResponse"] > 0
    });
    // The process may have exited already.
    let _ = watcher.kill();
    let _ = watcher.wait();

    member.run_etcdctl_ok(&["compaction", "30", "--physical"]);
    member.run_etcdctl_ok(&["defrag"]);
}

#[test]
fn every_failpoint_is_hit_and_counted() {
    let directory = TestDirectory::new("failpoints");
    let set_all_failpoints = |terms: &str| {
        let names = failpoint_names();
        names.iter().map(|name| format!("{name}={terms};")).collect::<String>()
    };
    let build_flags = |extra_flags: &[&str]| -> Vec<String> {
        let common_flags = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
        common_flags.iter().chain(extra_flags).map(ToString::to_string).collect()
    };

    let leader_flags = build_flags(&["--compaction-batch-limit=2"]);
    let member =
        FailpointsMember::start(directory.path(), "m1", &set_all_failpoints("off"), &leader_flags);
    trigger_failpoints(&member);
    member.process.wait_until("every single-member failpoint is hit", || {
        member.run_etcdctl_ok(&["put", "k", "v"]);
        let hit_counts = member.hit_counts();
        let is_not_hit_yet =
            |name: &str| hit_counts[name] == 0 && !FOLLOWER_FAILPOINTS.contains(&name);
        !hit_counts.keys().any(|name| is_not_hit_yet(name))
    });

    // A member that joins late receives a snapshot.
    let follower_port = free_ports().peer;
    let follower_url = format!("http://127.0.0.1:{follower_port}");
    let leader_url = format!("http://127.0.0.1:{}", member.peer_port);
    member.run_etcdctl_ok(&["member", "add", "m2", &format!("--peer-urls={follower_url}")]);
    let initial_cluster = format!("m1={leader_url},m2={follower_url}");
    let join_flags = build_flags(&[
        "--name=m2",
        &format!("--listen-peer-urls={follower_url}"),
        &format!("--initial-advertise-peer-urls={follower_url}"),
        &format!("--initial-cluster={initial_cluster}"),
        "--initial-cluster-state=existing",
    ]);

    let follower =
        FailpointsMember::start(directory.path(), "m2", &set_all_failpoints("off"), &join_flags);
    follower.process.wait_until("every follower failpoint is hit", || {
        let hit_counts = follower.hit_counts();
        !FOLLOWER_FAILPOINTS.iter().any(|name| hit_counts[*name] == 0)
    });
}

/// Returns the names of all failpoints, as a running member lists them.
fn failpoint_names() -> &'static [String] {
    static NAMES: OnceLock<Vec<String>> = OnceLock::new();
    NAMES.get_or_init(|| {
        let directory = TestDirectory::new("failpoints-names");
        let member = FailpointsMember::start(directory.path(), "m1", "", &[]);
        member.hit_counts().into_keys().collect()
    })
}

/// Returns the TCP ports on which the process `pid` listens.
fn list_listening_ports(pid: u32) -> BTreeSet<u16> {
    const LISTEN_STATE: &str = "0A";

    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).expect("the process runs");
    let open_files: BTreeSet<PathBuf> =
        descriptors.flatten().filter_map(|entry| fs::read_link(entry.path()).ok()).collect();

    let mut ports = BTreeSet::new();
    for table_name in ["tcp", "tcp6"] {
        let table = fs::read_to_string(format!("/proc/net/{table_name}")).unwrap_or_default();
        for line in table.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let socket = PathBuf::from(format!("socket:[{}]", fields[9]));
            if fields[3] == LISTEN_STATE && open_files.contains(&socket) {
                let (_, port) = fields[1].split_once(':').expect("an address has a port");
                ports.insert(u16::from_str_radix(port, 16).expect("a port is hexadecimal"));
            }
        }
    }
    ports
}

#[test]
fn debug_build_opens_failpoint_port_only_on_request() {
    let directory = TestDirectory::new("failpoints-ports");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("plain.etcd"))
        .with_development_binary();
    let process = EtcdProcess::spawn_with_log_file(spec.command(), &spec.log_path());
    process.wait_healthy(&format!("127.0.0.1:{}", spec.ports.client));
    assert_eq!(list_listening_ports(process.pid()), [spec.ports.client, spec.ports.peer].into());

    let member = FailpointsMember::start(directory.path(), "m1", "", &[]);
    let expected_ports = [member.client_port, member.peer_port, member.failpoints_port];
    assert_eq!(list_listening_ports(member.process.pid()), expected_ports.into());
}

#[test]
fn failpoint_http_api_matches_gofail() {
    let directory = TestDirectory::new("failpoints-face");
    let member = FailpointsMember::start(directory.path(), "m1", "", &[]);

    assert_eq!(
        member.failpoints_request("PUT", "/beforeCommit", "1*sleep(5)->off"),
        (204, String::new())
    );
    assert_eq!(
        member.failpoints_request("GET", "/beforeCommit", ""),
        (200, "1*sleep(5)->off\n".into())
    );
    assert_eq!(
        member.failpoints_request("PUT", "/failpoints", "afterCommit=off;raftBeforeSave=off").0,
        204
    );
    let (_, listing) = member.failpoints_request("GET", "/", "");
    for expected in ["afterCommit=off", "beforeCommit=1*sleep(5)->off", "raftAfterSave="] {
        assert!(listing.lines().any(|line| line == expected), "{expected} in {listing}");
    }

    member.run_etcdctl_ok(&["put", "k", "v"]);
    member.process.wait_until("the hit is counted", || member.hit_counts()["raftBeforeSave"] > 0);

    assert_eq!(member.failpoints_request("DELETE", "/afterCommit", "").0, 204);
    assert_eq!(member.failpoints_request("DELETE", "/afterCommit", "").0, 400);
    assert_eq!(member.failpoints_request("GET", "/afterCommit", "").0, 404);
    assert_eq!(member.failpoints_request("GET", "/nowhere/count", "").0, 404);
    assert_eq!(member.failpoints_request("PUT", "/nowhere", "off").0, 400);
    assert_eq!(member.failpoints_request("PUT", "/beforeCommit", "bang").0, 400);

    // A defragmentation fails with the injected error, and the member continues.
    for name in ["defragOpenFileError", "defragdbFail"] {
        assert_eq!(
            member.failpoints_request("PUT", &format!("/{name}"), "return(\"no space\")").0,
            204
        );
        let output = member.run_etcdctl(&["defrag"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains("no space"), "{name}: {stderr}");
        assert_eq!(member.failpoints_request("DELETE", &format!("/{name}"), "").0, 204);
    }
    member.run_etcdctl_ok(&["put", "k", "w"]);
    member.run_etcdctl_ok(&["defrag"]);

    // The request that sets `panic` still gets its response. The next write then makes the process
    // exit with code 2, like a Go panic.
    assert_eq!(member.failpoints_request("PUT", "/raftBeforeSave", "panic"), (204, String::new()));
    // The member may exit before it responds.
    let _ = member.run_etcdctl(&["--command-timeout=2s", "put", "k", "lost"]);
    let status = member.process.wait_for_exit();
    assert_eq!(status.code(), Some(2), "{}", member.process.log());
    assert!(
        member.process.log().contains("failpoint panic: raftBeforeSave"),
        "{}",
        member.process.log()
    );
}

/// The log must not reveal the values or passwords of requests that are in flight during a panic.
#[test]
fn panic_log_contains_no_secrets() {
    let directory = TestDirectory::new("failpoints-secrets");
    for (secret, name, line) in [
        ("canary-value-of-a-panic", "put", "put key canary-value-of-a-panic"),
        ("canary-password-b1ff", "login", "--user=root:canary-password-b1ff get key"),
        ("canary-password-51ab", "user", "user add somebody:canary-password-51ab"),
    ] {
        let flags = ["--log-level=debug".to_owned(), "--bcrypt-cost=4".to_owned()];
        let member = FailpointsMember::start(directory.path(), name, "", &flags);
        if name == "login" {
            member.run_etcdctl_ok(&["user", "add", &format!("root:{secret}")]);
            member.run_etcdctl_ok(&["user", "grant-role", "root", "root"]);
            member.run_etcdctl_ok(&["auth", "enable"]);
        }

        let failpoint = "beforeApplyOneEntryNormal";
        assert_eq!(member.failpoints_request("PUT", &format!("/{failpoint}"), "panic").0, 204);
        let line = format!("--command-timeout=2s {line}");
        // The member may exit before it responds.
        let _ = member.run_etcdctl(&line.split(' ').collect::<Vec<_>>());
        member.process.wait_for_exit();

        let log = member.process.log();
        assert!(log.contains(&format!("failpoint panic: {failpoint}")), "{log}");
        let mut outputs = CapturedOutputs::default();
        outputs.add("the log", log);
        assert_eq!(outputs.find(secret), Vec::<String>::new(), "{secret} was leaked");
    }
}
