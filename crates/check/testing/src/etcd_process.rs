//! Runs Mainstay's or upstream's `etcd` as a child process, and captures its log.
//!
//! The caller builds the [`Command`], and thereby chooses the binary, its flags and environment,
//! and any wrapper such as `unshare` or a shell that sets limits.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, getpgid, kill_process_group};

use crate::http::TestHttpClient;
use crate::signal::{self, Signal};
use crate::wait::{TIMEOUT, pause, pause_with_backoff};

const LOG_TAIL_LINES: usize = 25;
const HEALTH_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Why [`EtcdProcess::try_wait_for`] gave up.
#[derive(Debug, thiserror::Error)]
pub enum EtcdWaitError {
    /// The process exited first.
    #[error("etcd exited with {0}")]
    Exited(ExitStatus),
    /// The timeout expired.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
}

/// An `etcd` process and its log. The process is killed on drop.
pub struct EtcdProcess {
    command: Command,
    child: Mutex<KillOnDrop>,
    log: Log,
}

impl EtcdProcess {
    /// Spawns `command`, and collects its standard error in memory through a pipe.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn spawn(mut command: Command) -> EtcdProcess {
        let (reader, writer) = io::pipe().expect("failed to create a pipe");
        command.stderr(writer);
        EtcdProcess::spawn_with_log_stream(command, reader)
    }

    /// Spawns `command`, whose output the caller has connected to the other end of `stream`, such
    /// as a terminal. The output is collected in memory.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn spawn_with_log_stream(
        mut command: Command,
        stream: impl Read + Send + 'static,
    ) -> EtcdProcess {
        let child = KillOnDrop::spawn(&mut command).unwrap_or_else(|error| panic!("{error}"));
        // Close our copies of the child's descriptors, or the stream would never close.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        EtcdProcess { command, child: Mutex::new(child), log: Log::collect(stream) }
    }

    /// Spawns `command`, appends its standard error to `log_path`, and discards other output.
    ///
    /// # Panics
    /// Panics if the file cannot be opened or the process cannot be spawned.
    pub fn spawn_with_log_file(command: Command, log_path: &Path) -> EtcdProcess {
        EtcdProcess::try_spawn_with_log_file(command, log_path)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`EtcdProcess::spawn_with_log_file`], for programs whose user chooses the binary.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the process cannot be spawned.
    pub fn try_spawn_with_log_file(
        mut command: Command,
        log_path: &Path,
    ) -> io::Result<EtcdProcess> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log_path)
            .map_err(|error| error_with_path(&error, log_path))?;
        let log = Log::File { path: log_path.to_owned(), offset: file.metadata()?.len() as usize };

        command.stdout(Stdio::null()).stderr(file);
        let child = KillOnDrop::spawn(&mut command)?;
        Ok(EtcdProcess { command, child: Mutex::new(child), log })
    }

    /// Kills the process if it is still running, and spawns the same command again.
    ///
    /// # Errors
    /// Fails if the process has no log file or cannot be spawned.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill();
        let Log::File { path, offset } = &mut self.log else {
            return Err(io::Error::other("only a process with a log file can be restarted"));
        };
        *offset = fs::metadata(path)?.len() as usize;
        self.child = Mutex::new(KillOnDrop::spawn(&mut self.command)?);
        Ok(())
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        lock(&self.child).process.id()
    }

    /// Returns the exit status, or `None` while the process is running.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        // A caller that sees the status must also see the last lines of the log.
        if self.log.is_collecting() {
            return None;
        }
        lock(&self.child).process.try_wait().expect("failed to poll the child process")
    }

    /// Returns what the process has logged since it was last spawned.
    pub fn log(&self) -> String {
        self.log.read()
    }

    /// Returns the last lines of [`EtcdProcess::log`], for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Calls `poll` repeatedly until it yields a value, and returns that value.
    ///
    /// # Errors
    /// Fails if the process exits or `timeout` expires first.
    pub fn try_wait_for<T>(
        &self,
        timeout: Duration,
        mut poll: impl FnMut() -> Option<T>,
    ) -> Result<T, EtcdWaitError> {
        let start = Instant::now();
        loop {
            // Read the status first, so that `poll` sees all that the process did before it exited.
            let exit_status = self.exit_status();
            if let Some(value) = poll() {
                return Ok(value);
            }

            if let Some(status) = exit_status {
                return Err(EtcdWaitError::Exited(status));
            }
            if start.elapsed() > timeout {
                return Err(EtcdWaitError::TimedOut(timeout));
            }
            pause_with_backoff(start);
        }
    }

    /// Calls `poll` repeatedly until it yields a value, and returns that value.
    ///
    /// # Panics
    /// Panics with `description` and the log if the process exits or [`TIMEOUT`] expires first.
    #[track_caller]
    pub fn wait_for<T>(&self, description: &str, poll: impl FnMut() -> Option<T>) -> T {
        match self.try_wait_for(TIMEOUT, poll) {
            Ok(value) => value,
            Err(error) => self.panic_with_log(&format!("{error} while waiting for: {description}")),
        }
    }

    /// Waits until `condition` returns true. Panics like [`EtcdProcess::wait_for`].
    #[track_caller]
    pub fn wait_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        self.wait_for(description, || condition().then_some(()));
    }

    /// Waits for the first complete log line that contains `text`, and returns it. Panics like
    /// [`EtcdProcess::wait_for`].
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        self.wait_for(&format!("{text:?} in the log"), || {
            let log = self.log();
            let (complete_lines, _) = log.rsplit_once('\n')?;
            complete_lines.lines().find(|line| line.contains(text)).map(str::to_owned)
        })
    }

    /// Waits until the member reports that it is healthy at `host:port`, without TLS. A member with
    /// a full disk counts as healthy, because it still serves reads. Panics like
    /// [`EtcdProcess::wait_for`].
    #[track_caller]
    pub fn wait_healthy(&self, address: &str) {
        self.wait_until("a healthy member", || {
            let client = TestHttpClient::tcp(address, HEALTH_REQUEST_TIMEOUT);
            let response = client.request_once("GET", "/health?exclude=NOSPACE", &[], b"");
            response.is_ok_and(|response| response.text().contains(r#""health":"true""#))
        });
    }

    /// Waits for the process to exit, and returns its exit status.
    ///
    /// # Panics
    /// Panics with the log if [`TIMEOUT`] expires first.
    #[track_caller]
    pub fn wait_for_exit(&self) -> ExitStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            if start.elapsed() > TIMEOUT {
                self.panic_with_log(&format!("etcd did not exit within {TIMEOUT:?}"));
            }
            // Do not back off, because some callers measure how long a shutdown takes.
            pause();
        }
    }

    /// Sends `signal` to the process.
    ///
    /// # Panics
    /// Panics with the log if the process no longer exists.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        if !signal::send(self.pid(), signal) {
            self.panic_with_log(&format!("failed to send {signal:?}"));
        }
    }

    /// Sends SIGTERM, and returns the exit status. Panics like [`EtcdProcess::wait_for_exit`].
    #[track_caller]
    pub fn stop(&self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit()
    }

    /// Kills the process with SIGKILL, and waits for it to exit. If the command asked for a new
    /// process group, the whole group is killed.
    pub fn kill(&self) {
        lock(&self.child).kill();
    }

    #[track_caller]
    fn panic_with_log(&self, message: &str) -> ! {
        panic!("{message}\n{:?} logged:\n{}", self.command, self.log());
    }
}

struct KillOnDrop {
    process: Child,
    /// The process group that the child leads, until it has been killed.
    group: Option<Pid>,
}

impl KillOnDrop {
    fn spawn(command: &mut Command) -> io::Result<KillOnDrop> {
        let process = command
            .stdin(Stdio::null())
            .spawn()
            .map_err(|error| error_with_path(&error, command.get_program().as_ref()))?;
        let pid = Pid::from_child(&process);
        let group = getpgid(Some(pid)).ok().filter(|group| *group == pid);
        Ok(KillOnDrop { process, group })
    }

    fn kill(&mut self) {
        // Ignore errors, because the processes may have exited already.
        if let Some(group) = self.group.take() {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.kill();
    }
}

enum Log {
    /// The process writes to a file, in which the output of its latest run begins at `offset`.
    File { path: PathBuf, offset: usize },
    /// The thread `collector` appends whole lines to `text` until its stream closes.
    Memory { text: Arc<Mutex<String>>, collector: JoinHandle<()> },
}

impl Log {
    fn collect(stream: impl Read + Send + 'static) -> Log {
        let text = Arc::new(Mutex::new(String::new()));
        let shared_text = Arc::clone(&text);
        let collector = thread::spawn(move || {
            // Once its last writer has closed, a terminal returns an error instead of EOF.
            for line in BufReader::new(stream).split(b'\n').map_while(Result::ok) {
                let mut text = lock(&shared_text);
                text.push_str(&String::from_utf8_lossy(&line));
                text.push('\n');
            }
        });
        Log::Memory { text, collector }
    }

    fn is_collecting(&self) -> bool {
        matches!(self, Log::Memory { collector, .. } if !collector.is_finished())
    }

    fn read(&self) -> String {
        match self {
            Log::File { path, offset } => {
                let contents = fs::read(path).unwrap_or_default();
                String::from_utf8_lossy(contents.get(*offset..).unwrap_or_default()).into_owned()
            }
            Log::Memory { text, .. } => lock(text).clone(),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn error_with_path(error: &io::Error, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};

    use super::*;
    use crate::directory::TestDirectory;

    fn shell_command(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    #[should_panic(expected = "logged:\nbad flag")]
    fn wait_fails_with_log_if_process_exits() {
        EtcdProcess::spawn(shell_command("printf 'bad flag' >&2")).wait_for_log("ready");
    }

    #[test]
    fn restart_appends_to_log_file_and_reads_only_latest_run() {
        let directory = TestDirectory::new("restart");
        let log_path = directory.path().join("log");
        let command = shell_command("echo pid $$ >&2; exec sleep 1000");
        let mut process = EtcdProcess::spawn_with_log_file(command, &log_path);
        let first_line = process.wait_for_log("pid");

        process.restart().unwrap();
        let second_line = process.wait_for_log("pid");
        assert_eq!(second_line, format!("pid {}", process.pid()));
        assert_eq!(fs::read_to_string(log_path).unwrap(), format!("{first_line}\n{second_line}\n"));
    }

    #[test]
    fn drop_kills_process() {
        let process = EtcdProcess::spawn(shell_command("exec sleep 1000"));
        let pid = process.pid();
        drop(process);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    fn kill_includes_children_of_process_group_leader() {
        let mut command = shell_command("sleep 1000 & echo ready >&2; wait");
        command.process_group(0);
        let process = EtcdProcess::spawn(command);
        process.wait_for_log("ready");

        process.kill();
        // This would time out if `sleep` had survived, because it holds the log's pipe open.
        assert_eq!(process.wait_for_exit().signal(), Some(9));
    }
}
