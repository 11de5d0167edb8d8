//! Runs programs, always with a timeout, and futures.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// Returns a command for the tool `name`. It is the one in the variable of that name in upper case,
/// such as `ETCDCTL`, or the one next to this binary, or the one in `PATH`.
pub fn tool_command(name: &str) -> Command {
    let configured_path = std::env::var_os(name.to_uppercase()).filter(|path| !path.is_empty());
    let sibling_path = std::env::current_exe().ok().map(|path| path.with_file_name(name));
    let path = configured_path.map(PathBuf::from).or(sibling_path.filter(|path| path.exists()));
    let mut command = Command::new(path.unwrap_or_else(|| name.into()));
    command.stdin(Stdio::null());
    command
}

/// Runs a command, and returns its standard output. If it fails, the error has its standard error.
pub fn run_command(command: &mut Command, timeout: Duration) -> Result<String> {
    let output = run_to_completion(command.stdout(Stdio::piped()).stderr(Stdio::piped()), timeout)?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command that must succeed, and kills it after `timeout`. It inherits the streams that the
/// caller has not redirected.
pub fn run_to_completion(command: &mut Command, timeout: Duration) -> Result<Output> {
    let output = run_with_timeout(command, timeout)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let separator = if stderr.is_empty() { "" } else { ": " };
    ensure!(
        output.status.success(),
        "{} failed ({}){separator}{}",
        command.get_program().display(),
        output.status,
        stderr.trim()
    );
    Ok(output)
}

/// Like [`run_to_completion`], but the command may fail.
pub fn run_with_timeout(command: &mut Command, timeout: Duration) -> Result<Output> {
    let name = command.get_program().display().to_string();
    let child = command.spawn().with_context(|| format!("{name} cannot be run"))?;
    let pid = Pid::from_child(&child);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));

    let Ok(output) = receiver.recv_timeout(timeout) else {
        // This fails only if the process has just exited.
        let _ = kill_process(pid, Signal::KILL);
        bail!("{name} has not finished after {timeout:?}");
    };
    output.context(name)
}

/// Runs a future on a runtime of its own. That closes its connections, for which a member that
/// stops would wait.
pub fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(future);
    // A name lookup or a copy that hangs must not delay the caller.
    runtime.shutdown_background();
    result
}
