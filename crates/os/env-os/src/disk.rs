//! Implements [`Disk`] and [`File`] on the host's file system.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_env::{Disk, File, FileMetadata, FsStats, LockKind, OpenMode};
use rustix::fs::{
    Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_setfl, statfs, statvfs,
};
use rustix::io::Errno;

use crate::cached_reads::{
    are_neighbors, is_span_cached, may_wait_for_disk, read_cached, read_without_waiting,
    supports_cached_reads,
};
use crate::owner::{FILE_MODE, create_private_directory, inherit_owner};
use crate::{gradual_truncate, lock};

/// Alignment of direct I/O, in memory and in the file.
const BLOCK_BYTES: usize = 4096;
/// The default of `read_ahead_kb`, in bytes.
const READAHEAD_BYTES: usize = 128 << 10;
/// The magic numbers of tmpfs and ramfs (statfs(2)).
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// Unit of `st_blocks` (stat(2)).
const STAT_BLOCK_BYTES: u64 = 512;

/// A [`Disk`] backed by the host's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsDisk;

/// A [`File`] opened by [`OsDisk`].
#[derive(Debug)]
pub struct OsFile {
    file: fs::File,
    is_locked: AtomicBool,
    supports_cached_reads: OnceLock<bool>,
    /// See [`File::free_after_close`].
    former_path: OnceLock<PathBuf>,
}

impl Drop for OsFile {
    fn drop(&mut self) {
        // Unlock explicitly. A child being spawned by another thread shares the open file, and
        // would keep it locked.
        if *self.is_locked.get_mut() {
            lock::release(&self.file);
        }
        if let Some(path) = self.former_path.get()
            && let Ok(file) = self.file.try_clone()
        {
            gradual_truncate::enqueue(file, path);
        }
    }
}

impl OsFile {
    pub(crate) fn new(file: fs::File) -> OsFile {
        OsFile {
            file,
            is_locked: AtomicBool::new(false),
            supports_cached_reads: OnceLock::new(),
            former_path: OnceLock::new(),
        }
    }

    /// Returns whether the calling thread reads only from the page cache.
    fn is_cache_only(&self) -> bool {
        !may_wait_for_disk()
            && *self.supports_cached_reads.get_or_init(|| supports_cached_reads(&self.file))
    }

    /// Reads like `pread`, but from the page cache only if the calling thread must not wait.
    fn read_once(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        if self.is_cache_only() {
            read_cached(&self.file, offset, buf)
        } else {
            self.file.read_at(buf, offset)
        }
    }
}

impl OsDisk {
    /// Creates a stateless handle to the host's file system.
    pub fn new() -> OsDisk {
        OsDisk
    }
}

impl Disk for OsDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => {}
            OpenMode::ReadWrite => {
                options.write(true);
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true).mode(FILE_MODE);
            }
        }

        let file = options.open(path)?;
        if matches!(mode, OpenMode::CreateNew) {
            inherit_owner(&file);
        }
        // Updating the access time would make even a cached read wait for the file system's
        // journal. Only the file's owner may turn that off.
        let _ = fcntl_setfl(&file, OFlags::NOATIME);
        Ok(Box::new(OsFile::new(file)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        create_private_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_in_background(&self, path: &Path) -> io::Result<()> {
        // Holding the file open keeps its blocks allocated after the unlink. If it cannot be opened
        // for writing, the unlink frees them immediately.
        let file = fs::OpenOptions::new().write(true).open(path);
        fs::remove_file(path)?;
        if let Ok(file) = file {
            gradual_truncate::enqueue(file, path);
        }
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>> {
        match fs::metadata(path) {
            Ok(metadata) => {
                let is_dir = metadata.is_dir();
                let len = if is_dir { 0 } else { metadata.len() };
                Ok(Some(FileMetadata { len, is_dir, mode: metadata.permissions().mode() & 0o7777 }))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        sync_directory(path)
    }

    fn fs_stats(&self, path: &Path) -> io::Result<FsStats> {
        let stats = statvfs(path)?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        let is_in_memory = MEMORY_FILE_SYSTEMS.contains(&(statfs(path)?.f_type as u32));
        Ok(FsStats {
            total: to_bytes(stats.f_blocks),
            free: to_bytes(stats.f_bavail),
            is_in_memory,
        })
    }
}

impl File for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut bytes_read = 0;
        while bytes_read < buf.len() {
            match self.read_once(offset + bytes_read as u64, &mut buf[bytes_read..]) {
                Ok(0) => break,
                Ok(count) => bytes_read += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(bytes_read)
    }

    fn read_ranges(&self, ranges: &[Range<u64>], buf: &mut [u8]) -> io::Result<()> {
        let mut start = 0;
        for neighbors in ranges.chunk_by(are_neighbors) {
            // One check for all of them saves every second system call.
            let is_checked = self.is_cache_only() && is_span_cached(&self.file, neighbors);
            for range in neighbors {
                let part = &mut buf[start..][..(range.end - range.start) as usize];
                start += part.len();
                let is_read = is_checked
                    && read_without_waiting(&self.file, range.start, part) == Ok(part.len());
                if !is_read {
                    self.read_exact_at(range.start, part)?;
                }
            }
        }
        Ok(())
    }

    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        // Reopen through the descriptor, because the file may have been renamed.
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let flags = OFlags::DIRECT.bits().cast_signed();
        let Ok(direct_file) = fs::OpenOptions::new().read(true).custom_flags(flags).open(path)
        else {
            return self.read_exact_at(offset, buf);
        };

        let mut padded_buffer = vec![0; buf.len() + BLOCK_BYTES];
        let padding = padded_buffer.as_ptr().align_offset(BLOCK_BYTES);
        let aligned_buffer = &mut padded_buffer[padding..padding + buf.len()];
        match direct_file.read_exact_at(aligned_buffer, offset) {
            // Direct I/O rejects ranges that are not block-aligned, so use a normal read.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                return self.read_exact_at(offset, buf);
            }
            result => result?,
        }

        buf.copy_from_slice(aligned_buffer);
        Ok(())
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.file.write_all_at(buf, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        // Skip the allocated prefix: XFS requires free space for the whole requested range.
        let metadata = self.file.metadata()?;
        let allocated_len = metadata.len().min(metadata.blocks() * STAT_BLOCK_BYTES);
        if len <= allocated_len {
            return Ok(());
        }

        loop {
            match fallocate(&self.file, FallocateFlags::empty(), allocated_len, len - allocated_len)
            {
                Ok(()) => return Ok(()),
                Err(Errno::INTR) => {}
                // Some network and overlay file systems cannot reserve blocks. Fall back to setting
                // the length, as etcd does.
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                    return if self.len()? < len { self.set_len(len) } else { Ok(()) };
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        let is_locked = lock::try_lock_exclusive(&self.file, kind)?;
        self.is_locked.fetch_or(is_locked, Ordering::Relaxed);
        Ok(is_locked)
    }

    fn start_writeback(&self, offset: u64, len: u64) {
        // On `POSIX_FADV_DONTNEED`, Linux starts writing dirty pages and evicts only clean ones.
        self.drop_cache(offset, len);
    }

    fn initialize_blocks(&self, offset: u64, len: u64) {
        // One large write would create a large folio, all of which each later write marks as dirty.
        let block_bytes = BLOCK_BYTES as u64;
        for block in offset.div_ceil(block_bytes)..(offset + len) / block_bytes {
            if self.write_at(block * block_bytes, &[0; BLOCK_BYTES]).is_err() {
                // The content is the same either way.
                return;
            }
        }
    }

    fn may_wait(&self) -> bool {
        !self.is_cache_only()
    }

    fn prefetch(&self, offset: u64, len: u64) {
        // Linux shortens each hint to the device's largest request or its readahead, so repeat it
        // for the rest. Pages that are already being read are skipped.
        let end = offset + len;
        for start in (offset..end).step_by(READAHEAD_BYTES) {
            let len = std::num::NonZeroU64::new(end - start);
            let _ = fadvise(&self.file, start, len, Advice::WillNeed);
        }
    }

    fn free_after_close(&self, path: &Path) {
        self.former_path.get_or_init(|| path.to_owned());
    }

    fn drop_cache(&self, offset: u64, len: u64) {
        // Only a hint to the kernel, so errors are ignored.
        let len = std::num::NonZeroU64::new(len);
        let _ = fadvise(&self.file, offset, len, Advice::DontNeed);
    }
}

/// Makes all changes to the entries of a directory durable.
///
/// # Errors
/// Fails on any I/O error, including when the file system cannot sync directories.
pub fn sync_directory(path: impl AsRef<Path>) -> io::Result<()> {
    let directory = match fs::File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return sync_file_system(path.as_ref()).unwrap_or(Err(error));
        }
        result => result?,
    };

    // fdatasync persists directory entries on common file systems, but only fsync guarantees it.
    directory.sync_all().map_err(|error| {
        if is_unsupported_sync_error(&error) {
            io::Error::new(error.kind(), UnsupportedSyncError(error))
        } else {
            error
        }
    })
}

/// Like [`sync_directory`], but accepts a directory that cannot be synced. This is meant for
/// backups, which often go to network shares, and whose directory upstream etcd does not sync at
/// all. Never use it for a member's own files.
///
/// # Errors
/// Fails on I/O errors other than an unsupported sync or a denied permission.
pub fn sync_directory_if_supported(path: impl AsRef<Path>) -> io::Result<()> {
    match sync_directory(path) {
        Err(error)
            if is_unsupported_sync_error(&error)
                || error.kind() == io::ErrorKind::PermissionDenied =>
        {
            Ok(())
        }
        result => result,
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "{0}: this file system cannot sync directories, so a power failure could lose files; use \
     another one, such as ext4 or XFS"
)]
struct UnsupportedSyncError(io::Error);

fn is_unsupported_sync_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}

/// Syncs the whole file system of a directory that is writable but not readable. Returns `None` if
/// no anonymous file can be created there to identify the file system.
fn sync_file_system(directory: &Path) -> Option<io::Result<()>> {
    use rustix::fs::{Mode, OFlags, open, syncfs};

    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = open(directory, flags, Mode::WUSR).ok()?;
    Some(syncfs(file).map_err(io::Error::from))
}
