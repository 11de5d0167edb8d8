//! Runs single etcdctl commands, and captures their output for comparison.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mainstay_testing::TIMEOUT;

use crate::long_timeouts;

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
    command.args(line.split(' ').filter(|word| !word.is_empty())).stdin(Stdio::null());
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
