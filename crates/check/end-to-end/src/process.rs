//! Runs a child process and reads its output line by line, with timeouts.

use std::io::{BufRead as _, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::time::{Duration, Instant};

use crate::signal::{self, Signal};
use mainstay_testing::TIMEOUT;

/// A child process whose output can be read while it runs. It is killed on drop.
pub struct InteractiveProcess {
    child: Child,
    /// The command line, for error messages.
    command_line: String,
    stdout_lines: Receiver<String>,
    stderr_lines: Receiver<String>,
}

impl InteractiveProcess {
    /// Spawns `command` and captures its standard output and standard error.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    #[track_caller]
    pub fn start(command: &mut Command) -> InteractiveProcess {
        let command_line = format!("{command:?}");
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|e| panic!("{command_line}: {e}"));

        let stdout_lines = spawn_line_reader(child.stdout.take().expect("stdout is piped"));
        let stderr_lines = spawn_line_reader(child.stderr.take().expect("stderr is piped"));
        InteractiveProcess { child, command_line, stdout_lines, stderr_lines }
    }

    /// Returns the next line of standard output.
    ///
    /// # Panics
    /// Panics if the output is closed or no line arrives within [`TIMEOUT`].
    #[track_caller]
    pub fn next_stdout_line(&self) -> String {
        self.receive_line(&self.stdout_lines)
    }

    /// Returns all remaining lines, up to the point where the process closes its standard output.
    ///
    /// # Panics
    /// Panics if no line arrives within [`TIMEOUT`].
    #[track_caller]
    pub fn remaining_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            match self.stdout_lines.recv_timeout(TIMEOUT) {
                Ok(line) => lines.push(line),
                Err(RecvTimeoutError::Disconnected) => return lines,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("{} is still running after printing {lines:?}", self.command_line)
                }
            }
        }
    }

    /// Returns the lines of standard output that have arrived, and whether it has been closed.
    pub fn take_stdout_lines(&self) -> (Vec<String>, bool) {
        let mut lines = Vec::new();
        loop {
            match self.stdout_lines.try_recv() {
                Ok(line) => lines.push(line),
                Err(error) => return (lines, error == TryRecvError::Disconnected),
            }
        }
    }

    /// Returns the unread part of standard error that has arrived.
    pub fn take_stderr(&self) -> String {
        self.stderr_lines.try_iter().map(|line| line + "\n").collect()
    }

    /// Returns the next line of standard error.
    ///
    /// # Panics
    /// Panics if the output is closed or no line arrives within [`TIMEOUT`].
    #[track_caller]
    pub fn next_stderr_line(&self) -> String {
        self.receive_line(&self.stderr_lines)
    }

    #[track_caller]
    fn receive_line(&self, lines: &Receiver<String>) -> String {
        lines.recv_timeout(TIMEOUT).unwrap_or_else(|e| {
            let stderr: Vec<String> = self.stderr_lines.try_iter().collect();
            panic!("{}: no more output ({e}); on standard error: {stderr:?}", self.command_line)
        })
    }

    /// Reads standard error until a line contains `message`. Returns false if the process exits
    /// first.
    ///
    /// # Panics
    /// Panics if no line arrives within [`TIMEOUT`].
    #[track_caller]
    pub fn wait_for_log(&self, message: &str) -> bool {
        loop {
            match self.stderr_lines.recv_timeout(TIMEOUT) {
                Ok(line) if line.contains(message) => return true,
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => return false,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("{} does not log {message:?}", self.command_line)
                }
            }
        }
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends `signal` to the process.
    ///
    /// # Panics
    /// Panics if the process no longer exists.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        assert!(signal::send(self.child.id(), signal), "failed to signal {}", self.command_line);
    }

    /// Waits for the process to exit, and returns its exit code and unread standard error.
    ///
    /// # Panics
    /// Panics if the process does not exit within [`TIMEOUT`].
    #[track_caller]
    pub fn wait_for_exit(mut self) -> (Option<i32>, String) {
        let start = Instant::now();
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("failed to poll the child process") {
                break status;
            }
            assert!(start.elapsed() < TIMEOUT, "{} did not exit", self.command_line);
            std::thread::sleep(Duration::from_millis(5));
        };

        (status.code(), self.stderr_lines.iter().map(|line| line + "\n").collect())
    }
}

impl Drop for InteractiveProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Spawns a thread that forwards the lines of `stream` to the returned channel until EOF.
fn spawn_line_reader(stream: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
