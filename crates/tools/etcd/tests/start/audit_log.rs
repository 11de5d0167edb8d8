//! Tests of a member that exits while its audit log hangs.

use std::fs::File;
use std::io::{self, Write as _};
use std::process::{Command, Stdio};

use mainstay_testing::http::TestHttpClient;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;

use super::process::{Process, TIMEOUT, TestDir, find_log_line, member_flags};

const PUT_COUNT: usize = 20;
const LOSS_MESSAGE: &str = "gave up on log lines";

/// Starts a member whose audit log is a pipe that is full from the start, and returns the other
/// end of that pipe. The member's own log goes to standard error.
fn start_member_with_hung_audit_log(directory: &TestDir) -> (Process, File) {
    let path = directory.file_path("audit.log");
    assert!(Command::new("mkfifo").arg(&path).status().expect("mkfifo runs").success());
    let mut filler = File::options().read(true).write(true).open(&path).expect("the pipe opens");
    fcntl_setfl(&filler, OFlags::NONBLOCK).expect("the pipe becomes non-blocking");
    while filler.write(b"\n").is_ok() {}
    let reader = File::open(&path).expect("the pipe opens");

    // A member keeps ignoring the signals that its parent ignores, such as `HUP` under `nohup`.
    let mut command = Command::new("env");
    command.env_clear().envs(mainstay_testing::jitter_env_vars()).stdin(Stdio::null());
    command.arg("--default-signal=HUP,INT,QUIT");
    command.arg(env!("CARGO_BIN_EXE_etcd")).args(member_flags(directory));
    command.arg(format!("--audit-log-path={path}"));
    let member = Process::start(command);
    member.wait_until_ready();
    (member, reader)
}

/// Returns whether a put was acknowledged.
fn try_put(url: &str) -> bool {
    let client = TestHttpClient::tcp(url.trim_start_matches("http://"), TIMEOUT);
    let response = client.request_once("POST", "/v3/kv/put", &[], br#"{"key":"YQ=="}"#);
    response.is_ok_and(|response| response.status == 200)
}

/// Sends `signal` to a member that has acknowledged [`PUT_COUNT`] puts.
fn put_and_signal(member: &Process, signal: Signal) {
    let url = member.wait_for_client_url();
    for _ in 0..PUT_COUNT {
        assert!(try_put(&url));
    }
    member.signal(signal);
}

/// Sends puts until one fails, and returns the number of those that were acknowledged.
fn put_until_failure(url: &str) -> usize {
    std::iter::repeat_with(|| try_put(url)).take_while(|is_acknowledged| *is_acknowledged).count()
}

#[test]
fn exit_reports_records_that_hung_audit_log_has_not_accepted() {
    let check_signal = |signal| {
        let directory = TestDir::new();
        let (member, _unread_pipe) = start_member_with_hung_audit_log(&directory);
        put_and_signal(&member, signal);

        let (_, lines) = member.wait_for_exit();
        let report = find_log_line(&lines, LOSS_MESSAGE).expect("the loss is reported");
        assert_eq!(report["output"], "audit log");
        assert_eq!(report["lost-lines"], PUT_COUNT);
        assert_eq!(lines.iter().filter(|line| line.contains(LOSS_MESSAGE)).count(), 1);
    };

    // Each member waits for its audit log before it gives up, so run them side by side.
    std::thread::scope(|scope| {
        for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT] {
            scope.spawn(move || check_signal(signal));
        }
    });
}

/// The member keeps running while it waits for its audit log, and a client keeps writing.
#[test]
fn audit_log_that_recovers_after_fatal_signal_gets_every_acknowledged_call() {
    let directory = TestDir::new();
    let (member, pipe) = start_member_with_hung_audit_log(&directory);
    let url = member.wait_for_client_url();
    put_and_signal(&member, Signal::HUP);

    let client = std::thread::spawn(move || put_until_failure(&url));
    let records = io::read_to_string(pipe).expect("the pipe is read");
    let acknowledged_count = PUT_COUNT + client.join().expect("the client does not panic");

    // On a very busy machine, the member may give up before the pipe is read.
    let (_, lines) = member.wait_for_exit();
    let report = find_log_line(&lines, LOSS_MESSAGE);
    let lost_count = report.map_or(0, |report| report["lost-lines"].as_u64().expect("a number"));
    let recorded_count = records.matches("KV/Put").count();
    assert!(
        recorded_count + lost_count as usize >= acknowledged_count,
        "{recorded_count} recorded and {lost_count} lost of {acknowledged_count}"
    );
}
