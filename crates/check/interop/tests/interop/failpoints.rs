//! Failure points, in a build with this feature: a running member passes and counts each one, and
//! the HTTP server replies like gofail. A normal build contains none of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use mainstay_interop::secrets::Outputs;
use mainstay_interop::{Directory, Kind, Start, free_ports, our_program};
use mainstay_testing::http::Client;
use mainstay_testing::own_programs;
use mainstay_testing::{TIMEOUT, pause};

/// Points that only a follower passes, when it receives a snapshot.
const OF_A_FOLLOWER: [&str; 8] = [
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "raftAfterApplySnap",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeSaveSnap",
];

/// Returns an `etcd` with failure points: built here, or the one in `MAINSTAY_FAILPOINTS_ETCD`.
fn failpoints_etcd() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        if let Some(path) = std::env::var_os("MAINSTAY_FAILPOINTS_ETCD") {
            return PathBuf::from(path);
        }
        let directory = own_programs::build_directory().expect("a running test has a path");
        let build = |more| {
            own_programs::build(env!("CARGO"), &directory, &["etcd"], more)
                .expect("our own etcd builds");
        };
        // Build in the usual directory, so that the dependencies are shared with the normal
        // program, and then restore the normal program.
        let kept = directory.join("etcd-failpoints");
        build(&["--features", "mainstay-etcd/failpoints"]);
        std::fs::copy(directory.join("etcd"), &kept).expect("a copy");
        build(&[]);
        kept
    })
}

/// Member with failure points, killed on drop.
struct FailpointsMember {
    child: Child,
    failpoints_port: u16,
    client: u16,
    peer: u16,
    log: PathBuf,
}

impl FailpointsMember {
    /// Starts a member with `points` set, and with additional flags.
    fn start(directory: &Path, name: &str, points: &str, flags: &[String]) -> FailpointsMember {
        let (face, _) = free_ports();
        let start = Start::new(Kind::Ours, &directory.join(format!("{name}.etcd")));
        let (client, peer) = start.ports;
        let usual = start.command().expect("ours is there");
        let log = directory.join(format!("{name}.log"));
        let file = std::fs::File::create(&log).expect("a log file");
        let child = Command::new(failpoints_etcd())
            .args(usual.get_args())
            .args(flags)
            .env("GOFAIL_HTTP", format!("127.0.0.1:{face}"))
            .env("GOFAIL_FAILPOINTS", points)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file)
            .spawn()
            .expect("it starts");
        let mut this = FailpointsMember { child, failpoints_port: face, client, peer, log };
        this.until("healthy", |member| {
            let health = http(member.client, "GET", "/health", "");
            health.is_some_and(|(_, body)| body.contains(r#""health":"true""#))
        });
        this
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until `holds` returns true.
    fn until(&mut self, what: &str, mut holds: impl FnMut(&mut FailpointsMember) -> bool) {
        let patience = Instant::now() + TIMEOUT;
        while !holds(self) {
            assert!(Instant::now() < patience, "{what}: not so; it logged:\n{}", self.log());
            pause();
        }
    }

    /// Sends a request to the HTTP server of the failure points.
    fn failpoints_request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        http(self.failpoints_port, method, path, body).expect("the face answers")
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let (status, list) = self.failpoints_request("GET", "/", "");
        assert_eq!(status, 200);
        let names = list.lines().map(|line| line.split_once('=').expect("name=terms").0);
        let count =
            |name: &str| self.failpoints_request("GET", &format!("/{name}/count"), "").1.parse();
        names.map(|name| (name.to_owned(), count(name).unwrap_or(0))).collect()
    }

    fn ctl(&self, args: &[&str]) -> Output {
        let endpoint = format!("127.0.0.1:{}", self.client);
        let mut command = Command::new(our_program("etcdctl"));
        command.arg("--endpoints").arg(endpoint).args(args).stdin(Stdio::null());
        command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"))
    }

    fn ctl_ok(&self, args: &[&str]) -> String {
        let told = self.ctl(args);
        let error = String::from_utf8_lossy(&told.stderr);
        assert!(told.status.success(), "{args:?}: {error}\n{}", self.log());
        String::from_utf8_lossy(&told.stdout).into_owned()
    }
}

impl Drop for FailpointsMember {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a request on a new connection, and returns status and body.
fn http(port: u16, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    let client = Client::tcp(&format!("127.0.0.1:{port}"), Duration::from_secs(60));
    let response = client.request_once(method, path, &[], body.as_bytes()).ok()?;
    Some((response.status, response.text()))
}

/// Makes a single member pass all of its failure points.
fn pass_failpoints(member: &mut FailpointsMember) {
    // After a hundred entries, the log in memory drops the oldest ones.
    for round in 0..12 {
        for key in 0..10 {
            member.ctl_ok(&["put", &format!("k{key}"), &round.to_string()]);
        }
    }
    let granted = member.ctl_ok(&["lease", "grant", "600"]);
    let lease = granted.split(' ').nth(1).expect("lease ID granted").to_owned();
    member.ctl_ok(&["lease", "keep-alive", "--once", &lease]);
    let endpoint = format!("127.0.0.1:{}", member.client);
    let mut watching = Command::new(our_program("etcdctl"))
        .args(["--endpoints", &endpoint, "watch", "k1"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("a watcher starts");
    member.until("a watcher is told", |member| {
        member.ctl_ok(&["put", "k1", "watched"]);
        member.counts()["beforeSendWatchResponse"] > 0
    });
    // The process may have ended already.
    let _ = watching.kill();
    let _ = watching.wait();
    member.ctl_ok(&["compaction", "30", "--physical"]);
    member.ctl_ok(&["defrag"]);
}

#[test]
#[ignore = "soak: builds a member with failure points"]
fn every_point_is_passed_by_name() {
    let directory = Directory::new("failpoints");
    let all = |terms: &str| {
        let names = names_of_a_build();
        names.iter().map(|name| format!("{name}={terms};")).collect::<String>()
    };
    let flags = |more: &[&str]| -> Vec<String> {
        let same = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
        same.iter().chain(more).map(ToString::to_string).collect()
    };
    let first = flags(&["--compaction-batch-limit=2"]);
    let mut member = FailpointsMember::start(directory.path(), "m1", &all("off"), &first);
    pass_failpoints(&mut member);
    member.until("every point of a lone member is passed", |member| {
        member.ctl_ok(&["put", "k", "v"]);
        let counts = member.counts();
        let missing = |name: &str| counts[name] == 0 && !OF_A_FOLLOWER.contains(&name);
        !counts.keys().any(|name| missing(name))
    });

    // A member that joins late receives a snapshot.
    let ports = free_ports();
    let peer = |port| format!("http://127.0.0.1:{port}");
    member.ctl_ok(&["member", "add", "m2", &format!("--peer-urls={}", peer(ports.1))]);
    let both = format!("m1={},m2={}", peer(member.peer), peer(ports.1));
    let joins = flags(&[
        "--name=m2",
        &format!("--listen-peer-urls={}", peer(ports.1)),
        &format!("--initial-advertise-peer-urls={}", peer(ports.1)),
        &format!("--initial-cluster={both}"),
        "--initial-cluster-state=existing",
    ]);
    let mut late = FailpointsMember::start(directory.path(), "m2", &all("off"), &joins);
    late.until("every point of a follower is passed", |late| {
        let counts = late.counts();
        !OF_A_FOLLOWER.iter().any(|name| counts[*name] == 0)
    });
}

/// Returns the names of all failure points, as a running member lists them.
fn names_of_a_build() -> &'static [String] {
    static NAMES: OnceLock<Vec<String>> = OnceLock::new();
    NAMES.get_or_init(|| {
        let directory = Directory::new("failpoints-names");
        let member = FailpointsMember::start(directory.path(), "m1", "", &[]);
        member.counts().into_keys().collect()
    })
}

#[test]
#[ignore = "soak: builds a member with failure points"]
fn the_face_answers_as_gofail_does() {
    let directory = Directory::new("failpoints-face");
    let mut member = FailpointsMember::start(directory.path(), "m1", "", &[]);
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
    let (_, list) = member.failpoints_request("GET", "/", "");
    for line in ["afterCommit=off", "beforeCommit=1*sleep(5)->off", "raftAfterSave="] {
        assert!(list.lines().any(|l| l == line), "{line} in {list}");
    }
    member.ctl_ok(&["put", "k", "v"]);
    member.until("it is counted", |member| member.counts()["raftBeforeSave"] > 0);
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
        let told = member.ctl(&["defrag"]);
        let error = String::from_utf8_lossy(&told.stderr);
        assert!(!told.status.success() && error.contains("no space"), "{name}: {error}");
        assert_eq!(member.failpoints_request("DELETE", &format!("/{name}"), "").0, 204);
    }
    member.ctl_ok(&["put", "k", "w"]);
    member.ctl_ok(&["defrag"]);

    // With `panic`, the HTTP response is sent before the process ends, and the exit code is Go's.
    assert_eq!(member.failpoints_request("PUT", "/raftBeforeSave", "panic"), (204, String::new()));
    // The member may end before it replies.
    let _ = member.ctl(&["--command-timeout=2s", "put", "k", "lost"]);
    member.until("it ends", |member| member.child.try_wait().is_ok_and(|status| status.is_some()));
    let status = member.child.wait().expect("our own child");
    assert_eq!(status.code(), Some(2), "{}", member.log());
    assert!(member.log().contains("failpoint panic: raftBeforeSave"), "{}", member.log());
}

/// The log of a panic must contain neither values nor passwords of the current requests.
#[test]
#[ignore = "soak: builds a member with failure points"]
fn a_panic_tells_no_secret() {
    let directory = Directory::new("failpoints-secrets");
    for (secret, name, line) in [
        ("canary-value-of-a-panic", "put", "put key canary-value-of-a-panic"),
        ("canary-password-b1ff", "login", "--user=root:canary-password-b1ff get key"),
        ("canary-password-51ab", "user", "user add somebody:canary-password-51ab"),
    ] {
        let flags = ["--log-level=debug".to_owned(), "--bcrypt-cost=4".to_owned()];
        let mut member = FailpointsMember::start(directory.path(), name, "", &flags);
        if name == "login" {
            member.ctl_ok(&["user", "add", &format!("root:{secret}")]);
            member.ctl_ok(&["user", "grant-role", "root", "root"]);
            member.ctl_ok(&["auth", "enable"]);
        }
        let point = "beforeApplyOneEntryNormal";
        assert_eq!(member.failpoints_request("PUT", &format!("/{point}"), "panic").0, 204);
        let line = format!("--command-timeout=2s {line}");
        // The member may end before it replies.
        let _ = member.ctl(&line.split(' ').collect::<Vec<_>>());
        member.until("it ends", |member| member.child.try_wait().is_ok_and(|end| end.is_some()));
        let log = member.log();
        assert!(log.contains(&format!("failpoint panic: {point}")), "{log}");
        let mut outputs = Outputs::default();
        outputs.add("the log", log);
        assert_eq!(outputs.find(secret), Vec::<String>::new(), "{secret} comes out");
    }
}

#[test]
#[ignore = "soak: builds a member with failure points"]
fn a_normal_build_knows_no_points() {
    // Get the names first: the build with failure points temporarily replaces the normal program.
    let names = names_of_a_build();
    let built = std::fs::read(our_program("etcd")).expect("our own binary");
    let has = |text: &str| built.windows(text.len()).any(|window| window == text.as_bytes());
    assert!(has("saved snapshot"), "texts can be found in it");
    // The compiler stores texts without gaps, so a short name may appear by chance (`after` and
    // `CommitBeyondLog`).
    let long = names.iter().map(String::as_str).filter(|name| name.len() > 13);
    let long: Vec<&str> = long.chain(["GOFAIL"]).collect();
    assert!(long.len() > 20, "{long:?}");
    for name in long {
        assert!(!has(name), "{name} is in a normal build");
    }
}
