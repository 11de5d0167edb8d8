//! A file writer that bypasses the page cache, to avoid stalling a member on the same disk.
//!
//! Each WAL sync has to wait for all writes already queued on the disk, and the kernel writes
//! cached pages back in large batches. Syncing those pages also commits the file system's journal,
//! which delays WAL syncs further.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mainstay_env::Disk as _;
use mainstay_env_os::GuardedDisk;
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

/// The size of each write. A write of this size delays other writers by less than a millisecond,
/// and larger writes are barely faster.
const CHUNK_BYTES: usize = 256 << 10;
/// A buffer and file offset alignment that every disk accepts for direct I/O.
const ALIGNMENT: usize = 4096;
/// When direct I/O is unavailable, the file is synced each time this many bytes have been written.
const SYNC_INTERVAL_BYTES: u64 = 1 << 20;

/// A buffered file writer that uses direct I/O where the file system supports it.
pub(crate) struct UncachedWriter {
    file: File,
    is_direct: bool,
    /// Holds the pending bytes, beginning at `aligned_start`.
    buffer: Vec<u8>,
    /// The first offset in `buffer` whose memory address is aligned for direct I/O.
    aligned_start: usize,
    buffered_bytes: usize,
    written_bytes: u64,
    synced_bytes: u64,
}

impl UncachedWriter {
    /// Creates a file that only its owner can access, in the place of any file or link.
    pub(crate) fn create(path: &Path) -> io::Result<UncachedWriter> {
        let file = match GuardedDisk.create_new(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                GuardedDisk.remove_file(path)?;
                GuardedDisk.create_new(path)?
            }
            result => result?,
        };
        let is_direct = fcntl_setfl(&file, OFlags::DIRECT).is_ok();

        let buffer = vec![0; CHUNK_BYTES + ALIGNMENT];
        let aligned_start = buffer.as_ptr().align_offset(ALIGNMENT);
        Ok(UncachedWriter {
            file,
            is_direct,
            buffer,
            aligned_start,
            buffered_bytes: 0,
            written_bytes: 0,
            synced_bytes: 0,
        })
    }

    /// Preallocates `len` bytes of disk space.
    ///
    /// # Errors
    /// Fails if there is not enough space. Succeeds if the file system cannot preallocate.
    pub(crate) fn reserve(&self, len: u64) -> io::Result<()> {
        match fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            Err(errno @ (Errno::NOSPC | Errno::DQUOT | Errno::FBIG)) => Err(errno.into()),
            _ => Ok(()),
        }
    }

    /// Buffers `bytes`, writing out each chunk as it fills up.
    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let free_space = CHUNK_BYTES - self.buffered_bytes;
            let (head, tail) = bytes.split_at(bytes.len().min(free_space));
            let offset = self.aligned_start + self.buffered_bytes;
            self.buffer[offset..offset + head.len()].copy_from_slice(head);
            self.buffered_bytes += head.len();
            bytes = tail;

            if self.buffered_bytes == CHUNK_BYTES {
                self.write_chunk()?;
            }
        }
        Ok(())
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let chunk_range = self.aligned_start..self.aligned_start + self.buffered_bytes;
        let mut result =
            self.file.write_all_at(&self.buffer[chunk_range.clone()], self.written_bytes);
        let is_invalid_input = |error: &io::Error| error.kind() == io::ErrorKind::InvalidInput;
        if self.is_direct && result.as_ref().is_err_and(is_invalid_input) {
            // Some file systems accept `O_DIRECT` when opening a file, but reject the writes.
            self.disable_direct_io()?;
            result = self.file.write_all_at(&self.buffer[chunk_range], self.written_bytes);
        }
        result?;

        self.written_bytes += self.buffered_bytes as u64;
        self.buffered_bytes = 0;
        if !self.is_direct && self.written_bytes - self.synced_bytes >= SYNC_INTERVAL_BYTES {
            self.file.sync_data()?;
            self.synced_bytes = self.written_bytes;
        }
        Ok(())
    }

    fn disable_direct_io(&mut self) -> io::Result<()> {
        let flags = fcntl_getfl(&self.file)?;
        fcntl_setfl(&self.file, flags - OFlags::DIRECT)?;
        self.is_direct = false;
        Ok(())
    }

    /// Writes the remaining bytes, and releases reserved space that was not needed. Does not sync.
    pub(crate) fn finish(mut self) -> io::Result<File> {
        // The last write is not aligned, so it goes through the page cache.
        self.disable_direct_io()?;
        self.write_chunk()?;
        self.file.set_len(self.written_bytes)?;
        Ok(self.file)
    }
}

impl io::Write for UncachedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|()| bytes.len())
    }

    /// Does nothing, because only full chunks can be written before [`UncachedWriter::finish`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Covers unaligned write sizes, with and without direct I/O.
    #[test]
    fn uncached_writer_preserves_content_for_any_write_size() {
        let directory =
            std::env::temp_dir().join(format!("etcdctl-uncached-{}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("create the test directory");
        let bytes: Vec<u8> = (0..3 * CHUNK_BYTES + 777).map(|n| (n / 7 % 251) as u8).collect();

        for (write_size, file_len, is_direct) in [
            (1000, bytes.len(), true),
            (CHUNK_BYTES + 1, bytes.len(), true),
            (32 << 10, 2 * CHUNK_BYTES, true),
            (4097, 4097, true),
            (1000, bytes.len(), false),
            (1, 0, false),
        ] {
            let path = directory.join("file");
            let mut file = UncachedWriter::create(&path).expect("create the file");
            if !is_direct {
                file.disable_direct_io().expect("disable direct I/O");
            }

            file.reserve(10 * CHUNK_BYTES as u64).expect("reserve space");
            for chunk in bytes[..file_len].chunks(write_size) {
                file.append(chunk).expect("append a chunk");
            }
            file.finish().expect("finish the file").sync_all().expect("sync the file");

            let content = std::fs::read(&path).expect("read the file");
            assert!(content == bytes[..file_len], "write size {write_size}, length {file_len}");
        }

        std::fs::remove_dir_all(&directory).expect("remove the test directory");
    }

    #[test]
    fn file_preallocation_fails_when_size_exceeds_disk_capacity() {
        let path = std::env::temp_dir().join(format!("etcdctl-reserve-{}", std::process::id()));
        let file = UncachedWriter::create(&path).expect("create the file");
        let result = file.reserve(1 << 60);
        std::fs::remove_file(&path).expect("remove the file");

        let kind = result.expect_err("reserving 1 EiB should fail").kind();
        assert_matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::FileTooLarge);
    }
}
