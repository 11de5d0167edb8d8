//! Names, prunes and compresses rotated log files.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use flate2::Compression;
use flate2::write::GzEncoder;
use mainstay_env_os::threads;

use crate::{RotationPolicy, time};

/// Suffix of a compressed file.
const COMPRESSED_SUFFIX: &str = ".gz";
/// Suffix of a compressed file that is incomplete.
const TEMP_SUFFIX: &str = ".gz.tmp";

/// The rotated files of one log, named as by Go's lumberjack: `dir/name-STAMP.ext` and
/// `dir/name-STAMP.ext.gz`.
///
/// Files with other names are never touched.
#[derive(Debug, Clone)]
pub(crate) struct RotatedFiles {
    dir: PathBuf,
    stem: String,
    /// Extension with its dot. Empty if there is none.
    extension: String,
    uses_local_time: bool,
}

impl RotatedFiles {
    /// Returns the rotated files of the log file at `path`.
    pub(crate) fn for_log_file(path: &Path, uses_local_time: bool) -> RotatedFiles {
        let to_string = |part: Option<&std::ffi::OsStr>| {
            part.map(|part| part.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let extension = to_string(path.extension());
        let extension = if extension.is_empty() { extension } else { format!(".{extension}") };
        let dir = match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        };

        RotatedFiles {
            dir: dir.to_owned(),
            stem: to_string(path.file_stem()),
            extension,
            uses_local_time,
        }
    }

    /// Returns the path for a file that is rotated at the given time.
    pub(crate) fn path(&self, unix_micros: i64) -> PathBuf {
        self.path_with_suffix(&self.format_timestamp(unix_micros), "")
    }

    /// Returns whether a rotated file with this timestamp exists, compressed or not.
    pub(crate) fn exists_with_timestamp(&self, unix_micros: i64) -> bool {
        let timestamp = self.format_timestamp(unix_micros);
        ["", COMPRESSED_SUFFIX]
            .into_iter()
            .any(|suffix| self.path_with_suffix(&timestamp, suffix).exists())
    }

    fn format_timestamp(&self, unix_micros: i64) -> String {
        let offset = if self.uses_local_time { time::local_offset_micros(unix_micros) } else { 0 };
        time::format_file_timestamp(unix_micros.saturating_add(offset))
    }

    fn path_with_suffix(&self, timestamp: &str, suffix: &str) -> PathBuf {
        self.dir.join(format!("{}-{timestamp}{}{suffix}", self.stem, self.extension))
    }

    /// Returns the timestamps of all rotated files with the given suffix, newest first.
    fn list_timestamps(&self, suffix: &str) -> io::Result<Vec<String>> {
        let suffix = format!("{}{suffix}", self.extension);
        let mut timestamps: Vec<String> = fs::read_dir(&self.dir)?
            .filter_map(|entry| Some(entry.ok()?.file_name().to_str()?.to_owned()))
            .filter_map(|name| {
                let timestamp =
                    name.strip_prefix(&self.stem)?.strip_prefix('-')?.strip_suffix(&suffix)?;
                is_timestamp(timestamp).then(|| timestamp.to_owned())
            })
            .collect();

        // The timestamp format sorts chronologically.
        timestamps.sort_unstable_by(|a, b| b.cmp(a));
        Ok(timestamps)
    }

    /// Removes the oldest files if there are too many, and files that are too old.
    pub(crate) fn prune(&self, rotation: RotationPolicy, now_micros: i64) -> io::Result<()> {
        let mut timestamps = self.list_timestamps("")?;
        timestamps.extend(self.list_timestamps(COMPRESSED_SUFFIX)?);
        timestamps.sort_unstable_by(|a, b| b.cmp(a));
        // During compression, both the plain and the compressed file exist.
        timestamps.dedup();

        let cutoff_timestamp =
            self.format_timestamp(now_micros - i64::from(rotation.days_max) * 86_400_000_000);
        for (newer_file_count, timestamp) in timestamps.iter().enumerate() {
            let exceeds_file_limit =
                rotation.backups_max > 0 && newer_file_count >= rotation.backups_max;
            let is_expired = rotation.days_max > 0 && *timestamp < cutoff_timestamp;
            if exceeds_file_limit || is_expired {
                remove_if_exists(&self.path_with_suffix(timestamp, ""))?;
                remove_if_exists(&self.path_with_suffix(timestamp, COMPRESSED_SUFFIX))?;
            }
        }
        Ok(())
    }

    /// Compresses all uncompressed files, after removing temporary files left by an earlier run.
    fn compress_all(&self) -> io::Result<()> {
        for timestamp in self.list_timestamps(TEMP_SUFFIX)? {
            remove_if_exists(&self.path_with_suffix(&timestamp, TEMP_SUFFIX))?;
        }
        for timestamp in self.list_timestamps("")? {
            self.compress(&timestamp)?;
        }
        Ok(())
    }

    fn compress(&self, timestamp: &str) -> io::Result<()> {
        let source_path = self.path_with_suffix(timestamp, "");
        let temp_path = self.path_with_suffix(timestamp, TEMP_SUFFIX);
        let mut source = match File::open(&source_path) {
            // The file was removed in the meantime, because it was too old.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result?,
        };

        let temp_file =
            OpenOptions::new().write(true).create(true).truncate(true).open(&temp_path)?;
        mainstay_env_os::inherit_owner(&temp_file);
        temp_file.set_permissions(source.metadata()?.permissions())?;
        let mut encoder = GzEncoder::new(temp_file, Compression::default());
        io::copy(&mut source, &mut encoder)?;
        // Sync before removing the original, so that a power failure cannot lose both copies.
        encoder.finish()?.sync_all()?;

        let compressed_path = self.path_with_suffix(timestamp, COMPRESSED_SUFFIX);
        fs::rename(&temp_path, &compressed_path)?;
        match fs::remove_file(&source_path) {
            // The original was pruned during compression, so remove the compressed copy too.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                remove_if_exists(&compressed_path)
            }
            result => result,
        }
    }
}

/// Removes a file. Succeeds if the file does not exist.
fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether `text` has the form of [`time::format_file_timestamp`].
fn is_timestamp(text: &str) -> bool {
    let pattern = b"0000-00-00T00-00-00.000";
    text.len() == pattern.len()
        && text.bytes().zip(pattern).all(|(byte, expected)| {
            if *expected == b'0' { byte.is_ascii_digit() } else { byte == *expected }
        })
}

/// A background thread that compresses rotated files. Compressing a hundred megabytes takes
/// seconds, which would otherwise delay the lines that follow.
#[derive(Debug)]
pub(crate) struct Compressor {
    /// Wakes the thread. One message is enough, because each pass compresses all files.
    wakeups: Option<SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Compressor {
    /// Starts the thread, which first compresses any files left by an earlier run.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(rotated_files: RotatedFiles) -> io::Result<Compressor> {
        let (wakeups, receiver) = sync_channel(1);
        let run_compressor = move || compress_on_wakeup(&rotated_files, &receiver);
        let thread = threads::spawn("log-compress", run_compressor)?;

        let compressor = Compressor { wakeups: Some(wakeups), thread: Some(thread) };
        compressor.wake();
        Ok(compressor)
    }

    /// Wakes the thread after a rotation.
    pub(crate) fn wake(&self) {
        if let Some(wakeups) = &self.wakeups {
            // If the channel is full, the next pass will include this file.
            let _ = wakeups.try_send(());
        }
    }
}

impl Drop for Compressor {
    /// Waits until all files are compressed.
    fn drop(&mut self) {
        // Closing the channel makes the thread exit.
        self.wakeups = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic hook has already reported it.
            let _ = thread.join();
        }
    }
}

fn compress_on_wakeup(rotated_files: &RotatedFiles, receiver: &Receiver<()>) {
    while receiver.recv().is_ok() {
        // Errors are not logged, because that would write to the rotating file. The next pass tries
        // again.
        let _ = rotated_files.compress_all();
    }
}
