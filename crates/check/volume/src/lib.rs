//! A file system on a block device that tests and benchmarks can slow down or hang.
//!
//! Delaying `fsync` is a poor imitation of a bad disk. A real one also delays reads, the file
//! system's journal, and every call that waits for the journal. A [`Volume`] therefore delays the
//! block device itself:
//!
//! ```text
//! ext4 or XFS -> loop device with direct I/O -> a file served through FUSE -> memory
//! ```
//!
//! Each read or write of the device is an *operation*. All operations take the same time, and they
//! overlap, as on a network volume. There is no write cache, so a flush costs nothing.
//!
//! A volume needs root, FUSE and loop devices, but neither libfuse nor `dm-delay`, which the
//! kernels of many virtual machines lack. Start reading at [`Volume`].

mod delay;
mod image;
mod mounts;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::Advice;

use crate::delay::DelayQueue;
use crate::mounts::Mounts;

/// A file system that a [`Volume`] can have. It is mounted with its default options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4, which needs `mkfs.ext4` of e2fsprogs 1.47 or later.
    Ext4,
    /// XFS, which needs `mkfs.xfs` and a volume of at least 300 MiB.
    Xfs,
}

impl FileSystem {
    /// Returns the program that creates the file system, and its arguments.
    fn format_command(self) -> (&'static str, &'static [&'static str]) {
        match self {
            // Otherwise the kernel would keep the device busy with zeroing the inode tables.
            FileSystem::Ext4 => ("mkfs.ext4", &["-q", "-Enodiscard,assume_storage_prezeroed=1"]),
            FileSystem::Xfs => ("mkfs.xfs", &["-q", "-K"]),
        }
    }
}

/// A mounted file system in memory, whose block device has an adjustable latency.
///
/// Dropping the volume ends a hang and unmounts it. Files that are still open then return errors.
/// If this process is killed instead, a helper process unmounts the volume within seconds.
///
/// A process that waits for a hung device cannot exit, not even after `SIGKILL`. So end a hang
/// before waiting for such a process. [`Volume::hang_until_dropped`] does that after a panic too.
pub struct Volume {
    queue: DelayQueue,
    mounts: Mounts,
}

impl Volume {
    /// Creates and mounts an empty volume without latency. Only written blocks take memory.
    ///
    /// # Errors
    /// Fails without root, FUSE, a free loop device, or the program that creates the file system.
    pub fn create(file_system: FileSystem, size_bytes: u64) -> io::Result<Volume> {
        let queue = DelayQueue::start()?;
        let mounts = Mounts::create(file_system, size_bytes, &queue)?;
        Ok(Volume { queue, mounts })
    }

    /// Creates a volume for a test, which should be marked `#[ignore = "needs root"]`.
    ///
    /// # Panics
    /// Panics with a remedy if [`Volume::create`] fails.
    pub fn require(file_system: FileSystem, size_bytes: u64) -> Volume {
        let (format_program, _) = file_system.format_command();
        mainstay_testing::require_tool(format_program);
        Volume::create(file_system, size_bytes).unwrap_or_else(|error| {
            panic!("{error}; run the test as root outside a container, with FUSE and loop devices")
        })
    }

    /// Returns the root directory of the file system.
    pub fn path(&self) -> &Path {
        self.mounts.file_system_path()
    }

    /// Sets the time that each operation takes, including those that have already begun.
    pub fn set_latency(&self, latency: Duration) {
        self.queue.set_latency(latency);
    }

    /// Lets no operation finish until [`Volume::resume`] is called.
    pub fn hang(&self) {
        self.queue.set_hung(true);
    }

    /// Ends a hang. The latency is the same as before.
    pub fn resume(&self) {
        self.queue.set_hung(false);
    }

    /// Lets no operation finish until the result is dropped.
    pub fn hang_until_dropped(&self) -> Hang {
        self.hang();
        Hang { queue: self.queue.clone() }
    }

    /// Drops the contents of all files from the page cache, as the kernel does when memory is
    /// short. Pages that a process has mapped stay. This syncs first, so it waits for a hang.
    ///
    /// # Errors
    /// Fails if the file system cannot be synced or read.
    pub fn evict_cached_pages(&self) -> io::Result<()> {
        // The kernel keeps dirty pages.
        rustix::fs::syncfs(File::open(self.path())?)?;
        evict_recursively(self.path())
    }

    /// Returns the number of operations that have begun since the volume was created.
    pub fn operation_count(&self) -> u64 {
        self.queue.operation_count()
    }

    /// Returns the number of operations that have begun and not finished.
    pub fn pending_operation_count(&self) -> usize {
        self.queue.pending_count()
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Unmounting, which follows, writes to the device.
        self.set_latency(Duration::ZERO);
        self.resume();
    }
}

/// A hang of a [`Volume`], which ends when this value is dropped.
#[must_use = "the hang ends when this value is dropped"]
pub struct Hang {
    queue: DelayQueue,
}

impl Drop for Hang {
    fn drop(&mut self) {
        self.queue.set_hung(false);
    }
}

fn evict_recursively(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let file_type = entry.file_type()?;
        let result = if file_type.is_dir() {
            evict_recursively(&entry.path())
        } else if file_type.is_file() {
            evict_file(&entry.path())
        } else {
            Ok(())
        };

        // A running server may delete or rename its files at any time.
        if result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            return result;
        }
    }
    Ok(())
}

fn evict_file(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::fadvise(File::open(path)?, 0, None, Advice::DontNeed)?)
}
