//! A program under test: its directory, arguments, log lines and exit status.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

pub(crate) use mainstay_testing::TIMEOUT;

/// A fresh directory, removed at the end of a test that passes.
pub(crate) struct Directory(mainstay_testing::Directory);

impl Directory {
    pub(crate) fn new() -> Directory {
        Directory(mainstay_testing::Directory::new("start"))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the path of `name` in the directory, as text.
    pub(crate) fn at(&self, name: &str) -> String {
        self.path().join(name).to_str().expect("a temporary path is UTF-8").to_owned()
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> String {
        std::fs::write(self.path().join(name), text).expect("the directory takes files");
        self.at(name)
    }
}

/// Returns a command that runs the binary under test.
pub(crate) fn ours() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    command.env_clear().envs(mainstay_testing::jitter_variables()).stdin(Stdio::null());
    command
}

/// Flags of a member that listens on free ports, with its data in `directory`.
pub(crate) fn member_flags(directory: &Directory) -> Vec<String> {
    let mut flags = vec!["--name=m1".to_owned(), format!("--data-dir={}", directory.at("data"))];
    flags.extend(any_ports());
    flags
}

/// Flags that listen on any port.
pub(crate) fn any_ports() -> Vec<String> {
    [
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]
    .map(str::to_owned)
    .to_vec()
}

/// Returns whether a line is a warning that any member may log on a slow machine.
pub(crate) fn warns_of_slowness(line: &str) -> bool {
    line.contains("slow fdatasync") || line.contains("took too long")
}

#[derive(Default)]
struct Output {
    lines: Vec<String>,
    /// The stream has ended: no lines will follow.
    closed: bool,
}

/// A running program whose lines are collected as they come.
pub(crate) struct Program {
    child: Child,
    output: Arc<(Mutex<Output>, Condvar)>,
}

impl Program {
    /// Starts `command` and collects what it writes to standard error.
    pub(crate) fn start(mut command: Command) -> Program {
        command.stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let stream = child.stderr.take().expect("it is piped");
        Program { child, output: collect(stream) }
    }

    /// Starts `command` with a terminal as its standard output and error.
    pub(crate) fn start_on_terminal(mut command: Command) -> Program {
        use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
        let ours = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&ours).expect("a terminal that we may use");
        unlockpt(&ours).expect("a terminal that opens");
        let name = ptsname(&ours, Vec::new()).expect("the terminal has a name");
        let name = name.to_str().expect("its name is ASCII").to_owned();
        let open = || File::options().read(true).write(true).open(&name).expect("it opens");
        command.stdout(open()).stderr(open());
        let child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        // The terminal ends only when our copies of the child's side are closed.
        drop(command);
        Program { child, output: collect(File::from(ours)) }
    }

    /// Waits until `found` returns a value for the lines so far.
    pub(crate) fn wait<T>(&self, what: &str, found: impl Fn(&[String]) -> Option<T>) -> T {
        let (told, changed) = &*self.output;
        let deadline = Instant::now() + TIMEOUT;
        let mut told = told.lock().expect("no reader panics");
        loop {
            if let Some(found) = found(&told.lines) {
                return found;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let lines = told.lines.join("\n");
            assert!(!told.closed && !left.is_zero(), "no {what} in\n{lines}");
            told = changed.wait_timeout(told, left).expect("no reader panics").0;
        }
    }

    /// Waits for a log line with `part` in its message.
    pub(crate) fn wait_line(&self, part: &str) -> Json {
        self.wait(part, |lines| line_with(lines, part))
    }

    /// Waits until the member serves, and returns the URLs under `key` of the line that lists them.
    pub(crate) fn serving(&self, key: &str) -> Vec<String> {
        self.wait_line("ready to serve client requests");
        let line = self.wait_line("now serving peer/client/metrics");
        let urls = line[key].as_array().unwrap_or_else(|| panic!("no {key} in {line}"));
        urls.iter().map(|url| url.as_str().expect("a URL").to_owned()).collect()
    }

    /// Waits until the member serves, and returns its first client URL.
    pub(crate) fn client_url(&self) -> String {
        self.serving("listen-client-urls").remove(0)
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("our own child");
    }

    /// Waits until the program ends, and returns its status and all of its lines.
    pub(crate) fn end(mut self) -> (ExitStatus, Vec<String>) {
        let deadline = Instant::now() + TIMEOUT;
        let (told, changed) = &*self.output;
        let mut told = told.lock().expect("no reader panics");
        while !told.closed {
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(!left.is_zero(), "no end; it said\n{}", told.lines.join("\n"));
            told = changed.wait_timeout(told, left).expect("no reader panics").0;
        }
        let status = self.child.wait().expect("our own child");
        (status, told.lines.clone())
    }

    /// Sends SIGTERM, and checks that the program ended by this signal.
    pub(crate) fn stop(self) -> Vec<String> {
        self.signal(Signal::TERM);
        let (status, lines) = self.end();
        assert_eq!(status.signal(), Some(15), "{status}: {lines:#?}");
        lines
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The child may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn collect(stream: impl Read + Send + 'static) -> Arc<(Mutex<Output>, Condvar)> {
    let told = Arc::new((Mutex::new(Output::default()), Condvar::new()));
    let shared = Arc::clone(&told);
    std::thread::spawn(move || {
        let (told, changed) = &*shared;
        // A terminal whose last writer has closed returns an error instead of an end.
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            told.lock().expect("no test panics holding it").lines.push(line);
            changed.notify_all();
        }
        told.lock().expect("no test panics holding it").closed = true;
        changed.notify_all();
    });
    told
}

/// The first line with `part` in its message.
pub(crate) fn line_with(lines: &[String], part: &str) -> Option<Json> {
    lines
        .iter()
        .filter_map(|line| serde_json::from_str::<Json>(line).ok())
        .find(|line| line["msg"].as_str().is_some_and(|msg| msg.contains(part)))
}

/// Runs a command that ends by itself: exit code, standard output, standard error.
pub(crate) fn outcome(mut command: Command) -> (i32, String, String) {
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut program = Program::start(command);
    let mut stdout = program.child.stdout.take().expect("it is piped");
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        stdout.read_to_string(&mut text).map(|_| text)
    });
    let (status, lines) = program.end();
    let stdout = reader.join().expect("no panic in it").expect("etcd speaks UTF-8");
    (status.code().unwrap_or(-1), stdout, lines.join("\n"))
}
