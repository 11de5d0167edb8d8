//! Rotated log files: names, removal of old ones, and compression.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::{Rotation, time};

/// Suffix of a compressed file.
const COMPRESSED: &str = ".gz";
/// Suffix of a compressed file that is incomplete.
const UNFINISHED: &str = ".gz.tmp";

/// Rotated files with the names of Go's lumberjack: `dir/name-STAMP.ext` and
/// `dir/name-STAMP.ext.gz`.
///
/// Files with other names are never touched.
#[derive(Debug, Clone)]
pub(crate) struct Backups {
    dir: PathBuf,
    stem: String,
    /// Extension with its dot. Empty if there is none.
    extension: String,
    local_time: bool,
}

impl Backups {
    /// Returns the rotated files of the log file at `path`.
    pub(crate) fn of(path: &Path, local_time: bool) -> Backups {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.map(|p| p.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let extension = text(path.extension());
        let extension = if extension.is_empty() { extension } else { format!(".{extension}") };
        let dir = match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        };
        Backups { dir: dir.to_owned(), stem: text(path.file_stem()), extension, local_time }
    }

    /// Returns the path of the file that is rotated at this time.
    pub(crate) fn path(&self, micros: i64) -> PathBuf {
        self.named(&self.stamp(micros), "")
    }

    /// Returns whether a file of this time exists, compressed or not.
    pub(crate) fn holds(&self, micros: i64) -> bool {
        let stamp = self.stamp(micros);
        ["", COMPRESSED].into_iter().any(|end| self.named(&stamp, end).exists())
    }

    fn stamp(&self, micros: i64) -> String {
        let offset = if self.local_time { time::local_offset_micros(micros) } else { 0 };
        time::file_stamp(micros.saturating_add(offset))
    }

    fn named(&self, stamp: &str, end: &str) -> PathBuf {
        self.dir.join(format!("{}-{stamp}{}{end}", self.stem, self.extension))
    }

    /// Returns the time stamps of all files whose names end in `end`, newest first.
    fn stamps(&self, end: &str) -> io::Result<Vec<String>> {
        let end = format!("{}{end}", self.extension);
        let mut stamps: Vec<String> = fs::read_dir(&self.dir)?
            .filter_map(|entry| Some(entry.ok()?.file_name().to_str()?.to_owned()))
            .filter_map(|name| {
                let stamp = name.strip_prefix(&self.stem)?.strip_prefix('-')?.strip_suffix(&end)?;
                is_stamp(stamp).then(|| stamp.to_owned())
            })
            .collect();
        // The order of the texts is that of the times.
        stamps.sort_unstable_by(|a, b| b.cmp(a));
        Ok(stamps)
    }

    /// Removes the oldest files if there are too many, and files that are too old.
    pub(crate) fn drop_old(&self, rotation: Rotation, now_micros: i64) -> io::Result<()> {
        let mut stamps = self.stamps("")?;
        stamps.extend(self.stamps(COMPRESSED)?);
        stamps.sort_unstable_by(|a, b| b.cmp(a));
        // During compression, both the plain and the compressed file exist.
        stamps.dedup();
        let oldest = self.stamp(now_micros - i64::from(rotation.days_max) * 86_400_000_000);
        for (rank, stamp) in stamps.iter().enumerate() {
            let many = rotation.backups_max > 0 && rank >= rotation.backups_max;
            let old = rotation.days_max > 0 && *stamp < oldest;
            if many || old {
                remove(&self.named(stamp, ""))?;
                remove(&self.named(stamp, COMPRESSED))?;
            }
        }
        Ok(())
    }

    /// Compresses all files that are not compressed yet. Removes incomplete files of an earlier
    /// process.
    fn compress_all(&self) -> io::Result<()> {
        for stamp in self.stamps(UNFINISHED)? {
            remove(&self.named(&stamp, UNFINISHED))?;
        }
        for stamp in self.stamps("")? {
            self.compress(&stamp)?;
        }
        Ok(())
    }

    fn compress(&self, stamp: &str) -> io::Result<()> {
        let plain = self.named(stamp, "");
        let unfinished = self.named(stamp, UNFINISHED);
        let mut from = match File::open(&plain) {
            // The file was removed in the meantime, because it was too old.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let to = OpenOptions::new().write(true).create(true).truncate(true).open(&unfinished)?;
        mainstay_env_os::inherit_owner(&to);
        to.set_permissions(from.metadata()?.permissions())?;
        let mut encoder = GzEncoder::new(to, Compression::default());
        io::copy(&mut from, &mut encoder)?;
        // Syncs before the plain file is removed, so that a power cut cannot lose both.
        encoder.finish()?.sync_all()?;
        let compressed = self.named(stamp, COMPRESSED);
        fs::rename(&unfinished, &compressed)?;
        match fs::remove_file(&plain) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => remove(&compressed),
            removed => removed,
        }
    }
}

/// Removes a file. Succeeds if the file does not exist.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether `text` has the form of [`time::file_stamp`].
fn is_stamp(text: &str) -> bool {
    let form = b"0000-00-00T00-00-00.000";
    text.len() == form.len()
        && text
            .bytes()
            .zip(form)
            .all(|(b, f)| if *f == b'0' { b.is_ascii_digit() } else { b == *f })
}

/// Thread that compresses rotated files. A file of a hundred megabytes takes seconds, which would
/// block all threads that log.
#[derive(Debug)]
pub(crate) struct Compressor {
    /// Wakes the thread. One message is enough, because each pass compresses all files.
    wakeups: Option<SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Compressor {
    /// Starts the thread, which first compresses the files of an earlier process.
    ///
    /// # Errors
    /// The thread could not be started.
    pub(crate) fn start(backups: Backups) -> io::Result<Compressor> {
        let (wakeups, woken) = sync_channel(1);
        let work = move || compress_on_wakeup(&backups, &woken);
        let thread = std::thread::Builder::new().name("log-compress".to_owned()).spawn(work)?;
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
        self.wakeups = None;
        if let Some(thread) = self.thread.take() {
            // A panic was already reported.
            let _ = thread.join();
        }
    }
}

fn compress_on_wakeup(backups: &Backups, woken: &Receiver<()>) {
    while woken.recv().is_ok() {
        // Errors are not logged, because that would write to the rotating file. The next pass tries
        // again.
        let _ = backups.compress_all();
    }
}
