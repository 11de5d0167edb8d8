//! Context of a command: disk, clock and output.

use std::io::{IsTerminal as _, Write};
use std::panic::Location;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressDrawTarget;
use mainstay_cli::json::Object;
use mainstay_cli::quote::quote;
use mainstay_env::{Clock as _, Disk};
use mainstay_env_os::OsClock;

use crate::error::{BAD_FEATURE, Failure};
use crate::progress::{CountingDisk, Progress, SHOW_DELAY, Terminal};

/// Form of the output, from `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    Fields,
    Json,
    Protobuf,
    Simple,
    Table,
}

/// Disk, clock and output streams of one run.
pub struct Context<'a> {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: OsClock,
    pub(crate) format: OutputFormat,
    /// How long to wait for a locked file. Zero means for ever.
    pub(crate) lock_timeout: Duration,
    progress: Option<Arc<Progress>>,
    out: &'a mut dyn Write,
    log: &'a mut dyn Write,
}

impl<'a> Context<'a> {
    /// Returns a context with a disk, standard output, and a stream for messages. If standard error
    /// is a terminal, long work shows its progress.
    pub fn new(disk: Arc<dyn Disk>, out: &'a mut dyn Write, log: &'a mut dyn Write) -> Context<'a> {
        let clock = OsClock::new();
        let form = OutputFormat::Simple;
        let mut run = Context {
            disk,
            clock,
            format: form,
            lock_timeout: Duration::ZERO,
            progress: None,
            out,
            log,
        };
        if std::io::stderr().is_terminal() {
            run.show_progress(Box::new(ProgressDrawTarget::stderr), SHOW_DELAY);
        }
        run
    }

    /// Shows the progress of work that takes longer than `delay` on the terminal that `to` returns.
    pub fn show_progress(&mut self, to: Terminal, delay: Duration) {
        let progress = Arc::new(Progress::new(to, delay));
        self.disk = Arc::new(CountingDisk(self.disk.clone(), progress.clone()));
        self.progress = Some(progress);
    }

    /// Returns whether a person reads standard error.
    pub(crate) fn is_on_terminal(&self) -> bool {
        self.progress.is_some()
    }

    /// Starts the progress of work that reads a file, or all files of a directory, `times` times.
    pub(crate) fn start_progress(&self, what: &'static str, path: &Path, times: u64) {
        let Some(progress) = &self.progress else { return };
        let len = |path: &Path| self.disk.metadata(path).ok().flatten().map_or(0, |it| it.len);
        // The command itself reports a path that cannot be read.
        let names = self.disk.list(path).unwrap_or_default();
        let bytes = len(path) + names.iter().map(|name| len(&path.join(name))).sum::<u64>();
        progress.begin(what, bytes * times);
    }

    /// Ends the progress line before other output.
    fn end_progress_line(&self) {
        if let Some(progress) = &self.progress {
            progress.end_line();
        }
    }

    /// Sets the form of the output.
    ///
    /// # Errors
    /// No form has this name.
    pub fn set_format(&mut self, text: &str) -> Result<(), Failure> {
        self.format = match text {
            "fields" => OutputFormat::Fields,
            "json" => OutputFormat::Json,
            "protobuf" => OutputFormat::Protobuf,
            "simple" => OutputFormat::Simple,
            "table" => OutputFormat::Table,
            _ => return Err(Failure::new(BAD_FEATURE, "unsupported output format")),
        };
        Ok(())
    }

    /// Prints a line on standard output. A closed stream is ignored.
    pub(crate) fn print_line(&mut self, text: &str) {
        self.end_progress_line();
        let _ = writeln!(self.out, "{text}");
    }

    /// Prints a finding with its kind, in every form but JSON.
    pub(crate) fn print_finding(&mut self, kind: &str, what: &str) {
        match self.format {
            OutputFormat::Json => {}
            OutputFormat::Fields => {
                let kind = format!("{}{}", kind[..1].to_uppercase(), &kind[1..]);
                self.print_line(&format!("\"{kind}\" : {}", quote(what.as_bytes())));
            }
            OutputFormat::Simple | OutputFormat::Table | OutputFormat::Protobuf => {
                self.print_line(&format!("{kind}: {what}"))
            }
        }
    }

    /// Refuses the form `protobuf`, for commands whose results are not messages.
    pub(crate) fn refuse_protobuf(&self) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Protobuf => {
                Err(Failure::new(BAD_FEATURE, "protobuf not supported as output format"))
            }
            _ => Ok(()),
        }
    }

    /// Prints a line of raw bytes on standard output.
    pub(crate) fn print_bytes(&mut self, bytes: &[u8]) {
        self.end_progress_line();
        let _ = self.out.write_all(bytes);
        let _ = self.out.write_all(b"\n");
    }

    /// Prints a line on standard error.
    pub(crate) fn print_error(&mut self, text: &str) {
        self.end_progress_line();
        let _ = writeln!(self.log, "{text}");
    }

    /// Logs a line to standard error, in the format of zap's console encoder.
    #[track_caller]
    pub(crate) fn info(&mut self, message: &str, fields: Object) {
        self.log_line("info", Location::caller(), message, fields);
    }

    /// Logs a warning.
    #[track_caller]
    pub(crate) fn warn(&mut self, message: &str, fields: Object) {
        self.log_line("warn", Location::caller(), message, fields);
    }

    /// Logs an error that ends the program.
    #[track_caller]
    pub(crate) fn error(&mut self, message: &str, fields: Object) {
        self.log_line("error", Location::caller(), message, fields);
    }

    fn log_line(&mut self, level: &str, at: &Location<'_>, message: &str, fields: Object) {
        self.end_progress_line();
        let time = rfc3339(self.clock.wall().as_secs());
        let fields = match fields.end().spaced() {
            empty if empty == "{}" => String::new(),
            fields => format!("\t{fields}"),
        };
        let file = at.file().rsplit('/').next().unwrap_or_default();
        let caller = format!("etcdutl/{file}:{}", at.line());
        let _ = writeln!(self.log, "{time}\t{level}\t{caller}\t{message}{fields}");
    }
}

/// Formats a UTC time as in RFC 3339, to the second.
pub(crate) fn rfc3339(seconds: u64) -> String {
    let time = jiff::Timestamp::UNIX_EPOCH.checked_add(std::time::Duration::from_secs(seconds));
    format!("{:.0}", time.unwrap_or(jiff::Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::rfc3339;

    #[test]
    fn days_are_counted() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(951_827_696), "2000-02-29T12:34:56Z");
        assert_eq!(rfc3339(1_795_288_777), "2026-11-21T19:19:37Z");
    }
}
