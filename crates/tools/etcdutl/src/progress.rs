//! Progress of long work, on a terminal only.
//!
//! [`CountingDisk`] counts the bytes that a command reads, and a line shows their share of the
//! expected total. So the commands need no code for it.

use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mainstay_env::{Disk, File, FsStats, LockKind, Metadata, OpenMode};
use mainstay_types::format_bytes;

/// Work that takes less time shows no progress.
pub(crate) const SHOW_DELAY: Duration = Duration::from_millis(500);

/// Counter of read bytes, and the progress line.
pub(crate) struct Progress {
    read: AtomicU64,
    line: Mutex<Line>,
}

/// Progress line of the current work.
struct Line {
    to: Box<dyn Write + Send>,
    show_delay: Duration,
    what: &'static str,
    /// Number of bytes that will be read.
    total: u64,
    begun: Instant,
    /// Last printed percentage; `None` before the first.
    percent: Option<u64>,
}

impl Progress {
    pub(crate) fn new(to: Box<dyn Write + Send>, timeout: Duration) -> Progress {
        let (begun, what, total, percent) = (Instant::now(), "", 0, None);
        let line = Mutex::new(Line { to, show_delay: timeout, what, total, begun, percent });
        Progress { read: AtomicU64::new(0), line }
    }

    fn line(&self) -> MutexGuard<'_, Line> {
        // After a panic the line may be incomplete, which is harmless.
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the line for work that reads about `total` bytes.
    pub(crate) fn begin(&self, what: &'static str, total: u64) {
        let mut line = self.line();
        line.end();
        (line.what, line.total, line.begun) = (what, total, Instant::now());
        self.read.store(0, Ordering::Relaxed);
    }

    /// Ends the line before other output.
    pub(crate) fn end_line(&self) {
        self.line().end();
    }

    fn count(&self, bytes: usize) {
        let read = self.read.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        self.line().print(read);
    }
}

impl Line {
    fn print(&mut self, read: u64) {
        if self.total == 0 {
            return;
        }
        let read = read.min(self.total);
        let percent = (u128::from(read) * 100 / u128::from(self.total)) as u64;
        if self.percent == Some(percent) || self.begun.elapsed() < self.show_delay {
            return;
        }
        self.percent = Some(percent);
        let (read, total) = (format_bytes(read), format_bytes(self.total));
        // Progress is optional, so errors are ignored.
        let _ = write!(self.to, "\r{}: {read:>7} of {total} ({percent}%) ", self.what);
        let _ = self.to.flush();
    }

    /// Ends the line if one is shown.
    fn end(&mut self) {
        if self.percent.take().is_some() {
            // Progress is optional, so errors are ignored.
            let _ = writeln!(self.to);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.end_line();
    }
}

/// Disk that counts the bytes read from it.
pub(crate) struct CountingDisk(pub(crate) Arc<dyn Disk>, pub(crate) Arc<Progress>);

struct CountingFile(Box<dyn File>, Arc<Progress>);

impl Disk for CountingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        Ok(Box::new(CountingFile(self.0.open(path, mode)?, Arc::clone(&self.1))))
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir_all(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.remove_dir_all(path)
    }
    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.list(path)
    }
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        self.0.metadata(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.sync_dir(path)
    }
    fn fs_stats(&self, path: &Path) -> io::Result<FsStats> {
        self.0.fs_stats(path)
    }
}

impl File for CountingFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read_at(&self, at: u64, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read_at(at, buf)?;
        self.1.count(read);
        Ok(read)
    }
    fn write_at(&self, at: u64, buf: &[u8]) -> io::Result<()> {
        self.0.write_at(at, buf)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.0.try_lock(kind)
    }
    fn drop_cache(&self, at: u64, len: u64) {
        self.0.drop_cache(at, len);
    }
}
