//! Child processes of the supervisor.

use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

/// A running program, which is killed when this is dropped.
pub(super) struct Process(Child);

impl Process {
    pub(super) fn start(command: &mut Command) -> Result<Process> {
        let child = command.stdin(Stdio::null()).spawn();
        child
            .map(Process)
            .with_context(|| format!("cannot start {}", command.get_program().display()))
    }

    pub(super) fn runs(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    pub(super) async fn wait(&mut self) -> Result<ExitStatus> {
        let mut exits = signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(status);
            }
            exits.recv().await;
        }
    }

    /// Asks the program to stop, and waits until it has.
    pub(super) async fn stop(mut self) -> Result<ExitStatus> {
        // The id of a child that was waited for may belong to another process.
        if self.runs() {
            kill_process(Pid::from_child(&self.0), Signal::TERM)?;
        }
        self.wait().await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only for a process that has ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the exit code that reports a status, as a shell does. SIGTERM is etcd's ordinary end.
pub(super) fn exit_code(status: ExitStatus) -> ExitCode {
    match status.signal() {
        Some(signal) if signal == Signal::TERM.as_raw() => ExitCode::SUCCESS,
        Some(signal) => ExitCode::from(128 + signal as u8),
        None => ExitCode::from(status.code().unwrap_or(1) as u8),
    }
}

/// Returns a command for `etcdctl` or `etcdutl`, which lie beside this program.
pub(super) fn tool(name: &str) -> Result<Command> {
    Ok(Command::new(std::env::current_exe()?.with_file_name(name)))
}

/// Runs a tool. If it fails, the error has the last line of its output.
pub(super) async fn run(command: &mut Command) -> Result<()> {
    let (reader, writer) = std::io::pipe()?;
    let started = Process::start(command.stdout(writer.try_clone()?).stderr(writer));
    // The pipe ends only when the command has dropped its ends too.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut process = started?;
    let output = tokio::task::spawn_blocking(|| std::io::read_to_string(reader)).await?;
    let status = process.wait().await?;
    let output = output.unwrap_or_default();
    ensure!(status.success(), "{}", output.lines().last().map_or(status.to_string(), Into::into));
    Ok(())
}
