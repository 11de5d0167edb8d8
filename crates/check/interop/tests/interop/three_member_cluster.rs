//! A three-member cluster of upstream etcd or Mainstay, and helpers to run etcdctl against it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use mainstay_interop::{
    EtcdKind, TestDirectory, UpstreamBinary, find_upstream_binary, free_ports, mainstay_binary,
};
use mainstay_testing::{MemberPorts, TIMEOUT};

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
    directory: TestDirectory,
    ports: ClusterPorts,
    members: BTreeMap<usize, Child>,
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
            cluster.wait_healthy(member);
        }
        Some(cluster)
    }

    /// Starts member `member` with additional flags.
    pub(crate) fn spawn(&mut self, member: usize, flags: &[&str]) -> Option<()> {
        let binary = match self.kind {
            EtcdKind::Mainstay => mainstay_binary("etcd"),
            EtcdKind::Upstream => find_upstream_binary(UpstreamBinary::Etcd)?,
        };
        let dir = self.directory.path().join(format!("m{}.etcd", member + 1));
        let log = File::create(dir.with_extension("log")).expect("the file is writable");
        let client_url = self.client_url(member);
        let peer_url = self.peer_url(member);

        let child = Command::new(binary)
            .envs(mainstay_testing::go_env_vars())
            .arg(format!("--name=m{}", member + 1))
            .arg(format!("--data-dir={}", dir.display()))
            .arg(format!("--listen-client-urls={client_url}"))
            .arg(format!("--advertise-client-urls={client_url}"))
            .arg(format!("--listen-peer-urls={peer_url}"))
            .arg(format!("--initial-advertise-peer-urls={peer_url}"))
            // Tests rely on a stable leader, even if the test machine stalls.
            .arg(crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG)
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("etcd starts");
        self.members.insert(member, child);
        Some(())
    }

    /// Kills member `member`, if it is running.
    pub(crate) fn kill(&mut self, member: usize) {
        if let Some(mut child) = self.members.remove(&member) {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Waits until member `member` exits on its own, and returns its exit status.
    pub(crate) fn wait_for_exit(&mut self, member: usize) -> ExitStatus {
        let mut child = self.members.remove(&member).expect("the member was started");
        eventually("the member exits", || child.try_wait().expect("the child can be waited for"))
    }

    /// Returns the client address of member `member` as `host:port`.
    pub(crate) fn endpoint(&self, member: usize) -> String {
        format!("127.0.0.1:{}", self.ports[member].client)
    }

    /// Returns the endpoints of the first three members.
    pub(crate) fn endpoints(&self) -> String {
        (0..3).map(|member| self.endpoint(member)).collect::<Vec<_>>().join(",")
    }

    fn client_url(&self, member: usize) -> String {
        format!("http://{}", self.endpoint(member))
    }

    /// Returns the peer URL of member `member`.
    pub(crate) fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[member].peer)
    }

    fn wait_healthy(&self, member: usize) {
        let etcdctl = mainstay_binary("etcdctl");
        let endpoint = self.endpoint(member);
        eventually(&format!("member {} is healthy", member + 1), || {
            let line = format!("endpoint health --endpoints={endpoint} --command-timeout=1s");
            (run_etcdctl_line(&etcdctl, &line).code == Some(0)).then_some(())
        });
    }
}

impl Drop for ThreeMemberCluster {
    fn drop(&mut self) {
        let members: Vec<usize> = self.members.keys().copied().collect();
        for member in members {
            self.kill(member);
        }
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
