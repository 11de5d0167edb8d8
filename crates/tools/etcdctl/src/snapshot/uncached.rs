//! Writer for a file that bypasses the page cache.
//!
//! A member whose log is on the same disk waits at each sync for all earlier writes of the disk.
//! Cached pages are written back in large batches. Each sync of them also commits the file system's
//! journal, for which the log's syncs wait, too.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

/// Size of one write. Other writers wait for less than a millisecond, and larger writes are hardly
/// faster.
const PIECE_BYTES: usize = 256 << 10;
/// Alignment of direct writes, in memory and in the file, that every disk accepts.
const ALIGNMENT: usize = 4096;
/// Where direct writes are not possible, the file is synced after this many bytes.
const SYNC_EVERY_BYTES: u64 = 1 << 20;

/// The file, and the bytes that are not written yet.
pub(crate) struct Uncached {
    file: File,
    is_direct: bool,
    /// Holds the bytes to write from `start` on, where they are aligned.
    buffer: Vec<u8>,
    start: usize,
    filled: usize,
    written: u64,
    synced: u64,
}

impl Uncached {
    /// Creates or truncates the file, readable for its owner alone.
    pub(crate) fn create(path: &Path) -> io::Result<Uncached> {
        let open = |flags: OFlags| {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o600);
            options.custom_flags(flags.bits().cast_signed()).open(path)
        };
        let (file, is_direct) = match open(OFlags::DIRECT) {
            Ok(file) => (file, true),
            Err(_) => (open(OFlags::empty())?, false),
        };
        mainstay_env_os::inherit_owner(&file);
        let buffer = vec![0; PIECE_BYTES + ALIGNMENT];
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        Ok(Uncached { file, is_direct, buffer, start, filled: 0, written: 0, synced: 0 })
    }

    /// Reserves disk space for this many bytes.
    ///
    /// # Errors
    /// The disk is too full. A file system without this function reports no error.
    pub(crate) fn reserve(&self, bytes: u64) -> io::Result<()> {
        match fallocate(&self.file, FallocateFlags::empty(), 0, bytes) {
            Err(full @ (Errno::NOSPC | Errno::DQUOT | Errno::FBIG)) => Err(full.into()),
            _ => Ok(()),
        }
    }

    /// Adds `bytes` to the end.
    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES - self.filled));
            let at = self.start + self.filled;
            self.buffer[at..at + now.len()].copy_from_slice(now);
            self.filled += now.len();
            bytes = rest;
            if self.filled == PIECE_BYTES {
                self.write_piece()?;
            }
        }
        Ok(())
    }

    fn write_piece(&mut self) -> io::Result<()> {
        let piece = self.start..self.start + self.filled;
        let mut done = self.file.write_all_at(&self.buffer[piece.clone()], self.written);
        let refused = |error: &io::Error| error.kind() == io::ErrorKind::InvalidInput;
        if self.is_direct && done.as_ref().is_err_and(refused) {
            // Some file systems open a file for direct writes but then refuse them.
            self.use_cache()?;
            done = self.file.write_all_at(&self.buffer[piece], self.written);
        }
        done?;
        self.written += self.filled as u64;
        self.filled = 0;
        if !self.is_direct && self.written - self.synced >= SYNC_EVERY_BYTES {
            self.file.sync_data()?;
            self.synced = self.written;
        }
        Ok(())
    }

    fn use_cache(&mut self) -> io::Result<()> {
        let flags = fcntl_getfl(&self.file)?;
        fcntl_setfl(&self.file, flags - OFlags::DIRECT)?;
        self.is_direct = false;
        Ok(())
    }

    /// Writes the remaining bytes, and releases reserved space that was not needed. Does not sync.
    pub(crate) fn end(mut self) -> io::Result<File> {
        // The last write is not aligned, so it goes through the page cache.
        self.use_cache()?;
        self.write_piece()?;
        self.file.set_len(self.written)?;
        Ok(self.file)
    }
}

impl io::Write for Uncached {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|()| bytes.len())
    }

    /// Does nothing: only whole pieces can be written before [`Uncached::end`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes of odd lengths, with and without direct writes.
    #[test]
    fn the_file_has_the_bytes_however_they_come() {
        let directory =
            std::env::temp_dir().join(format!("etcdctl-uncached-{}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("a directory below the temporary one");
        let bytes: Vec<u8> = (0..3 * PIECE_BYTES + 777).map(|n| (n / 7 % 251) as u8).collect();
        for (step, len, is_direct) in [
            (1000, bytes.len(), true),
            (PIECE_BYTES + 1, bytes.len(), true),
            (32 << 10, 2 * PIECE_BYTES, true),
            (4097, 4097, true),
            (1000, bytes.len(), false),
            (1, 0, false),
        ] {
            let path = directory.join("file");
            let mut file = Uncached::create(&path).expect("it is made");
            if !is_direct {
                file.use_cache().expect("every file has it");
            }
            file.reserve(10 * PIECE_BYTES as u64).expect("there is room");
            for piece in bytes[..len].chunks(step) {
                file.append(piece).expect("there is room");
            }
            file.end().expect("there is room").sync_all().expect("synced");
            assert!(std::fs::read(&path).expect("it is there") == bytes[..len], "{step} {len}");
        }
        std::fs::remove_dir_all(&directory).expect("it is ours");
    }

    #[test]
    fn more_than_there_can_be_is_refused_at_once() {
        let path = std::env::temp_dir().join(format!("etcdctl-reserve-{}", std::process::id()));
        let file = Uncached::create(&path).expect("it is made");
        let refused = file.reserve(1 << 60);
        std::fs::remove_file(&path).expect("it is ours");
        let kind = refused.expect_err("no disk has that").kind();
        assert!(matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::FileTooLarge), "{kind}");
    }
}
