//! Cluster of three members of the real etcd or of Mainstay, and command lines of an etcdctl
//! against it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use mainstay_interop::{Directory, Kind, RealProgram, free_ports, our_program, real_program};
use mainstay_testing::TIMEOUT;

use crate::patient;

/// Client and peer ports of the first three members, and of one that may join.
pub(crate) type Ports = [(u16, u16); 4];

/// Returns ports that were free a moment ago.
pub(crate) fn ports() -> Ports {
    std::array::from_fn(|_| free_ports())
}

/// Running cluster, killed on drop.
pub(crate) struct Trio {
    kind: Kind,
    directory: Directory,
    ports: Ports,
    members: BTreeMap<usize, Child>,
}

impl Trio {
    /// Starts a new cluster; `None` when the real etcd is missing.
    pub(crate) fn start(kind: Kind, ports: Ports) -> Option<Trio> {
        let directory = Directory::new("trio");
        let mut trio = Trio { kind, directory, ports, members: BTreeMap::new() };
        let cluster: Vec<String> =
            (0..3).map(|n| format!("m{}={}", n + 1, trio.peer_url(n))).collect();
        let cluster = format!("--initial-cluster={}", cluster.join(","));
        for n in 0..3 {
            trio.spawn(n, &[&cluster])?;
        }
        (0..3).for_each(|n| trio.wait_healthy(n));
        Some(trio)
    }

    /// Starts member `n` with additional flags.
    pub(crate) fn spawn(&mut self, n: usize, flags: &[&str]) -> Option<()> {
        let binary = match self.kind {
            Kind::Ours => our_program("etcd"),
            Kind::Real => real_program(RealProgram::Etcd)?,
        };
        let dir = self.directory.path().join(format!("m{}.etcd", n + 1));
        let log = File::create(dir.with_extension("log")).expect("a new file");
        let client = self.client_url(n);
        let peer = self.peer_url(n);
        let child = Command::new(binary)
            .envs(mainstay_testing::go_variables())
            .arg(format!("--name=m{}", n + 1))
            .arg(format!("--data-dir={}", dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            // Tests rely on their leader, which must outlast a stall of the machine.
            .arg(crate::patient::PATIENT_ELECTIONS)
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("etcd starts");
        self.members.insert(n, child);
        Some(())
    }

    /// Kills member `n`.
    pub(crate) fn kill(&mut self, n: usize) {
        if let Some(mut child) = self.members.remove(&n) {
            // The process may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Waits until member `n` ends by itself, and returns its exit status.
    pub(crate) fn ended(&mut self, n: usize) -> ExitStatus {
        let mut child = self.members.remove(&n).expect("the member was started");
        eventually("the member ends", || child.try_wait().expect("our own child"))
    }

    /// Returns `host:port` of member `n` for clients.
    pub(crate) fn endpoint(&self, n: usize) -> String {
        format!("127.0.0.1:{}", self.ports[n].0)
    }

    /// Returns the endpoints of the first three members.
    pub(crate) fn endpoints(&self) -> String {
        (0..3).map(|n| self.endpoint(n)).collect::<Vec<_>>().join(",")
    }

    fn client_url(&self, n: usize) -> String {
        format!("http://{}", self.endpoint(n))
    }

    /// Returns the peer URL of member `n`.
    pub(crate) fn peer_url(&self, n: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[n].1)
    }

    fn wait_healthy(&self, n: usize) {
        let ctl = our_program("etcdctl");
        let endpoint = self.endpoint(n);
        eventually(&format!("member {} is healthy", n + 1), || {
            let line = format!("endpoint health --endpoints={endpoint} --command-timeout=1s");
            (run(&ctl, &line).code == Some(0)).then_some(())
        });
    }
}

impl Drop for Trio {
    fn drop(&mut self) {
        let members: Vec<usize> = self.members.keys().copied().collect();
        members.into_iter().for_each(|n| self.kill(n));
    }
}

/// Output of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    /// Standard error, without log lines of the Go client.
    pub(crate) err: String,
}

/// Runs one command line.
pub(crate) fn run(ctl: &Path, line: &str) -> CommandOutput {
    let output = command(ctl, line).output().expect("etcdctl runs");
    let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    };
    let err = text(&output.stderr);
    let err = err.lines().filter(|line| !line.starts_with("{\"level\"")).map(|l| format!("{l}\n"));
    CommandOutput { code: output.status.code(), out: text(&output.stdout), err: err.collect() }
}

/// Returns a command line without running it.
pub(crate) fn command(ctl: &Path, line: &str) -> Command {
    let mut command = patient::etcdctl(ctl);
    command
        .args(line.split(' ').filter(|word| !word.is_empty()))
        .env("ETCDCTL_API", "3")
        .stdin(Stdio::null());
    command
}

/// Waits until `look` returns a value.
pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(answer) = look() {
            return answer;
        }
        assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        // A look starts a program, which would keep a core busy for the whole wait.
        std::thread::sleep((begun.elapsed() / 4).min(Duration::from_millis(500)));
    }
}

/// Returns Debian's etcdctl; `None` when it or the real etcd is missing.
pub(crate) fn debian_etcdctl() -> Option<PathBuf> {
    real_program(RealProgram::Etcd).and(real_program(RealProgram::Etcdctl))
}
