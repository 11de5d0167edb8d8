//! Logger with the format of etcd's log: one JSON object per line, as zap writes them.
//!
//! ```text
//! {"level":"info","ts":"2026-01-02T15:04:05.000000Z","caller":"driver/boot.rs:7","msg":"ready","name":"m1"}
//! ```
//!
//! The logger is a [`tracing::Subscriber`], so other crates log with the macros of `tracing` and do
//! not depend on this one. Field names may be quoted literals (`"local-member-id" = %id`). Numbers
//! and booleans are written as such. If the name of a field ends in [`JSON_SUFFIX`], its value is
//! written as raw JSON, under the name without the suffix. [`json_strings`] makes such values.
//! Times are in UTC. Spans are ignored.

mod backups;
mod line;
mod sampler;
mod sink;
mod systemd;
mod time;

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

pub use line::{JSON_SUFFIX, json_string, json_strings};
pub use sink::{LogFile, Rotation};
pub use systemd::notify_ready;
pub use time::push_timestamp;

/// Format of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// One JSON object per line.
    #[default]
    Json,
    /// Time, level, caller and message, separated by tabs, and then the fields as JSON.
    Console,
}

/// Destination of lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// systemd's journal, or standard error while the journal takes no lines.
    Journal,
    /// A file, which is created if it does not exist. Lines are appended.
    File(PathBuf),
}

/// Settings of the logger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Minimum level. `OFF` corresponds to `panic` and `fatal` in etcd.
    pub level: LevelFilter,
    /// Format of a line.
    pub format: Format,
    /// Outputs, each of which gets every line.
    pub outputs: Vec<Output>,
    /// Rotation of log files. `None` disables it.
    pub rotation: Option<Rotation>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            level: LevelFilter::INFO,
            format: Format::Json,
            outputs: vec![Output::Stderr],
            rotation: None,
        }
    }
}

/// Returns the level with this name in etcd's `--log-level`, or `None` if the name is unknown.
pub fn level_named(name: &str) -> Option<LevelFilter> {
    Some(match name {
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" => LevelFilter::WARN,
        "error" => LevelFilter::ERROR,
        "dpanic" | "panic" | "fatal" => LevelFilter::OFF,
        _ => return None,
    })
}

/// Installs a [`Logger`] with these settings for the whole process.
///
/// # Errors
///
/// A file cannot be opened (the error contains its path), or the process already has a logger.
pub fn init(settings: &Settings) -> io::Result<()> {
    let logger = Logger::open(settings)?;
    tracing::subscriber::set_global_default(logger)
        .map_err(|_| io::Error::other("the process already has a logger"))
}

/// The levels that [`set_level`] knows.
const LEVELS: [LevelFilter; 5] = [
    LevelFilter::OFF,
    LevelFilter::ERROR,
    LevelFilter::WARN,
    LevelFilter::INFO,
    LevelFilter::DEBUG,
];
/// Position in [`LEVELS`] of the level that has replaced that of the start.
static CHANGED_LEVEL: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Changes the level of the running logger.
pub fn set_level(level: LevelFilter) {
    CHANGED_LEVEL
        .store(LEVELS.iter().position(|it| *it == level).unwrap_or(usize::MAX), Ordering::SeqCst);
    tracing::callsite::rebuild_interest_cache();
}

/// Writes events as lines.
pub struct Logger {
    level: LevelFilter,
    format: Format,
    sampler: sampler::Sampler,
    sinks: Mutex<Vec<sink::Sink>>,
}

impl Logger {
    /// Opens the outputs of `settings`.
    ///
    /// # Errors
    ///
    /// A file cannot be opened. The error contains its path.
    pub fn open(settings: &Settings) -> io::Result<Logger> {
        let sinks = settings
            .outputs
            .iter()
            .map(|output| sink::Sink::open(output, settings.rotation))
            .collect::<io::Result<Vec<_>>>()?;
        Ok(Logger::with_sinks(settings.level, settings.format, sinks))
    }

    fn with_sinks(level: LevelFilter, format: Format, sinks: Vec<sink::Sink>) -> Logger {
        Logger { level, format, sampler: sampler::Sampler::new(), sinks: Mutex::new(sinks) }
    }

    fn level(&self) -> LevelFilter {
        LEVELS.get(CHANGED_LEVEL.load(Ordering::Relaxed)).copied().unwrap_or(self.level)
    }

    fn write(&self, line: &str, level: Level, now_micros: i64) {
        let mut sinks = self.sinks.lock().unwrap_or_else(PoisonError::into_inner);
        for sink in sinks.iter_mut() {
            // A failed write cannot be logged, and must not stop the member.
            let _ = sink.write(line, level, now_micros);
        }
    }
}

impl Subscriber for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= self.level()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.level())
    }

    fn event(&self, event: &Event<'_>) {
        let now = now_micros();
        if !self.sampler.admits(event.metadata(), now) {
            return;
        }
        let fields = line::Fields::of(event);
        let level = *event.metadata().level();
        // Takes the buffer out of its cell, because formatting a value may log another line.
        let mut line = LINE.take();
        line.clear();
        line::render(&mut line, self.format, event.metadata(), &fields, now);
        self.write(&line, level, now);
        if line.capacity() <= LINE_BYTES_KEPT {
            LINE.set(line);
        }
    }

    // Spans are never enabled, so these required methods are not called.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// Returns the microseconds since 1970, or 0 for earlier times.
pub fn now_micros() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}

thread_local! {
    /// Buffer of this thread for the next line, kept to avoid allocations.
    static LINE: Cell<String> = const { Cell::new(String::new()) };
}

/// A larger buffer is freed after its line.
const LINE_BYTES_KEPT: usize = 16 << 10;

#[cfg(test)]
mod tests;
