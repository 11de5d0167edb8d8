//! Child processes of the supervisor.

use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

/// A child process that is killed on drop.
pub(super) struct ChildProcess(Child);

impl ChildProcess {
    pub(super) fn start(command: &mut Command) -> Result<ChildProcess> {
        let child = command
            .stdin(Stdio::null())
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(ChildProcess(child))
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    pub(super) async fn wait(&mut self) -> Result<ExitStatus> {
        let mut sigchld = signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(status);
            }
            sigchld.recv().await;
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(super) async fn stop(mut self) -> Result<ExitStatus> {
        // Once a child has been reaped, its PID may belong to another process.
        if self.is_running() {
            kill_process(Pid::from_child(&self.0), Signal::TERM)?;
        }
        self.wait().await
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Converts a status to an exit code as a shell does, except that SIGTERM counts as success,
/// because that is how etcd normally exits.
pub(super) fn exit_code(status: ExitStatus) -> ExitCode {
    match status.signal() {
        Some(signal) if signal == Signal::TERM.as_raw() => ExitCode::SUCCESS,
        Some(signal) => ExitCode::from(128 + signal as u8),
        None => ExitCode::from(status.code().unwrap_or(1) as u8),
    }
}
