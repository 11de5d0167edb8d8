//! Runs etcdctl commands against a new member, and records their output.
//!
//! Members on the same ports get the same ids, so the outputs of two runs can be compared byte
//! for byte once durations and lease ids are masked.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_testing::{MemberPorts, TIMEOUT};

use crate::long_timeouts;

/// One invocation of etcdctl.
#[derive(Clone, Debug)]
pub(crate) struct EtcdctlStep {
    /// Arguments separated by spaces. `$LEASE` is the last granted lease, `$FILE` a path, and
    /// `$REV` the revision in the last JSON output.
    pub(crate) command_line: String,
    /// Standard input.
    pub(crate) input: &'static str,
    /// For commands that never exit, the number of output lines after which they are killed.
    pub(crate) max_output_lines: Option<usize>,
    /// Environment variables.
    pub(crate) env: Vec<(&'static str, &'static str)>,
}

/// Returns a step that has no input and runs until etcdctl exits.
pub(crate) fn step(line: &str) -> EtcdctlStep {
    EtcdctlStep {
        command_line: line.to_owned(),
        input: "",
        max_output_lines: None,
        env: Vec::new(),
    }
}

/// Returns a step that receives `input` on stdin.
pub(crate) fn step_with_input(line: &str, input: &'static str) -> EtcdctlStep {
    EtcdctlStep { input, ..step(line) }
}

/// Returns a step that is killed after printing `line_count` lines.
pub(crate) fn step_until_lines(line: &str, line_count: usize) -> EtcdctlStep {
    EtcdctlStep { max_output_lines: Some(line_count), ..step(line) }
}

/// The exit code and masked output of an etcdctl invocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StepOutput {
    /// The step's arguments, with placeholders such as `$LEASE` not expanded.
    pub(crate) command_line: String,
    /// Exit code; `None` if the command was killed.
    pub(crate) code: Option<i32>,
    /// Standard output, masked. Bytes that are not UTF-8 are escaped.
    pub(crate) stdout: String,
    /// Standard error, masked, without log lines of the client library.
    pub(crate) stderr: String,
}

/// A running member, the etcdctl binary to use with it, and the values of the placeholders.
pub(crate) struct EtcdctlSession {
    etcdctl_path: PathBuf,
    member: StandaloneMember,
    directory: TestDirectory,
    lease: Option<u64>,
    revision: String,
}

/// Runs the steps against a new member on the given client and peer ports.
pub(crate) fn run_steps(
    etcdctl_path: &Path,
    kind: EtcdKind,
    ports: MemberPorts,
    steps: &[EtcdctlStep],
) -> Vec<StepOutput> {
    let mut session = EtcdctlSession::new(etcdctl_path, kind, ports);
    let outputs = steps.iter().map(|step| session.run_step(step)).collect();
    session.member.stop();
    outputs
}

impl EtcdctlSession {
    /// Starts a new member.
    pub(crate) fn new(etcdctl_path: &Path, kind: EtcdKind, ports: MemberPorts) -> EtcdctlSession {
        let directory = TestDirectory::new("etcdctl");
        let mut spec =
            LaunchSpec::new(kind, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4");
        spec.ports = ports;
        let member = spec.run();
        EtcdctlSession {
            etcdctl_path: etcdctl_path.to_owned(),
            member,
            directory,
            lease: None,
            revision: String::new(),
        }
    }

    /// Returns the member's client port.
    pub(crate) fn port(&self) -> u16 {
        self.member.spec().ports.client
    }

    /// Switches to another etcdctl binary for the following steps.
    pub(crate) fn use_etcdctl(&mut self, etcdctl_path: &Path) -> &mut EtcdctlSession {
        self.etcdctl_path = etcdctl_path.to_owned();
        self
    }

    /// Expands the step's placeholders, and runs it against the member.
    pub(crate) fn run_step(&mut self, step: &EtcdctlStep) -> StepOutput {
        let lease = self.lease.map(|id| format!("{id:x}")).unwrap_or_default();
        let file = self.directory.path().join("file").display().to_string();
        let line = step
            .command_line
            .replace("$LEASE", &lease)
            .replace("$FILE", &file)
            .replace("$REV", &self.revision);

        let mut command = long_timeouts::etcdctl(&self.etcdctl_path);
        command
            .args(line.split(' ').filter(|word| !word.is_empty()))
            .envs(step.env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let has_endpoints_in_env = step.env.iter().any(|(name, _)| *name == "ETCDCTL_ENDPOINTS");
        if !has_endpoints_in_env && !line.contains("--endpoints") {
            command.arg(format!("--endpoints={}", self.member.endpoint()));
            // Everything after `--` is positional, so `--endpoints` must come before it.
            if let Some((leading_args, trailing_args)) = line.split_once(" -- ") {
                return self.run_with_trailing_args(step, leading_args, trailing_args);
            }
        }
        self.run_command(step, command)
    }

    fn run_with_trailing_args(
        &mut self,
        step: &EtcdctlStep,
        leading_args: &str,
        trailing_args: &str,
    ) -> StepOutput {
        let mut command = long_timeouts::etcdctl(&self.etcdctl_path);
        command
            .args(leading_args.split(' '))
            .arg(format!("--endpoints={}", self.member.endpoint()))
            .arg("--")
            .args(trailing_args.split(' '))
            .envs(step.env.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        self.run_command(step, command)
    }

    fn run_command(&mut self, step: &EtcdctlStep, mut command: Command) -> StepOutput {
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let mut stdin = child.stdin.take().expect("the stream is piped");
        // A command that does not read its input may have exited already.
        let _ = stdin.write_all(step.input.as_bytes());

        let output = match step.max_output_lines {
            None => {
                drop(stdin);
                wait_for_output(child, &command)
            }
            Some(line_count) => {
                // Keep stdin open until the command has been killed.
                let output = kill_after_output_lines(child, line_count, &command);
                drop(stdin);
                output
            }
        };
        self.record_placeholders(step, &output.stdout);

        let stderr_lines = output
            .stderr
            .lines()
            .filter(|line| !line.starts_with('{'))
            .map(|line| format!("{line}\n"));
        StepOutput {
            command_line: step.command_line.clone(),
            code: output.exit_code,
            stdout: self.mask_output(&escape_binary(&output.stdout)),
            stderr: self.mask_output(&stderr_lines.collect::<String>()),
        }
    }

    /// Updates the values of `$LEASE` and `$REV` from a step's output.
    fn record_placeholders(&mut self, step: &EtcdctlStep, stdout: &[u8]) {
        let text = String::from_utf8_lossy(stdout);
        if step.command_line.starts_with("lease grant") && text.starts_with("lease ") {
            let id = text.split(' ').nth(1).and_then(|id| u64::from_str_radix(id, 16).ok());
            self.lease = id;
        }
        if let Some((_, rest)) = text.split_once("\"revision\":") {
            self.revision = rest.chars().take_while(char::is_ascii_digit).collect();
        }
    }

    /// Replaces the paths, lease ids and durations that differ between runs.
    fn mask_output(&self, text: &str) -> String {
        let mut text = text.replace(&self.directory.path().display().to_string(), "DIRECTORY");
        if let Some(id) = self.lease {
            text = text.replace(&format!("{id:016x}"), "LEASE").replace(&id.to_string(), "LEASE");
        }

        // Keep only the number of digits of a lease's remaining TTL.
        if let Some((prefix, rest)) = text.split_once("remaining(") {
            let suffix = rest.trim_start_matches(|c: char| c.is_ascii_digit());
            text = format!("{prefix}remaining({}{suffix}", "N".repeat(rest.len() - suffix.len()));
        }

        for label in ["took = ", "\"took\":\"", "took ", "\"Took\" : \""] {
            let mut parts = text.split(label).map(str::to_owned);
            let mut masked_text = parts.next().unwrap_or_default();
            for part in parts {
                let duration_end = part.find(['"', '\n', ' ']).unwrap_or(part.len());
                masked_text.push_str(label);
                masked_text.push('T');
                masked_text.push_str(&part[duration_end..]);
            }
            text = masked_text;
        }
        text
    }
}

fn escape_binary(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// The unmasked output of an etcdctl process.
struct ProcessOutput {
    /// `None` if the process was killed.
    exit_code: Option<i32>,
    stdout: Vec<u8>,
    stderr: String,
}

fn wait_for_output(mut child: Child, command: &Command) -> ProcessOutput {
    let mut stdout = child.stdout.take().expect("the stream is piped");
    let mut stderr = child.stderr.take().expect("the stream is piped");
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let stderr_thread = std::thread::spawn(move || {
            let mut stderr_bytes = Vec::new();
            stderr.read_to_end(&mut stderr_bytes).map(|_| stderr_bytes)
        });
        let mut stdout_bytes = Vec::new();
        let read_result = stdout.read_to_end(&mut stdout_bytes);
        // The receiver is dropped after a timeout.
        let _ = sender.send((read_result.map(|_| stdout_bytes), stderr_thread.join()));
    });

    let Ok((Ok(stdout_bytes), Ok(Ok(stderr_bytes)))) = receiver.recv_timeout(TIMEOUT) else {
        let _ = child.kill();
        panic!("{command:?} did not exit");
    };
    let status = child.wait().expect("the child process exists");
    ProcessOutput {
        exit_code: status.code(),
        stdout: stdout_bytes,
        stderr: String::from_utf8_lossy(&stderr_bytes).into_owned(),
    }
}

fn kill_after_output_lines(
    mut child: Child,
    line_count: usize,
    command: &Command,
) -> ProcessOutput {
    let stdout = child.stdout.take().expect("the stream is piped");
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut reader = BufReader::new(stdout);
        loop {
            let mut line = Vec::new();
            let Ok(1..) = reader.read_until(b'\n', &mut line) else { return };
            if sender.send(line).is_err() {
                return;
            }
        }
    });

    let mut stdout_bytes = Vec::new();
    for lines_read in 0..line_count {
        match receiver.recv_timeout(TIMEOUT) {
            Ok(line) => stdout_bytes.extend(line),
            Err(_) => panic!(
                "{command:?}: {lines_read} lines of {line_count}: {}",
                escape_binary(&stdout_bytes)
            ),
        }
    }

    // The process may have exited already.
    let _ = child.kill();
    let _ = child.wait();
    ProcessOutput { exit_code: None, stdout: stdout_bytes, stderr: String::new() }
}
