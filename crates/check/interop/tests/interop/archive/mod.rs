//! The archive with running programs (docs/archive.md).

mod clusters;
mod harm;
mod health;
mod histories;
mod lone;
mod releases;
mod restore;
mod s3;
mod undo;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mainstay_interop::{Directory, Kind, Member, Start, our_program, patient};
use mainstay_testing::{TIMEOUT, http, until};
use serde_json::Value;

const KEYS: &str = "providers:\n- aesgcm:\n    keys:\n    - {name: one, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}\n";

const RESTORABLE: &str = "mainstay_archive_restorable_timestamp_seconds";

/// Pause between two writes of a steady load.
const LOAD_PAUSE: Duration = Duration::from_millis(10);

/// Runs a command, and returns its output or else its errors.
fn run(command: &mut Command, line: &str) -> Result<String, String> {
    let told = command.args(line.split(' ')).output().expect("the program runs");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if told.status.success() { Ok(text(&told.stdout)) } else { Err(text(&told.stderr)) }
}

fn try_ctl(endpoint: &str, line: &str) -> Result<String, String> {
    run(patient::etcdctl(our_program("etcdctl")).arg(format!("--endpoints={endpoint}")), line)
}

#[track_caller]
fn ctl(endpoint: &str, line: &str) -> String {
    try_ctl(endpoint, line).expect(line)
}

/// Returns the id of a new lease that outlasts the test.
fn grant(endpoint: &str) -> String {
    ctl(endpoint, "lease grant 3600").split(' ').nth(1).expect("an id").to_owned()
}

/// Calls the JSON gateway, which costs less than a process.
fn post(endpoint: &str, path: &str, body: &str) -> String {
    let client = http::Client::tcp(endpoint, TIMEOUT);
    client.request_once("POST", path, &[], body.as_bytes()).expect(path).text()
}

/// Writes a value of about this size. `key` is read as base64.
fn put(endpoint: &str, key: &str, bytes: usize) {
    let body = format!(r#"{{"key": "{key}", "value": "{}"}}"#, "dnZ2".repeat(bytes / 3));
    let response = post(endpoint, "/v3/kv/put", &body);
    assert!(response.contains("revision"), "{response}");
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect(text)
}

fn revision(endpoint: &str) -> i64 {
    json(&ctl(endpoint, "get none -w json"))["header"]["revision"].as_i64().expect("a revision")
}

/// Returns the hash of the keys up to the current revision.
fn hash(endpoint: &str) -> Value {
    json(&ctl(endpoint, "endpoint hashkv -w json"))[0]["HashKV"]["hash"].take()
}

fn metric(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

fn metric_of(member: &Member, name: &str) -> f64 {
    metric(&member.http_get("/metrics").expect("metrics"), name).expect(name)
}

/// Waits until a member reports all writes up to now as restorable.
fn until_restorable(member: &Member) {
    let now = std::time::UNIX_EPOCH.elapsed().expect("a time").as_secs_f64();
    until("a later restorable time", || {
        put(&member.endpoint(), "tick", 3);
        metric_of(member, RESTORABLE) > now
    });
}

/// Returns all files below a directory, sorted.
fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

/// Makes or replaces a link in one step. A link to itself makes every access fail.
fn set_link(link: &Path, target: &Path) {
    std::os::unix::fs::symlink(target, link.with_extension("new")).expect("a link");
    fs::rename(link.with_extension("new"), link).expect("the old one is a link");
}

/// An archive, and a directory for members and files.
struct Site {
    directory: Directory,
    url: String,
    /// Flags that the member and the tools share.
    flags: Vec<String>,
}

impl Site {
    fn new() -> Site {
        let directory = Directory::new("archive");
        Site {
            url: format!("file://{}/store", directory.path().display()),
            directory,
            flags: Vec::new(),
        }
    }

    fn encrypted() -> Site {
        let mut site = Site::new();
        fs::write(site.path("keys.yaml"), KEYS).expect("a file");
        site.flags.push(format!("--archive-keys={}", site.path("keys.yaml").display()));
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn member_flags(&self) -> Vec<String> {
        let own = [format!("--archive-url={}", self.url), "--archive-interval=100ms".to_owned()];
        [&own[..], &self.flags].concat()
    }

    /// Returns the settings of a lone member with this data directory.
    fn start(&self, name: &str) -> Start {
        Start { flags: self.member_flags(), ..Start::new(Kind::Ours, &self.path(name)) }
            .flag("--bcrypt-cost=4")
    }

    /// Runs `etcdutl` in the directory.
    fn utl(&self, line: &str) -> Result<String, String> {
        run(Command::new(our_program("etcdutl")).current_dir(self.directory.path()), line)
    }

    /// Returns `archive`, the line with the URL behind its first word, and the flags.
    fn line(&self, line: &str) -> String {
        let (command, rest) = line.split_once(' ').unwrap_or((line, ""));
        let words = ["archive", command, &self.url, rest]
            .into_iter()
            .chain(self.flags.iter().map(String::as_str));
        words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
    }

    fn archive(&self, line: &str) -> Result<String, String> {
        run(
            Command::new(our_program("etcdctl")).current_dir(self.directory.path()),
            &self.line(line),
        )
    }

    fn timelines(&self) -> Vec<Value> {
        // An unhealthy archive is listed too, with a failing exit code.
        let mut status = Command::new(our_program("etcdctl"));
        status.current_dir(self.directory.path()).args(self.line("status -w json").split(' '));
        serde_json::from_slice(&status.output().expect("etcdctl runs").stdout).unwrap_or_default()
    }

    /// Waits until the newest timeline has a base and this revision. Returns all timelines.
    fn until_archived(&self, revision: i64) -> Vec<Value> {
        let has = |last: &Value| {
            last["bases"].as_i64() > Some(0) && last["lastRevision"].as_i64() >= Some(revision)
        };
        until(&format!("revision {revision} in the archive"), || {
            self.timelines().last().is_some_and(has)
        });
        self.timelines()
    }

    /// Returns the hash of the keys at a revision.
    fn hash_at(&self, revision: i64) -> Value {
        self.archive(&format!("export --to-revision={revision} --bump-revision=0 hashed.db"))
            .expect("an export");
        let hash = json(&self.utl("hashkv hashed.db -w json").expect("a hash"))["hash"].take();
        fs::remove_file(self.path("hashed.db")).expect("a file");
        assert!(hash.is_number());
        hash
    }

    /// Makes every request to a directory's store fail, or ends that.
    fn set_away(&self, is_away: bool) {
        let store = self.path("store");
        let real = self.path("real");
        fs::create_dir_all(&real).expect("a directory");
        set_link(&store, if is_away { &store } else { &real });
    }
}

/// Returns the flags of `snapshot restore` for a member with these settings.
fn restore_flags(start: &Start) -> String {
    let peer = format!("http://127.0.0.1:{}", start.ports.1);
    let data = start.data_dir.display();
    format!(
        "--name=m1 --data-dir={data} --initial-cluster=m1={peer} --initial-advertise-peer-urls={peer}"
    )
}
