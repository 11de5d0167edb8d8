//! Runs `cargo test` with a timeout for silent test programs. Such a program is killed and counts
//! as failed, and the next ones run. The last lines before its end name the test that "has been
//! running for over 60 seconds".

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_testing::signal::{self, Signal};

/// Timeout of a program without output. The slowest test takes four minutes on a slow machine, and
/// some tests first build a peer.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(900);

/// Runs the tests that `args` select, with these environment variables.
pub(crate) fn tests(args: &[&str], variables: &[(&str, &str)]) -> anyhow::Result<()> {
    // Build first, because compiling is also silent for long. The test programs' own arguments are
    // not needed for the build.
    let build = args.split(|arg| *arg == "--").next().unwrap_or_default();
    crate::cargo(&[build, &["--no-run"]].concat())?;
    let mut command = Command::new("cargo");
    command.args(args).envs(variables.iter().copied());
    if run(&mut command, SILENCE_MAX)? {
        Ok(())
    } else {
        Err(anyhow!("`cargo {}` failed", args.join(" ")))
    }
}

/// Runs the command, and returns whether it succeeds. If there is no output for `quiet`, the
/// command's children are killed.
fn run(command: &mut Command, quiet: Duration) -> anyhow::Result<bool> {
    let mut child = command.stdout(Stdio::piped()).spawn().context("cargo")?;
    let said = chunks(&mut child);
    let mut out = std::io::stdout();
    loop {
        match said.recv_timeout(quiet) {
            Ok(bytes) => out.write_all(&bytes).and_then(|()| out.flush()).context("cargo")?,
            // Processes that a killed program has started may keep its output open.
            Err(RecvTimeoutError::Timeout) if child.try_wait().context("cargo")?.is_some() => break,
            Err(RecvTimeoutError::Timeout) => {
                eprintln!("\nxtask: nothing was said for {quiet:?}: what runs is ended");
                end_children(child.id());
            }
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(child.wait().context("cargo")?.success())
}

/// Waits for a program that writes to `output`, and kills it if it is silent for `quiet`.
pub(crate) fn wait(
    mut child: Child,
    output: &File,
    quiet: Duration,
) -> std::io::Result<ExitStatus> {
    let mut length = 0;
    let mut since = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        let now = output.metadata()?.len();
        if now != length {
            (length, since) = (now, Instant::now());
        } else if since.elapsed() > quiet {
            eprintln!("xtask: a test program had no output for {quiet:?}, and is killed");
            end_children(child.id());
            child.kill()?;
            return child.wait();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the command's output as it arrives.
fn chunks(child: &mut Child) -> Receiver<Vec<u8>> {
    let mut stdout = child.stdout.take().expect("it is piped");
    let (say, said) = sync_channel(16);
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = stdout.read(&mut buffer) {
            if say.send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    said
}

/// Kills the children of a process, but not the process itself.
fn end_children(parent: u32) {
    let threads = std::fs::read_dir(format!("/proc/{parent}/task"));
    for thread in threads.into_iter().flatten().flatten() {
        let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            // A process that has ended needs no signal.
            signal::send(child.parse().unwrap_or_default(), Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> bool {
        run(Command::new("sh").args(["-c", script]), Duration::from_millis(300)).expect("sh runs")
    }

    #[test]
    fn a_hanging_program_is_killed_and_the_next_one_runs() {
        assert!(shell("for n in 1 2 3 4 5 6; do sleep 0.1; echo $n; done"));
        assert!(shell("sleep 1000; [ $? = 137 ]"));
        assert!(!shell("exit 1"));
        assert!(shell("sleep 5 & exit 0"));
    }

    #[test]
    fn a_program_that_writes_nothing_to_its_file_is_killed() {
        let child = Command::new("sleep").arg("1000").spawn().expect("sleep starts");
        let output = File::open("/dev/null").expect("every Linux has it");
        assert_eq!(wait(child, &output, Duration::ZERO).expect("our own child").code(), None);
    }
}
