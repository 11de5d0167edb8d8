//! A three-member cluster of upstream etcd or Mainstay, and helpers to run etcdctl against it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use mainstay_interop::{
    EtcdKind, TestDirectory, UpstreamBinary, find_upstream_binary, free_ports, mainstay_binary,
};
use mainstay_testing::{EtcdProcess, MemberFlags, MemberPorts, TIMEOUT};

use crate::long_timeouts;

/// Client and peer ports of the first three members, and of one that may join.
pub(crate) type ClusterPorts = [MemberPorts; 4];

/// Returns ports that were free a moment ago.
pub(crate) fn free_cluster_ports() -> ClusterPorts {
    std::array::from_fn(|_| free_ports())
}

/// A running three-member cluster, which is killed on drop.
pub(crate) struct ThreeMemberCluster {
    kind: EtcdKind,
    ports: ClusterPorts,
    members: BTreeMap<usize, EtcdProcess>,
    /// Declared last, so that the processes are killed before their data is removed.
    directory: TestDirectory,
}

impl ThreeMemberCluster {
    /// Starts a new cluster. Returns `None` if the upstream binary is missing.
    pub(crate) fn start(kind: EtcdKind, ports: ClusterPorts) -> Option<ThreeMemberCluster> {
        let directory = TestDirectory::new("trio");
        let mut cluster = ThreeMemberCluster { kind, directory, ports, members: BTreeMap::new() };
        let peers: Vec<String> =
            (0..3).map(|member| format!("m{}={}", member + 1, cluster.peer_url(member))).collect();
        let cluster_flag = format!("--initial-cluster={}", peers.join(","));

        for member in 0..3 {
            cluster.spawn(member, &[&cluster_flag])?;
        }
        for member in 0..3 {
            cluster.members[&member].wait_healthy(&cluster.endpoint(member));
        }
        Some(cluster)
    }

    /// Starts member `member` with additional flags.
    pub(crate) fn spawn(&mut self, member: usize, flags: &[&str]) -> Option<()> {
        let binary = match self.kind {
            EtcdKind::Mainstay => mainstay_binary("etcd"),
            EtcdKind::Upstream => find_upstream_binary(UpstreamBinary::Etcd)?,
        };
        let name = format!("m{}", member + 1);
        let data_dir = self.directory.path().join(format!("{name}.etcd"));

        let mut command = Command::new(binary);
        command
            .envs(mainstay_testing::go_env_vars())
            .args(MemberFlags::loopback(&name, &data_dir, self.ports[member]).to_args())
            // Tests rely on a stable leader, even if the test machine stalls.
            .arg(crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG)
            .args(flags);
        let process = EtcdProcess::spawn_with_log_file(command, &data_dir.with_extension("log"));
        self.members.insert(member, process);
        Some(())
    }

    /// Kills member `member`, if it is running.
    pub(crate) fn kill(&mut self, member: usize) {
        self.members.remove(&member);
    }

    /// Waits until member `member` exits on its own, and returns its exit status.
    pub(crate) fn wait_for_exit(&mut self, member: usize) -> ExitStatus {
        self.members.remove(&member).expect("the member was started").wait_for_exit()
    }

    /// Returns the client address of member `member` as `host:port`.
    pub(crate) fn endpoint(&self, member: usize) -> String {
        format!("127.0.0.1:{}", self.ports[member].client)
    }

    /// Returns the endpoints of the first three members.
    pub(crate) fn endpoints(&self) -> String {
        (0..3).map(|member| self.endpoint(member)).collect::<Vec<_>>().join(",")
    }

    /// Returns the peer URL of member `member`.
    pub(crate) fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[member].peer)
    }
}

/// Exit code and captured output of an etcdctl command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    /// Standard error, without log lines of the Go client.
    pub(crate) stderr: String,
}

/// Runs etcdctl with the space-separated arguments in `line`. Binary output is escaped.
pub(crate) fn run_etcdctl_line(etcdctl: &Path, line: &str) -> CommandOutput {
    let output = build_etcdctl_command(etcdctl, line).output().expect("etcdctl runs");
    let to_text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    };

    let raw_stderr = to_text(&output.stderr);
    let stderr_lines = raw_stderr
        .lines()
        .filter(|line| !line.starts_with("{\"level\""))
        .map(|line| format!("{line}\n"));
    CommandOutput {
        code: output.status.code(),
        stdout: to_text(&output.stdout),
        stderr: stderr_lines.collect(),
    }
}

/// Builds an etcdctl command from the space-separated arguments in `line`.
pub(crate) fn build_etcdctl_command(etcdctl: &Path, line: &str) -> Command {
    let mut command = long_timeouts::etcdctl(etcdctl);
    command
        .args(line.split(' ').filter(|word| !word.is_empty()))
        .env("ETCDCTL_API", "3")
        .stdin(Stdio::null());
    command
}

/// Waits until `poll` returns a value.
pub(crate) fn eventually<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?} waiting for: {description}"
        );
        // Back off, because each poll spawns a process, which would otherwise keep a core busy.
        std::thread::sleep((start.elapsed() / 4).min(Duration::from_millis(500)));
    }
}

/// Returns Debian's etcdctl, or `None` if it or upstream etcd is missing.
pub(crate) fn debian_etcdctl() -> Option<PathBuf> {
    find_upstream_binary(UpstreamBinary::Etcd).and(find_upstream_binary(UpstreamBinary::Etcdctl))
}
