//! Helpers that run a process under test and collect its log lines and exit status.

use std::fs::File;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use mainstay_testing::EtcdProcess;
use mainstay_testing::signal::{self, Signal};
use serde_json::Value as Json;

pub(crate) use mainstay_testing::TIMEOUT;

/// A temporary directory that is removed if the test passes.
pub(crate) struct TestDir(mainstay_testing::TestDirectory);

impl TestDir {
    pub(crate) fn new() -> TestDir {
        TestDir(mainstay_testing::TestDirectory::new("start"))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the path of `name` in this directory as a string.
    pub(crate) fn file_path(&self, name: &str) -> String {
        self.path().join(name).to_str().expect("a temporary path is UTF-8").to_owned()
    }

    /// Creates a file in this directory, and returns its path.
    pub(crate) fn write(&self, name: &str, contents: &str) -> String {
        std::fs::write(self.path().join(name), contents).expect("the directory is writable");
        self.file_path(name)
    }
}

/// Returns a command that runs the binary under test.
pub(crate) fn etcd_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    command.env_clear().envs(mainstay_testing::jitter_env_vars()).stdin(Stdio::null());
    command
}

/// Returns a command that runs the binary under test with [`member_flags`].
pub(crate) fn member_command(directory: &TestDir) -> Command {
    let mut command = etcd_command();
    command.args(member_flags(directory));
    command
}

/// Returns the flags for a member that listens on ephemeral ports and stores data in `directory`.
pub(crate) fn member_flags(directory: &TestDir) -> Vec<String> {
    let mut flags =
        vec!["--name=m1".to_owned(), format!("--data-dir={}", directory.file_path("data"))];
    flags.extend(ephemeral_port_flags());
    flags
}

/// Returns flags that let the OS choose the client and peer ports.
pub(crate) fn ephemeral_port_flags() -> Vec<String> {
    [
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]
    .map(str::to_owned)
    .to_vec()
}

/// Returns whether a line is a warning that any member may log on a slow machine.
pub(crate) fn is_slowness_warning(line: &str) -> bool {
    line.contains("slow fdatasync") || line.contains("took too long")
}

/// An [`EtcdProcess`] with helpers that parse its JSON log.
pub(crate) struct Process {
    etcd: EtcdProcess,
}

impl Process {
    /// Starts `command` and collects what it writes to standard error.
    pub(crate) fn start(command: Command) -> Process {
        Process { etcd: EtcdProcess::spawn(command) }
    }

    /// Starts `command` with a terminal as its standard output and error.
    pub(crate) fn start_on_terminal(mut command: Command) -> Process {
        use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

        let pty_master =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal is available");
        grantpt(&pty_master).expect("grantpt succeeds");
        unlockpt(&pty_master).expect("unlockpt succeeds");
        let pty_name = ptsname(&pty_master, Vec::new()).expect("the terminal has a name");
        let pty_path = pty_name.to_str().expect("the terminal's name is ASCII");

        let open_terminal =
            || File::options().read(true).write(true).open(pty_path).expect("the terminal opens");
        command.stdout(open_terminal()).stderr(open_terminal());
        Process { etcd: EtcdProcess::spawn_with_log_stream(command, File::from(pty_master)) }
    }

    fn log_lines(&self) -> Vec<String> {
        self.etcd.log().lines().map(str::to_owned).collect()
    }

    /// Waits until `find` returns a value for the output so far. Panics if the process exits or
    /// the wait times out.
    pub(crate) fn wait_for<T>(
        &self,
        description: &str,
        find: impl Fn(&[String]) -> Option<T>,
    ) -> T {
        self.etcd.wait_for(description, || find(&self.log_lines()))
    }

    /// Waits for a log line with `substring` in its message.
    pub(crate) fn wait_for_log(&self, substring: &str) -> Json {
        self.wait_for(substring, |lines| find_log_line(lines, substring))
    }

    /// Waits until the member is ready, and returns the listener URLs that it logged under `key`.
    pub(crate) fn wait_for_urls(&self, key: &str) -> Vec<String> {
        self.wait_for_log("ready to serve client requests");
        let line = self.wait_for_log("now serving peer/client/metrics");
        let urls = line[key].as_array().unwrap_or_else(|| panic!("no {key} in {line}"));
        urls.iter().map(|url| url.as_str().expect("the value is a URL").to_owned()).collect()
    }

    /// Waits until the member is ready, and returns its first client URL.
    pub(crate) fn wait_for_client_url(&self) -> String {
        self.wait_for_urls("listen-client-urls").remove(0)
    }

    /// Waits until the member is ready to serve clients.
    pub(crate) fn wait_until_ready(&self) {
        self.wait_for_client_url();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.etcd.signal(signal);
    }

    /// Signals this process's only child. This is needed under `unshare`, which forwards its
    /// child's exit code but not signals.
    pub(crate) fn signal_only_child(&self, signal: Signal) {
        let children_path = format!("/proc/{0}/task/{0}/children", self.etcd.pid());
        let children = std::fs::read_to_string(children_path).expect("/proc lists the children");
        let pid = children.trim().parse().expect("there is exactly one child");
        assert!(signal::send(pid, signal), "the child has exited");
    }

    /// Waits for the process to exit, and returns its exit status and output.
    pub(crate) fn wait_for_exit(self) -> (ExitStatus, Vec<String>) {
        let status = self.etcd.wait_for_exit();
        (status, self.log_lines())
    }

    /// Sends SIGTERM, asserts that it terminated the process, and returns the output.
    pub(crate) fn stop(self) -> Vec<String> {
        self.signal(Signal::TERM);
        let (status, lines) = self.wait_for_exit();
        assert_eq!(status.signal(), Some(15), "{status}: {lines:#?}");
        lines
    }
}

/// Returns the first JSON log line whose message contains `substring`.
pub(crate) fn find_log_line(lines: &[String], substring: &str) -> Option<Json> {
    lines
        .iter()
        .filter_map(|line| serde_json::from_str::<Json>(line).ok())
        .find(|line| line["msg"].as_str().is_some_and(|msg| msg.contains(substring)))
}

/// The result of [`run_to_exit`].
pub(crate) struct ProcessOutput {
    /// The exit code, or -1 if a signal killed the process.
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs a command that is expected to exit on its own.
pub(crate) fn run_to_exit(mut command: Command) -> ProcessOutput {
    let (stdout_pipe, stdout_writer) = std::io::pipe().expect("the pipe is created");
    command.stdout(stdout_writer);
    let process = Process::start(command);
    let reader = std::thread::spawn(move || std::io::read_to_string(stdout_pipe));

    let (status, lines) = process.wait_for_exit();
    let stdout = reader.join().expect("the reader does not panic").expect("stdout is UTF-8");
    ProcessOutput { code: status.code().unwrap_or(-1), stdout, stderr: lines.join("\n") }
}
