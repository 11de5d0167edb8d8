//! A queue of log lines for one output, and the thread that writes them.
//!
//! # Invariants
//!
//! - The queue's mutex is never held during a write, so a thread that logs never waits for one.
//! - A full queue drops its oldest lines. The newest may be the last before an exit, and give the
//!   reason for it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstay_env_os::threads;
use parking_lot::{Condvar, Mutex};
use tracing::Level;

use crate::line::{self, EventFields};
use crate::sink::Sink;
use crate::{LogLineFormat, now_micros};

/// A flush gives up on an output that accepts no line for this long.
const FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two reports of dropped lines, while the output remains too slow.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Memory used by a queued line in addition to its text.
const LINE_OVERHEAD_BYTES: usize = 64;

static DROPPED_LINE_COUNT: AtomicU64 = AtomicU64::new(0);

/// Returns how many lines were dropped because an output was too slow or returned an error. A line
/// counts once for each output that missed it.
pub fn dropped_line_count() -> u64 {
    DROPPED_LINE_COUNT.load(Ordering::Relaxed)
}

/// A formatted line. Clones share the text.
#[derive(Clone)]
pub(crate) struct QueuedLine {
    pub(crate) text: Arc<str>,
    pub(crate) level: Level,
    pub(crate) unix_micros: i64,
}

impl QueuedLine {
    fn memory_bytes(&self) -> usize {
        self.text.len() + LINE_OVERHEAD_BYTES
    }
}

/// The lines that wait for one output.
pub(crate) struct OutputQueue {
    bytes_max: usize,
    state: Mutex<QueueState>,
    line_queued: Condvar,
    write_finished: Condvar,
}

/// Lines are numbered from 1, in the order in which they were queued.
struct QueueState {
    lines: VecDeque<QueuedLine>,
    bytes: usize,
    last_queued_number: u64,
    /// All lines up to this one have been written or dropped.
    last_finished_number: u64,
    last_finished_at: Instant,
}

/// A line that has been taken from the queue.
struct NextLine {
    line: QueuedLine,
    number: u64,
    is_last_in_queue: bool,
}

impl OutputQueue {
    /// Creates a queue of at most `bytes_max`, and starts a thread that writes it to `sink` for the
    /// rest of the process's life.
    pub(crate) fn start(
        sink: Sink,
        format: LogLineFormat,
        bytes_max: usize,
    ) -> io::Result<Arc<OutputQueue>> {
        let state = QueueState {
            lines: VecDeque::new(),
            bytes: 0,
            last_queued_number: 0,
            last_finished_number: 0,
            last_finished_at: Instant::now(),
        };
        let queue = Arc::new(OutputQueue {
            bytes_max,
            state: Mutex::new(state),
            line_queued: Condvar::new(),
            write_finished: Condvar::new(),
        });

        let writer = OutputWriter {
            queue: Arc::clone(&queue),
            sink,
            format,
            unreported_count: 0,
            reported_at: None,
        };
        threads::spawn("log-output", move || writer.run())?;
        Ok(queue)
    }

    /// Queues a line, and drops older ones if that is necessary to make room.
    pub(crate) fn push(&self, line: QueuedLine) {
        let mut state = self.state.lock();
        state.bytes += line.memory_bytes();
        while state.bytes > self.bytes_max
            && let Some(oldest_line) = state.lines.pop_front()
        {
            state.bytes -= oldest_line.memory_bytes();
            DROPPED_LINE_COUNT.fetch_add(1, Ordering::Relaxed);
        }

        state.lines.push_back(line);
        state.last_queued_number += 1;
        drop(state);
        self.line_queued.notify_one();
    }

    /// Waits until the lines that are queued now have been written. Gives up once `timeout` has
    /// passed since `start`, or earlier if the output hangs.
    pub(crate) fn flush(&self, start: Instant, timeout: Duration) {
        let mut state = self.state.lock();
        let last_number = state.last_queued_number;
        while state.last_finished_number < last_number {
            let stall_deadline = state.last_finished_at.max(start) + FLUSH_STALL_TIMEOUT;
            let deadline = stall_deadline.min(start + timeout);
            if Instant::now() >= deadline {
                return;
            }
            self.write_finished.wait_until(&mut state, deadline);
        }
    }

    /// Takes the oldest line. Blocks until there is one.
    fn pop(&self) -> NextLine {
        let mut state = self.state.lock();
        self.line_queued.wait_while(&mut state, |state| state.lines.is_empty());
        let line = state.lines.pop_front().expect("the queue is not empty");
        state.bytes -= line.memory_bytes();

        let number = state.last_queued_number - state.lines.len() as u64;
        NextLine { line, number, is_last_in_queue: state.lines.is_empty() }
    }

    fn mark_finished(&self, number: u64) {
        let mut state = self.state.lock();
        state.last_finished_number = number;
        state.last_finished_at = Instant::now();
        drop(state);
        self.write_finished.notify_all();
    }
}

/// The state of the thread that writes one output.
struct OutputWriter {
    queue: Arc<OutputQueue>,
    sink: Sink,
    format: LogLineFormat,
    /// Number of dropped lines that the output has not been told about.
    unreported_count: u64,
    reported_at: Option<Instant>,
}

impl OutputWriter {
    fn run(mut self) {
        let mut expected_number = 1;
        loop {
            let NextLine { line, number, is_last_in_queue } = self.queue.pop();
            self.unreported_count += number - expected_number;
            expected_number = number + 1;

            let is_report_due = is_last_in_queue
                || self.reported_at.is_none_or(|time| time.elapsed() >= REPORT_INTERVAL);
            if self.unreported_count > 0 && is_report_due {
                self.report_dropped_lines();
            }

            if self.sink.write(&line.text, line.level, line.unix_micros).is_err() {
                self.unreported_count += 1;
                DROPPED_LINE_COUNT.fetch_add(1, Ordering::Relaxed);
            }
            self.queue.mark_finished(number);
        }
    }

    /// Writes the number of dropped lines to this output alone, whatever the log level is.
    fn report_dropped_lines(&mut self) {
        let fields = EventFields {
            message: "dropped log lines, because this output was too slow or failed".to_owned(),
            json_fields: format!(",\"dropped-lines\":{}", self.unreported_count),
        };
        let caller = concat!("logging/queue.rs:", line!());
        let now = now_micros();
        let mut report = String::new();
        line::render(&mut report, self.format, Level::WARN, caller, &fields, now);

        if self.sink.write(&report, Level::WARN, now).is_ok() {
            self.unreported_count = 0;
            self.reported_at = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests;
