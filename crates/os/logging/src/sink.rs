//! Outputs of the logger: streams, and files with rotation.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use mainstay_env_os::BlockingStream;
use tracing::Level;

use crate::LogDestination;
use crate::rotated_files::{Compressor, RotatedFiles};
use crate::systemd::send_to_journal;

/// Determines when a log file is rotated, and how rotated files are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationPolicy {
    /// Maximum size of a file in bytes, at least 1. A line that would exceed it begins a new file.
    pub bytes_max: u64,
    /// Number of rotated files to keep. 0 keeps all.
    pub backups_max: usize,
    /// Days after which rotated files are deleted. 0 keeps them forever.
    pub days_max: u32,
    /// Whether rotated files are compressed.
    pub compress: bool,
    /// Whether the names of rotated files contain local time instead of UTC.
    pub local_time: bool,
}

/// An open log destination.
pub(crate) enum Sink {
    Writer(Box<dyn Write + Send>),
    File(LogFile),
    Journal,
}

impl Sink {
    pub(crate) fn open(
        output: &LogDestination,
        rotation: Option<RotationPolicy>,
    ) -> io::Result<Sink> {
        Ok(match output {
            LogDestination::Stderr => Sink::Writer(Box::new(BlockingStream(io::stderr()))),
            // Rust buffers standard output by line, and each write is a whole line.
            LogDestination::Stdout => Sink::Writer(Box::new(BlockingStream(io::stdout()))),
            LogDestination::Journal => Sink::Journal,
            LogDestination::File(path) => {
                // Like upstream, create the directory only if rotation is enabled. An error can be
                // ignored here, because `LogFile::open` then fails and reports the path.
                if rotation.is_some()
                    && let Some(directory) = path.parent()
                {
                    let _ = fs::create_dir_all(directory);
                }
                Sink::File(LogFile::open(path, rotation, LOG_FILE_MODE)?)
            }
        })
    }

    pub(crate) fn write(&mut self, line: &str, level: Level, now_micros: i64) -> io::Result<()> {
        match self {
            Sink::Writer(writer) => {
                writer.write_all(line.as_bytes())?;
                writer.flush()
            }
            Sink::File(file) => file.write(line.as_bytes(), now_micros),
            Sink::Journal => send_to_journal(line, level)
                .or_else(|_| BlockingStream(io::stderr()).write_all(line.as_bytes())),
        }
    }
}

/// Mode of log files, before the umask. Log collectors run as other users and must be able to read
/// them.
const LOG_FILE_MODE: u32 = 0o666;

/// An append-only log file with optional rotation.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    file: File,
    file_len: u64,
    rotation: Option<RotationPolicy>,
    mode: u32,
    rotated_files: RotatedFiles,
    /// The timestamp in the name of the most recently rotated file.
    last_timestamp_micros: i64,
    /// Present only with [`RotationPolicy::compress`].
    compressor: Option<Compressor>,
}

impl LogFile {
    /// Opens the file at `path`, or creates it with `mode`, less the umask. An existing file keeps
    /// its mode.
    ///
    /// # Errors
    /// Fails if the file cannot be opened (the error contains its path), or if the compression
    /// thread cannot be spawned.
    pub fn open(path: &Path, rotation: Option<RotationPolicy>, mode: u32) -> io::Result<LogFile> {
        let add_path_context =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = open_for_append(path, mode).map_err(add_path_context)?;
        let file_len = file.metadata().map_err(add_path_context)?.len();

        let rotated_files =
            RotatedFiles::for_log_file(path, rotation.is_some_and(|rotation| rotation.local_time));
        let should_compress = rotation.is_some_and(|rotation| rotation.compress);
        let compressor =
            if should_compress { Some(Compressor::start(rotated_files.clone())?) } else { None };

        Ok(LogFile {
            path: path.to_owned(),
            file,
            file_len,
            rotation,
            mode,
            rotated_files,
            last_timestamp_micros: i64::MIN,
            compressor,
        })
    }

    /// Reopens the path if another program, such as logrotate, has moved the file away.
    ///
    /// # Errors
    /// Fails if the path cannot be inspected or reopened. The open file then remains in use.
    pub fn reopen_if_moved(&mut self) -> io::Result<()> {
        let file_id_at_path = match fs::metadata(&self.path) {
            Ok(metadata) => Some((metadata.dev(), metadata.ino())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };

        let open_metadata = self.file.metadata()?;
        if file_id_at_path != Some((open_metadata.dev(), open_metadata.ino())) {
            self.file = open_for_append(&self.path, self.mode)?;
            self.file_len = self.file.metadata()?.len();
        }
        Ok(())
    }

    /// Appends one or more lines, rotating the file first if they would not fit. `now_micros` is
    /// the time since the Unix epoch, which is used to name the rotated file.
    ///
    /// # Errors
    /// Returns any I/O error from the write, in which case the data may be partly written.
    pub fn write(&mut self, line: &[u8], now_micros: i64) -> io::Result<()> {
        let line_len = line.len() as u64;
        if let Some(rotation) = self.rotation
            && self.file_len > 0
            && self.file_len + line_len > rotation.bytes_max
        {
            // If the rotation fails, the line is written to the current file.
            let _ = self.rotate(rotation, now_micros);
        }

        self.file.write_all(line)?;
        self.file_len += line_len;
        Ok(())
    }

    fn rotate(&mut self, rotation: RotationPolicy, now_micros: i64) -> io::Result<()> {
        // Two rotations within a millisecond would produce the same name, so use the next free
        // timestamp. Timestamps must never decrease, or the newest file would be pruned first.
        let mut timestamp_micros = now_micros.max(self.last_timestamp_micros.saturating_add(1000));
        while self.rotated_files.exists_with_timestamp(timestamp_micros) {
            timestamp_micros += 1000;
        }

        fs::rename(&self.path, self.rotated_files.path(timestamp_micros))?;
        self.last_timestamp_micros = timestamp_micros;
        self.file = open_for_append(&self.path, self.mode)?;
        self.file_len = 0;

        if let Some(compressor) = &self.compressor {
            compressor.wake();
        }
        self.rotated_files.prune(rotation, now_micros)
    }
}

fn open_for_append(path: &Path, mode: u32) -> io::Result<File> {
    let is_new = !path.exists();
    let file = OpenOptions::new().append(true).create(true).mode(mode).open(path)?;
    if is_new {
        mainstay_env_os::inherit_owner(&file);
    }
    Ok(file)
}
