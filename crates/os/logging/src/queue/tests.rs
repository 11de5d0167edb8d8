//! Tests for outputs that are slow, hang or fail, and for the lines that are queued at an exit.

use std::io::{BufRead as _, BufReader, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstay_testing::signal::{self, Signal};
use mainstay_testing::{TIMEOUT, until, until_some};
use tracing::level_filters::LevelFilter;

use super::*;
use crate::server_log::LogOutput;
use crate::sink::Sink;
use crate::{LogDestination, LogLineFormat, Logger, LoggerSettings, Outputs};

/// An output in memory. Clones share their state.
#[derive(Clone, Default)]
struct FakeOutput {
    /// Writes block while a test holds this lock.
    gate: Arc<Mutex<()>>,
    is_failing: Arc<AtomicBool>,
    started_write_count: Arc<AtomicU64>,
    lines: Arc<Mutex<Vec<String>>>,
}

impl FakeOutput {
    fn start_queue(&self, bytes_max: usize) -> Arc<OutputQueue> {
        let sink = Sink::Writer(Box::new(self.clone()));
        let output = LogOutput { sink, format: LogLineFormat::Json };
        Arc::new(OutputQueue::start("fake", output, bytes_max).unwrap())
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().clone()
    }
}

impl Write for FakeOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.started_write_count.fetch_add(1, Ordering::SeqCst);
        let _gate = self.gate.lock();
        if self.is_failing.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.lines.lock().push(String::from_utf8(bytes.to_vec()).unwrap());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn push(queue: &OutputQueue, text: &str) {
    queue.push(QueuedLine { text: text.into(), level: Level::INFO, unix_micros: 0 });
}

fn parse_dropped_count(report: &str) -> u64 {
    let report: serde_json::Value = serde_json::from_str(report).unwrap();
    report["dropped-lines"].as_u64().unwrap()
}

#[test]
fn hung_output_delays_neither_caller_nor_other_output_and_catches_up_in_order() {
    let hung_output = FakeOutput::default();
    let healthy_output = FakeOutput::default();
    let queues = vec![hung_output.start_queue(1 << 20), healthy_output.start_queue(1 << 20)];
    let outputs = Outputs::Queued(Mutex::new(queues));
    let logger = Logger::new(LevelFilter::INFO, LogLineFormat::Json, outputs);

    let hang = hung_output.gate.lock();
    tracing::subscriber::with_default(logger, || {
        for number in 0..50 {
            tracing::info!(number, "line");
        }
    });
    until("the healthy output has all lines", || healthy_output.lines().len() == 50);
    assert!(hung_output.lines().is_empty());

    drop(hang);
    until("the other output has caught up", || hung_output.lines() == healthy_output.lines());
    for (number, line) in hung_output.lines().iter().enumerate() {
        assert!(line.ends_with(&format!("\"number\":{number}}}\n")), "{line}");
    }
}

#[test]
fn full_queue_drops_oldest_lines_and_reports_them_once() {
    let output = FakeOutput::default();
    let queue = output.start_queue(3 * (1 + LINE_OVERHEAD_BYTES));

    let hang = output.gate.lock();
    push(&queue, "a");
    until("the first write hangs", || output.started_write_count.load(Ordering::SeqCst) == 1);
    for text in ["b", "c", "d", "e", "f"] {
        push(&queue, text);
    }
    assert_eq!(queue.counts().lost, 2);

    drop(hang);
    until("the last line is written", || output.lines().last().is_some_and(|line| line == "f"));
    let mut lines = output.lines();
    assert_eq!(parse_dropped_count(&lines.remove(1)), 2);
    assert_eq!(lines, ["a", "d", "e", "f"]);
}

#[test]
fn line_larger_than_queue_is_written() {
    let output = FakeOutput::default();
    push(&output.start_queue(1), "large");
    until("the line is written", || output.lines() == ["large"]);
}

#[test]
fn failed_writes_are_reported_when_output_recovers() {
    let output = FakeOutput::default();
    let queue = output.start_queue(1 << 20);

    output.is_failing.store(true, Ordering::SeqCst);
    push(&queue, "a");
    push(&queue, "b");
    until("both writes have failed", || queue.counts().lost == 2);

    output.is_failing.store(false, Ordering::SeqCst);
    push(&queue, "c");
    until("the output has two lines", || output.lines().len() == 2);
    assert_eq!(parse_dropped_count(&output.lines()[0]), 2);
    assert_eq!(output.lines()[1], "c");
}

#[test]
fn abandoned_lines_are_counted_once_and_written_if_output_recovers() {
    let output = FakeOutput::default();
    let queue = output.start_queue(2 * (1 + LINE_OVERHEAD_BYTES));
    let shared = queue.shared();

    let hang = output.gate.lock();
    push(&queue, "a");
    until("the first write hangs", || output.started_write_count.load(Ordering::SeqCst) == 1);
    for text in ["b", "c", "d"] {
        push(&queue, text);
    }
    assert!(!shared.flush(Instant::now(), Duration::ZERO));
    assert_eq!((shared.abandon(), shared.take_unreported_count()), (3, 1));
    assert_eq!((shared.abandon(), shared.take_unreported_count()), (0, 0));

    drop(hang);
    until("the remaining lines are written", || output.lines() == ["a", "c", "d"]);
}

/// Tells a copy of the test binary to act as a server, and how to end.
const ENDING_VARIABLE: &str = "LOGGING_TEST_ENDING";
const SERVER_LINE_COUNT: usize = 90;

/// Logs far more than a pipe holds, and then panics or waits for a signal.
fn run_server(ending: &str) -> ! {
    mainstay_env_os::exit_on_panic();
    mainstay_env_os::prepare_process();
    if ending == "panic with hung queue" {
        panic_with_hung_queue();
    }

    crate::init_for_server(&LoggerSettings::default()).unwrap();
    for _ in 0..SERVER_LINE_COUNT {
        tracing::info!(padding = "x".repeat(50_000), "queued line");
    }
    io::stdout().write_all(b"\nlogged\n").unwrap();

    assert_ne!(ending, "panic", "on purpose");
    std::thread::sleep(TIMEOUT);
    panic!("no signal arrived");
}

/// Panics while two lines wait in a queue outside the server's log, which is not standard error.
fn panic_with_hung_queue() -> ! {
    let outputs = vec![LogDestination::File("/dev/null".into())];
    crate::init_for_server(&LoggerSettings { outputs, ..LoggerSettings::default() }).unwrap();

    let output = FakeOutput::default();
    let queue = output.start_queue(1 << 20);
    let _hang = output.gate.lock();
    push(&queue, "a");
    push(&queue, "b");
    io::stdout().write_all(b"\nlogged\n").unwrap();
    panic!("on purpose");
}

/// Runs the current test again as a server, and returns once that has queued its lines. In the
/// server, this function does not return.
fn spawn_server(ending: &str) -> Child {
    if let Ok(ending) = std::env::var(ENDING_VARIABLE) {
        run_server(&ending);
    }

    let test_name = std::thread::current().name().unwrap().to_owned();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "--nocapture", &test_name]).env(ENDING_VARIABLE, ending);
    let mut server = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    let mut stdout_lines = BufReader::new(server.stdout.as_mut().unwrap()).lines();
    assert!(stdout_lines.any(|line| line.unwrap() == "logged"));
    server
}

#[test]
fn queued_lines_are_written_before_panic_message() {
    let output = spawn_server("panic").wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(2));

    let stderr = String::from_utf8(output.stderr).unwrap();
    let (log, _) = stderr.split_once("on purpose").unwrap();
    assert_eq!(log.matches("queued line").count(), SERVER_LINE_COUNT);
}

#[test]
fn queued_lines_are_written_before_signal_ends_process() {
    for (signal, expected_code, expected_signal) in
        [(Signal::QUIT, Some(2), None), (Signal::TERM, None, Some(15))]
    {
        let server = spawn_server("signal");
        assert!(signal::send(server.id(), signal));

        let output = server.wait_with_output().unwrap();
        assert_eq!(output.status.code(), expected_code);
        assert_eq!(output.status.signal(), expected_signal);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(stderr.matches("queued line").count(), SERVER_LINE_COUNT);
        assert!(!stderr.contains("no signal arrived"));
    }
}

#[test]
fn panic_ends_process_although_standard_error_hangs() {
    let mut server = spawn_server("panic");
    let status = until_some("the server exits", || server.try_wait().unwrap());
    assert_eq!(status.code(), Some(2));
}

#[test]
fn panic_reports_lines_of_any_hung_queue_on_standard_error() {
    let output = spawn_server("panic with hung queue").wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(stderr.matches(r#""output":"fake","lost-lines":2}"#).count(), 1, "{stderr}");
}
