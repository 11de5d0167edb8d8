//! Runs bit flips against upstream etcd, to show that the checker recognizes wrong responses.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::bail;
use mainstay_env_sim::SimDisk;
use mainstay_testing::http::TestHttpClient;
use mainstay_testing::{EtcdProcess, EtcdWaitError};
use mainstay_types::crc32c;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::classify::{BitFlip, FlipKind, FlipOutcome};
use crate::fixture::{DATA_DIR, DataDirFixture};
use crate::responses::ResponseDigests;

/// If etcd is not serving after this time, it is considered to have rejected the directory.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of historical revisions to read.
const OLD_REVISIONS: i64 = 6;
/// A zero byte in base64. Used as both key and range end, it selects all keys.
const ALL_KEYS: &str = "AA==";

/// The responses of upstream etcd on the undamaged data directory of one fixture.
struct UndamagedResponses {
    fixture_seed: u64,
    digests: ResponseDigests,
}

/// Runs an upstream etcd binary on damaged data directories.
pub struct UpstreamFlipRunner {
    binary: PathBuf,
    /// Cached for the most recent fixture, because starting etcd is slow.
    expected: Option<UndamagedResponses>,
}

impl UpstreamFlipRunner {
    /// Creates a runner for the etcd binary at `path`.
    #[must_use]
    pub fn new(path: &str) -> UpstreamFlipRunner {
        UpstreamFlipRunner { binary: path.into(), expected: None }
    }

    /// Returns the kind for the flip with this sequence number. Only files that upstream etcd
    /// reads are damaged.
    #[must_use]
    pub fn flip_kind(flip_number: u64) -> FlipKind {
        [FlipKind::Wal, FlipKind::Db, FlipKind::Db, FlipKind::Snap][(flip_number % 4) as usize]
    }

    /// Starts etcd on a copy of `fixture` with `flip` applied, and compares its responses with
    /// an undamaged run. That run is cached under `seed`, the fixture's seed.
    ///
    /// # Panics
    /// Panics if etcd does not start on the undamaged directory.
    pub fn classify(&mut self, seed: u64, fixture: &DataDirFixture, flip: &BitFlip) -> FlipOutcome {
        if self.expected.as_ref().is_none_or(|expected| expected.fixture_seed != seed) {
            let digests = self
                .start_and_read_responses(&fixture.acked_only_disk)
                .expect("etcd starts on an undamaged directory");
            self.expected = Some(UndamagedResponses { fixture_seed: seed, digests });
        }
        let Some(UndamagedResponses { digests: expected, .. }) = &self.expected else {
            return FlipOutcome::Harmless;
        };

        let disk = fixture.acked_only_disk.copy();
        if disk.contents(&flip.path).is_none_or(|bytes| bytes.len() as u64 <= flip.offset) {
            return FlipOutcome::Harmless;
        }
        disk.flip_bit(&flip.path, flip.offset, flip.bit);

        match self.start_and_read_responses(&disk) {
            Ok(actual) if actual == *expected => FlipOutcome::Harmless,
            Ok(actual) => FlipOutcome::Wrong(format!(
                "wrong responses: {}",
                actual.describe_differences(expected)
            )),
            Err(error) => FlipOutcome::Refused(format!("{error:#}")),
        }
    }

    fn start_and_read_responses(&self, disk: &SimDisk) -> anyhow::Result<ResponseDigests> {
        let directory = TempDataDir::copy_from(disk)?;
        let mainstay_testing::MemberPorts { client: client_port, peer: peer_port } =
            mainstay_testing::free_ports();
        let local_url = |port: u16| format!("http://127.0.0.1:{port}");

        let mut command = Command::new(&self.binary);
        command
            .arg(format!("--data-dir={}", directory.0.path().join("data").display()))
            .arg(format!("--listen-client-urls={}", local_url(client_port)))
            // Advertise a fixed URL, because the member list is part of the comparison.
            .arg("--advertise-client-urls=http://127.0.0.1:2379")
            .arg(format!("--listen-peer-urls={}", local_url(peer_port)));
        let process =
            EtcdProcess::try_spawn_with_log_file(command, &directory.0.path().join("log"))?;

        let range_request = json!({ "key": ALL_KEYS, "range_end": ALL_KEYS });
        let read_all_keys = || {
            let response = post_json(client_port, "/v3/kv/range", &range_request).ok()?;
            response["header"].is_object().then_some(response)
        };
        match process.try_wait_for(STARTUP_TIMEOUT, read_all_keys) {
            Ok(all_keys_response) => read_responses(client_port, &all_keys_response),
            Err(EtcdWaitError::Exited(status)) => {
                bail!("etcd exited with {status}: {}", last_error_line(&process.log()))
            }
            Err(EtcdWaitError::TimedOut(_)) => bail!("etcd did not become ready"),
        }
    }
}

fn read_responses(port: u16, all_keys_response: &Value) -> anyhow::Result<ResponseDigests> {
    let mut digests = ResponseDigests::default();
    let revision: i64 = all_keys_response["header"]["revision"]
        .as_str()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    digests.add("revision", revision as u64);
    digests.add("keys", digest_response(all_keys_response));

    for step in 0..OLD_REVISIONS {
        let old_revision = (revision - 10 * step).max(1);
        let request =
            json!({ "key": ALL_KEYS, "range_end": ALL_KEYS, "revision": old_revision.to_string() });
        digests.add(
            format!("keys at {old_revision}"),
            digest_response(&post_json(port, "/v3/kv/range", &request)?),
        );
    }

    // Some damage is visible only when keys are read individually.
    for kv in all_keys_response["kvs"].as_array().into_iter().flatten() {
        let response = post_json(port, "/v3/kv/range", &json!({ "key": kv["key"] }))?;
        digests.add(format!("key {}", kv["key"]), digest_response(&response));
    }

    digests.add("leases", digest_response(&post_json(port, "/v3/lease/leases", &json!({}))?));
    digests.add(
        "alarms",
        digest_response(&post_json(port, "/v3/maintenance/alarm", &json!({ "action": "GET" }))?),
    );
    digests
        .add("members", digest_response(&post_json(port, "/v3/cluster/member/list", &json!({}))?));
    Ok(digests)
}

/// Hashes a response without its header, because the Raft term increases on every startup.
fn digest_response(response: &Value) -> u64 {
    let mut response = response.clone();
    if let Some(fields) = response.as_object_mut() {
        fields.remove("header");
    }
    u64::from(crc32c(response.to_string().as_bytes()))
}

fn post_json(port: u16, path: &str, body: &Value) -> anyhow::Result<Value> {
    let client = TestHttpClient::tcp(&format!("127.0.0.1:{port}"), STARTUP_TIMEOUT);
    let response = client.request_once("POST", path, &[], body.to_string().as_bytes())?;
    Ok(serde_json::from_slice(&response.body)?)
}

/// A temporary directory that holds etcd's data directory (`data`) and its log (`log`).
struct TempDataDir(TempDir);

impl TempDataDir {
    fn copy_from(disk: &SimDisk) -> io::Result<TempDataDir> {
        let directory = TempDataDir(TempDir::with_prefix("mainstay-flips-")?);
        for path in disk.paths().iter().filter(|path| path.starts_with(DATA_DIR)) {
            let relative_path = Path::new(path).strip_prefix(DATA_DIR).map_err(io::Error::other)?;
            // Skip Mainstay's own files, which etcd does not read.
            if relative_path.starts_with("member/mainstay") {
                continue;
            }

            let destination = directory.0.path().join("data").join(relative_path);
            fs::create_dir_all(destination.parent().unwrap_or(directory.0.path()))?;
            fs::write(destination, disk.contents(path).unwrap_or_default())?;
        }
        Ok(directory)
    }
}

fn last_error_line(log: &str) -> String {
    let is_error = |line: &&str| line.contains("fatal") || line.contains("panic");
    let line = log.lines().rev().find(is_error).or(log.lines().last());
    line.unwrap_or_default().chars().take(300).collect()
}
