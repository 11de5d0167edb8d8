//! Outputs of the logger: streams, and files with rotation.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use mainstay_env_os::Blocking;
use tracing::Level;

use crate::Output;
use crate::backups::{Backups, Compressor};
use crate::systemd::send_to_journal;

/// Settings for the rotation of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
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

/// One output.
pub(crate) enum Sink {
    Writer(Box<dyn Write + Send>),
    File(LogFile),
    Journal,
}

impl Sink {
    pub(crate) fn open(output: &Output, rotation: Option<Rotation>) -> io::Result<Sink> {
        Ok(match output {
            Output::Stderr => Sink::Writer(Box::new(Blocking(io::stderr()))),
            // Rust buffers standard output by line, and each write is a whole line.
            Output::Stdout => Sink::Writer(Box::new(Blocking(io::stdout()))),
            Output::Journal => Sink::Journal,
            Output::File(path) => {
                // With rotation etcd makes the directory. After a failure here, `open` names the
                // path.
                if let Some(directory) = path.parent().filter(|_| rotation.is_some()) {
                    let _ = fs::create_dir_all(directory);
                }
                Sink::File(LogFile::open(path, rotation, SHARED)?)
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
                .or_else(|_| Blocking(io::stderr()).write_all(line.as_bytes())),
        }
    }
}

/// Mode of log files, before the umask. Log collectors run as other users and must be able to read
/// them.
const SHARED: u32 = 0o666;

/// A file that is appended to, with rotation.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotation: Option<Rotation>,
    mode: u32,
    backups: Backups,
    /// Time in the name of the last rotated file.
    last_stamp: i64,
    /// Present only with [`Rotation::compress`].
    compressor: Option<Compressor>,
}

impl LogFile {
    /// Opens the file at `path`, or creates it with `mode`, less the umask. An existing file keeps
    /// its mode.
    ///
    /// # Errors
    /// The error of the operating system, with the path.
    pub fn open(path: &Path, rotation: Option<Rotation>, mode: u32) -> io::Result<LogFile> {
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let file = append_to(path, mode).map_err(named)?;
        let bytes = file.metadata().map_err(named)?.len();
        let backups = Backups::of(path, rotation.is_some_and(|rotation| rotation.local_time));
        let compresses = rotation.is_some_and(|rotation| rotation.compress);
        let compressor = compresses.then(|| Compressor::start(backups.clone())).transpose()?;
        let path = path.to_owned();
        let last_stamp = i64::MIN;
        Ok(LogFile { path, file, bytes, rotation, mode, backups, last_stamp, compressor })
    }

    /// Reopens the path if another program, such as logrotate, has moved the file away.
    ///
    /// # Errors
    /// The error of the operating system. The open file remains in use.
    pub fn reopen_if_moved(&mut self) -> io::Result<()> {
        let there = match fs::metadata(&self.path) {
            Ok(there) => Some((there.dev(), there.ino())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let own = self.file.metadata()?;
        if there != Some((own.dev(), own.ino())) {
            self.file = append_to(&self.path, self.mode)?;
            self.bytes = self.file.metadata()?.len();
        }
        Ok(())
    }

    /// Appends one or several lines to the file. `now_micros` is the time since 1970, for the name
    /// of a rotated file.
    ///
    /// # Errors
    /// The error of the operating system. A part of the text may have been written.
    pub fn write(&mut self, line: &[u8], now_micros: i64) -> io::Result<()> {
        let size = line.len() as u64;
        if let Some(rotation) = self.rotation
            && self.bytes > 0
            && self.bytes + size > rotation.bytes_max
        {
            // If the rotation fails, the line is written to the current file.
            let _ = self.rotate(rotation, now_micros);
        }
        self.file.write_all(line)?;
        self.bytes += size;
        Ok(())
    }

    fn rotate(&mut self, rotation: Rotation, now_micros: i64) -> io::Result<()> {
        // Two rotations within a millisecond would have the same name, so the later one gets the
        // next free time. The time never goes back, because the newest file would then look like
        // the oldest.
        let mut stamp = now_micros.max(self.last_stamp.saturating_add(1000));
        while self.backups.holds(stamp) {
            stamp += 1000;
        }
        fs::rename(&self.path, self.backups.path(stamp))?;
        self.last_stamp = stamp;
        self.file = append_to(&self.path, self.mode)?;
        self.bytes = 0;
        if let Some(compressor) = &self.compressor {
            compressor.wake();
        }
        self.backups.drop_old(rotation, now_micros)
    }
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    let is_new = !path.exists();
    let file = OpenOptions::new().append(true).create(true).mode(mode).open(path)?;
    if is_new {
        mainstay_env_os::inherit_owner(&file);
    }
    Ok(file)
}
