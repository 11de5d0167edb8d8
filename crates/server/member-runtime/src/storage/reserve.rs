//! Reserved disk space: a file whose blocks are returned to the file system when the member's own
//! writes find no space.
//!
//! The content of `member/mainstay/reserve` has no meaning. An empty file means that the reserve is
//! used up, so a restart does not forget that. A member whose disk never had room has no file.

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

/// A member's reserve.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// `--disk-reserve-megabytes` in bytes; 0 means no reserve.
    configured_bytes: u64,
    file: Mutex<Option<Box<dyn File>>>,
    /// Length of the file. Written under the lock of `file`, like `is_used_up`.
    len: AtomicU64,
    is_used_up: AtomicBool,
}

impl Reserve {
    /// Opens the reserve of the member with this `member/` directory, and fills it if there is
    /// space. Errors are only logged, because a member starts without a reserve, too.
    pub(crate) fn open(disk: &Arc<dyn Disk>, member_dir: &Path, configured_bytes: u64) -> Reserve {
        let reserve = Reserve {
            disk: Arc::clone(disk),
            path: DataDir::from_member_dir(member_dir).reserve(),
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
        let exists = self.disk.metadata(&self.path)?.is_some();
        let fs_stats = self.disk.fs_stats(member_dir)?;
        if self.size(fs_stats) == 0 {
            return if exists { self.disk.remove_file(&self.path) } else { Ok(()) };
        }
        if exists {
            let file = self.disk.open(&self.path, OpenMode::ReadWrite)?;
            // The flag or the file system may have become smaller.
            let len = file.len()?.min(self.size(fs_stats));
            file.set_len(len)?;
            self.record_len(len);
            *self.file.lock() = Some(file);
        }
        self.fill(fs_stats)
    }

    /// Returns the path of the file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns how many bytes [`Reserve::release`] would free.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// Returns whether the reserve was released, and is not filled again.
    pub(crate) fn is_used_up(&self) -> bool {
        self.is_used_up.load(Ordering::Acquire)
    }

    /// Returns the blocks to the file system. The result is the number of freed bytes.
    pub(crate) fn release(&self) -> u64 {
        let file = self.file.lock();
        let freed = self.reserved_bytes();
        let Some(file) = file.as_ref().filter(|_| freed > 0) else { return 0 };
        // The sync makes the file system free the blocks now.
        if let Err(error) = file.set_len(0).and_then(|()| file.sync()) {
            tracing::warn!(path = %self.path.display(), %error, "failed to release the disk reserve");
            return 0;
        }
        self.record_len(0);
        freed
    }

    /// Returns the free bytes that [`Reserve::fill`] needs. A used-up reserve keeps the disk full,
    /// so it needs little more than its size. Any other must not make a disk tight.
    pub(crate) fn needed_bytes(&self, fs_stats: FsStats) -> u64 {
        let size = self.size(fs_stats);
        if self.is_used_up() { size + size.min(DISK_FULL_BYTES) } else { 3 * size }
    }

    /// Fills the reserve, unless it is filled already.
    ///
    /// # Errors
    /// `StorageFull` without the [needed bytes](Reserve::needed_bytes), or the error of the disk.
    pub(crate) fn fill(&self, fs_stats: FsStats) -> io::Result<()> {
        let mut slot = self.file.lock();
        let held = self.reserved_bytes();
        let size = self.size(fs_stats);
        let needed = self.needed_bytes(fs_stats);
        if held >= size {
            return Ok(());
        }
        if !self.is_used_up() && fs_stats.free < needed {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &mut *slot {
            Some(file) => file,
            none => none.insert(self.create()?),
        };
        // Only an allocation proves that there is room: statistics know no quota and no root.
        let proof = if self.is_used_up() { needed } else { size };
        let filled =
            file.allocate(proof).and_then(|()| file.set_len(size)).and_then(|()| file.sync());
        match &filled {
            Ok(()) => self.record_len(size),
            // Best effort: the next attempt uses the blocks that stay.
            Err(_) if held > 0 || self.is_used_up() => drop(file.set_len(held)),
            Err(_) => drop((slot.take(), self.disk.remove_file(&self.path))),
        }
        filled
    }

    fn create(&self) -> io::Result<Box<dyn File>> {
        let directory = self.path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        self.disk.create_dir_all(directory)?;
        let file = self.disk.open(&self.path, OpenMode::CreateNew)?;
        self.disk.sync_dir(directory)?;
        Ok(file)
    }

    /// Returns the size of the reserve: as configured, but only a share of a small file system.
    /// In memory it would count against the limit of the container, so there is none.
    fn size(&self, fs_stats: FsStats) -> u64 {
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
