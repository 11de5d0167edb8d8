//! Runs command lines of etcdctl against a new member, and records their output.
//!
//! Two runs on the same ports have equal ids. So the outputs can be compared byte by byte after
//! times and leases are masked.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use mainstay_interop::{Directory, Kind, Member, Start};
use mainstay_testing::TIMEOUT;

use crate::patient;

/// One command line.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// Arguments separated by spaces. `$LEASE` is the last granted lease, `$FILE` a path, and
    /// `$REV` the revision in the last JSON output.
    pub(crate) line: String,
    /// Standard input.
    pub(crate) input: &'static str,
    /// Number of lines after which the command is stopped, if it does not end by itself.
    pub(crate) lines: Option<usize>,
    /// Environment variables.
    pub(crate) env: Vec<(&'static str, &'static str)>,
}

/// Returns a command line that ends by itself and reads nothing.
pub(crate) fn step(line: &str) -> Step {
    Step { line: line.to_owned(), input: "", lines: None, env: Vec::new() }
}

/// Returns a command line with this standard input.
pub(crate) fn step_with_input(line: &str, input: &'static str) -> Step {
    Step { input, ..step(line) }
}

/// Returns a command line that is stopped after this many lines.
pub(crate) fn step_until_lines(line: &str, lines: usize) -> Step {
    Step { lines: Some(lines), ..step(line) }
}

/// Output of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StepOutput {
    /// The command line.
    pub(crate) line: String,
    /// Exit code; `None` if the command was stopped.
    pub(crate) code: Option<i32>,
    /// Standard output, masked. Bytes that are not UTF-8 are escaped.
    pub(crate) out: String,
    /// Standard error, masked, without log lines of the client library.
    pub(crate) err: String,
}

/// An etcdctl, and a member for it.
pub(crate) struct Session {
    ctl: PathBuf,
    member: Member,
    directory: Directory,
    lease: Option<u64>,
    revision: String,
}

/// Runs the steps with this etcdctl against a new member on these ports. `None` when the member's
/// program is missing.
pub(crate) fn run(
    ctl: &Path,
    kind: Kind,
    ports: (u16, u16),
    steps: &[Step],
) -> Option<Vec<StepOutput>> {
    let mut session = Session::new(ctl, kind, ports)?;
    let said = steps.iter().map(|step| session.step(step)).collect();
    session.member.stop();
    Some(said)
}

impl Session {
    /// Starts a new member.
    pub(crate) fn new(ctl: &Path, kind: Kind, ports: (u16, u16)) -> Option<Session> {
        let directory = Directory::new("etcdctl");
        let mut start = Start::new(kind, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4");
        start.ports = ports;
        let member = start.run()?;
        let lease = None;
        let revision = String::new();
        Some(Session { ctl: ctl.to_owned(), member, directory, lease, revision })
    }

    /// Returns the member's client port.
    pub(crate) fn port(&self) -> u16 {
        self.member.start().ports.0
    }

    /// Uses another etcdctl from now on.
    pub(crate) fn with(&mut self, ctl: &Path) -> &mut Session {
        self.ctl = ctl.to_owned();
        self
    }

    /// Runs one command line.
    pub(crate) fn step(&mut self, step: &Step) -> StepOutput {
        let lease = self.lease.map(|id| format!("{id:x}")).unwrap_or_default();
        let file = self.directory.path().join("file").display().to_string();
        let line = step.line.replace("$LEASE", &lease).replace("$FILE", &file);
        let line = line.replace("$REV", &self.revision);
        let mut command = patient::etcdctl(&self.ctl);
        command
            .args(line.split(' ').filter(|word| !word.is_empty()))
            .env("ETCDCTL_API", "3")
            .envs(step.env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let given = step.env.iter().any(|(name, _)| *name == "ETCDCTL_ENDPOINTS");
        if !given && !line.contains("--endpoints") {
            command.arg(format!("--endpoints={}", self.member.endpoint()));
            // Words behind `--` are arguments, even if they look like flags.
            if let Some(at) = line.find(" -- ") {
                return self.with_dashes(step, &line[..at], &line[at + 4..]);
            }
        }
        self.run_command(step, command)
    }

    fn with_dashes(&mut self, step: &Step, before: &str, after: &str) -> StepOutput {
        let mut command = patient::etcdctl(&self.ctl);
        command
            .args(before.split(' '))
            .arg(format!("--endpoints={}", self.member.endpoint()))
            .arg("--")
            .args(after.split(' '))
            .env("ETCDCTL_API", "3")
            .envs(step.env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        self.run_command(step, command)
    }

    fn run_command(&mut self, step: &Step, mut command: Command) -> StepOutput {
        let mut child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let mut input = child.stdin.take().expect("piped");
        // A command that does not read its input may have ended already.
        let _ = input.write_all(step.input.as_bytes());
        let (code, out, err) = match step.lines {
            None => {
                drop(input);
                wait_for_end(child, &command)
            }
            Some(lines) => {
                let told = stop_after_lines(child, lines, &command);
                drop(input);
                told
            }
        };
        self.record_ids(step, &out);
        let err = err.lines().filter(|line| !line.starts_with('{')).map(|l| format!("{l}\n"));
        StepOutput {
            line: step.line.clone(),
            code,
            out: self.masked(&escaped(&out)),
            err: self.masked(&err.collect::<String>()),
        }
    }

    fn record_ids(&mut self, step: &Step, out: &[u8]) {
        let text = String::from_utf8_lossy(out);
        if step.line.starts_with("lease grant") && text.starts_with("lease ") {
            let id = text.split(' ').nth(1).and_then(|id| u64::from_str_radix(id, 16).ok());
            self.lease = id;
        }
        if let Some((_, rest)) = text.split_once("\"revision\":") {
            self.revision = rest.chars().take_while(char::is_ascii_digit).collect();
        }
    }

    fn masked(&self, text: &str) -> String {
        let mut text = text.replace(&self.directory.path().display().to_string(), "DIRECTORY");
        if let Some(id) = self.lease {
            text = text.replace(&format!("{id:016x}"), "LEASE").replace(&id.to_string(), "LEASE");
        }
        // The time that a lease has left keeps only its number of digits.
        if let Some((before, rest)) = text.split_once("remaining(") {
            let after = rest.trim_start_matches(|c: char| c.is_ascii_digit());
            text = format!("{before}remaining({}{after}", "N".repeat(rest.len() - after.len()));
        }
        for before in ["took = ", "\"took\":\"", "took ", "\"Took\" : \""] {
            let mut parts = text.split(before).map(str::to_owned);
            let mut masked = parts.next().unwrap_or_default();
            for part in parts {
                let end = part.find(['"', '\n', ' ']).unwrap_or(part.len());
                masked.push_str(before);
                masked.push('T');
                masked.push_str(&part[end..]);
            }
            text = masked;
        }
        text
    }
}

fn escaped(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

type ProcessOutput = (Option<i32>, Vec<u8>, String);

fn wait_for_end(mut child: Child, command: &Command) -> ProcessOutput {
    let mut stdout = child.stdout.take().expect("piped");
    let mut stderr = child.stderr.take().expect("piped");
    let (sender, outputs) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let errors = std::thread::spawn(move || {
            let mut err = Vec::new();
            stderr.read_to_end(&mut err).map(|_| err)
        });
        let mut out = Vec::new();
        let read = stdout.read_to_end(&mut out);
        // The receiver is dropped after a timeout.
        let _ = sender.send((read.map(|_| out), errors.join()));
    });
    let Ok((Ok(out), Ok(Ok(err)))) = outputs.recv_timeout(TIMEOUT) else {
        let _ = child.kill();
        panic!("{command:?} did not end");
    };
    let status = child.wait().expect("our own child");
    (status.code(), out, String::from_utf8_lossy(&err).into_owned())
}

fn stop_after_lines(mut child: Child, lines: usize, command: &Command) -> ProcessOutput {
    let stdout = child.stdout.take().expect("piped");
    let (sender, received) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut reader = BufReader::new(stdout);
        loop {
            let mut line = Vec::new();
            match reader.read_until(b'\n', &mut line) {
                Ok(1..) if sender.send(line).is_ok() => {}
                _ => return,
            }
        }
    });
    let mut out = Vec::new();
    for n in 0..lines {
        match received.recv_timeout(TIMEOUT) {
            Ok(line) => out.extend(line),
            Err(_) => panic!("{command:?}: {n} lines of {lines}: {}", escaped(&out)),
        }
    }
    // The process may have ended already.
    let _ = child.kill();
    let _ = child.wait();
    (None, out, String::new())
}
