//! Traits for all access to the operating system: files, clocks and random numbers.
//!
//! `env-os` implements them with system calls, and `env-sim` with a simulation that depends only on
//! a seed. The crates in `consensus`, `storage` and `state` must not open files, read clocks or
//! generate random numbers in any other way. This crate must not depend on either implementation.
//!
//! Start with [`Disk`] and [`File`], which state the durability guarantees that storage relies on.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// How [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates a file with mode 0600, for reading and writing. Fails if the file exists.
    CreateNew,
}

/// The length, type and permissions of a file or directory, from [`Disk::metadata`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMetadata {
    /// Length in bytes; 0 for a directory.
    pub len: u64,
    /// Whether the path refers to a directory.
    pub is_dir: bool,
    /// Permission bits, such as 0o700.
    pub mode: u32,
}

/// The size and free space of a file system, from [`Disk::fs_stats`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsStats {
    /// Total size in bytes.
    pub total: u64,
    /// Free bytes available to unprivileged processes.
    pub free: u64,
    /// Whether files are stored in memory, as on tmpfs.
    pub is_in_memory: bool,
}

/// A file system. Creating, renaming or removing a file is durable only after [`Disk::sync_dir`]
/// has returned for the parent directory.
pub trait Disk: Send + Sync {
    /// Opens or creates a file.
    ///
    /// # Errors
    /// Returns `NotFound` or `AlreadyExists` if `mode` is not satisfied, or any other I/O error.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;

    /// Creates a directory and its missing parents with mode 0700. Succeeds if the directory
    /// exists.
    ///
    /// # Errors
    /// Fails if one of the directories cannot be created.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Renames a file or directory, replacing an existing file.
    ///
    /// # Errors
    /// Fails if `from` does not exist or cannot be moved to `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be removed.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a large file immediately, but frees its space gradually in the background.
    /// Freeing a lot of space in one step would delay every sync on the file system.
    ///
    /// # Errors
    /// Fails like [`Disk::remove_file`]. Errors in the background are not reported.
    fn remove_in_background(&self, path: &Path) -> io::Result<()> {
        self.remove_file(path)
    }

    /// Removes a directory and everything in it.
    ///
    /// # Errors
    /// Fails if the directory or any of its contents cannot be removed.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the file names in a directory, in byte order. Skips names that are not UTF-8: a
    /// member never creates them, but its directories may contain files from other programs.
    ///
    /// # Errors
    /// Fails if the directory does not exist or cannot be read.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Returns the metadata of `path`, or `None` if the path does not exist.
    ///
    /// # Errors
    /// Returns any I/O error other than `NotFound`.
    fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>>;

    /// Makes all changes to the entries of a directory durable.
    ///
    /// # Errors
    /// Fails on any I/O error, including when the file system cannot sync directories.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the size and free space of the file system that contains `path`.
    ///
    /// # Errors
    /// Fails if the file system cannot be queried.
    fn fs_stats(&self, path: &Path) -> io::Result<FsStats>;
}

/// An open file. Methods take `&self` because readers share the file with its only writer. Readers
/// never access a range that the writer may be changing.
///
/// A failed [`File::sync`] cannot be retried. Earlier writes may or may not be on disk, and a later
/// successful sync proves nothing about them.
pub trait File: Send + Sync {
    /// Returns the current length in bytes.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads up to `buf.len()` bytes at `offset`. Returns fewer only at the end of the file.
    ///
    /// # Errors
    /// Returns any I/O error. Reaching the end of the file is not an error. A thread that must not
    /// wait for the disk gets `WouldBlock` instead of waiting.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Reads exactly `buf.len()` bytes at `offset`.
    ///
    /// # Errors
    /// Returns `UnexpectedEof` if the file is too short, or any other I/O error.
    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        match self.read_at(offset, buf)? {
            read_len if read_len == buf.len() => Ok(()),
            read_len => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("{} bytes wanted at offset {offset}, {read_len} there", buf.len()),
            )),
        }
    }

    /// Fills `buf` with the bytes of `ranges`, one after the other. The ranges are in ascending
    /// order, and have the total length of `buf`.
    ///
    /// # Errors
    /// Fails like [`File::read_exact_at`].
    fn read_ranges(&self, ranges: &[Range<u64>], buf: &mut [u8]) -> io::Result<()> {
        let mut start = 0;
        for range in ranges {
            let end = start + (range.end - range.start) as usize;
            self.read_exact_at(range.start, &mut buf[start..end])?;
            start = end;
        }
        Ok(())
    }

    /// Like [`File::read_exact_at`], but bypasses the page cache if the file system allows it.
    ///
    /// # Errors
    /// Returns `UnexpectedEof` if the file is too short, or any other I/O error.
    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(offset, buf)
    }

    /// Writes all of `buf` at `offset`, extending the file when needed.
    ///
    /// # Errors
    /// Returns any I/O error, in which case `buf` may be partly written.
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()>;

    /// Truncates the file to `len` bytes, or extends it with zeros.
    ///
    /// # Errors
    /// Fails if the file is not open for writing or cannot be resized.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Reserves blocks so that the file is at least `len` bytes long. New bytes are zero.
    ///
    /// # Errors
    /// Returns `StorageFull` if the disk is full, or any other I/O error.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Makes everything written so far durable, length included (fdatasync).
    ///
    /// # Errors
    /// Fails if the data may not have reached the disk. The caller must not retry.
    fn sync(&self) -> io::Result<()>;

    /// Tries to take the exclusive lock that etcd uses for this kind of file. Returns `false` if
    /// another process holds it. The lock is released when the file is dropped.
    ///
    /// # Errors
    /// Fails if locking is impossible for any reason other than contention.
    fn try_lock(&self, kind: LockKind) -> io::Result<bool>;

    /// Hints that the kernel should start writing this range to disk, to shorten a later sync.
    fn start_writeback(&self, _offset: u64, _len: u64) {}

    /// Hints that this preallocated range, which must contain only zeros, should be written with the
    /// next sync. Later writes to it then change no metadata of the file system.
    fn initialize_blocks(&self, _offset: u64, _len: u64) {}

    /// Returns whether the calling thread's reads of this file wait for the disk, instead of failing.
    fn may_wait(&self) -> bool {
        true
    }

    /// Hints that the kernel should start reading this range into the page cache. The hint waits
    /// when the device's queue is full, so check [`File::may_wait`] first.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Hints that this file has lost its name `path`. When it is closed, its blocks are then freed
    /// as by [`Disk::remove_in_background`].
    fn free_after_close(&self, _path: &Path) {}

    /// Hints that this range will not be read again soon and can be evicted from the page cache.
    /// A length of 0 means the rest of the file.
    fn drop_cache(&self, _offset: u64, _len: u64) {}
}

/// The kind of a file lock. Upstream's WAL and bbolt use different kinds, and only locks of the
/// same kind exclude each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Open-file-description lock on the whole file (WAL segments).
    OpenFileDescription,
    /// `flock` (the bbolt file).
    Flock,
}

/// A source of monotonic time and wall-clock time.
pub trait Clock: Send + Sync {
    /// Returns the monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Returns the wall-clock time since the Unix epoch, which may jump in either direction.
    fn wall(&self) -> Duration;
}

/// A random number generator.
pub trait Rng: Send {
    /// Returns a uniformly distributed random number.
    fn next_u64(&mut self) -> u64;

    /// Returns a random number in `0..bound`.
    ///
    /// # Panics
    /// Panics if `bound` is 0.
    fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must not be 0");
        // Multiply-shift method, whose bias is below 2^-64 * bound.
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}
