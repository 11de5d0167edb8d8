//! Child processes of the supervisor.

use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};

use anyhow::{Context as _, Result, ensure};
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

/// Returns a command for `etcdctl` or `etcdutl`, which are installed next to this binary.
pub(super) fn tool_command(name: &str) -> Result<Command> {
    Ok(Command::new(std::env::current_exe()?.with_file_name(name)))
}

/// Runs a tool. If it fails, the error contains the last line of its output.
pub(super) async fn run_tool(command: &mut Command) -> Result<()> {
    let (reader, writer) = std::io::pipe()?;
    let spawn_result = ChildProcess::start(command.stdout(writer.try_clone()?).stderr(writer));
    // Drop the write ends that `command` holds, or the reader would never see EOF.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut process = spawn_result?;

    let output = tokio::task::spawn_blocking(|| std::io::read_to_string(reader)).await?;
    let status = process.wait().await?;
    let output = output.unwrap_or_default();
    ensure!(status.success(), "{}", output.lines().last().map_or(status.to_string(), Into::into));
    Ok(())
}
