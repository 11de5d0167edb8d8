//! Copies the bytes of a snapshot file in pieces, and verifies their checksum.

use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use mainstay_env::{Disk, File, OpenMode};
use mainstay_types::limits::RESTORE_CHUNK_BYTES;

use crate::error::{BackupError, IoContext};

/// Bytes of the checksum behind the db.
pub(crate) const CHECKSUM_BYTES: u64 = 32;
/// The length of a db is a multiple of this, whatever its page size (etcd, `hasChecksum`).
const SECTOR: u64 = 512;

/// Copies the db of the snapshot file `from` to the new file `to`, and syncs it. The checksum
/// behind the db is verified unless `skip_hash_check`, and never copied. Returns the db's length.
pub(crate) fn copy_db(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    skip_hash_check: bool,
) -> Result<u64, BackupError> {
    let source = SnapshotFile::open(disk, from)?;
    if !source.has_hash && !skip_hash_check {
        return Err(BackupError::HashMissing);
    }
    let target = disk.open(to, OpenMode::CreateNew).context("open", to)?;
    let mut sum = (source.has_hash && !skip_hash_check).then(|| Context::new(&SHA256));
    source.each_piece(&mut |at, bytes| {
        if let Some(sum) = &mut sum {
            sum.update(bytes);
        }
        target.write_at(at, bytes).context("write", to)?;
        target.start_writeback(at, bytes.len() as u64);
        Ok(())
    })?;
    if let Some(sum) = sum {
        source.check_hash(sum)?;
    }
    target.sync().context("sync", to)?;
    Ok(source.db_bytes)
}

/// Returns whether the checksum of a snapshot file fits its bytes, or `None` without a checksum.
///
/// # Errors
/// When the disk fails.
pub fn checksum_fits(disk: &dyn Disk, path: &Path) -> Result<Option<bool>, BackupError> {
    let source = SnapshotFile::open(disk, path)?;
    if !source.has_hash {
        return Ok(None);
    }
    let mut sum = Context::new(&SHA256);
    source.each_piece(&mut |_, bytes| {
        sum.update(bytes);
        Ok(())
    })?;
    match source.check_hash(sum) {
        Ok(()) => Ok(Some(true)),
        Err(BackupError::HashWrong { .. }) => Ok(Some(false)),
        Err(error) => Err(error),
    }
}

/// Returns the SHA-256 of the db in a file.
pub(crate) fn checksum(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, BackupError> {
    let mut sum = Context::new(&SHA256);
    SnapshotFile::open(disk, path)?.each_piece(&mut |_, bytes| {
        sum.update(bytes);
        Ok(())
    })?;
    Ok(sum.finish().as_ref().to_vec())
}

/// Receives bytes, with their offset.
type PieceSink<'t> = dyn FnMut(u64, &[u8]) -> Result<(), BackupError> + 't;

/// A snapshot file, or a copy of a db.
struct SnapshotFile<'a> {
    path: &'a Path,
    file: Box<dyn File>,
    has_hash: bool,
    /// Length of the db in bytes.
    db_bytes: u64,
}

impl SnapshotFile<'_> {
    fn open<'a>(disk: &dyn Disk, path: &'a Path) -> Result<SnapshotFile<'a>, BackupError> {
        let file = disk.open(path, OpenMode::Read).context("open", path)?;
        let len = file.len().context("stat", path)?;
        let has_hash = len % SECTOR == CHECKSUM_BYTES;
        let body = if has_hash { len - CHECKSUM_BYTES } else { len };
        Ok(SnapshotFile { path, file, has_hash, db_bytes: body })
    }

    /// Passes the db's bytes to `take` in order, each piece with its offset.
    fn each_piece(&self, take: &mut PieceSink<'_>) -> Result<(), BackupError> {
        let mut piece = vec![0; RESTORE_CHUNK_BYTES];
        let mut at = 0;
        while at < self.db_bytes {
            let rest = usize::try_from(self.db_bytes - at).unwrap_or(usize::MAX);
            let want = rest.min(piece.len());
            self.file.read_exact_at(at, &mut piece[..want]).context("read", self.path)?;
            take(at, &piece[..want])?;
            at += want as u64;
        }
        Ok(())
    }

    /// Compares the checksum behind the db with the one of its bytes.
    fn check_hash(&self, sum: Context) -> Result<(), BackupError> {
        let mut found = [0; CHECKSUM_BYTES as usize];
        let mut expected = [0; CHECKSUM_BYTES as usize];
        found.copy_from_slice(sum.finish().as_ref());
        self.file.read_exact_at(self.db_bytes, &mut expected).context("read", self.path)?;
        if expected == found { Ok(()) } else { Err(BackupError::HashWrong { expected, found }) }
    }
}
