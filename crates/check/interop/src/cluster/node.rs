//! Single member of a cluster, which can be started and ended repeatedly.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_testing::Hosts;
use mainstay_testing::TIMEOUT;

use super::{Implementation, RealVersion};
use crate::secrets;
use crate::signal::{self, Signal};

/// Member with its address, its data, and its process if it runs.
pub struct Node {
    /// `--name`.
    pub name: String,
    /// Implementation for the next start.
    pub implementation: Implementation,
    /// Replaces the binary of the implementation at the next start.
    pub binary: Option<PathBuf>,
    /// Address of both listeners.
    pub address: String,
    /// Port of the client listener.
    pub client_port: u16,
    /// Port of the peer listener.
    pub peer_port: u16,
    /// Port in the peer URL. With a relay it differs from `peer_port`.
    pub advertised_peer_port: u16,
    /// Member id, once known.
    pub id: u64,
    pub(super) dir: PathBuf,
    pub(super) flags: Vec<String>,
    pub(super) catch_up: u64,
    /// Flags that only Mainstay has.
    pub(super) ours: Vec<String>,
    /// Host of the member, if it has its own.
    host: Option<(Arc<Hosts>, usize)>,
    child: Option<Child>,
    stopped: bool,
    /// Length of the log file at the last start.
    log_from: u64,
}

impl Node {
    pub(super) fn new(name: &str, make: Implementation, dir: PathBuf, flags: Vec<String>) -> Node {
        let (client, listens) = crate::free_ports();
        Node {
            name: name.to_owned(),
            implementation: make,
            binary: None,
            address: "127.0.0.1".to_owned(),
            client_port: client,
            peer_port: listens,
            advertised_peer_port: listens,
            id: 0,
            dir,
            flags,
            catch_up: 0,
            ours: Vec::new(),
            host: None,
            child: None,
            stopped: false,
            log_from: 0,
        }
    }

    /// Moves the member to a host.
    pub(super) fn on(&mut self, hosts: &Arc<Hosts>, n: usize) {
        self.address = hosts.address(n);
        self.host = Some((Arc::clone(hosts), n));
    }

    /// Returns `host:port` for clients.
    pub fn endpoint(&self) -> String {
        format!("{}:{}", self.address, self.client_port)
    }

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://{}:{}", self.address, self.advertised_peer_port)
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    /// Returns whether there is a process.
    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the process id while the member runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the member with additional flags. `None` when the binary is missing.
    pub(super) fn spawn(&mut self, more: &[String]) -> Option<()> {
        assert!(self.child.is_none(), "{} runs", self.name);
        let mut command = self.command(more)?;
        let path = self.log_path();
        let file = fs::OpenOptions::new().create(true).append(true).open(&path);
        let mut file = file.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        self.log_from = file.metadata().map_or(0, |m| m.len());
        // Separates the runs in the log file.
        let _ = writeln!(file, "=== {:?} {command:?}", self.implementation);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file);
        let child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        self.child = Some(child);
        self.stopped = false;
        Some(())
    }

    /// Returns the command that starts the member with additional flags. `None` when the binary is
    /// missing.
    pub fn command(&self, more: &[String]) -> Option<Command> {
        let binary = self.binary.clone().or_else(|| self.implementation.binary())?;
        let client = format!("http://{}", self.endpoint());
        let mut command = match &self.host {
            None => Command::new(binary),
            Some((hosts, n)) => hosts.command(*n, &binary),
        };
        command
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls=http://{}:{}", self.address, self.peer_port))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer_url()))
            .args(&self.flags)
            .args(more)
            .envs(mainstay_testing::go_variables());
        if self.implementation == Implementation::Ours {
            command.args(&self.ours);
        }
        let named_as_today = self.implementation == Implementation::Ours
            || RealVersion::of_this_run().cluster_version() > "3.5";
        match self.implementation {
            _ if self.catch_up == 0 => {}
            _ if named_as_today => {
                command.arg(format!("--snapshot-catchup-entries={}", self.catch_up));
            }
            // etcd 3.5's name of the flag.
            _ => {
                command.arg(format!("--experimental-snapshot-catchup-entries={}", self.catch_up));
            }
        }
        Some(command)
    }

    /// Returns the log since the last start.
    pub fn log(&self) -> String {
        let all = fs::read(self.log_path()).unwrap_or_default();
        let from = usize::try_from(self.log_from).unwrap_or(0).min(all.len());
        String::from_utf8_lossy(&all[from..]).into_owned()
    }

    /// Returns the last lines of [`Node::log`], for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(25)..].join("\n")
    }

    fn log_path(&self) -> PathBuf {
        self.dir.with_extension("log")
    }

    pub(super) fn signal(&self, signal: Signal) {
        let pid = self.pid().unwrap_or_else(|| panic!("{} does not run", self.name));
        assert!(signal::send(pid, signal), "{} runs", self.name);
    }

    /// Returns the exit status if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("our own child")?;
        self.child = None;
        Some(status)
    }

    /// Waits until the process has ended, and returns its exit status.
    pub(super) fn wait_end(&mut self) -> ExitStatus {
        let patience = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.ended() {
                return status;
            }
            assert!(Instant::now() < patience, "{} does not end:\n{}", self.name, self.log_tail());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Pauses the process with SIGSTOP.
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        self.stopped = true;
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
        self.stopped = false;
    }

    /// Returns whether the process is paused.
    pub fn paused(&self) -> bool {
        self.stopped
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
        self.stopped = false;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if self.implementation == Implementation::Ours {
            secrets::check_log(&self.log_path());
        }
    }
}
