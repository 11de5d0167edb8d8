//! Takes snapshots of a member with `etcdctl`, whose writes do not stall a member on the same disk.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::process::run_with_timeout;
use mainstay_restore::{MemberFacts, SnapshotSource};
use serde_json::Value;

/// The longest time for a small request, whatever `ETCDCTL_COMMAND_TIMEOUT` allows.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(10);
/// The longest time for reading a whole database, so that scheduled runs cannot pile up.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_hours(2);

/// A member that `etcdctl` can reach.
pub(crate) struct EtcdctlSource<'a> {
    endpoint: &'a str,
    /// Returns `etcdctl` with the member's endpoint and certificates.
    build_etcdctl: &'a dyn Fn() -> Command,
    member_id: Option<u64>,
}

impl<'a> EtcdctlSource<'a> {
    pub(crate) fn new(endpoint: &'a str, build_etcdctl: &'a dyn Fn() -> Command) -> Self {
        EtcdctlSource { endpoint, build_etcdctl, member_id: None }
    }

    fn request(&self, args: [&str; 2]) -> Result<String> {
        let mut etcdctl = (self.build_etcdctl)();
        etcdctl.env("ETCDCTL_WRITE_OUT", "json").args(args);
        run_etcdctl(&mut etcdctl, REQUEST_TIMEOUT)
    }
}

/// Returns the output of `etcdctl`, or its error without the log lines that precede it.
fn run_etcdctl(etcdctl: &mut Command, timeout: Duration) -> Result<String> {
    etcdctl.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = run_with_timeout(etcdctl, timeout)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines = Vec::from_iter(stderr.lines().filter(|line| !line.starts_with('{')));
    match lines.join("\n").trim().trim_start_matches("Error: ") {
        "" => bail!("etcdctl failed ({})", output.status),
        message => bail!("{message}"),
    }
}

impl SnapshotSource for EtcdctlSource<'_> {
    fn name(&self) -> String {
        self.endpoint.to_owned()
    }

    fn connect(&mut self) -> Result<i64> {
        let statuses: Value = serde_json::from_str(&self.request(["endpoint", "status"])?)?;
        let header = &statuses[0]["Status"]["header"];
        self.member_id = Some(header["member_id"].as_u64().context("its status has no ID")?);
        header["revision"].as_i64().context("its status has no revision")
    }

    fn catch_up(&mut self) -> Result<()> {
        // Unlike a read of a key, this also works during a CORRUPT alarm.
        self.request(["member", "list"]).map(drop)
    }

    fn download(&mut self, path: &Path) -> Result<()> {
        let _spinner = start_spinner(format!("Downloading a snapshot from {}", self.endpoint));
        let mut etcdctl = (self.build_etcdctl)();
        run_etcdctl(etcdctl.args(["snapshot", "save"]).arg(path), SNAPSHOT_TIMEOUT).map(drop)
    }

    fn is_member(&self, member: &MemberFacts) -> bool {
        self.member_id == Some(member.id)
    }
}
