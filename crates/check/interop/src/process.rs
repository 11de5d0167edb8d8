//! Runs a program interactively, with timeouts.

use std::io::{BufRead as _, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use crate::signal::{self, Signal};
use mainstay_testing::TIMEOUT;

/// Running program whose output lines are read with a timeout. Killed on drop.
pub struct InteractiveProcess {
    child: Child,
    /// The command line, for error messages.
    what: String,
    out: Receiver<String>,
    errors: Receiver<String>,
}

impl InteractiveProcess {
    /// Starts the command.
    ///
    /// # Panics
    /// The command does not start.
    #[track_caller]
    pub fn start(command: &mut Command) -> InteractiveProcess {
        let what = format!("{command:?}");
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|e| panic!("{what}: {e}"));
        let out = lines(child.stdout.take().expect("piped"));
        let errors = lines(child.stderr.take().expect("piped"));
        InteractiveProcess { child, what, out, errors }
    }

    /// Returns the next line of standard output.
    ///
    /// # Panics
    /// There is no line within a minute.
    #[track_caller]
    pub fn line(&self) -> String {
        self.next(&self.out)
    }

    /// Returns all further lines until the program closes its standard output.
    ///
    /// # Panics
    /// There is no line for a minute.
    #[track_caller]
    pub fn remaining_lines(&self) -> Vec<String> {
        let mut rest = Vec::new();
        loop {
            match self.out.recv_timeout(TIMEOUT) {
                Ok(line) => rest.push(line),
                Err(RecvTimeoutError::Disconnected) => return rest,
                Err(RecvTimeoutError::Timeout) => panic!("{} goes on behind {rest:?}", self.what),
            }
        }
    }

    /// Returns the next line of standard error.
    ///
    /// # Panics
    /// There is no line within a minute.
    #[track_caller]
    pub fn error(&self) -> String {
        self.next(&self.errors)
    }

    #[track_caller]
    fn next(&self, lines: &Receiver<String>) -> String {
        let line = lines.recv_timeout(TIMEOUT);
        line.unwrap_or_else(|e| {
            let rest: Vec<String> = self.errors.try_iter().collect();
            panic!("{}: no line more ({e}); on standard error: {rest:?}", self.what)
        })
    }

    /// Reads standard error up to a line with these words. Returns false if the program ends first.
    ///
    /// # Panics
    /// There is no line for a minute.
    #[track_caller]
    pub fn logs(&self, words: &str) -> bool {
        loop {
            match self.errors.recv_timeout(TIMEOUT) {
                Ok(line) if line.contains(words) => return true,
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => return false,
                Err(RecvTimeoutError::Timeout) => panic!("{} does not log {words:?}", self.what),
            }
        }
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the program.
    ///
    /// # Panics
    /// The program has ended.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        assert!(signal::send(self.child.id(), signal), "{} runs", self.what);
    }

    /// Waits for the end, and returns the exit code and the rest of standard error.
    ///
    /// # Panics
    /// The program has not ended within a minute.
    #[track_caller]
    pub fn end(mut self) -> (Option<i32>, String) {
        let begun = Instant::now();
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("our own child") {
                break status;
            }
            assert!(begun.elapsed() < TIMEOUT, "{} does not end", self.what);
            std::thread::sleep(Duration::from_millis(5));
        };
        (status.code(), self.errors.iter().map(|line| line + "\n").collect())
    }
}

impl Drop for InteractiveProcess {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads the lines of a stream in a thread, which ends with the stream.
fn lines(stream: impl Read + Send + 'static) -> Receiver<String> {
    let (say, lines) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if say.send(line).is_err() {
                return;
            }
        }
    });
    lines
}
