//! A single member of a test cluster, which can be started and stopped repeatedly.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_testing::TIMEOUT;
use mainstay_testing::{MemberPorts, SimulatedHosts};

use super::{Implementation, UpstreamVersion};
use crate::secrets;
use crate::signal::{self, Signal};

/// A member's addresses and data directory, and its process while it is running.
pub struct ClusterNode {
    /// Member name, passed as `--name`.
    pub name: String,
    /// Implementation to run the next time the member starts.
    pub implementation: Implementation,
    /// Overrides the implementation's default binary the next time the member starts.
    pub binary: Option<PathBuf>,
    /// IP address of the client and peer listeners.
    pub address: String,
    /// Port of the client listener.
    pub client_port: u16,
    /// Port of the peer listener.
    pub peer_port: u16,
    /// Port in the peer URL. With a relay it differs from `peer_port`.
    pub advertised_peer_port: u16,
    /// Member ID, or 0 until it is known.
    pub id: u64,
    pub(super) data_dir: PathBuf,
    pub(super) flags: Vec<String>,
    pub(super) snapshot_catchup_entries: u64,
    /// Flags that are passed only when the member runs Mainstay.
    pub(super) mainstay_flags: Vec<String>,
    /// The simulated hosts and this member's index among them, if it has its own host.
    host: Option<(Arc<SimulatedHosts>, usize)>,
    child: Option<Child>,
    is_paused: bool,
    /// Offset in the log file at which the output of the latest run begins.
    log_offset: u64,
}

impl ClusterNode {
    pub(super) fn new(
        name: &str,
        implementation: Implementation,
        data_dir: PathBuf,
        flags: Vec<String>,
    ) -> ClusterNode {
        let MemberPorts { client: client_port, peer: peer_port } = crate::free_ports();
        ClusterNode {
            name: name.to_owned(),
            implementation,
            binary: None,
            address: "127.0.0.1".to_owned(),
            client_port,
            peer_port,
            advertised_peer_port: peer_port,
            id: 0,
            data_dir,
            flags,
            snapshot_catchup_entries: 0,
            mainstay_flags: Vec::new(),
            host: None,
            child: None,
            is_paused: false,
            log_offset: 0,
        }
    }

    /// Makes the member run on one of the simulated hosts.
    pub(super) fn assign_host(&mut self, hosts: &Arc<SimulatedHosts>, host_index: usize) {
        self.address = hosts.address(host_index);
        self.host = Some((Arc::clone(hosts), host_index));
    }

    /// Returns `host:port` for clients.
    pub fn endpoint(&self) -> String {
        format!("{}:{}", self.address, self.client_port)
    }

    /// Returns the advertised peer URL, which points to the relay if there is one.
    pub fn peer_url(&self) -> String {
        format!("http://{}:{}", self.address, self.advertised_peer_port)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> &std::path::Path {
        &self.data_dir
    }

    /// Returns whether the member was started and has not been seen to exit since.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the process ID while the member runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the member with `extra_flags`. Returns `None` if the binary is missing.
    pub(super) fn spawn(&mut self, extra_flags: &[String]) -> Option<()> {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let mut command = self.command(extra_flags)?;

        let path = self.log_path();
        let mut log_file = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        self.log_offset = log_file.metadata().map_or(0, |metadata| metadata.len());
        // All runs share one log file, so mark where this one begins.
        let _ = writeln!(log_file, "=== {:?} {command:?}", self.implementation);

        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log_file);
        let child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        self.child = Some(child);
        self.is_paused = false;
        Some(())
    }

    /// Returns the command that starts the member, or `None` if the binary is missing.
    pub fn command(&self, extra_flags: &[String]) -> Option<Command> {
        let binary = self.binary.clone().or_else(|| self.implementation.binary())?;
        let client_url = format!("http://{}", self.endpoint());
        let mut command = match &self.host {
            None => Command::new(binary),
            Some((hosts, host_index)) => hosts.command(*host_index, &binary),
        };

        command
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.data_dir.display()))
            .arg(format!("--listen-client-urls={client_url}"))
            .arg(format!("--advertise-client-urls={client_url}"))
            .arg(format!("--listen-peer-urls=http://{}:{}", self.address, self.peer_port))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer_url()))
            .args(&self.flags)
            .args(extra_flags)
            .envs(mainstay_testing::go_env_vars());
        if self.implementation == Implementation::Mainstay {
            command.args(&self.mainstay_flags);
        }

        let has_stable_flag_name = self.implementation == Implementation::Mainstay
            || UpstreamVersion::from_env().cluster_version() > "3.5";
        let catchup_entries = self.snapshot_catchup_entries;
        if catchup_entries != 0 {
            if has_stable_flag_name {
                command.arg(format!("--snapshot-catchup-entries={catchup_entries}"));
            } else {
                command.arg(format!("--experimental-snapshot-catchup-entries={catchup_entries}"));
            }
        }
        Some(command)
    }

    /// Returns everything that the member has logged since it was last started.
    pub fn log(&self) -> String {
        let contents = fs::read(self.log_path()).unwrap_or_default();
        let offset = usize::try_from(self.log_offset).unwrap_or(0).min(contents.len());
        String::from_utf8_lossy(&contents[offset..]).into_owned()
    }

    /// Returns the last lines of [`ClusterNode::log`], for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(25)..].join("\n")
    }

    fn log_path(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    pub(super) fn signal(&self, signal: Signal) {
        let pid = self.pid().unwrap_or_else(|| panic!("{} is not running", self.name));
        assert!(signal::send(pid, signal), "failed to signal {}", self.name);
    }

    /// Returns the exit status if the process has exited. The status is returned only once.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("failed to poll the child process")?;
        self.child = None;
        Some(status)
    }

    /// Waits for the process to exit and returns its exit status.
    pub(super) fn wait_for_exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.try_wait() {
                return status;
            }
            assert!(Instant::now() < deadline, "{} did not exit:\n{}", self.name, self.log_tail());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Pauses the process with SIGSTOP.
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        self.is_paused = true;
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
        self.is_paused = false;
    }

    /// Returns whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        self.is_paused = false;
    }
}

impl Drop for ClusterNode {
    fn drop(&mut self) {
        self.kill();
        if self.implementation == Implementation::Mainstay {
            secrets::assert_no_password_logged(&self.log_path());
        }
    }
}
