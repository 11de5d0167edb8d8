//! The outputs of a server's own log, each behind a queue.

use std::io;
use std::panic::Location;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use mainstay_types::limits::LOG_LINES_QUEUE_BYTES_MAX;
use tracing::Level;

use crate::exit::FLUSH_TIMEOUT;
use crate::line::{self, EventFields};
use crate::queue::{LineOutput, OutputQueue, QueuedLine};
use crate::sink::{RotationPolicy, Sink};
use crate::{LogDestination, LogLineFormat, LoggerSettings, now_micros};

/// The log that [`init_for_server`](crate::init_for_server) has installed.
pub(crate) static SERVER_LOG: OnceLock<ServerLog> = OnceLock::new();

/// Returns how many lines were dropped because an output was too slow or returned an error. A line
/// counts once for each output that missed it.
pub fn dropped_line_count() -> u64 {
    server_queues().map(|queue| queue.counts().lost).sum()
}

/// Waits until the lines logged so far have been written, so that other output can follow them.
/// Gives up on an output that hangs.
pub fn flush() {
    let start = Instant::now();
    for queue in server_queues() {
        queue.shared().flush(start, FLUSH_TIMEOUT);
    }
}

fn server_queues() -> impl Iterator<Item = &'static Arc<OutputQueue>> {
    SERVER_LOG.get().into_iter().flat_map(|server_log| &server_log.queues)
}

/// The queues of a server's log.
pub(crate) struct ServerLog {
    pub(crate) queues: Vec<Arc<OutputQueue>>,
    format: LogLineFormat,
    /// A queue for standard error, unless that is one of the outputs. It is started early, because
    /// an exit may be unable to start a thread.
    last_resort: Option<Arc<OutputQueue>>,
}

impl ServerLog {
    pub(crate) fn start(settings: &LoggerSettings) -> io::Result<ServerLog> {
        let LoggerSettings { format, outputs, rotation, .. } = settings;
        let start = |output| start_queue(output, *rotation, *format).map(Arc::new);
        let lacks_stderr = !outputs.contains(&LogDestination::Stderr);
        Ok(ServerLog {
            queues: outputs.iter().map(start).collect::<io::Result<_>>()?,
            format: *format,
            last_resort: lacks_stderr.then(|| start(&LogDestination::Stderr)).transpose()?,
        })
    }

    /// Queues an error for all outputs, whatever the log level is. Standard error always gets it
    /// too, because the outputs may be on the disk that the error is about.
    pub(crate) fn write_last_report(&self, message: &str, json_fields: String) {
        let line = render_line(self.format, Level::ERROR, message, json_fields);
        for queue in self.queues.iter().chain(&self.last_resort) {
            queue.push(line.clone());
        }
    }
}

fn start_queue(
    destination: &LogDestination,
    rotation: Option<RotationPolicy>,
    format: LogLineFormat,
) -> io::Result<OutputQueue> {
    let name = match destination {
        LogDestination::Stderr => "stderr".into(),
        LogDestination::Stdout => "stdout".into(),
        LogDestination::Journal => "systemd/journal".into(),
        LogDestination::File(path) => path.to_string_lossy(),
    };
    let output = LogOutput { sink: Sink::open(destination, rotation)?, format };
    OutputQueue::start(&name, output, LOG_LINES_QUEUE_BYTES_MAX)
}

/// Formats a line about the log itself, which must bypass the logger.
#[track_caller]
fn render_line(
    format: LogLineFormat,
    level: Level,
    message: &str,
    json_fields: String,
) -> QueuedLine {
    let fields = EventFields { message: message.to_owned(), json_fields };
    let caller = format!("logging/server_log.rs:{}", Location::caller().line());
    let unix_micros = now_micros();
    let mut text = String::new();
    line::render(&mut text, format, level, &caller, &fields, unix_micros);
    QueuedLine { text: text.into(), level, unix_micros }
}

/// One output of a server's log.
pub(crate) struct LogOutput {
    pub(crate) sink: Sink,
    pub(crate) format: LogLineFormat,
}

impl LineOutput for LogOutput {
    fn write_loss_report(&mut self, count: u64) -> io::Result<()> {
        let message = "dropped log lines, because this output was too slow or failed";
        let json_fields = format!(",\"dropped-lines\":{count}");
        self.write_lines(&[render_line(self.format, Level::WARN, message, json_fields)])
    }

    fn write_lines(&mut self, lines: &[QueuedLine]) -> io::Result<()> {
        for line in lines {
            self.sink.write(&line.text, line.level, line.unix_micros)?;
        }
        Ok(())
    }
}
