//! Kills test binaries that hang, meaning that they produce no output for a long time.
//!
//! A killed binary counts as failed. To find the hung test, look for "has been running for over 60
//! seconds" at the end of its output.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_testing::signal::{self, Signal};

/// How long a test binary may go without output. The slowest test takes four minutes on a slow
/// machine, and some tests build another binary first.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(900);

/// Runs Cargo with `args` under the watchdog.
pub(crate) fn run_cargo_test(args: &[&str], env_vars: &[(&str, &str)]) -> anyhow::Result<()> {
    // Build outside the watchdog, because compilation can be silent for a long time too. The
    // arguments after `--` are only for the test binaries.
    let build_args = args.split(|arg| *arg == "--").next().unwrap_or_default();
    crate::run_cargo(&[build_args, &["--no-run"]].concat())?;

    let mut command = Command::new("cargo");
    command.args(args).envs(env_vars.iter().copied());
    if run_with_watchdog(&mut command, SILENCE_TIMEOUT)? {
        Ok(())
    } else {
        Err(anyhow!("`cargo {}` failed", args.join(" ")))
    }
}

/// Runs the command and returns whether it succeeded. Kills its child processes whenever there is
/// no output for `silence_timeout`.
fn run_with_watchdog(command: &mut Command, silence_timeout: Duration) -> anyhow::Result<bool> {
    let mut child = command.stdout(Stdio::piped()).spawn().context("cargo")?;
    let output_receiver = spawn_stdout_reader(&mut child);
    let mut stdout = std::io::stdout();

    loop {
        match output_receiver.recv_timeout(silence_timeout) {
            Ok(bytes) => stdout.write_all(&bytes).and_then(|()| stdout.flush()).context("cargo")?,
            // Orphans of a killed test binary can keep the pipe open after Cargo exits.
            Err(RecvTimeoutError::Timeout) if child.try_wait().context("cargo")?.is_some() => break,
            Err(RecvTimeoutError::Timeout) => {
                eprintln!("\nxtask: no output for {silence_timeout:?}; killing the test binary");
                kill_children(child.id());
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }

    Ok(child.wait().context("cargo")?.success())
}

/// Waits for `child` to exit, and kills it if `output` does not grow for `silence_timeout`.
pub(crate) fn wait_or_kill(
    mut child: Child,
    output: &File,
    silence_timeout: Duration,
) -> std::io::Result<ExitStatus> {
    let mut previous_len = 0;
    let mut last_output_time = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }

        let current_len = output.metadata()?.len();
        if current_len != previous_len {
            previous_len = current_len;
            last_output_time = Instant::now();
        } else if last_output_time.elapsed() > silence_timeout {
            eprintln!("xtask: no output for {silence_timeout:?}; killing the test binary");
            kill_children(child.id());
            child.kill()?;
            return child.wait();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Spawns a thread that forwards the child's stdout to the returned channel.
fn spawn_stdout_reader(child: &mut Child) -> Receiver<Vec<u8>> {
    let mut stdout = child.stdout.take().expect("stdout is piped");
    let (output_sender, output_receiver) = sync_channel(16);
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(read_len @ 1..) = stdout.read(&mut buffer) {
            if output_sender.send(buffer[..read_len].to_vec()).is_err() {
                return;
            }
        }
    });
    output_receiver
}

/// Kills the children of a process, but not the process itself.
fn kill_children(parent_pid: u32) {
    let threads = std::fs::read_dir(format!("/proc/{parent_pid}/task"));
    for thread in threads.into_iter().flatten().flatten() {
        let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            // Ignore failure: the process may already have exited.
            signal::send(child.parse().unwrap_or_default(), Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_shell_script(script: &str) -> bool {
        run_with_watchdog(Command::new("sh").args(["-c", script]), Duration::from_millis(300))
            .expect("sh runs")
    }

    #[test]
    fn watchdog_kills_silent_child_and_lets_parent_continue() {
        assert!(run_shell_script("for n in 1 2 3 4 5 6; do sleep 0.1; echo $n; done"));
        assert!(run_shell_script("sleep 1000; [ $? = 137 ]"));
        assert!(!run_shell_script("exit 1"));
        assert!(run_shell_script("sleep 5 & exit 0"));
    }

    #[test]
    fn watchdog_kills_process_whose_output_file_does_not_grow() {
        let child = Command::new("sleep").arg("1000").spawn().expect("sleep starts");
        let output = File::open("/dev/null").unwrap();
        assert_eq!(wait_or_kill(child, &output, Duration::ZERO).unwrap().code(), None);
    }
}
