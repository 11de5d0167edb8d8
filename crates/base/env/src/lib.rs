//! Traits for all access to the operating system: files, clocks and random numbers.
//!
//! `env-os` implements them with the operating system, and `env-sim` with a simulation that depends
//! only on a seed. No crate of `consensus`, `storage` or `state` opens files, reads clocks or draws random numbers in any
//! other way.

use std::io;
use std::path::Path;
use std::time::Duration;

/// How [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// For reading; it must exist.
    Read,
    /// For reading and writing; it must exist.
    ReadWrite,
    /// For reading and writing; it must not exist and is made with mode 0600.
    CreateNew,
}

/// Result of [`Disk::metadata`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// Length in bytes; 0 for a directory.
    pub len: u64,
    /// Whether it is a directory.
    pub is_dir: bool,
    /// Permission bits, such as 0o700.
    pub mode: u32,
}

/// Size and free space of a file system in bytes. Result of [`Disk::fs_stats`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsStats {
    /// Total size.
    pub total: u64,
    /// Free space for processes without special rights.
    pub free: u64,
    /// Whether the files take memory, as on tmpfs.
    pub is_in_memory: bool,
}

/// A file system. Changes of names (create, rename, remove) are durable only after
/// [`Disk::sync_dir`] on the parent directory has returned.
pub trait Disk: Send + Sync {
    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;
    /// Creates a directory and its missing parents with mode 0700. Succeeds if the directory
    /// exists.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Renames a file or directory, replacing an existing file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a large file in the background. Its name disappears at once, and its space is freed
    /// a little later. If a file system frees much space at once, all syncs have to wait for that.
    fn remove_in_background(&self, path: &Path) -> io::Result<()> {
        self.remove_file(path)
    }
    /// Removes a directory and everything in it.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Returns the names in a directory, sorted by bytes. Leaves out names that are not UTF-8. A
    /// member never creates such names, but its directories may contain files of other programs.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Returns the metadata of `path`, or `None` if the path does not exist.
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>>;
    /// Makes changed names in a directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns the size and free space of the file system that contains `path`.
    fn fs_stats(&self, path: &Path) -> io::Result<FsStats>;
}

/// An open file. Calls take `&self`, because readers share the file with its only writer. They
/// never read parts that the writer may be changing.
///
/// A failed [`File::sync`] is final. Earlier writes may or may not be on disk, and a later
/// successful sync proves nothing about them.
pub trait File: Send + Sync {
    /// Current length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Reads up to `buf.len()` bytes at `at`. Returns fewer only at the end of the file.
    fn read_at(&self, at: u64, buf: &mut [u8]) -> io::Result<usize>;
    /// Reads exactly `buf.len()` bytes at `at`, or fails with `UnexpectedEof`.
    fn read_exact_at(&self, at: u64, buf: &mut [u8]) -> io::Result<()> {
        match self.read_at(at, buf)? {
            n if n == buf.len() => Ok(()),
            n => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("{} bytes wanted at offset {at}, {n} there", buf.len()),
            )),
        }
    }
    /// Reads like [`File::read_exact_at`], but from the disk and not from the system's cache, where
    /// the file system allows that.
    fn read_uncached_at(&self, at: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(at, buf)
    }
    /// Writes all of `buf` at `at`, extending the file when needed.
    fn write_at(&self, at: u64, buf: &[u8]) -> io::Result<()>;
    /// Truncates the file to `len` bytes, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Reserves blocks so that the file is at least `len` bytes long. New bytes are zero. Fails
    /// with `StorageFull` if the disk is full.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Makes everything written so far durable, length included (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// Tries to take the exclusive lock that etcd uses for this kind of file. Returns `false` if
    /// another process holds it. The lock is released when the file is dropped.
    fn try_lock(&self, kind: LockKind) -> io::Result<bool>;
    /// Tells the system to begin writing these bytes to the disk, so that a later sync is short.
    fn start_writeback(&self, _at: u64, _len: u64) {}

    /// Tells the system that these bytes will not be read again soon, so that it can drop them from
    /// its cache. A length of 0 means the rest of the file.
    fn drop_cache(&self, _at: u64, _len: u64) {}
}

/// Kind of file lock. etcd's two libraries use different kinds, and only locks of the same kind
/// exclude each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Open-file-description lock on the whole file (WAL segments).
    OpenFileDescription,
    /// `flock` (the bbolt file).
    Flock,
}

/// A clock. `now` is monotonic and has an arbitrary start. `wall` is the time since the Unix epoch
/// and may jump.
pub trait Clock: Send + Sync {
    /// Monotonic time.
    fn now(&self) -> Duration;
    /// Time of day since 1970-01-01 UTC.
    fn wall(&self) -> Duration;
}

/// A random number generator.
pub trait Rng: Send {
    /// Returns the next number. All values are equally likely.
    fn next_u64(&mut self) -> u64;

    /// Returns a number below `bound`, which must not be 0.
    fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must not be 0");
        // Multiply-shift method, whose bias is below 2^-64 * bound.
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}
