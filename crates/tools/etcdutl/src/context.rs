//! The environment in which a command runs: disk, clock and output streams.

use std::io::{IsTerminal as _, Write};
use std::panic::Location;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressDrawTarget;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_cli::quote::quote;
use mainstay_env::{Clock as _, Disk};
use mainstay_env_os::OsClock;

use crate::error::{EXIT_BAD_FEATURE, EtcdutlFailure};
use crate::progress::{CountingDisk, ProgressTracker, SHOW_DELAY, TerminalFactory};

/// The output format selected with `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    Fields,
    Json,
    Protobuf,
    Simple,
    Table,
}

/// The disk, clock and output streams that an `etcdutl` command uses.
pub struct EtcdutlContext<'a> {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: OsClock,
    pub(crate) format: OutputFormat,
    /// How long to wait for a locked file. Zero means no limit.
    pub(crate) lock_timeout: Duration,
    progress: Option<Arc<ProgressTracker>>,
    stdout: &'a mut dyn Write,
    stderr: &'a mut dyn Write,
}

impl<'a> EtcdutlContext<'a> {
    /// Creates a context that prints results to `stdout` and diagnostics to `stderr`. If the
    /// process's standard error is a terminal, slow operations show a progress bar.
    pub fn new(
        disk: Arc<dyn Disk>,
        stdout: &'a mut dyn Write,
        stderr: &'a mut dyn Write,
    ) -> EtcdutlContext<'a> {
        let mut context = EtcdutlContext {
            disk,
            clock: OsClock::new(),
            format: OutputFormat::Simple,
            lock_timeout: Duration::ZERO,
            progress: None,
            stdout,
            stderr,
        };

        if std::io::stderr().is_terminal() {
            context.show_progress(Box::new(ProgressDrawTarget::stderr), SHOW_DELAY);
        }
        context
    }

    /// Enables a progress bar for operations that take longer than `delay`. `open_terminal` is
    /// called once for each bar.
    pub fn show_progress(&mut self, open_terminal: TerminalFactory, delay: Duration) {
        let progress = Arc::new(ProgressTracker::new(open_terminal, delay));
        self.disk = Arc::new(CountingDisk { inner: self.disk.clone(), progress: progress.clone() });
        self.progress = Some(progress);
    }

    /// Returns whether standard error is a terminal.
    pub(crate) fn is_on_terminal(&self) -> bool {
        self.progress.is_some()
    }

    /// Starts tracking an operation that reads the file or directory at `path` in `passes` passes.
    pub(crate) fn start_progress(&self, label: &'static str, path: &Path, passes: u64) {
        let Some(progress) = &self.progress else { return };

        let file_len = |path: &Path| {
            self.disk.metadata(path).ok().flatten().map_or(0, |metadata| metadata.len)
        };
        // The command itself reports a path that cannot be read.
        let names = self.disk.list(path).unwrap_or_default();
        let bytes_per_pass =
            file_len(path) + names.iter().map(|name| file_len(&path.join(name))).sum::<u64>();
        progress.start_task(label, bytes_per_pass * passes);
    }

    /// Removes the progress bar so that it does not garble other output.
    fn clear_progress_bar(&self) {
        if let Some(progress) = &self.progress {
            progress.clear_bar();
        }
    }

    /// Sets the output format from the value of `--write-out`.
    ///
    /// # Errors
    /// Fails with exit code 4 if the format is unknown.
    pub fn set_format(&mut self, name: &str) -> Result<(), EtcdutlFailure> {
        self.format = match name {
            "fields" => OutputFormat::Fields,
            "json" => OutputFormat::Json,
            "protobuf" => OutputFormat::Protobuf,
            "simple" => OutputFormat::Simple,
            "table" => OutputFormat::Table,
            _ => return Err(EtcdutlFailure::new(EXIT_BAD_FEATURE, "unsupported output format")),
        };
        Ok(())
    }

    /// Prints a line on standard output. A closed stream is ignored.
    pub(crate) fn print_line(&mut self, text: &str) {
        self.clear_progress_bar();
        let _ = writeln!(self.stdout, "{text}");
    }

    /// Prints one labeled line of a report. Does nothing for JSON, which is printed as one object.
    pub(crate) fn print_finding(&mut self, kind: &str, description: &str) {
        match self.format {
            OutputFormat::Json => {}
            OutputFormat::Fields => {
                let kind = format!("{}{}", kind[..1].to_uppercase(), &kind[1..]);
                self.print_line(&format!("\"{kind}\" : {}", quote(description.as_bytes())));
            }
            OutputFormat::Simple | OutputFormat::Table | OutputFormat::Protobuf => {
                self.print_line(&format!("{kind}: {description}"))
            }
        }
    }

    /// Fails if the output format is `protobuf`, for commands that have no protobuf output.
    pub(crate) fn reject_protobuf_format(&self) -> Result<(), EtcdutlFailure> {
        match self.format {
            OutputFormat::Protobuf => Err(EtcdutlFailure::new(
                EXIT_BAD_FEATURE,
                "protobuf not supported as output format",
            )),
            _ => Ok(()),
        }
    }

    /// Prints a line of raw bytes on standard output.
    pub(crate) fn print_bytes(&mut self, bytes: &[u8]) {
        self.clear_progress_bar();
        let _ = self.stdout.write_all(bytes);
        let _ = self.stdout.write_all(b"\n");
    }

    /// Prints a line on standard error.
    pub(crate) fn print_error(&mut self, text: &str) {
        self.clear_progress_bar();
        let _ = writeln!(self.stderr, "{text}");
    }

    /// Logs a line to standard error, in the format of zap's console encoder.
    #[track_caller]
    pub(crate) fn info(&mut self, message: &str, fields: JsonObjectBuilder) {
        self.log_line("info", Location::caller(), message, fields);
    }

    /// Logs a warning.
    #[track_caller]
    pub(crate) fn warn(&mut self, message: &str, fields: JsonObjectBuilder) {
        self.log_line("warn", Location::caller(), message, fields);
    }

    /// Logs a fatal error. The caller is responsible for failing the command.
    #[track_caller]
    pub(crate) fn error(&mut self, message: &str, fields: JsonObjectBuilder) {
        self.log_line("error", Location::caller(), message, fields);
    }

    fn log_line(
        &mut self,
        level: &str,
        location: &Location<'_>,
        message: &str,
        fields: JsonObjectBuilder,
    ) {
        self.clear_progress_bar();

        let time = format_rfc3339(self.clock.wall().as_secs());
        let fields = match fields.build().to_spaced_string() {
            json if json == "{}" => String::new(),
            fields => format!("\t{fields}"),
        };
        let file = location.file().rsplit('/').next().unwrap_or_default();
        let caller = format!("etcdutl/{file}:{}", location.line());
        let _ = writeln!(self.stderr, "{time}\t{level}\t{caller}\t{message}{fields}");
    }
}

/// Formats a UTC time as in RFC 3339, to the second.
pub(crate) fn format_rfc3339(seconds: u64) -> String {
    let time = jiff::Timestamp::UNIX_EPOCH.checked_add(std::time::Duration::from_secs(seconds));
    format!("{:.0}", time.unwrap_or(jiff::Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::format_rfc3339;

    #[test]
    fn rfc3339_formats_epoch_leap_day_and_recent_date() {
        assert_eq!(format_rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_rfc3339(951_827_696), "2000-02-29T12:34:56Z");
        assert_eq!(format_rfc3339(1_795_288_777), "2026-11-21T19:19:37Z");
    }
}
