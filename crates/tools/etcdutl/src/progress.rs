//! Progress of long work, on a terminal only.
//!
//! [`CountingDisk`] counts the bytes that a command reads, and a line shows their share of the
//! expected total. So the commands need no code for it.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget};
use mainstay_env::{Disk, File, FsStats, LockKind, Metadata, OpenMode};

/// Work that takes less time shows no progress.
pub(crate) const SHOW_DELAY: Duration = Duration::from_millis(500);

/// Opens the terminal for one progress bar.
pub(crate) type Terminal = Box<dyn Fn() -> ProgressDrawTarget + Send + Sync>;

/// Counter of read bytes, and the progress bar.
pub(crate) struct Progress {
    terminal: Terminal,
    show_delay: Duration,
    work: Mutex<Work>,
}

/// The work that a command is doing now.
struct Work {
    what: &'static str,
    read: u64,
    /// Number of bytes that will be read.
    total: u64,
    /// Time of the start, or of the last other output.
    silent_since: Instant,
    bar: Option<ProgressBar>,
}

impl Work {
    fn new(what: &'static str, total: u64) -> Work {
        Work { what, read: 0, total, silent_since: Instant::now(), bar: None }
    }
}

impl Progress {
    pub(crate) fn new(terminal: Terminal, show_delay: Duration) -> Progress {
        Progress { terminal, show_delay, work: Mutex::new(Work::new("", 0)) }
    }

    fn work(&self) -> MutexGuard<'_, Work> {
        // After a panic the line may be incomplete, which is harmless.
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts work that reads about `total` bytes.
    pub(crate) fn begin(&self, what: &'static str, total: u64) {
        *self.work() = Work::new(what, total);
    }

    /// Clears the line before other output.
    pub(crate) fn end_line(&self) {
        let mut work = self.work();
        (work.bar, work.silent_since) = (None, Instant::now());
    }

    fn count(&self, bytes: usize) {
        let work = &mut *self.work();
        work.read = work.read.saturating_add(bytes as u64).min(work.total);
        if work.total > 0 && work.silent_since.elapsed() >= self.show_delay {
            let show = || mainstay_cli::progress::bytes(work.what, work.total, (self.terminal)());
            work.bar.get_or_insert_with(show).set_position(work.read);
        }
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
    fn start_writeback(&self, at: u64, len: u64) {
        self.0.start_writeback(at, len);
    }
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
