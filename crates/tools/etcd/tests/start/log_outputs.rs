//! Tests of a member whose log output hangs.

use std::io::{self, PipeReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;

use super::http::{get, get_status};
use super::process::{Process, TestDir, find_log_line, member_command};

/// Starts a member that logs to standard output and standard error. The first is a pipe that is
/// full from the start, and whose other end is returned.
fn start_member_with_full_pipe(directory: &TestDir) -> (Process, PipeReader) {
    let (reader, mut writer) = io::pipe().expect("the pipe is created");
    fcntl_setfl(&writer, OFlags::NONBLOCK).expect("the pipe becomes non-blocking");
    while writer.write(b"\n").is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).expect("the pipe becomes blocking");

    let mut command = member_command(directory);
    command.args(["--log-outputs=stdout,stderr", "--log-level=debug"]).stdout(writer);
    (Process::start(command), reader)
}

#[test]
fn member_serves_and_exits_while_one_log_output_hangs() {
    let directory = TestDir::new();
    let (member, _unread_pipe) = start_member_with_full_pipe(&directory);

    let url = member.wait_for_client_url();
    assert_eq!(get_status(&url, "/health"), 200);
    let (_, metrics) = get(&url, "/metrics");
    assert!(metrics.contains("\nmainstay_log_lines_dropped_total 0\n"), "{metrics}");

    assert!(find_log_line(&member.stop(), "closed etcd server").is_some());
}

#[test]
fn output_that_recovers_during_exit_gets_every_line() {
    let directory = TestDir::new();
    let (member, pipe) = start_member_with_full_pipe(&directory);
    member.wait_until_ready();
    member.signal(Signal::TERM);
    member.wait_for_log("closed etcd server");

    let stdout = io::read_to_string(pipe).expect("the pipe is read");
    let (status, stderr_lines) = member.wait_for_exit();
    assert_eq!(status.signal(), Some(15));
    assert_eq!(stdout.trim_start().lines().collect::<Vec<_>>(), stderr_lines);
}
