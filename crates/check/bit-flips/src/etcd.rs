//! Runs the flips against a real etcd, to test that the checker recognizes wrong replies.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::bail;
use mainstay_env_sim::SimDisk;
use mainstay_testing::http::Client;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::classify::{Flip, Kind, Outcome};
use crate::fixture::{DATA, Fixture};
use crate::replies::Replies;

/// Timeout of a start, after which it counts as refused.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which a starting etcd is checked.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Number of old revisions to read.
const OLD_REVISIONS: i64 = 6;
/// Range end for all keys, in base64.
const ALL: &str = "AA==";

/// Real etcd, and its replies from an undamaged directory.
pub struct Etcd {
    program: PathBuf,
    expected: Option<(u64, Replies)>,
}

impl Etcd {
    /// Returns the etcd at `path`.
    #[must_use]
    pub fn new(path: &str) -> Etcd {
        Etcd { program: path.into(), expected: None }
    }

    /// Returns the kind of a flip. Only files that etcd also has are damaged.
    #[must_use]
    pub fn kind(number: u64) -> Kind {
        [Kind::Wal, Kind::Db, Kind::Db, Kind::Snap][(number % 4) as usize]
    }

    /// Starts etcd on the directory of `seed` with the flip, and compares all replies.
    ///
    /// # Panics
    /// Etcd does not start on the undamaged directory.
    pub fn classify(&mut self, seed: u64, made: &Fixture, flip: &Flip) -> Outcome {
        if self.expected.as_ref().is_none_or(|(of, _)| *of != seed) {
            let right = self.replies(&made.without_unacknowledged).expect("a sound directory");
            self.expected = Some((seed, right));
        }
        let Some((_, right)) = &self.expected else { return Outcome::Harmless };
        let disk = made.without_unacknowledged.copy();
        if disk.contents(&flip.path).is_none_or(|bytes| bytes.len() as u64 <= flip.at) {
            return Outcome::Harmless;
        }
        disk.flip(&flip.path, flip.at, flip.bit);
        match self.replies(&disk) {
            Ok(found) if found == *right => Outcome::Harmless,
            Ok(found) => Outcome::Wrong(format!("answered wrongly: {}", found.differ_from(right))),
            Err(why) => Outcome::Refused(format!("{why:#}")),
        }
    }

    fn replies(&self, disk: &SimDisk) -> anyhow::Result<Replies> {
        let directory = Directory::with(disk)?;
        let (client, peer) = mainstay_testing::free_ports();
        let log = fs::File::create(directory.0.path().join("log"))?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let child = Command::new(&self.program)
            .arg(format!("--data-dir={}", directory.0.path().join("data").display()))
            .arg(format!("--listen-client-urls={}", url(client)))
            // The URL is constant, because the member list is among the compared replies.
            .arg("--advertise-client-urls=http://127.0.0.1:2379")
            .arg(format!("--listen-peer-urls={}", url(peer)))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        let mut running = Running(child);
        let begun = Instant::now();
        let whole = json!({ "key": ALL, "range_end": ALL });
        let head = loop {
            if let Ok(Some(status)) = running.0.try_wait() {
                bail!("it ended with {status}: {}", directory.last_log_lines());
            }
            match post(client, "/v3/kv/range", &whole) {
                Ok(answer) if answer["header"].is_object() => break answer,
                _ if begun.elapsed() > START_TIMEOUT => {
                    bail!("it does not come up");
                }
                _ => std::thread::sleep(START_CHECK_INTERVAL),
            }
        };
        read_replies(client, &head)
    }
}

fn read_replies(port: u16, head: &Value) -> anyhow::Result<Replies> {
    let mut all = Replies::default();
    let revision: i64 =
        head["header"]["revision"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0);
    all.add("revision", revision as u64);
    all.add("keys", digest(head));
    for back in 0..OLD_REVISIONS {
        let at = (revision - 10 * back).max(1);
        let asked = json!({ "key": ALL, "range_end": ALL, "revision": at.to_string() });
        all.add(format!("keys at {at}"), digest(&post(port, "/v3/kv/range", &asked)?));
    }
    // A flipped bit may show only in reads of single keys.
    for kv in head["kvs"].as_array().into_iter().flatten() {
        let one = post(port, "/v3/kv/range", &json!({ "key": kv["key"] }))?;
        all.add(format!("key {}", kv["key"]), digest(&one));
    }
    all.add("leases", digest(&post(port, "/v3/lease/leases", &json!({}))?));
    all.add("alarms", digest(&post(port, "/v3/maintenance/alarm", &json!({ "action": "GET" }))?));
    all.add("members", digest(&post(port, "/v3/cluster/member/list", &json!({}))?));
    Ok(all)
}

/// Returns a digest without the header, whose term grows with every start.
fn digest(answer: &Value) -> u64 {
    let mut answer = answer.clone();
    if let Some(fields) = answer.as_object_mut() {
        fields.remove("header");
    }
    u64::from(crc32c::crc32c(answer.to_string().as_bytes()))
}

fn post(port: u16, path: &str, body: &Value) -> anyhow::Result<Value> {
    let client = Client::tcp(&format!("127.0.0.1:{port}"), START_TIMEOUT);
    let response = client.request_once("POST", path, &[], body.to_string().as_bytes())?;
    Ok(serde_json::from_slice(&response.body)?)
}

/// Process that is killed when dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Directory that is removed when dropped.
struct Directory(TempDir);

impl Directory {
    fn with(disk: &SimDisk) -> io::Result<Directory> {
        let directory = Directory(TempDir::with_prefix("mainstay-flips-")?);
        for path in disk.paths().iter().filter(|path| path.starts_with(DATA)) {
            let below = Path::new(path).strip_prefix(DATA).map_err(io::Error::other)?;
            // Skip Mainstay's own files, which etcd does not read.
            if below.starts_with("member/mainstay") {
                continue;
            }
            let to = directory.0.path().join("data").join(below);
            fs::create_dir_all(to.parent().unwrap_or(directory.0.path()))?;
            fs::write(to, disk.contents(path).unwrap_or_default())?;
        }
        Ok(directory)
    }

    fn last_log_lines(&self) -> String {
        let log = fs::read_to_string(self.0.path().join("log")).unwrap_or_default();
        let is_error = |line: &&str| line.contains("fatal") || line.contains("panic");
        let line = log.lines().rev().find(is_error).or(log.lines().last());
        line.unwrap_or_default().chars().take(300).collect()
    }
}
