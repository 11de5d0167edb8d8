//! Starts and stops a single etcd: Mainstay or the real one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use mainstay_testing::{TIMEOUT, http, pause_since, until_some};

use crate::cluster::Implementation;
use crate::signal::{self, Signal};
use crate::{our_program, secrets};

/// Implementation of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Mainstay.
    Ours,
    /// Debian's etcd 3.5.16.
    Real,
}

/// Settings to start a member.
#[derive(Clone, Debug)]
pub struct Start {
    /// Implementation of the member.
    pub kind: Kind,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// Ports for clients and peers; see [`mainstay_testing::free_ports`].
    pub ports: (u16, u16),
    /// Additional flags.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub variables: Vec<(String, String)>,
}

impl Start {
    /// Returns settings with `data_dir` and free ports.
    pub fn new(kind: Kind, data_dir: &Path) -> Start {
        Start {
            kind,
            data_dir: data_dir.to_owned(),
            ports: mainstay_testing::free_ports(),
            flags: Vec::new(),
            variables: Vec::new(),
        }
    }

    /// Adds a flag.
    #[must_use]
    pub fn flag(mut self, flag: &str) -> Start {
        self.flags.push(flag.to_owned());
        self
    }

    /// Adds an environment variable.
    #[must_use]
    pub fn variable(mut self, name: &str, value: &str) -> Start {
        self.variables.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns settings with the same directory and ports for the other implementation, without
    /// additional flags.
    #[must_use]
    pub fn with_kind(&self, kind: Kind) -> Start {
        Start { kind, flags: Vec::new(), ..self.clone() }
    }

    /// Returns the command without starting it. `None` when the real etcd is missing.
    pub fn command(&self) -> Option<Command> {
        let binary = match self.kind {
            Kind::Ours => our_program("etcd"),
            Kind::Real => Implementation::Go.binary()?,
        };
        let client = format!("http://127.0.0.1:{}", self.ports.0);
        let peer = format!("http://127.0.0.1:{}", self.ports.1);
        let mut command = Command::new(binary);
        command
            .arg("--name=m1")
            .arg(format!("--data-dir={}", self.data_dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster=m1={peer}"))
            .args(&self.flags)
            .envs(mainstay_testing::go_variables())
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null());
        Some(command)
    }

    /// Starts the member and waits until it is healthy. `None` when the real etcd is missing.
    ///
    /// # Panics
    /// The member ends, or does not become healthy. The message has its log.
    pub fn run(&self) -> Option<Member> {
        let log = self.data_dir.with_extension(format!("{:?}.log", self.kind));
        let file = fs::OpenOptions::new().create(true).append(true).open(&log);
        let file = file.unwrap_or_else(|e| panic!("{}: {e}", log.display()));
        let mut command = self.command()?;
        let child = command.stdout(Stdio::null()).stderr(file).spawn();
        let child = child.unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let mut member = Member { child: Some(child), start: self.clone(), log };
        member.wait_healthy();
        Some(member)
    }
}

/// Running member, killed on drop.
pub struct Member {
    child: Option<Child>,
    start: Start,
    log: PathBuf,
}

impl Member {
    /// Returns `host:port` for clients.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.start.ports.0)
    }

    /// Returns the settings of the member.
    pub fn start(&self) -> &Start {
        &self.start
    }

    /// Returns the process id.
    ///
    /// # Panics
    /// The member was stopped.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the member runs").id()
    }

    /// Returns the processor time of all threads so far, in clock ticks. Unlike a duration, this
    /// time does not grow while other processes occupy the machine.
    ///
    /// # Panics
    /// The member was stopped.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).expect("it runs");
        // proc_pid_stat(5): the name is field 2, and `utime` and `stime` are fields 14 and 15.
        let (_, fields) = stat.rsplit_once(')').expect("a name in parentheses");
        let times = fields.split_whitespace().skip(11).take(2);
        times.map(|ticks| ticks.parse::<u64>().expect("a number")).sum()
    }

    /// Returns the log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the body of an HTTP GET on the client port.
    ///
    /// # Errors
    /// Connecting fails, or there is no reply.
    pub fn http_get(&self, path: &str) -> anyhow::Result<String> {
        http_get(&format!("127.0.0.1:{}", self.start.ports.0), path)
    }

    /// Sends SIGTERM, and waits for the end.
    ///
    /// # Panics
    /// The member does not end.
    pub fn stop(self) {
        assert!(signal::send(self.pid(), Signal::TERM), "the member runs");
        self.ended();
    }

    /// Waits until the member ends by itself, and returns its exit status.
    ///
    /// # Panics
    /// The member does not end.
    pub fn ended(mut self) -> ExitStatus {
        let log = self.log.clone();
        let child = self.child.as_mut().expect("the member runs");
        let status = until_some(&format!("an end; the log is {}", log.display()), || {
            child.try_wait().expect("our own child")
        });
        self.child = None;
        status
    }

    /// Kills the member with SIGKILL.
    pub fn kill(mut self) {
        self.kill_process();
    }

    fn kill_process(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn wait_healthy(&mut self) {
        let begun = Instant::now();
        loop {
            if let Some(status) = self.child.as_mut().and_then(|c| c.try_wait().ok().flatten()) {
                panic!("{:?} ended with {status}; it logged:\n{}", self.start.kind, self.log());
            }
            // A member with a full disk counts as healthy, because it still serves reads.
            if self
                .http_get("/health?exclude=NOSPACE")
                .is_ok_and(|body| body.contains(r#""health":"true""#))
            {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "not healthy; it logged:\n{}", self.log());
            pause_since(begun);
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill_process();
        if self.start.kind == Kind::Ours {
            secrets::check_log(&self.log);
        }
    }
}

pub(crate) fn http_get(endpoint: &str, path: &str) -> anyhow::Result<String> {
    let client = http::Client::tcp(endpoint, Duration::from_secs(60));
    Ok(client.request_once("GET", path, &[], b"")?.text())
}
