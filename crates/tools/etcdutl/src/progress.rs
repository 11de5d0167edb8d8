//! Progress bars for slow operations, shown only on a terminal.
//!
//! [`CountingDisk`] counts the bytes that a command reads, and the bar compares that count with the
//! expected total. Commands therefore only need to announce how much they are going to read.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget};
use mainstay_env::{Disk, File, FileMetadata, FsStats, LockKind, OpenMode};

/// Operations that finish within this time show no progress bar.
pub(crate) const SHOW_DELAY: Duration = Duration::from_millis(500);

/// Opens the terminal for one progress bar.
pub(crate) type TerminalFactory = Box<dyn Fn() -> ProgressDrawTarget + Send + Sync>;

/// Counts the bytes read by the current task and draws its progress bar.
pub(crate) struct ProgressTracker {
    terminal: TerminalFactory,
    show_delay: Duration,
    task: Mutex<ProgressTask>,
}

/// The operation that a command is currently performing.
struct ProgressTask {
    label: &'static str,
    bytes_read: u64,
    /// Number of bytes that will be read.
    total_bytes: u64,
    /// When the task started or other output was last printed.
    silent_since: Instant,
    bar: Option<ProgressBar>,
}

impl ProgressTask {
    fn new(label: &'static str, total_bytes: u64) -> ProgressTask {
        ProgressTask { label, bytes_read: 0, total_bytes, silent_since: Instant::now(), bar: None }
    }
}

impl ProgressTracker {
    pub(crate) fn new(terminal: TerminalFactory, show_delay: Duration) -> ProgressTracker {
        ProgressTracker { terminal, show_delay, task: Mutex::new(ProgressTask::new("", 0)) }
    }

    fn task(&self) -> MutexGuard<'_, ProgressTask> {
        // Ignore poisoning: at worst, the bar was left partly drawn.
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task that will read about `total_bytes` bytes.
    pub(crate) fn start_task(&self, label: &'static str, total_bytes: u64) {
        *self.task() = ProgressTask::new(label, total_bytes);
    }

    /// Removes the bar so that other output can be printed. It reappears after `show_delay`.
    pub(crate) fn clear_bar(&self) {
        let mut task = self.task();
        task.bar = None;
        task.silent_since = Instant::now();
    }

    fn record_read(&self, bytes: usize) {
        let task = &mut *self.task();
        task.bytes_read = task.bytes_read.saturating_add(bytes as u64).min(task.total_bytes);
        if task.total_bytes > 0 && task.silent_since.elapsed() >= self.show_delay {
            let create_bar = || {
                mainstay_cli::progress::new_bytes_bar(
                    task.label,
                    task.total_bytes,
                    (self.terminal)(),
                )
            };
            task.bar.get_or_insert_with(create_bar).set_position(task.bytes_read);
        }
    }
}

/// A disk wrapper that reports every read to the progress bar.
pub(crate) struct CountingDisk {
    pub(crate) inner: Arc<dyn Disk>,
    pub(crate) progress: Arc<ProgressTracker>,
}

struct CountingFile {
    inner: Box<dyn File>,
    progress: Arc<ProgressTracker>,
}

impl Disk for CountingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let inner = self.inner.open(path, mode)?;
        Ok(Box::new(CountingFile { inner, progress: Arc::clone(&self.progress) }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.list(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>> {
        self.inner.metadata(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }

    fn fs_stats(&self, path: &Path) -> io::Result<FsStats> {
        self.inner.fs_stats(path)
    }
}

impl File for CountingFile {
    fn start_writeback(&self, offset: u64, len: u64) {
        self.inner.start_writeback(offset, len);
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let bytes_read = self.inner.read_at(offset, buf)?;
        self.progress.record_read(bytes_read);
        Ok(bytes_read)
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.inner.write_at(offset, buf)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.inner.allocate(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.inner.try_lock(kind)
    }

    fn may_wait(&self) -> bool {
        self.inner.may_wait()
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.inner.prefetch(offset, len);
    }

    fn drop_cache(&self, offset: u64, len: u64) {
        self.inner.drop_cache(offset, len);
    }
}
