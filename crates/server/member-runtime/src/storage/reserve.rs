//! Reserved disk space: a file whose blocks are returned to the file system when the member's own
//! writes fail on a full disk.
//!
//! The content of `member/mainstay/reserve` is irrelevant. An empty file means that the reserve is
//! used up, so that state survives a restart. If the disk never had enough space, there is no file.

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstay_env::{Disk, File, FsStats, OpenMode};
use mainstay_types::DataDir;
use mainstay_types::limits::{DISK_FULL_BYTES, RESERVE_DISK_DIVISOR};
use parking_lot::Mutex;

/// A preallocated file that can be truncated to free space on a full disk.
pub(crate) struct DiskReserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// `--disk-reserve-megabytes` in bytes; 0 means no reserve.
    configured_bytes: u64,
    file: Mutex<Option<Box<dyn File>>>,
    /// Length of the file in bytes. Like `is_used_up`, it is only updated while `file` is locked.
    len: AtomicU64,
    is_used_up: AtomicBool,
}

impl DiskReserve {
    /// Opens the reserve in `member_dir`, and fills it if there is enough space. Errors are only
    /// logged, because a member can run without a reserve.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        member_dir: &Path,
        configured_bytes: u64,
    ) -> DiskReserve {
        let reserve = DiskReserve {
            disk: Arc::clone(disk),
            path: DataDir::from_member_dir(member_dir).disk_reserve_file(),
            configured_bytes,
            file: Mutex::default(),
            len: AtomicU64::new(0),
            is_used_up: AtomicBool::new(false),
        };

        if let Err(error) = reserve.load(member_dir) {
            let path = reserve.path.display();
            tracing::warn!(%path, %error, "cannot reserve space for when the disk is full");
        }
        reserve
    }

    fn load(&self, member_dir: &Path) -> io::Result<()> {
        let file_exists = self.disk.metadata(&self.path)?.is_some();
        let fs_stats = self.disk.fs_stats(member_dir)?;
        if self.target_size(fs_stats) == 0 {
            return if file_exists { self.disk.remove_file(&self.path) } else { Ok(()) };
        }

        if file_exists {
            let file = self.disk.open(&self.path, OpenMode::ReadWrite)?;
            // The configured size or the file system may have shrunk since the last run.
            let len = file.len()?.min(self.target_size(fs_stats));
            file.set_len(len)?;
            self.record_len(len);
            *self.file.lock() = Some(file);
        }
        self.fill(fs_stats)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns how many bytes [`DiskReserve::release`] would free.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// Returns whether the reserve has been released and not yet refilled.
    pub(crate) fn is_used_up(&self) -> bool {
        self.is_used_up.load(Ordering::Acquire)
    }

    /// Returns the reserve's blocks to the file system, and reports how many bytes were freed.
    pub(crate) fn release(&self) -> u64 {
        let file = self.file.lock();
        let freed_bytes = self.reserved_bytes();
        let Some(file) = file.as_ref().filter(|_| freed_bytes > 0) else { return 0 };

        // The sync makes the file system free the blocks now.
        if let Err(error) = file.set_len(0).and_then(|()| file.sync()) {
            tracing::warn!(path = %self.path.display(), %error, "failed to release the disk reserve");
            return 0;
        }
        self.record_len(0);
        freed_bytes
    }

    /// Returns the free space that [`DiskReserve::fill`] requires.
    ///
    /// Refilling a released reserve requires only a small margin, because the disk counts as full
    /// until then. Creating or growing it requires a large margin, so as not to cause a shortage.
    pub(crate) fn needed_bytes(&self, fs_stats: FsStats) -> u64 {
        let target_size = self.target_size(fs_stats);
        if self.is_used_up() {
            target_size + target_size.min(DISK_FULL_BYTES)
        } else {
            3 * target_size
        }
    }

    /// Fills the reserve, unless it is filled already.
    ///
    /// # Errors
    /// Returns `StorageFull` if less than [`Self::needed_bytes`] is free. Also fails on an I/O
    /// error.
    pub(crate) fn fill(&self, fs_stats: FsStats) -> io::Result<()> {
        let mut file_slot = self.file.lock();
        let reserved_bytes = self.reserved_bytes();
        let target_size = self.target_size(fs_stats);
        let needed_bytes = self.needed_bytes(fs_stats);
        if reserved_bytes >= target_size {
            return Ok(());
        }
        if !self.is_used_up() && fs_stats.free < needed_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let file = match &mut *file_slot {
            Some(file) => file,
            empty_slot => empty_slot.insert(self.create_file()?),
        };

        // Only an allocation proves that there is space, because the statistics ignore quotas and
        // the blocks reserved for root.
        let allocation_bytes = if self.is_used_up() { needed_bytes } else { target_size };
        // A sync directly after the allocation can damage btrfs (docs/design/disk.md).
        // If a power failure undoes the allocation, the next startup repeats it.
        let result = file.allocate(allocation_bytes).and_then(|()| file.set_len(target_size));
        match &result {
            Ok(()) => self.record_len(target_size),
            // Cleanup is best effort, because the next attempt reuses any leftover blocks.
            Err(_) if reserved_bytes > 0 || self.is_used_up() => {
                let _ = file.set_len(reserved_bytes);
            }
            // Leave no empty file, which would be mistaken for a used-up reserve.
            Err(_) => {
                let _ = self.disk.remove_file(&self.path);
                *file_slot = None;
            }
        }
        result
    }

    fn create_file(&self) -> io::Result<Box<dyn File>> {
        let directory = self.path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        self.disk.create_dir_all(directory)?;
        let file = self.disk.open(&self.path, OpenMode::CreateNew)?;
        self.disk.sync_dir(directory)?;
        Ok(file)
    }

    /// Returns the configured size in bytes, capped at a fraction of the file system.
    ///
    /// An in-memory file system gets no reserve, which would count against the container's memory.
    fn target_size(&self, fs_stats: FsStats) -> u64 {
        if fs_stats.is_in_memory {
            return 0;
        }
        self.configured_bytes.min(fs_stats.total / RESERVE_DISK_DIVISOR)
    }

    fn record_len(&self, len: u64) {
        self.len.store(len, Ordering::Release);
        self.is_used_up.store(len == 0, Ordering::Release);
    }
}
