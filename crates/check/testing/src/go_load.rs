//! A light load through etcd's Go client, which shows what that client's users notice of a fault.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use crate::lock::lock_across_tests;
use crate::workspace_binaries::build_directory;

const SOURCE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../end-to-end/go/faultload");

/// The running load. Each client sends 20 requests per second. The process is killed on drop.
pub struct GoLoad {
    process: Child,
    output: BufReader<ChildStdout>,
}

/// What one client of a [`GoLoad`] has noticed.
#[derive(Clone, Debug, Default, serde::Deserialize)]
pub struct GoClientReport {
    /// The number of requests, including failed ones.
    pub requests: u64,
    /// The number of failed requests, by error message.
    pub errors: BTreeMap<String, u64>,
    /// The duration of the slowest successful request, including the client's retries.
    pub slowest_success_secs: f64,
    /// The longest time for which one of the watches had no event.
    pub longest_watch_silence_secs: f64,
    /// How often the client gave up a watch. kube-apiserver would then list again.
    pub closed_watches: u64,
    /// The number of leases that the client gave up, of one per endpoint. Their TTL is 10 s.
    pub lost_leases: u64,
    /// The number of failed writes that no watcher saw until after their failure.
    pub late_writes: u64,
    /// The number of writes that were executed more than once.
    pub repeated_writes: u64,
}

impl GoClientReport {
    /// Returns the number of failed requests.
    pub fn failures(&self) -> u64 {
        self.errors.values().sum()
    }
}

impl GoLoad {
    /// Compiles the program unless it is up to date, and returns its path.
    ///
    /// # Errors
    /// Fails if Go is missing, or the build fails.
    pub fn build() -> io::Result<PathBuf> {
        let path = build_directory()?.join("faultload");
        let _lock = lock_across_tests("faultload");
        let mut go = Command::new("go");
        go.args(["build", "-buildvcs=false", "-o"]).arg(&path).current_dir(SOURCE_DIR);
        let output = go.output().map_err(|error| {
            io::Error::other(format!("cannot run go: {error}; install Go 1.27 or later"))
        })?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        Ok(path)
    }

    /// Starts one client for each comma-separated list of endpoints, and waits until all are
    /// sending requests. `deadline` applies to each request.
    ///
    /// # Errors
    /// Fails if the program cannot be built, or exits.
    pub fn start(clients: &[String], deadline: Duration) -> io::Result<GoLoad> {
        let mut command = Command::new(GoLoad::build()?);
        command.arg(format!("-deadline={}ms", deadline.as_millis())).args(clients);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(process.stdout.take().expect("the output is piped"));

        let mut load = GoLoad { process, output };
        load.read_line()?;
        Ok(load)
    }

    /// Waits for the requests that have started, and returns the clients' reports in order.
    ///
    /// # Errors
    /// Fails if the program has exited.
    pub fn stop(mut self) -> io::Result<Vec<GoClientReport>> {
        drop(self.process.stdin.take());
        Ok(serde_json::from_str(&self.read_line()?)?)
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.output.read_line(&mut line)? {
            0 => Err(io::Error::other("the Go load has exited")),
            _ => Ok(line),
        }
    }
}

impl Drop for GoLoad {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
