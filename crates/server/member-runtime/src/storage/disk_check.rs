//! Detects disk access under the Raft lock, where a slow disk would delay heartbeats.
//!
//! # Invariants
//!
//! - A thread that is running Raft makes no disk call. That includes closing a file, which frees
//!   all its blocks if the file has been replaced. Debug builds check this.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use mainstay_env::{Disk, File, FileMetadata, FsStats, LockKind, OpenMode};

const IS_ENABLED: bool = cfg!(any(debug_assertions, test));

thread_local! {
    static IS_DISK_FORBIDDEN: Cell<bool> = const { Cell::new(false) };
}

/// Forbids the current thread to use a [checked](with_lock_check) disk, until it is dropped.
#[must_use]
pub(crate) struct NoDiskGuard {
    was_forbidden: bool,
}

impl NoDiskGuard {
    pub(crate) fn new() -> NoDiskGuard {
        NoDiskGuard { was_forbidden: IS_DISK_FORBIDDEN.replace(true) }
    }
}

impl Drop for NoDiskGuard {
    fn drop(&mut self) {
        IS_DISK_FORBIDDEN.set(self.was_forbidden);
    }
}

/// Returns whether the current thread is running Raft, and thus holds the Raft lock.
pub fn is_running_raft() -> bool {
    IS_DISK_FORBIDDEN.get()
}

/// Wraps `disk` so that it and its files panic when used under a [`NoDiskGuard`]. Release builds
/// return `disk` itself.
pub(crate) fn with_lock_check(disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
    if IS_ENABLED { Arc::new(CheckedDisk(disk)) } else { disk }
}

fn assert_disk_allowed(operation: &str) {
    // Unwinding may close files, and a second panic would abort the process.
    assert!(
        !is_running_raft() || std::thread::panicking(),
        "no disk call may happen under the Raft lock: {operation}"
    );
}

/// Implements each method by checking the invariant and calling the wrapped value.
macro_rules! check_and_forward {
    ($(fn $name:ident(&self $(, $arg:ident: $type:ty)*) $(-> $output:ty)?;)*) => {$(
        fn $name(&self $(, $arg: $type)*) $(-> $output)? {
            assert_disk_allowed(stringify!($name));
            self.0.$name($($arg),*)
        }
    )*};
}

struct CheckedDisk(Arc<dyn Disk>);

#[deny(clippy::missing_trait_methods, reason = "a default would hide the wrapped disk's method")]
impl Disk for CheckedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        assert_disk_allowed("open");
        Ok(Box::new(CheckedFile(self.0.open(path, mode)?)))
    }

    check_and_forward! {
        fn create_dir_all(&self, path: &Path) -> io::Result<()>;
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
        fn remove_file(&self, path: &Path) -> io::Result<()>;
        fn remove_in_background(&self, path: &Path) -> io::Result<()>;
        fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
        fn list(&self, path: &Path) -> io::Result<Vec<String>>;
        fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>>;
        fn sync_dir(&self, path: &Path) -> io::Result<()>;
        fn fs_stats(&self, path: &Path) -> io::Result<FsStats>;
    }
}

struct CheckedFile(Box<dyn File>);

#[deny(clippy::missing_trait_methods, reason = "a default would hide the wrapped file's method")]
impl File for CheckedFile {
    check_and_forward! {
        fn len(&self) -> io::Result<u64>;
        fn is_empty(&self) -> io::Result<bool>;
        fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;
        fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
        fn read_ranges(&self, ranges: &[Range<u64>], buf: &mut [u8]) -> io::Result<()>;
        fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
        fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()>;
        fn set_len(&self, len: u64) -> io::Result<()>;
        fn allocate(&self, len: u64) -> io::Result<()>;
        fn sync(&self) -> io::Result<()>;
        fn try_lock(&self, kind: LockKind) -> io::Result<bool>;
        fn start_writeback(&self, offset: u64, len: u64);
        fn initialize_blocks(&self, offset: u64, len: u64);
        fn may_wait(&self) -> bool;
        fn prefetch(&self, offset: u64, len: u64);
        fn free_after_close(&self, path: &Path);
        fn drop_cache(&self, offset: u64, len: u64);
    }
}

impl Drop for CheckedFile {
    fn drop(&mut self) {
        assert_disk_allowed("close");
    }
}

#[cfg(test)]
mod tests {
    use mainstay_env_os::OsDisk;
    use mainstay_env_sim::SimDisk;

    use super::*;

    #[test]
    #[should_panic(expected = "under the Raft lock: metadata")]
    fn disk_call_under_guard_panics() {
        let disk = with_lock_check(Arc::new(OsDisk::new()));
        let _no_disk = NoDiskGuard::new();
        let _ = disk.metadata(Path::new("/"));
    }

    #[test]
    #[should_panic(expected = "under the Raft lock: close")]
    fn closing_file_under_guard_panics() {
        let disk = with_lock_check(Arc::new(SimDisk::new(1)));
        let file = disk.open(Path::new("/file"), OpenMode::CreateNew).expect("file is created");
        let _no_disk = NoDiskGuard::new();
        drop(file);
    }
}
