//! A single member of a test cluster, which can be started and stopped repeatedly.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use mainstay_testing::{EtcdProcess, MemberFlags, MemberPorts, SimulatedHosts};
use mainstay_volume::Volume;

use crate::signal::Signal;
use crate::{EtcdKind, UpstreamVersion, create_data_dir_on_volume, secrets};

/// A member's addresses and data directory, and its process while it is running.
pub struct ClusterNode {
    /// Member name, passed as `--name`.
    pub name: String,
    /// Implementation to run the next time the member starts.
    pub kind: EtcdKind,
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
    /// Scheme of the client and peer URLs.
    pub(super) scheme: &'static str,
    pub(super) upstream_version: UpstreamVersion,
    pub(super) data_dir: PathBuf,
    pub(super) flags: Vec<String>,
    pub(super) snapshot_catchup_entries: u64,
    /// Flags that are passed only when the member runs Mainstay.
    pub(super) mainstay_flags: Vec<String>,
    pub(super) env_vars: Vec<(String, String)>,
    /// The simulated hosts and this member's index among them, if it has its own host.
    host: Option<(Arc<SimulatedHosts>, usize)>,
    volume: Option<Volume>,
    /// The latest process, which is kept for its log after it exits.
    process: Option<EtcdProcess>,
    is_running: bool,
    is_paused: bool,
}

impl ClusterNode {
    pub(super) fn new(
        name: &str,
        kind: EtcdKind,
        data_dir: PathBuf,
        ports: MemberPorts,
        flags: Vec<String>,
    ) -> ClusterNode {
        let MemberPorts { client: client_port, peer: peer_port } = ports;
        ClusterNode {
            name: name.to_owned(),
            kind,
            binary: None,
            address: "127.0.0.1".to_owned(),
            client_port,
            peer_port,
            advertised_peer_port: peer_port,
            id: 0,
            scheme: "http",
            upstream_version: UpstreamVersion::default(),
            data_dir,
            flags,
            snapshot_catchup_entries: 0,
            mainstay_flags: Vec::new(),
            env_vars: Vec::new(),
            host: None,
            volume: None,
            process: None,
            is_running: false,
            is_paused: false,
        }
    }

    /// Makes the member run on one of the simulated hosts.
    pub(super) fn assign_host(&mut self, hosts: &Arc<SimulatedHosts>, host_index: usize) {
        self.address = hosts.address(host_index);
        self.host = Some((Arc::clone(hosts), host_index));
    }

    /// Makes the member keep its data on a new volume.
    pub(super) fn create_volume(&mut self) {
        self.volume = Some(create_data_dir_on_volume(&self.data_dir));
    }

    /// Returns the volume that holds the member's data, but not its log.
    ///
    /// # Panics
    /// Panics unless the cluster was created [on volumes](super::ClusterSpec::on_volumes).
    pub fn volume(&self) -> &Volume {
        self.volume.as_ref().expect("the cluster is on volumes")
    }

    /// Returns `host:port` for clients.
    pub fn endpoint(&self) -> String {
        format!("{}:{}", self.address, self.client_port)
    }

    /// Returns the advertised peer URL, which points to the relay if there is one.
    pub fn peer_url(&self) -> String {
        format!("{}://{}:{}", self.scheme, self.address, self.advertised_peer_port)
    }

    /// Adds a flag for this member only, from its next start on.
    pub fn add_flag(&mut self, flag: &str) {
        self.flags.push(flag.to_owned());
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> &std::path::Path {
        &self.data_dir
    }

    /// Returns whether the member was started and has not been seen to exit since.
    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// Returns the process ID while the member runs.
    pub fn pid(&self) -> Option<u32> {
        self.is_running.then(|| self.running_process().pid())
    }

    fn running_process(&self) -> &EtcdProcess {
        let process = self.process.as_ref().filter(|_| self.is_running);
        process.unwrap_or_else(|| panic!("{} is not running", self.name))
    }

    /// Starts the member with `extra_flags`.
    pub(super) fn spawn(&mut self, extra_flags: &[String]) {
        assert!(!self.is_running, "{} is already running", self.name);
        let command = self.command(extra_flags);

        // All runs share one log file, so mark where this one begins.
        let log_path = self.log_path();
        if let Ok(mut log_file) = fs::File::options().create(true).append(true).open(&log_path) {
            let _ = writeln!(log_file, "=== {:?} {command:?}", self.kind);
        }

        self.process = Some(EtcdProcess::spawn_with_log_file(command, &log_path));
        self.is_running = true;
        self.is_paused = false;
    }

    /// Returns the command that starts the member.
    pub fn command(&self, extra_flags: &[String]) -> Command {
        let binary =
            self.binary.clone().unwrap_or_else(|| self.kind.binary_for(self.upstream_version));
        let client_url = format!("{}://{}", self.scheme, self.endpoint());
        let peer_url = format!("{}://{}:{}", self.scheme, self.address, self.peer_port);
        let member_flags = MemberFlags {
            advertised_peer_url: self.peer_url(),
            ..MemberFlags::new(&self.name, &self.data_dir, &client_url, &peer_url)
        };
        let mut command = match &self.host {
            None => Command::new(binary),
            Some((hosts, host_index)) => hosts.command(*host_index, &binary),
        };

        command
            .args(member_flags.to_args())
            .args(&self.flags)
            .args(extra_flags)
            .envs(mainstay_testing::go_env_vars())
            .envs(self.env_vars.iter().cloned());
        if self.kind == EtcdKind::Mainstay {
            command.args(&self.mainstay_flags);
        }

        let has_stable_flag_name =
            self.kind == EtcdKind::Mainstay || self.upstream_version.cluster_version() > "3.5";
        let catchup_entries = self.snapshot_catchup_entries;
        if catchup_entries != 0 {
            if has_stable_flag_name {
                command.arg(format!("--snapshot-catchup-entries={catchup_entries}"));
            } else {
                command.arg(format!("--experimental-snapshot-catchup-entries={catchup_entries}"));
            }
        }
        command
    }

    /// Returns everything that the member has logged since it was last started.
    pub fn log(&self) -> String {
        self.process.as_ref().map(EtcdProcess::log).unwrap_or_default()
    }

    /// Waits for the first line of [`ClusterNode::log`] that contains `text`, and returns it. A line
    /// reaches the log a little after the action that it describes.
    ///
    /// # Panics
    /// Panics with the log if the member is not running or the wait times out.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        self.process.as_ref().expect("the member was started").wait_for_log(text)
    }

    /// Returns the last lines of [`ClusterNode::log`], for error messages.
    pub fn log_tail(&self) -> String {
        self.process.as_ref().map(EtcdProcess::log_tail).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    /// Returns the exit status if the process has exited. The status is returned only once.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        if !self.is_running {
            return None;
        }
        let status = self.running_process().exit_status()?;
        self.is_running = false;
        Some(status)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(super) fn stop(&mut self) {
        self.running_process().stop();
        self.is_running = false;
    }

    /// Pauses the process with SIGSTOP.
    pub fn pause(&mut self) {
        self.running_process().signal(Signal::STOP);
        self.is_paused = true;
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&mut self) {
        self.running_process().signal(Signal::CONT);
        self.is_paused = false;
    }

    /// Returns whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(process) = &self.process {
            process.kill();
        }
        self.is_running = false;
        self.is_paused = false;
    }
}

impl Drop for ClusterNode {
    fn drop(&mut self) {
        // A process that waits for a hung volume cannot exit.
        if let Some(volume) = &self.volume {
            volume.resume();
        }
        self.kill();
        if self.kind == EtcdKind::Mainstay {
            secrets::assert_no_password_logged(&self.log_path());
        }
    }
}
